// The key browser against a server with TLS and logins.

import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { after, test } from "node:test";
import { newFolder, Server } from "../../support/launcher.mjs";
import { cli, GRPC, HTTP, open, PEER, shows, startBrowser, until } from "./harness.mjs";

const folder = newFolder();
await cli(["cert", "create-ca", "--certs-dir", `${folder}/ca`]);
await cli(["cert", "create-node", "--certs-dir", `${folder}/ca`, "--out", `${folder}/certs`]);
const addresses = ["--peer-address", PEER, "--client-address", GRPC, "--http-listen", HTTP];
const words = ["server", "--cluster-init", "--certs-dir", `${folder}/certs`, "--data-dir", `${folder}/data`];
const server = new Server("rangedb-cli", ...words, ...addresses);
after(() => server.kill("SIGTERM"));
const keyFile = `${folder}/data/placement/first-admin-key`;
await until("the server is ready", () => server.output.includes("ready grpc=") && existsSync(keyFile));
const adminKey = readFileSync(keyFile, "utf8").trim();

const browser = await startBrowser();
// The browser does not know the authority of this test.
const TRUSTING = { ignoreHTTPSErrors: true };
const extraHTTPHeaders = { Authorization: `Bearer ${adminKey}` };
const { request: admin } = await browser.newContext({ ...TRUSTING, baseURL: `https://${HTTP}`, extraHTTPHeaders });
const path = (key) => `/keys/${Buffer.from(key).toString("base64url")}?encoding=base64url`;
const get = async (key) => (await admin.get(path(key))).body();
async function send(url, data) {
  const answer = await admin.put(url, { data });
  assert.ok(answer.ok(), await answer.text());
}
const put = (key, value, query = "") => send(path(key) + query, Buffer.from(value));

async function logIn(t, username, password, address = "#keys?separator=none") {
  const page = await open(t, browser, `https://${HTTP}/console/${address}`, TRUSTING);
  await page.fill("#username", username);
  await page.fill("#password", password);
  await page.keyboard.press("Enter");
  await page.locator("#navigation").waitFor();
  return page;
}

const listed = (page) => page.locator("#key-list .data").allTextContents();

async function browse(t, prefix, count) {
  const page = await logIn(t, "", adminKey);
  await page.fill("#prefix", prefix);
  const answered = page.waitForResponse((it) =>
    it.url().includes(`start=${Buffer.from(prefix).toString("base64url")}`),
  );
  await page.keyboard.press("Enter");
  await answered;
  await page.locator("#key-list:not([aria-busy])").waitFor();
  assert.equal((await listed(page)).length, count);
  return page;
}

test("the log names the console", () => {
  assert.ok(server.output.includes(`https://${HTTP}/console/`), server.output);
});

test("keys and values with markup, scripts and control characters stay text", async (t) => {
  const markup = `<img src=x onerror=alert(1)><script>alert(2)</script>"'&amp;`;
  // The bytes of a key and of its value, and how both are shown, in key order.
  const cases = [
    ["text/\x1b[2J\n\0", "a\x1b[31m\r\n\0b", "text/\\x1b[2J\\x0a\\x00", "a\\x1b[31m\\x0d\n\\x00b"],
    ["text/../..", "\ufeffmarked", "text/../..", "\\u{feff}marked"],
    [`text/${markup}`, markup, `text/${markup}`, markup],
    ["text/json", '{"<b>":[12345678901234567890]}', "text/json", '{\n  "<b>": [\n    12345678901234567890\n  ]\n}'],
    ["text/\u202egnp.exe", "\u202egnp.exe", "text/\\xe2\\x80\\xaegnp.exe", "\\u{202e}gnp.exe"],
    [Buffer.from("text/\xff", "latin1"), [0xff, 0x3c], "text/\\xff", `000000  ${"ff 3c".padEnd(47)}  ·<`],
  ];
  for (const [key, value] of cases) await put(key, value);
  const page = await browse(t, "text/", cases.length);
  for (const [, , key, value] of cases) {
    await page.keyboard.press("ArrowDown");
    await page.locator("#edit:enabled").waitFor();
    assert.deepEqual([await page.textContent("#entry-key"), await page.textContent("#value")], [key, value]);
    assert.equal(await page.locator("#keys :is(img, script, b)").count(), 0);
  }
  assert.deepEqual(
    await listed(page),
    cases.map(([, , key]) => key),
  );
});

test("an edit replaces only the version that was shown", async (t) => {
  await put("edit/a", "one", "&ttl=1h");
  const page = await browse(t, "edit/", 1);
  await page.click("#key-list button");
  await page.click("#edit");
  await page.fill("#editor-value", "mine");
  await put("edit/a", "theirs");
  await page.click("#editor-save");
  await shows(page, "#editor-problem", "another version");
  assert.deepEqual([`${await get("edit/a")}`, await page.inputValue("#editor-value")], ["theirs", "mine"]);
  await page.click("#editor-overwrite");
  await shows(page, "#value", "mine");
  assert.doesNotMatch(await page.textContent("#entry-facts"), /expires/);

  await put("edit/a", "newer");
  await page.click("#delete");
  await page.click("#confirm-delete");
  await shows(page, "#entry-problem", "Not deleted");
  await page.click("#delete");
  await page.click("#confirm-delete");
  await shows(page, "#key-list", "No key has this prefix");

  await page.click("#new-key");
  await page.fill("#editor-key", "edit/\\x00é");
  await page.fill("#editor-value", "new");
  await page.keyboard.press("Control+Enter");
  await shows(page, "#value", "new");
  assert.equal(`${await get("edit/\0é")}`, "new");
});

test("saving keeps the bytes that a text area would change", async (t) => {
  const value = "\ufeffone\r\ntwo\r";
  await put("crlf/a", value);
  const page = await browse(t, "crlf/", 1);
  await page.click("#key-list button");
  await page.click("#edit");
  await page.fill("#editor-value", `${await page.inputValue("#editor-value")} 21`);
  await page.click("#editor-save");
  await shows(page, "#value", "!");
  assert.deepEqual(await get("crlf/a"), Buffer.from(`${value}!`));
});

test("a save whose answer was lost can be repeated", async (t) => {
  await put("lost/a", "old");
  const page = await browse(t, "lost/", 1);
  await page.click("#key-list button");
  await page.click("#edit");
  await page.fill("#editor-value", "new");
  const loseAnswer = (route) => route.fetch().then(() => route.abort());
  await page.route(/\/keys\//, loseAnswer, { times: 1 });
  await page.click("#editor-save");
  await shows(page, "#editor-problem", "not known");
  assert.equal(`${await get("lost/a")}`, "new");
  await page.click("#editor-save");
  await shows(page, "#value", "new");
});

test("pages list every key once", async (t) => {
  const keys = Array.from({ length: 130 }, (_, number) => `page/${1000 + number}`);
  await admin.post("/batch", { data: { writes: keys.map((key) => ({ op: "put", key, value: "" })) } });
  const page = await browse(t, "page/", 100);
  const first = await listed(page);
  await page.click("#next-page");
  await shows(page, "#page-summary", "30 keys on page 2");
  assert.deepEqual([...first, ...(await listed(page))], keys);
});

test("the list and the value follow changes", async (t) => {
  await put("live/a", "first");
  const page = await browse(t, "live/", 1);
  await page.click("#key-list button");
  await page.check("#follow");
  await shows(page, "#follow-state", "live");
  await put("live/b", "added");
  await put("live/a", "second");
  await shows(page, "#value", "second");
  assert.deepEqual(await listed(page), ["live/a", "live/b"]);
  await admin.delete("/keys?prefix=live/");
  await shows(page, "#entry-problem", "does not exist");
  assert.deepEqual(await listed(page), []);
  await shows(page, "#change-list", "delete range");
});

const lists = (page, rows) => until(`the list is ${rows}`, async () => `${await listed(page)}` === `${rows}`);
async function putAll(keys) {
  const writes = keys.map((key) => ({ op: "put", key, value: key }));
  assert.ok((await admin.post("/batch", { data: { writes } })).ok());
}

test("the tree skips the keys of a branch, and follows changes", async (t) => {
  await putAll([
    "tree/",
    "tree/a0",
    "tree/b/",
    "tree/b/c/d",
    ...Array.from({ length: 900 }, (_, at) => `tree/a/${at}`),
  ]);
  const page = await logIn(t, "", adminKey, "#keys?prefix=tree/b/&follow=1");
  await lists(page, ["tree/b/", "c/"]);
  const reads = [];
  page.on("request", (sent) => sent.url().includes("/keys?") && reads.push(sent));
  await page.click("#key-path >> text=tree/");
  await lists(page, ["tree/", "a/", "a0", "b/"]);
  assert.equal(reads.length, 1);
  await page.keyboard.press("ArrowRight");
  await lists(page, ["tree/b/", "c/"]);
  await page.goBack();
  await lists(page, ["tree/", "a/", "a0", "b/"]);
  await admin.delete("/keys/tree/a/0");
  await admin.delete("/keys?prefix=tree/b/");
  await put("tree/new/key", "");
  await lists(page, ["tree/", "a/", "a0", "new/"]);
});

test("pages list every branch once", async (t) => {
  const branches = Array.from({ length: 130 }, (_, at) => `${1000 + at}:`);
  await putAll(branches.flatMap((branch) => ["a", "b", "c"].map((name) => `wide:${branch}${name}`)));
  const page = await logIn(t, "", adminKey, "#keys?prefix=wide:&separator=:");
  await lists(page, branches.slice(0, 100));
  await page.click("#next-page");
  await lists(page, branches.slice(100));
});

test("an empty page does not claim that the prefix has no keys", async (t) => {
  await putAll(Array.from({ length: 101 }, (_, at) => `gone/${1000 + at}`));
  const page = await browse(t, "gone/", 100);
  await admin.delete("/keys/gone/1100");
  await page.click("#next-page");
  await shows(page, "#key-list", "This page has no keys");
});

test("a double click does not open a prefix as a key", async (t) => {
  await putAll(["twice/a/key"]);
  const page = await logIn(t, "", adminKey, "#keys?prefix=twice/");
  await lists(page, ["a/"]);
  const held = [];
  await page.route(/\/keys\?/, (route) => held.push(route));
  await page.dblclick("#key-list button");
  await (await until("the prefix is requested", () => held[0])).continue();
  await lists(page, ["key"]);
  assert.equal(new URL(page.url()).hash, "#keys?prefix=twice/a/");
});

test("an address leads to the same key after a login, and to a query without running it", async (t) => {
  await put(Buffer.from("shared/a&b=#?%2F+ \xff", "latin1"), "found");
  const page = await logIn(t, "", adminKey, "#keys");
  await page.click("#key-list >> text=shared/");
  await page.click("#key-list >> text=a&b");
  const other = await logIn(t, "", adminKey, new URL(page.url()).hash);
  await shows(other, "#value", "found");

  const sql = 'SELECT count(*) + $1\nFROM "shared/"';
  await page.click("nav >> text=Query");
  await page.fill("#sql", sql);
  await page.fill("#query-parameters", "41");
  await page.click("#run-query");
  await other.goto(page.url());
  await other.locator("#sql").waitFor();
  assert.deepEqual([await other.inputValue("#sql"), await other.isVisible("#query-summary")], [sql, false]);
  await other.click("#run-query");
  await shows(other, "#query-rows", "42");
  await other.click("nav >> text=Keys");
  await shows(other, "#value", "found");
});

test("a phone scrolls to the value that an address names", async (t) => {
  await putAll(Array.from({ length: 50 }, (_, at) => `phone/${at}`));
  const page = await logIn(t, "", adminKey, "#query");
  await page.setViewportSize({ width: 360, height: 640 });
  await page.evaluate(() => location.assign("#keys?prefix=phone/&key=phone/9"));
  await shows(page, "#key-list [aria-current]", "9");
  await shows(page, "#value", "phone/9");
  assert.ok((await page.locator("#value").boundingBox()).y < 640);
});

test("an index is created after a refusal, and appears among the events", async (t) => {
  await put("<img src=x>&é/ann", '{"address":{"city":"Oslo"}}');
  const page = await logIn(t, "", adminKey, "#indexes");
  await page.click("#new-index");
  await page.fill("#index-name", "by-city");
  await page.fill("#index-prefix", "<img src=x>&é/");
  await page.fill("#index-fields", "city..");
  await page.click("#index-create");
  await shows(page, "#index-problem", "cannot be indexed");
  await page.fill("#index-fields", 'address.city, "<b>,  c"');
  await page.click("#index-create");
  await shows(page, "#index-list .badge", "ready");
  assert.deepEqual(await page.locator("#index-list code").allInnerTexts(), ["address.city", '"<b>,  c"']);
  assert.equal(await page.textContent("#index-list a"), "<img src=x>&é/");
  await page.click("#index-list a");
  await lists(page, ["ann"]);
  await page.click("nav >> text=Events");
  await shows(page, "#event-list", "an index was created index=by-city");
});

test("a role sees only its prefixes, and nothing of the cluster", async (t) => {
  for (const key of ["orders/1", "prices/1", "secret/1"]) await put(key, `value of ${key}`);
  await send("/auth/roles/orders", { grants: ["write:orders/", "read:prices/"] });
  await send("/auth/users/ann", { password: "correct horse", roles: ["orders"] });
  const page = await logIn(t, "ann", "correct horse");
  await shows(page, "#key-list", "orders/1");
  assert.deepEqual(await listed(page), ["orders/1"]);
  await page.click("#scopes >> text=prices/");
  await page.click("#key-list >> text=prices/1");
  await shows(page, "#value", "value of prices/1");
  await page.fill("#prefix", "");
  await shows(page, "#list-problem", "cannot read this prefix");
  await page.evaluate(() => location.assign("#nodes"));
  for (const hidden of ["#cluster", "#verdict", "#edit"]) assert.equal(await page.isVisible(hidden), false, hidden);
  assert.deepEqual(await page.locator("nav a:visible").allTextContents(), ["Keys", "Query"]);
  assert.doesNotMatch(await page.content(), /secret/);

  // The gateway refuses what the page does not offer.
  const headers = { Authorization: `Bearer ${await page.evaluate(() => sessionStorage["rangedb-token"])}` };
  for (const url of [
    "/keys",
    "/keys/secret/1",
    "/console/api/overview",
    "/console/api/ranges",
    "/console/api/conflicts",
    "/console/api/costs",
    "/console/api/backups",
    "/console/api/replication",
    "/console/api/events",
    "/console/api/indexes",
  ]) {
    assert.equal((await admin.get(url, { headers })).status(), 403, url);
  }

  await send("/auth/users/ann", { password: "another password" });
  await until("the login has ended", async () => (await admin.get("/auth/whoami", { headers })).status() === 401);
  await page.click("#scopes >> text=orders/");
  await page.fill("#password", "correct horse");
  await page.keyboard.press("Enter");
  await shows(page, "#login-problem", "Not logged in");
});

test("a query shows exact numbers and text as text, and an error moves the cursor", async (t) => {
  const name = '<img src=x onerror=alert(1)>  "],[';
  await put("sales/1", `{"name":${JSON.stringify(name)},"total":18446744073709551617,"tags":[1,{"a":","}]}`);
  await send("/auth/roles/sales", { grants: ["read:sales/"] });
  await send("/auth/users/sam", { password: "correct horse", roles: ["sales"] });
  const page = await logIn(t, "sam", "correct horse");
  await page.click("nav >> text=Query");
  await page.type("#sql", 'SELECT name, total, tags, t1 FROM "sales/" WHERE name = $1');
  await page.fill("#query-parameters", JSON.stringify(name));
  await page.keyboard.press("Control+Enter");
  await shows(page, "#query-summary", "examined 1 in 1 range");
  const cells = await page.locator("#query-rows td").allInnerTexts();
  assert.deepEqual(cells, [name, "18446744073709551617", '[1,{"a":","}]', "NULL"]);
  await shows(page, "#query-notices", "no row examined has `t1`");
  await page.click("#explain");
  await shows(page, "#query-rows", "scan");
  assert.equal(await page.isVisible("#query-notices"), false);

  await page.fill("#query-parameters", "");
  await page.fill("#sql", "SELECT * FROM '😀' JOIN b");
  await page.click("#explain");
  await shows(page, "#query-problem", "Line 1, column 19");
  assert.equal(await page.$eval("#sql", (it) => it.value.slice(it.selectionStart, it.selectionEnd)), "JOIN");
  await page.fill("#sql", "SELECT * FROM ''");
  await page.click("#run-query");
  await shows(page, "#query-problem", "may not read");

  const writes = Array.from({ length: 1001 }, (_, at) => ({ op: "put", key: `sales/many/${at}`, value: "1" }));
  assert.ok((await admin.post("/batch", { data: { writes } })).ok());
  await page.fill("#sql", "SELECT * FROM 'sales/many/'");
  await page.click("#run-query");
  await shows(page, "#query-summary", "The first 1,000 rows");
});
