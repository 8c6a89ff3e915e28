// Faults of a cluster appear in time, and the console stays usable meanwhile.

import assert from "node:assert/strict";
import { mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { cli, cluster, HTTP, notices, open, shows, startBrowser, startCluster, until } from "./harness.mjs";

await startCluster();
for (const key of ["g", "p"]) await cli(["admin", "ranges", "split", "--at", key, "--wait", "--timeout", "60s"]);
await cli(["put", "greeting", "hello"]);
const browser = await startBrowser();

async function openHealthy(t, options) {
  const page = await open(t, browser, `http://${HTTP}/`, options);
  await shows(page, "#headline", "Everything is available");
  await shows(page, "#range-window", "3 ranges");
  return page;
}

test("a healthy cluster shows its processes, its load and its backups", async (t) => {
  const page = await openHealthy(t);
  assert.equal(await page.locator("#processes tr").count(), 7);
  await until("reads are shown", async () => {
    await fetch(`http://${HTTP}/keys/greeting`);
    const reads = await page.locator("#figures div", { hasText: "Reads/s" }).locator("dd").textContent();
    return Number.parseFloat(reads) > 0;
  });
  await cli(["admin", "backup", "create", mkdtempSync(`${tmpdir()}/backup-`)]);
  await shows(page, "#jobs", "succeeded");
});

test("the keyboard reaches the map, the keys and the theme", async (t) => {
  const page = await openHealthy(t, { colorScheme: "dark" });
  await page.focus("#range-map");
  for (const key of ["Home", "ArrowRight"]) await page.keyboard.press(key);
  await shows(page, "#range-details", "FromgBeforep");
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const dark = await background();
  await page.keyboard.press("t");
  assert.notEqual(await background(), dark);
  await page.keyboard.press("/");
  await shows(page, "#key-list", "greeting");
  await page.keyboard.press("ArrowDown");
  await shows(page, "#value", "hello");
});

test("no view is wider than a phone", async (t) => {
  const page = await openHealthy(t, { viewport: { width: 360, height: 740 } });
  const width = () => page.evaluate(() => document.documentElement.scrollWidth);
  assert.equal(await width(), 360);
  await page.click("nav >> text=Keys");
  await page.click("#key-list >> text=greeting");
  await shows(page, "#value", "hello");
  assert.equal(await width(), 360);
  await page.click("nav >> text=Events");
  await shows(page, "#event-list", "the range was split");
  assert.equal(await width(), 360);
});

test("a killed node, and then ranges without a majority, appear within 10 s", async (t) => {
  const page = await openHealthy(t);
  await notices(t, page, () => cluster("kill", "node-3"), [
    ["#findings [data-rule=no_response]", "node"],
    ["#processes", "no response"],
    ["#notable", "replica down"],
  ]);
  await notices(t, page, () => cluster("kill", "node-2"), [
    ["#headline", "Some keys are not available"],
    ["#findings [data-rule=range_no_majority]", "admin recover plan"],
    ["#notable", "no majority"],
  ]);
  const doctor = await cli(["admin", "doctor", "--output", "json"]).catch((failed) => failed.stdout);
  await shows(page, "#findings", JSON.parse(doctor).problems[0].problem);

  await page.click("nav >> text=Events");
  // Only the newest of these events counts, because a node also disconnects once when it first starts.
  const newest = page.locator("#event-list li", { hasText: /a storage node (dis)?connected/ }).first();
  await newest.filter({ hasText: "disconnected" }).waitFor();
  await shows(page, "#event-summary", "and 1 more (no response)");

  // A read that cannot succeed holds up nothing else.
  await page.click("nav >> text=Keys");
  await shows(page, "#list-problem", "Not listed");
  await page.click("nav >> text=Ranges");
  await page.click("#notable button >> nth=1");
  await shows(page, "#range-details", "no majority");
  assert.equal(await page.locator("#health.is-stale, #ranges.is-stale").count(), 0);

  for (const node of ["node-2", "node-3"]) await cluster("restart", node);
  await shows(page, "#headline", "Everything is available");
});

test("frozen nodes, which refuse no connection, appear within 10 s", async (t) => {
  const page = await openHealthy(t);
  const nodes = (await cluster("pids", "node")).trim().split("\n").slice(1).map(Number);
  const signal = (name) => nodes.map((pid) => process.kill(pid, name));
  try {
    await notices(t, page, () => signal("SIGSTOP"), [["#findings [data-rule=range_no_majority]", "range"]]);
  } finally {
    signal("SIGCONT");
  }
});

test("a watch that makes no progress does not claim to be live, and goes on later", async (t) => {
  const page = await open(t, browser, `http://${HTTP}/console/#keys`);
  await page.check("#follow");
  await shows(page, "#follow-state", "live");
  const gateway = Number((await cluster("pids", "gateway")).split("\n")[0]);
  process.kill(gateway, "SIGSTOP");
  await shows(page, "#follow-state", "no progress").finally(() => process.kill(gateway, "SIGCONT"));
  await cli(["put", "later", "value", "--timeout", "60s"]);
  await shows(page, "#key-list", "later");
  await shows(page, "#follow-state", "live");
});

test("without placement, and then without its gateway, the page says what it no longer knows", async (t) => {
  const page = await openHealthy(t);
  for (const member of ["placement-1", "placement-2"]) await cluster("kill", member);
  await shows(page, "#findings [data-rule=placement_no_majority]", "1 of its 3 members");
  await shows(page, "#ranges .stale", "Stale since");
  await cluster("kill", "gateway-1");
  await shows(page, "#summary", "not known");
  await shows(page, "#health .stale", "the gateway cannot be reached");
  for (const name of ["placement-1", "placement-2", "gateway-1"]) await cluster("restart", name);
  await until("all is fresh again", async () => (await page.locator(".is-stale").count()) === 0);
});
