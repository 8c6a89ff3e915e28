// The package in Chromium, on a page of another origin than the gateways.

import { deepEqual, equal, match, ok } from "node:assert/strict";
import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import { it } from "node:test";
import { Client } from "rangedb";
import { database, newPrefix, startGateway } from "../../support/launcher.mjs";

const { chromium } = createRequire(`${process.env.RANGEDB_NODE_TOOLS}/`)("playwright-core");
const PAGE = '<!doctype html><script type="importmap">{"imports": {"rangedb": "/index.js"}}</script>';

/** Serves the installed package as it is, without a bundler. */
async function openPage(test) {
  const server = createServer(({ url }, response) => {
    if (!/^\/\w+\.js$/.test(url)) response.writeHead(200, { "Content-Type": "text/html" }).end(PAGE);
    else
      response
        .writeHead(200, { "Content-Type": "text/javascript" })
        .end(readFileSync(`node_modules/rangedb/dist${url}`));
  }).listen(0, "127.0.0.1");
  test.after(() => server.close());
  await once(server, "listening");
  const executablePath = process.env.PATH.split(delimiter)
    .map((folder) => join(folder, "chromium"))
    .find(existsSync);
  ok(executablePath, "chromium is not installed");
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  test.after(() => browser.close());
  const [page, origin] = [await browser.newPage(), `http://localhost:${server.address().port}`];
  await page.goto(origin);
  return [page, origin];
}

/** Runs in the page. */
async function useEverything([urls, p]) {
  const { Client } = await import("rangedb");
  const db = new Client(urls);
  const watch = await db.watch({ key: `${p}watched` });
  const version = await db.put(`${p}../a`, "text", { ifAbsent: true, ttlMs: 600_000 });
  const entry = await db.getEntry(`${p}../a`);
  const refused = await db.put(`${p}../a`, "", { ifVersion: version + 1n }).catch((error) => error);
  await db.setTtl(`${p}../a`, null, { ifVersion: version });
  await db.batch({ [`${p}b`]: Uint8Array.of(0, 255), [`${p}c`]: "" });
  await db.delete(`${p}c`);
  await db.transact(async (txn) => txn.put(`${p}d`, await txn.get(`${p}../a`)));
  const nested = (txn) => txn.get(`${p}d`).then(() => db.put(`${p}d`, "nested", { timeoutMs: 500 }));
  const selfConflict = await db.transact(nested).catch((error) => error);
  const lock = await db.lock(`${p}job`);
  await lock.put(`${p}e`, "guarded");
  await lock.release();
  const keys = (await db.range({ prefix: p }).toArray()).map(({ key }) => key.slice(p.length));
  const concurrent = (call) => Promise.all(Array.from({ length: 64 }, (_, number) => call(`${p}many/${number}`)));
  const sent = () => performance.getEntriesByType("resource").length;
  performance.clearResourceTimings();
  await concurrent((key) => db.put(key, key));
  await concurrent((key) => db.transact(async (txn) => txn.put(key, `${await txn.get(key)}!`)));
  const isRight = await concurrent(async (key) => (await db.get(key)) === `${key}!`);
  const results = {
    // Singly, each key takes five requests.
    concurrent: [isRight.every(Boolean), sent() > 0 && sent() <= (5 * 64) / 4],
    entry: [entry.value, entry.version === version, entry.ttlMs > 0],
    refused: [refused.name, refused.version === version],
    selfConflict: [selfConflict?.name, await db.get(`${p}d`)],
    bytes: [...(await db.getBytes(`${p}b`))],
    missing: await db.get(`${p}c`),
    keys,
  };

  // Each gateway is killed in turn while increments are on their way; the last one stays.
  for (let round = 0; round < urls.length; round++) {
    const increments = Array.from({ length: 20 }, () => db.increment(`${p}count`));
    await Promise.race(increments);
    if (round < urls.length - 1) await globalThis.killBusyGateway();
    await Promise.all([...increments, db.put(`${p}watched`, String(round))]);
    results[`change ${round}`] = (await watch.next()).value.value;
  }
  db.close();
  return results;
}

it("works in Chromium from a listed origin, also while gateways are killed", async (test) => {
  const [page, origin] = await openPage(test);
  const { placement, url } = await database();
  const gateways = await Promise.all([1, 2, 3].map(() => startGateway(placement, "--cors-origins", origin)));
  let busy;
  page.on("response", (response) => {
    busy = gateways.find((gateway) => response.url().startsWith(`${gateway.url}/`)) ?? busy;
  });
  await page.exposeFunction("killBusyGateway", () => busy.kill());
  const p = newPrefix();
  deepEqual(await page.evaluate(useEverything, [gateways.map(({ url }) => url), p]), {
    concurrent: [true, true],
    entry: ["text", true, true],
    refused: ["ConditionFailedError", true],
    selfConflict: ["InvalidArgumentError", "text"],
    bytes: [0, 255],
    missing: undefined,
    keys: ["../a", "b", "d", "e"],
    "change 0": "0",
    "change 1": "1",
    "change 2": "2",
  });
  equal(gateways.filter(({ child }) => child.signalCode).length, 2);
  const db = new Client(url);
  equal(await db.get(`${p}count`), "60");

  const write = async ([url, key]) => new (await import("rangedb")).Client(url).put(key, "1").catch(String);
  match(await page.evaluate(write, [url, `${p}unlisted`]), /UnavailableError.*cors_origins/);
  equal(await db.get(`${p}unlisted`), undefined);
});
