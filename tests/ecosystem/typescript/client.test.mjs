// What is particular to this client: JavaScript's strings, numbers, promises and signals.

import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { describe, it } from "node:test";
import { inspect } from "node:util";
import {
  Client,
  ConflictError,
  InvalidArgumentError,
  NotSupportedError,
  NotTextError,
  UnavailableError,
  VersionTooOldError,
} from "rangedb";
import { database, freeAddress, newPrefix, waitUntil } from "../../support/launcher.mjs";

async function connect(options) {
  return [new Client((await database()).url, options), newPrefix()];
}

// Tests that run at once share one thread, and use up each other's timeouts.
describe("client", { concurrency: 4 }, () => {
  it("commits an explicit transaction once, or reports its conflict", async () => {
    const [db, prefix] = await connect();
    const [winner, loser] = [await db.begin(), await db.begin()];
    winner.put(prefix, "won");
    equal(await winner.commit(), (await db.getEntry(prefix)).version);
    equal(await loser.get(prefix), undefined);
    loser.put(`${prefix}other`, "lost");
    await rejects(loser.commit(), ConflictError);
    await rejects(winner.commit(), InvalidArgumentError);
    equal(await db.count({ prefix }), 1);
  });

  it("applies one branch of a conditional batch", async () => {
    const [db, key] = await connect();
    const absent = [{ key, exists: false }];
    for (const expected of ["first", "again"]) {
      const outcome = await db.conditional(absent, { [key]: "first" }, { otherwise: { [key]: "again" } });
      const { value, version } = await db.getEntry(key);
      deepEqual([value, outcome], [expected, { succeeded: expected === "first", version, entries: [] }]);
    }
    equal((await db.conditional(absent, { [key]: null })).succeeded, false);
    await rejects(db.conditional(undefined, { [key]: null }), InvalidArgumentError);
    equal(await db.get(key), "again");
  });

  it("accepts empty branches", async () => {
    const [db, key] = await connect();
    equal((await db.conditional([{ key, exists: true }], {}, { otherwise: { [key]: "new" } })).succeeded, false);
    equal((await db.conditional([{ key, value: "new" }], { [key]: null }, { otherwise: [] })).succeeded, true);
    for (const wrong of [undefined, Promise.resolve({ [key]: "1" })]) {
      await rejects(db.conditional([], wrong), InvalidArgumentError);
    }
    await rejects(db.batch({ [key]: "1" }, { conditions: { key, exists: true } }), InvalidArgumentError);
  });

  it("reads the keys of a branch as they are before its writes", async () => {
    const [db, key] = await connect();
    await db.put(`${key}other`, "1");
    const options = { reads: [key, `${key}other`], otherwiseReads: [key] };
    for (const expected of [[undefined, "1"], ["new"]]) {
      const { entries } = await db.conditional([{ key, exists: false }], { [key]: "new" }, options);
      deepEqual(
        entries.map((entry) => entry?.value),
        expected,
      );
    }
  });

  it("resumes a transaction with its snapshot, writes and conflicts", async () => {
    for (const changed of ["unrelated", "read", "span/new", "checked"]) {
      const [[db, p], [other]] = [await connect(), await connect()];
      await db.put(`${p}deleted`, "1");
      const txn = await db.begin();
      await Promise.all([txn.get(`${p}read`), txn.range({ prefix: `${p}span/` }).toArray()]);
      txn.check(`${p}checked`);
      txn.put(`${p}put`, "", { ttlMs: 600_000 });
      txn.delete(`${p}deleted`);
      const saved = txn.save();
      await rejects(txn.commit(), InvalidArgumentError);
      for (const wrong of [saved.slice(0, -1), "{}"]) throws(() => other.resume(wrong), InvalidArgumentError);
      await db.put(p + changed, "1");
      const keys = [`${p}put`, `${p}deleted`];
      deepEqual(await other.resume(saved).getMany([...keys, p + changed]), ["", undefined, undefined]);
      if (changed === "unrelated") {
        const version = await other.resume(saved).commit();
        const [put, deleted] = await db.getEntries(keys);
        ok(put.version === version && put.ttlMs && !deleted);
      } else {
        await rejects(other.resume(saved).commit(), ConflictError);
      }
    }
  });

  it("reads many keys at one version also at the level read_committed", async () => {
    const [other, p] = await connect();
    const keys = [`${p}a`, `${p}b`];
    let [last, count] = [Promise.resolve(), 0];
    const writingBefore = (url, init) => {
      const value = String(count++);
      last = last.then(() => other.batch(keys.map((key) => [key, value]))).then(() => fetch(url, init));
      return last;
    };
    // The writes count towards the time of each request.
    const [db] = await connect({ fetch: writingBefore, timeoutMs: 60_000 });
    const [a, ...others] = await db.transact((txn) => txn.getMany([...keys, keys[0]]), { isolation: "read_committed" });
    ok(a !== undefined);
    deepEqual(others, [a, a]);
  });

  it("stops reading many keys at the first failure", async () => {
    let requests = 0;
    // Without the route for lists, each key takes a request.
    const counting = (url, init) => ++requests && fetch(url.replace(/\/share$/, "/missing"), init);
    const [db, p] = await connect({ timeoutMs: 60_000, fetch: counting });
    const keys = ["_/reserved", ...Array.from({ length: 2000 }, (_, n) => p + n)];
    await rejects(db.getMany(keys, { at: await db.put(p, "1") }), { code: "system_key_refused" });
    equal(await db.get(p), "1");
    ok(requests < keys.length, `${requests} requests`);
  });

  it("has one time limit for all keys of an earlier version, also where each takes a request", async () => {
    const slow = (url, { signal }) =>
      new Promise((resolve, reject) => {
        signal.onabort = reject;
        const status = url.endsWith("/share") ? 404 : 200;
        setTimeout(resolve, 20, new Response("1", { status, headers: { ETag: '"1"' } }));
      });
    const [db, key] = await connect({ fetch: slow });
    await rejects(db.getMany(Array(2000).fill(key), { at: 1n, timeoutMs: 500 }), UnavailableError);
  });

  it("deletes nothing if a bound is empty or missing", async () => {
    const [db, p] = await connect();
    await db.put(p, "1");
    for (const bounds of [{}, { prefix: "" }, { prefix: undefined }, { start: p }, { start: "", end: `${p}z` }]) {
      await rejects(db.deleteRange(bounds), InvalidArgumentError);
    }
    equal(await db.get(p), "1");
  });

  it("reads 10,000 keys at once, and earlier versions of keys", async () => {
    const [db, prefix] = await connect({ timeoutMs: 60_000 });
    const keys = Array.from({ length: 10_000 }, (_, number) => prefix + number);
    const at = await db.put(keys[9_999], "old");
    await db.put(keys[9_999], "new");
    deepEqual((await db.getMany(keys)).slice(-2), [undefined, "new"]);
    deepEqual(await db.getMany(keys.slice(-2), { at }), [undefined, "old"]);
    const old = await db.getMany(keys, { at });
    deepEqual([old.length, old.indexOf("old")], [10_000, 9_999]);
    for (const wrong of ["key", [...keys, "more"]]) await rejects(db.getMany(wrong), InvalidArgumentError);
  });

  it("runs a transaction again if a checked key has changed", async () => {
    const [db, prefix] = await connect();
    const [rival] = await connect();
    const [a, b] = [`${prefix}a`, `${prefix}b`];
    let runs = 0;
    const run = async (txn) => {
      // The first read chooses the snapshot.
      await txn.get(b);
      if (++runs === 1) await rival.put(a, "changed");
      txn.put(b, String(runs));
      for (const key of [a, b]) txn.check(key);
    };
    await db.transact(run, { isolation: "snapshot" });
    deepEqual(await db.getMany([a, b]), ["changed", "2"]);
  });

  it("addresses keys that URLs and objects would change", async () => {
    const [db] = await connect();
    const keys = [
      ".",
      "..",
      "/",
      "//",
      "../health",
      "a/b",
      "%",
      "%2e%2e",
      "?",
      "#",
      " ",
      "\\",
      "\0",
      "\ufeff",
      "\ufffd",
      "__proto__",
    ];
    await Promise.all(keys.map((key) => db.put(key, `of ${key}`)));
    for (const key of keys) {
      equal(await db.get(key), `of ${key}`);
      const [first] = await db.range({ start: key, limit: 1 }).toArray();
      deepEqual([first.key, first.value], [key, `of ${key}`]);
    }
  });

  it("refuses half of a surrogate pair instead of writing another key", async () => {
    const [db, p] = await connect();
    await db.put(`${p}\ufffd`, "kept");
    for (const text of [`${p}\ud800`, `${p}\udc00`]) {
      await rejects(db.put(text, "lost"), InvalidArgumentError);
      await rejects(db.put(p, text), InvalidArgumentError);
      await rejects(db.get(text), InvalidArgumentError);
      await rejects(db.batch({ [text]: null }), InvalidArgumentError);
      await rejects(db.deleteRange({ prefix: text }), InvalidArgumentError);
    }
    equal(await db.get(`${p}\ufffd`), "kept");
  });

  it("never returns bytes as damaged text", async () => {
    const [db, p] = await connect();
    const value = Uint8Array.of(0, 0xff, 1).subarray(1, 2);
    const written = db.put(p, value);
    value[0] = 0x61;
    const version = await written;
    await rejects(db.get(p), NotTextError);
    deepEqual(await db.getBytes(p), Uint8Array.of(0xff));
    const [entry] = await db.range({ prefix: p }).toArray();
    throws(() => entry.value, NotTextError);
    deepEqual({ ...entry }, { key: p, valueBytes: Uint8Array.of(0xff), version });
    deepEqual(JSON.parse(JSON.stringify(entry)), { key: p, valueBase64: "/w==", version: String(version) });
    match(inspect(entry), /valueBytes/);
  });

  it("keeps all digits of versions", async () => {
    const [db, p] = await connect();
    const first = await db.put(p, "1");
    ok(first > Number.MAX_SAFE_INTEGER);
    await rejects(db.put(p, "2", { ifVersion: first + 1n }), { code: "condition_failed", version: first });
    await rejects(db.put(p, "2", { ifVersion: Number(first) }), InvalidArgumentError);
    await db.put(p, "2", { ifVersion: String(first) });
    deepEqual(await db.getEntry(p, { at: first }), { key: p, value: "1", version: first });
  });

  it("refuses arguments that would otherwise mean something else", async () => {
    const [db, p] = await connect();
    await db.put(p, "kept");
    for (const call of [
      () => db.put(p, 1),
      () => db.put(p, "x", { ttl: 30 }),
      () => db.put(p, "x", { ttlMs: Number.NaN }),
      () => db.put(p, "x", { ifVersion: undefined }),
      () => db.setTtl(p),
      () => db.batch({ [p]: undefined }),
      () => db.batch(["ab", "cd"]),
      () => db.batch({ [p]: "x" }, { conditions: [{ key: p }] }),
      () => db.deleteRange({ prefix: undefined }),
      () => db.deleteRange({ prefix: "" }),
      () => db.deleteRange({ start: p }),
      () => db.range(p).toArray(),
      () => db.watch(p),
      () => db.increment(p, 0.5),
      () => db.increment(p, 2n ** 63n),
      () => db.lock(p, { ttlMs: 30 }),
      () => new Client({ endpoints: "a" }),
      () => new Client("http://ann:secret@localhost"),
      () => new Client("http://db.example:8080", { apiKey: "key" }),
    ]) {
      await rejects(async () => call(), InvalidArgumentError, String(call));
    }
    equal(await db.get(p), "kept");
  });

  it("reads all pages of a range at one version", async () => {
    const [db, p] = await connect();
    const keys = Array.from({ length: 2100 }, (_, index) => p + String(index).padStart(4, "0"));
    await db.batch(new Map(keys.map((key) => [key, "v"])));
    const last = await db.range({ prefix: p, reverse: true, limit: 1001 }).toArray();
    deepEqual(
      last.map(({ key }) => key),
      keys.slice(-1001).reverse(),
    );
    const found = [];
    for await (const { key } of db.range({ prefix: p })) {
      if (found.push(key) === 1) await db.deleteRange({ prefix: p });
    }
    deepEqual(found, keys);
    equal(await db.count({ prefix: p }), 0);
  });

  it("applies a batch only if all its conditions hold", async () => {
    const [db, p] = await connect();
    const version = await db.put(`${p}a`, "1");
    const conditions = [
      { key: `${p}a`, version },
      { key: `${p}a`, value: "1" },
      { key: `${p}b`, exists: false },
    ];
    const next = await db.batch({ [`${p}b`]: "2" }, { conditions, ttlMs: 600_000 });
    await rejects(db.batch({ [`${p}a`]: null }, { conditions }), { code: "condition_failed", index: 2, version: next });
    equal(await db.get(`${p}a`), "1");
    ok((await db.getEntry(`${p}b`)).ttlMs > 0);
    await db.setTtl(`${p}b`, null);
    equal((await db.getEntry(`${p}b`)).ttlMs, undefined);
    await rejects(db.setTtl(`${p}c`, 1000), { code: "condition_failed", version: undefined });
  });

  it("loses no update of concurrent transactions", async () => {
    const [db, p] = await connect();
    const add = async (txn) => txn.put(p, String(Number((await txn.get(p)) ?? 0) + 1));
    await Promise.all(Array.from({ length: 8 }, () => db.transact(add)));
    equal(await db.get(p), "8");
  });

  it("does not commit a function that has not awaited its reads", async () => {
    const [db, p] = await connect();
    let late;
    const run = (txn) => {
      txn.put(p, "half");
      late = rejects(
        txn.get(`${p}a`).then(() => txn.put(`${p}a`, "half")),
        /has ended/,
      );
    };
    await rejects(db.transact(run), /must await/);
    await late;
    equal(await db.count({ prefix: p }), 0);
  });

  it("bounds the requests in flight", async () => {
    let [open, most] = [0, 0];
    const counting = (url, init) => {
      most = Math.max(most, ++open);
      return fetch(url, init).finally(() => open--);
    };
    const [db, p] = await connect({ fetch: counting, timeoutMs: 60_000 });
    // These values are too large to share a request.
    await Promise.all(Array.from({ length: 200 }, (_, index) => db.put(p + index, "v".repeat(17_000))));
    deepEqual([most, await db.count({ prefix: p })], [64, 200]);
  });

  it("ends a watch with its signal, its loop, and its client", async () => {
    const [db, p] = await connect();
    const stop = new AbortController();
    const open = (options) => db.watch({ prefix: p, ...options });
    const [aborted, left, closed] = await Promise.all([
      open({ signal: stop.signal }),
      open(),
      open({ kinds: ["expire"] }),
    ]);
    const waiting = rejects(aborted.next(), /enough/);
    stop.abort(new Error("enough"));
    await waiting;
    await rejects(db.put(p, "v", { signal: stop.signal }), { message: "enough" });
    const version = await db.deleteRange({ start: `${p}a`, end: `${p}b` });
    for await (const change of left) {
      deepEqual(change, { kind: "delete_range", key: `${p}a`, end: `${p}b`, version });
      break;
    }
    ok((await left.next()).done);
    const last = closed.next();
    db.close();
    ok((await last).done);
    await rejects(db.get(p), { code: "closed" });
  });

  it("moves the version of a watch only after whole transactions", async () => {
    const [db, p] = await connect();
    const watch = await db.watch({ prefix: p });
    const version = await db.batch({ [`${p}a`]: "1", [`${p}b`]: "2" });
    await watch.next();
    ok(watch.version > 0n && watch.version < version);
    await watch.next();
    ok(watch.version >= version);
    watch.close();
    await rejects(db.watch({ prefix: p, after: version - (86_400_000n << 18n) }), VersionTooOldError);
  });

  it("says at its timeout that nothing listens at its address", async () => {
    const db = new Client(await freeAddress(), { timeoutMs: 1000 });
    const isRefusal = (error) => error instanceof UnavailableError && /ECONNREFUSED/.test(error.message);
    // On a slow machine the last attempt may time out instead.
    await waitUntil("the refusal", () => db.get("a").catch(isRefusal));
  });

  it("does not take the pages of another server for data", async (test) => {
    const server = createServer((request, response) => {
      response.writeHead(Number(request.url.split("/")[1]), { Location: "/200/" }).end("<html>");
    }).listen(0, "127.0.0.1");
    test.after(() => server.close());
    await once(server, "listening");
    for (const status of [200, 302, 404]) {
      const db = new Client(`http://127.0.0.1:${server.address().port}/${status}/`);
      for (const call of [() => db.get("a"), () => db.put("a", "1"), () => db.count(), () => db.watch()]) {
        await rejects(call, NotSupportedError, `${status} ${call}`);
      }
    }
  });
});
