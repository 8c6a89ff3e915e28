// The section Costliest callers.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { startDatabase } from "../../support/launcher.mjs";
import { open, shows, startBrowser } from "./harness.mjs";

const server = await startDatabase();
after(() => server.kill("SIGTERM"));
const browser = await startBrowser();

test("a costly prefix stays text, and is shown with its caller", async (t) => {
  const key = Buffer.from("<img src=x onerror=alert(1)>\x1b[2J/1").toString("base64url");
  const write = { method: "PUT", body: "x".repeat(500_000) };
  assert.ok((await fetch(`${server.url}/keys/${key}?encoding=base64url`, write)).ok);

  const page = await open(t, browser, `${server.url}/console/`);
  await shows(page, "#costly-prefixes tr:first-child td:nth-child(2)", "put");
  const [prefix, , caller] = await page.locator("#costly-prefixes tr:first-child td").allTextContents();
  assert.deepEqual([prefix, caller], ["<img src=x onerror=alert(1)>\\x1b[2J/", "address:127.0.0.1"]);
  assert.equal(await page.locator("#costs img").count(), 0);
});
