// Gateways at different distances: which one gets the requests, and that a distant waiter keeps its turn.

import { deepEqual, ok } from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { describe, it } from "node:test";
import { promisify } from "node:util";
import { Client } from "rangedb";
import { database, newPrefix, waitUntil } from "../../support/launcher.mjs";

const FAR_MS = 400;
const timeoutMs = 60_000;

/**
 * A proxy that notes the paths of its requests and delays them. It answers 503 to those that `refuses` selects. Without
 * `leads`, its gateway does not seem to be beside the leaders.
 */
async function proxy(test, delayMs, refuses = () => false) {
  const [target, paths, state] = [(await database()).url, [], { leads: true }];
  const server = createServer((incoming, outgoing) => {
    const { url, method, headers } = incoming;
    const path = url.split("?")[0].replace(/^\/keys\/.*/, "/keys");
    paths.push(path);
    if (refuses(path)) return outgoing.writeHead(503).end();
    const forward = () => {
      const answer = (it) => {
        if (!state.leads) delete it.headers["rangedb-leads"];
        it.pipe(outgoing.writeHead(it.statusCode, it.headers));
      };
      const sent = request(target + url, { method, headers }, answer).on("error", () => outgoing.destroy());
      outgoing.on("close", () => sent.destroy());
      incoming.pipe(sent);
    };
    const timer = setTimeout(forward, delayMs);
    outgoing.on("close", () => clearTimeout(timer));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  test.after(() => server.close().closeAllConnections());
  return Object.assign(state, { url: `http://127.0.0.1:${server.address().port}`, paths });
}

const urlsOf = (proxies) => proxies.map(({ url }) => url);

describe("distance", { concurrency: true }, () => {
  it("shares new clients among the near gateways", async (test) => {
    const proxies = await Promise.all([0, 0, FAR_MS].map((delayMs) => proxy(test, delayMs)));
    const use = async (db) => [await db.transact(() => {}), await db.get("k")];
    // On a busy machine a survey may miss the near gateways.
    await waitUntil("all clients are near", async () => {
      for (const { paths } of proxies) paths.length = 0;
      await Promise.all(Array.from({ length: 12 }, () => use(new Client(urlsOf(proxies), { timeoutMs }))));
      return String(proxies.map(({ paths }) => paths.includes("/keys"))) === "true,true,false";
    });
  });

  it("prefers the gateway beside the leaders, unless it is far", async (test) => {
    const proxies = await Promise.all([0, 0, FAR_MS].map((delayMs) => proxy(test, delayMs)));
    const use = async (db) => [await db.transact(() => {}), await db.get("k")];
    for (const [leader, expected] of [
      [1, "false,true,false"],
      [2, "true,true,false"],
    ]) {
      for (const [at, it] of proxies.entries()) it.leads = at === leader;
      // On a busy machine a survey may miss a gateway. By chance alone, 12 clients choose one of two once in 4,096 rounds.
      await waitUntil(`the clients use ${expected}`, async () => {
        for (const { paths } of proxies) paths.length = 0;
        for (let left = 12; left > 0; left--) await use(new Client(urlsOf(proxies), { timeoutMs }));
        return String(proxies.map(({ paths }) => paths.includes("/keys"))) === expected;
      });
    }
  });

  it("returns to a near gateway once it is ready, and lets the process end", async (test) => {
    // The first read fails there, and so does the first check of its readiness.
    const failures = new Set(["/keys", "/health/ready"]);
    const near = await proxy(test, 0, (path) => failures.delete(path));
    const urls = urlsOf([near, await proxy(test, FAR_MS / 2), await proxy(test, 3_600_000)]);
    const program = `
      import { Client } from "rangedb";
      const [urls, real] = [${JSON.stringify(urls)}, performance.now.bind(performance)];
      let [last, skippedMs] = ["", 0];
      Math.random = () => 0;
      performance.now = () => real() + skippedMs;
      const noting = (url, init) => {
        if (url.includes("/keys/")) last = new URL(url).origin;
        return fetch(url, init);
      };
      const db = new Client(urls, { timeoutMs: ${timeoutMs}, fetch: noting });
      await db.get("k");
      while (last !== urls[0]) {
        skippedMs += 15_000;
        for (let calls = 0; calls < 3; calls++) await db.get("k");
      }`;
    await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", program], { timeout: timeoutMs });
    const noted = near.paths.filter((path) => path !== "/auth/whoami");
    deepEqual(noted.slice(0, 3), ["/keys", "/health/ready", "/health/ready"]);
  });

  it("keeps the turn of a distant waiter, which takes the lock with one request", async (test) => {
    const [link, name] = [await proxy(test, FAR_MS), newPrefix()];
    const [near, far] = [new Client((await database()).url), new Client(link.url)];
    const held = await near.lock(name);
    const turn = async (db) => {
      const lock = await db.lock(name, { ttlMs: 3_600_000 });
      await lock.release();
      return lock.token;
    };
    const first = turn(far);
    await waitUntil("its watch", () => link.paths.some((path) => path.startsWith("/watch")));
    const second = turn(near);
    const places = () => near.range({ prefix: `${name}/.lock/lease/line/` }).toArray();
    await waitUntil("both wait", async () => (await places()).length === 2);
    ok(!link.paths.splice(0).includes("/auth/whoami"), "the only endpoint was probed");
    await held.release();
    ok((await first) < (await second));
    deepEqual(link.paths, ["/batch", "/batch"]);
  });
});
