// A browser, the processes of `deploy/cluster.sh`, and the command line, for the tests of the console.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { rmSync } from "node:fs";
import { createRequire } from "node:module";
import { after } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { runCli, waitUntil } from "../../support/launcher.mjs";

const { chromium } = createRequire(`${process.env.RANGEDB_NODE_TOOLS}/`)("playwright-core");
const run = promisify(execFile);
const offset = Number(process.env.RANGEDB_CLUSTER_PORT_OFFSET);
const CLUSTER_SCRIPT = fileURLToPath(new URL("../../../deploy/cluster.sh", import.meta.url));

export const [HTTP, GRPC, PEER] = [8080, 8081, 8281].map((port) => `127.0.0.1:${port + offset}`);
/** The time within which a fault must be on the page. */
export const NOTICE_MS = 10_000;
/** For everything else that is awaited. */
export const LIMIT_MS = 120_000;

export const cluster = async (...words) => (await run(CLUSTER_SCRIPT, words)).stdout;

/** Starts a cluster that keeps its ranges as they are split. */
export async function startCluster() {
  rmSync(process.env.RANGEDB_CLUSTER_DIR, { recursive: true, force: true });
  after(() => cluster("stop"));
  await cluster("start");
  await cli(["admin", "config", "set", "range_merge_size", "0B"]);
}

export const cli = (words) => runCli(words, { RANGEDB_ENDPOINTS: GRPC });
export const until = (what, condition, limitMs = LIMIT_MS) => waitUntil(what, condition, { limitMs, pauseMs: 100 });

export async function startBrowser() {
  const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"];
  const browser = await chromium.launch({ executablePath: process.env.RANGEDB_TEST_CHROMIUM, args });
  after(() => browser.close());
  return browser;
}

/** Opens the console. The test fails if a script throws or runs from a value, or if anything is loaded elsewhere. */
export async function open(test, browser, url, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
  const [page, faults] = [await context.newPage(), []];
  page.setDefaultTimeout(LIMIT_MS);
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("dialog", (dialog) => faults.push(`a script opened the dialog ${dialog.message()}`) && dialog.dismiss());
  page.on("console", (line) => /Content.Security.Policy|Trusted/i.test(line.text()) && faults.push(line.text()));
  page.on("request", (sent) => new URL(sent.url()).origin === new URL(url).origin || faults.push(sent.url()));
  test.after(async () => {
    await context.close();
    assert.deepEqual(faults, []);
  });
  await page.goto(url);
  return page;
}

/** Waits for an element that has the text. */
export const shows = (page, selector, hasText, timeout) =>
  page.locator(selector, { hasText }).first().waitFor({ timeout });

/** Causes a fault, and checks that all of `expected` (selectors with texts) appear in time. */
export async function notices(test, page, fault, expected) {
  const began = Date.now();
  await fault();
  await Promise.all(expected.map(([selector, text]) => shows(page, selector, text)));
  const took = Date.now() - began;
  test.diagnostic(`on the page after ${took} ms`);
  assert.ok(took <= NOTICE_MS, `it took ${took} ms`);
}
