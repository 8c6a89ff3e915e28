// The console with 10,000 real ranges, or RANGEDB_TEST_ROUNDS.

import assert from "node:assert/strict";
import { connect } from "node:http2";
import { test } from "node:test";
import { cli, cluster, GRPC, HTTP, notices, open, shows, startBrowser, startCluster, until } from "./harness.mjs";

const RANGES = Number(process.env.RANGEDB_TEST_ROUNDS ?? 10_000);
const CONCURRENT_SPLITS = 32;
/** With thousands of split jobs at once, many are refused, and the nodes fall behind. */
const SPLITS_OF_ROUND_MAX = 200;
const SPLITS_LIMIT_MS = 20 * 60_000;
const key = (number) => `key-${`${number}`.padStart(6, "0")}`;

/** Calls Admin.SplitRange with `at_key`, field 3; a command line for each split would take much longer. */
function requestSplit(connection, at) {
  const headers = { ":method": "POST", ":path": "/rangedb.v1.Admin/SplitRange", "content-type": "application/grpc" };
  const call = connection.request({ ...headers, te: "trailers" });
  call.end(Buffer.from([0, 0, 0, 0, at.length + 2, 0x1a, at.length, ...Buffer.from(at)]));
  return new Promise((done, failed) => call.on("close", done).on("error", failed).resume());
}

/** Halves ranges, again and again. A split that was refused is requested again. */
async function splitRanges() {
  const connection = connect(`http://${GRPC}`);
  const isDone = async () => {
    const listed = JSON.parse(await cli(["admin", "ranges", "list", "--output", "json"]));
    const starts = listed.map((range) => Number(range.start?.slice(4) || 0));
    const middles = starts.map((start, at) => (start + (starts[at + 1] ?? RANGES)) >> 1);
    const wanted = middles.filter((middle, at) => middle > starts[at]).slice(0, SPLITS_OF_ROUND_MAX);
    const split = async () => {
      while (wanted.length > 0) await requestSplit(connection, key(wanted.pop()));
    };
    await Promise.all(Array.from({ length: CONCURRENT_SPLITS }, split));
    return starts.length === RANGES;
  };
  await until("the ranges are split", isDone, SPLITS_LIMIT_MS).finally(() => connection.close());
}

test("the console stays usable with many ranges, and shows their faults within 10 s", async (t) => {
  await startCluster();
  const began = Date.now();
  await splitRanges();
  t.diagnostic(`${RANGES} ranges after ${Date.now() - began} ms`);
  const asked = Date.now();
  await fetch(`http://${HTTP}/console/api/overview`);
  t.diagnostic(`a survey took ${Date.now() - asked} ms`);
  await cli(["put", key(RANGES - 1), "last"]);
  const page = await open(t, await startBrowser(), `http://${HTTP}/`);
  await shows(page, "#range-window", `${RANGES.toLocaleString("en")} ranges`);
  await shows(page, "#headline", "Everything is available");

  for (const document of ["overview", "ranges"]) {
    const text = await (await fetch(`http://${HTTP}/console/api/${document}`)).text();
    assert.ok(text.length < 100_000, `${document} has ${text.length} bytes`);
  }
  assert.ok((await page.locator("*").count()) < 2000, "the page has no element for each range");
  await page.focus("#range-map");
  for (const pressed of ["End", "+", "+", "+", "+"]) await page.keyboard.press(pressed);
  await shows(page, "#range-window", /to .* of .* in key order$/);
  await page.keyboard.press("End");
  await shows(page, "#range-details", `From${key(RANGES - 1)}`);

  await notices(t, page, () => cluster("kill", "node-3"), [["#processes", "no response"]]);
  await page.click("nav >> text=Keys");
  await page.fill("#prefix", key(RANGES - 1));
  await page.click(`#key-list >> text=${key(RANGES - 1)}`);
  await shows(page, "#value", "last");
  await page.click("nav >> text=Health");
  await notices(t, page, () => cluster("kill", "node-2"), [
    ["#findings [data-rule=range_no_majority]", "more are on nodes that are down"],
    ["#notable", "no majority"],
  ]);
});
