// Lost answers and failed gateways: every write is applied once, and every change is delivered once.

import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, OutcomeUnknownError, VersionTooOldError } from "rangedb";
import { database, newPrefix, twoGateways } from "../../support/launcher.mjs";
import { losingAnswer, lossy } from "./lossy.mjs";

const COMMIT = "POST /transactions/commit";

async function connect(options) {
  return new Client((await database()).url, options);
}

/** A client of two gateways, and a function that returns the gateway of its last request. */
async function withTwoGateways(test, options) {
  const gateways = await twoGateways(test);
  let last;
  const noting = (url, init) => {
    last = gateways.find((gateway) => url.startsWith(`${gateway.url}/`));
    return fetch(url, init);
  };
  const db = new Client(
    gateways.map(({ url }) => url),
    { ...options, fetch: noting },
  );
  test.after(() => db.close());
  return [db, () => last];
}

describe("failover", { concurrency: true }, () => {
  for (const fault of ["SIGKILL", "SIGSTOP"]) {
    it(`continues the stream of a query at its version after ${fault}`, async (test) => {
      const [[db, current], prefix] = [await withTwoGateways(test), newPrefix()];
      const keys = Array.from({ length: 40 }, (_, n) => `${prefix}${10 + n}`);
      await db.batch(keys.map((key) => [key, "x".repeat(15_000)]));
      // The result exceeds the buffers of the connection.
      const sql = `SELECT _key, ${keys.map((_, n) => `_value AS v${n}`)} FROM $1`;
      const rows = await db.queryStream(sql, [prefix], { timeoutMs: 10_000, signal: AbortSignal.timeout(60_000) });
      await db.delete(keys[0]);
      current().child.kill(fault);
      for await (const row of rows) equal(row._key, keys.shift());
      equal(keys.length, 0);
      equal(await db.count({ prefix }), 39);
    });
  }

  it("reports an aborted write as unknown, and resolves it without a second write", async () => {
    const [stop, key] = [new AbortController(), newPrefix()];
    const db = await connect({ fetch: losingAnswer("PUT /keys", () => stop.abort()) });
    const error = await db.put(key, "first", { signal: stop.signal }).catch((error) => error);
    ok(error instanceof OutcomeUnknownError && !error.retryable && error.cause === stop.signal.reason, error);
    const { version } = await db.getEntry(key);
    await db.put(key, "later");
    equal(await error.resolve(), version);
    equal(await db.get(key), "later");
  });

  for (const [lost, expectedRuns] of [
    ["request", 2],
    ["answer", 1],
  ]) {
    it(`asks for the outcome of a commit that loses every ${lost}`, async () => {
      let [runs, hasAsked] = [0, false];
      const decide = (route) => {
        hasAsked ||= route === "POST /transactions/rollback";
        return route === COMMIT && !hasAsked && lost;
      };
      const [db, key] = [await connect({ fetch: lossy(decide) }), newPrefix()];
      await db.transact((txn) => txn.put(key, String(++runs)));
      deepEqual([hasAsked, runs, await db.get(key)], [true, expectedRuns, String(expectedRuns)]);
    });
  }

  it("reports a commit as unknown while no gateway answers", async () => {
    let state = "before";
    const decide = (route) => {
      if (state !== "before" || route !== COMMIT) return state === "cut" && "request";
      state = "cut";
      return "answer";
    };
    const [db, key] = [await connect({ fetch: lossy(decide) }), newPrefix()];
    let runs = 0;
    const run = (txn) => {
      txn.put(key, "1");
      return ++runs;
    };
    const error = await db.transact(run).catch((error) => error);
    ok(error instanceof OutcomeUnknownError, error);
    state = "healed";
    deepEqual([await error.resolve(), runs, await db.get(key)], [1, 1, "1"]);
  });

  for (const signal of ["SIGKILL", "SIGTERM"]) {
    it(`continues writes and a watch after ${signal} of their gateway`, async (test) => {
      const [[db, current], p] = [await withTwoGateways(test), newPrefix()];
      const watch = await db.watch({ prefix: p });
      const [gateway, versions] = [current(), []];
      let ended;
      for (let round = 0; round < 20; round++) {
        const written = db.batch({ [`${p}a`]: String(round), [`${p}b`]: String(round) });
        if (round === 5) ended = gateway.kill(signal);
        if (round === 15) await ended;
        versions.push(await written);
      }
      await db.put(`${p}end`, "");
      const changes = [];
      for await (const { key, value, version } of watch) {
        if (key === `${p}end`) break;
        changes.push([key, value, version]);
      }
      deepEqual(
        changes,
        versions.flatMap((version, round) => ["a", "b"].map((key) => [p + key, String(round), version])),
      );
      ok(current() !== gateway);
    });
  }

  it("leaves a gateway that hangs", async (test) => {
    const [[db, current], key] = [await withTwoGateways(test, { timeoutMs: 20_000 }), newPrefix()];
    await db.put(key, "1");
    const paused = current();
    paused.child.kill("SIGSTOP");
    await db.put(key, "2");
    ok(current() !== paused);
    equal(await db.get(key), "2");
  });

  it("delivers a transaction once whose stream breaks in its middle", async () => {
    let streams = 0;
    const cutting = async (url, init) => {
      const response = await fetch(url, init);
      if (!url.includes("/watch") || !response.ok || streams++ > 0) return response;
      const transform = (chunk, output) => {
        const cut = Buffer.from(chunk).indexOf("second");
        output.enqueue(cut < 0 ? chunk : chunk.subarray(0, cut));
        if (cut >= 0) output.terminate();
      };
      return new Response(response.body.pipeThrough(new TransformStream({ transform })), response);
    };
    const [db, p] = [await connect({ fetch: cutting }), newPrefix()];
    const watch = await db.watch({ prefix: p });
    await db.batch({ [`${p}a`]: "first", [`${p}b`]: "second" });
    await db.put(`${p}c`, "third");
    const values = [];
    for await (const { value } of watch) {
      if (values.push(value) === 3) break;
    }
    deepEqual([values, streams], [["first", "second", "third"], 2]);
  });

  it("asks the gateway to end a watch when it is cut off", async () => {
    const sent = [];
    const recording = (url, init) => {
      sent.push(new Headers(init.headers).get("Require-Placement"));
      return fetch(url, init);
    };
    const watch = await (await connect({ fetch: recording })).watch({ prefix: newPrefix() });
    watch.close();
    deepEqual(sent.slice(-1), ["true"]);
  });

  it("does not continue a watch that another cluster has begun", async () => {
    let streams = 0;
    const foreign = async (url, init) => {
      const response = await fetch(url, init);
      if (!response.ok || streams++ > 0) return response;
      ok(response.headers.has("Cluster-Id"));
      const reader = response.body.getReader();
      const { value } = await reader.read();
      await reader.cancel();
      return new Response(value, { headers: { "Content-Type": "text/event-stream", "Cluster-Id": "1" } });
    };
    const watch = await (await connect({ fetch: foreign })).watch({ prefix: newPrefix() });
    await rejects(watch.next(), VersionTooOldError);
  });

  it("serves requests while many watches wait for a gateway that hangs", async (test) => {
    const [watches, full] = [70, 64];
    let [streams, hanging, onFull] = [0, 0, undefined];
    const allHang = new Promise((resolve) => {
      onFull = resolve;
    });
    const headers = { "Content-Type": "text/event-stream" };
    const breaking = async (url, init) => {
      if (!url.includes("/watch")) return fetch(url, init);
      if (streams++ < watches) return new Response("event: progress\nid: 1\ndata: {}\n\n", { headers });
      if (++hanging === full) onFull();
      return new Promise((_, reject) => init.signal.addEventListener("abort", () => reject(init.signal.reason)));
    };
    const [db, prefix] = [await connect({ fetch: breaking, timeoutMs: 600_000 }), newPrefix()];
    test.after(() => db.close());
    const opened = await Promise.all(Array.from({ length: watches }, () => db.watch({ prefix })));
    for (const watch of opened) watch.next();
    await allHang;
    equal(await db.get(prefix, { timeoutMs: 20_000 }), undefined);
    equal(hanging, full);
  });
});
