// The editor loses no draft, and replaces only what it has shown.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { cli, startDatabase } from "../../support/launcher.mjs";
import { open, shows, startBrowser, until } from "./harness.mjs";

const server = await startDatabase();
after(() => server.kill("SIGTERM"));
const browser = await startBrowser();

async function send(method, path, body) {
  assert.ok((await fetch(`${server.url}/keys/${path}`, { method, body })).ok);
}

/** The value of a key, and whether it expires. */
async function stored(key) {
  const answer = await fetch(`${server.url}/keys/${key}`);
  return [await answer.text(), answer.headers.has("Expires-In-Ms")];
}

/** Writes a key, and types a draft into its editor. */
async function edit(t, key, value, draft, query = "") {
  await send("PUT", key + query, value);
  const page = await open(t, browser, `${server.url}/console/#keys?key=${key}`);
  await page.click("#edit");
  await page.fill("#editor-value", draft);
  return page;
}

/** Clicks a button that sends a write, and returns the status of the answer. */
async function write(page, button) {
  const answered = page.waitForResponse((it) => it.request().method() === "PUT");
  await page.click(button);
  return (await answered).status();
}

for (const [name, before, meanwhile, typed, expires] of [
  ["stays permanent if it was made so", "1h", "none", null, false],
  ["keeps an expiry that it was given", "none", "1h", null, true],
  ["gets the time to live that was typed", "1h", "none", "2h", true],
]) {
  test(`a key that is replaced after a conflict ${name}`, async (t) => {
    const key = `expiry/${before}-${meanwhile}-${typed}`;
    const page = await edit(t, key, "old", "mine", `?ttl=${before}`);
    if (typed) await page.fill("#editor-ttl", typed);
    await send("PATCH", `${key}?ttl=${meanwhile}`);
    assert.equal(await write(page, "#editor-save"), 412);
    assert.equal(await write(page, "#editor-overwrite"), 200);
    assert.deepEqual(await stored(key), ["mine", expires]);
  });
}

test("an edited key stays permanent although its key space has a default expiry", async (t) => {
  const page = await edit(t, "space/key", "old", "mine");
  await cli("--endpoints", server.grpc, "admin", "keyspaces", "set", "space/", "--ttl-default", "1h");
  await until("the default applies", async () => {
    await send("PUT", "space/new", "");
    return (await stored("space/new"))[1];
  });
  assert.equal(await write(page, "#editor-save"), 200);
  assert.deepEqual(await stored("space/key"), ["mine", false]);
});

test("a key that is created again does not inherit the expiry of the deleted one", async (t) => {
  const page = await edit(t, "again", "old", "mine", "?ttl=1h");
  await send("DELETE", "again");
  await page.click("#editor-save");
  await page.click("text=Create it again");
  await shows(page, "#editor-problem", "no expiry to keep");
  await page.fill("#editor-ttl", "");
  await write(page, "text=Create it again");
  assert.deepEqual(await stored("again"), ["mine", false]);
});

test("a save that keeps the expiry is repeated unchanged after a lost answer", async (t) => {
  const page = await edit(t, "repeated", "old", "mine", "?ttl=1h");
  const sent = [];
  page.on("request", (it) => it.method() === "PUT" && sent.push([it.url(), it.headers()["idempotency-key"]]));
  await page.route(/\/keys\//, (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await page.click("#editor-save");
  await shows(page, "#editor-problem", "not known");
  assert.equal(await write(page, "#editor-save"), 200);
  assert.deepEqual(sent[1], sent[0]);
});

test("a conflict shows the other value, and so does the page after Cancel", async (t) => {
  const page = await edit(t, "other", "old", "mine");
  await send("PUT", "other", "theirs");
  await page.click("#editor-save");
  await shows(page, "#editor-problem", "another version");
  assert.ok(await page.isVisible("#editor >> text=theirs"));
  await send("PUT", "other", "a third");
  assert.equal(await write(page, "#editor-overwrite"), 412);
  await shows(page, "#other-value", "a third");
  await page.click("#editor-cancel");
  await shows(page, "#value", "a third");
});

test("the second click of a double click on Save neither replaces nor cancels", async (t) => {
  const page = await edit(t, "double", "old", "mine");
  await send("PUT", "double", "theirs");
  await page.click("#editor-save");
  const writes = [];
  page.on("request", (it) => it.method() === "PUT" && writes.push(it.url()));
  // The dialog grows, so the click may land on any button.
  for (const button of ["#editor-overwrite", "#editor-cancel"]) {
    await page.hover(button);
    await page.mouse.down({ clickCount: 2 });
    await page.mouse.up({ clickCount: 2 });
    await page.evaluate(() => fetch("../health/live").then(({ ok }) => ok));
    assert.deepEqual([writes, await page.isVisible("#editor")], [[], true], button);
  }
});

test("neither Escape nor a shortcut drops a draft", async (t) => {
  const page = await edit(t, "escape", "old", "mine");
  const isOpenAfter = async (...keys) => {
    for (const key of keys) await page.keyboard.press(key);
    // A dialog tells of its closing before the next frame.
    await page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));
    return page.isVisible("#editor");
  };
  assert.ok(await isOpenAfter("Escape", "Escape", "Escape"));
  await page.evaluate(() => document.activeElement.blur());
  assert.ok(await isOpenAfter("n"));
  assert.equal(await page.inputValue("#editor-value"), "mine");
  await page.fill("#editor-value", "old");
  await page.fill("#editor-ttl", "1h");
  assert.ok(await isOpenAfter("Escape"));
  await page.fill("#editor-ttl", "");
  assert.ok(!(await isOpenAfter("Escape")));
});

test("invalid JSON replaces valid JSON only after a question", async (t) => {
  const page = await edit(t, "json", '{"a":1}', '{"a":2,}');
  await page.keyboard.press("Control+Enter");
  await shows(page, "#editor-problem", "not valid JSON");
  assert.deepEqual(await stored("json"), ['{"a":1}', false]);
  await page.fill("#editor-value", '{"a":2}');
  await page.click("#editor-save");
  await shows(page, "#value", '"a": 2');
  await page.click("#edit");
  await page.fill("#editor-value", "plain");
  await page.click("#editor-save");
  await page.click("#editor-anyway");
  await shows(page, "#value", "plain");
});

test("after a search, Edit and Delete do not act on the earlier key", async (t) => {
  for (const key of ["search/1", "search/12"]) await send("PUT", key, key);
  const page = await open(t, browser, `${server.url}/console/#keys?key=search/12`);
  await shows(page, "#value", "search/12");
  await page.fill("#prefix", "search/1");
  await page.keyboard.press("Enter");
  await shows(page, "#page-summary", /^2 keys/);
  assert.deepEqual([await page.isVisible("#edit"), await page.isVisible("#delete")], [false, false]);
  assert.equal(new URL(page.url()).hash, "#keys?prefix=search/1");
});
