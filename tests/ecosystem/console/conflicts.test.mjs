// The section Conflicts.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { startDatabase } from "../../support/launcher.mjs";
import { open, shows, startBrowser } from "./harness.mjs";

const server = await startDatabase();
after(() => server.kill("SIGTERM"));
const browser = await startBrowser();

test("a contended key stays text, and leads to its value", async (t) => {
  const page = await open(t, browser, `${server.url}/console/`);
  await page.waitForResponse(/api\/conflicts/);
  assert.equal(await page.isVisible("#conflicts"), false);

  const key = Buffer.from("<img src=x onerror=alert(1)>&#\x1b[2J\n").toString("base64url");
  const creation = { method: "PUT", body: "first", headers: { "If-None-Match": "*" } };
  for (const isCreated of [true, false, false, false])
    assert.equal((await fetch(`${server.url}/keys/${key}?encoding=base64url`, creation)).ok, isCreated);
  await shows(page, "#contended-keys .badge", "3");
  assert.equal(await page.textContent("#contended-keys a"), "<img src=x onerror=alert(1)>&#\\x1b[2J\\x0a");
  assert.equal(await page.locator("#conflicts img").count(), 0);
  await page.click("#contended-keys a");
  await shows(page, "#value", "first");
});
