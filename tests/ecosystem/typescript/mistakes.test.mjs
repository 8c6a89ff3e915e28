// Calls that are probably mistakes, locks that are lost, and servers that hang or start late: none goes unnoticed.

import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { describe, it } from "node:test";
import {
  Client,
  ConflictError,
  InvalidArgumentError,
  LockLostError,
  OutcomeUnknownError,
  UnavailableError,
} from "rangedb";
import {
  database,
  freeAddress,
  newFolder,
  newPrefix,
  Server,
  startGateway,
  startScript,
  waitUntil,
} from "../../support/launcher.mjs";

const HOUR_MS = 3_600_000;
const SECOND = { timeoutMs: 1000 };

async function connect(test, options) {
  const db = new Client((await database()).url, options);
  test.after(() => db.close());
  return [db, newPrefix()];
}

describe("a wrong endpoint", () => {
  for (const [name, options] of [
    ["a first write", {}],
    ["a login", { login: { username: "ann", password: "secret" } }],
  ]) {
    it(`is named if ${name} has a shorter timeout than the client`, async (test) => {
      const fetch = () => Promise.reject(new TypeError("fetch failed", { cause: { code: "ECONNREFUSED" } }));
      const db = new Client("http://127.0.0.1:1", { ...options, fetch, timeoutMs: HOUR_MS });
      test.after(() => db.close());
      await rejects(db.put("key", "", SECOND), { name: "UnavailableError", message: /127.0.0.1:1: ECONNREFUSED/ });
    });
  }
});

/** Runs statements in a process of their own, because some warnings appear once in a process. Returns the warnings. */
async function warningsOf(statements) {
  const source = `
    import { setTimeout } from "node:timers/promises";
    import { setFlagsFromString } from "node:v8";
    import { runInNewContext } from "node:vm";
    import { Client } from "rangedb";
    setFlagsFromString("--expose-gc");
    const [db, p, gc, warnings] = [new Client(process.env.URL), process.env.PREFIX, runInNewContext("gc"), []];
    process.removeAllListeners("warning");
    process.on("warning", ({ name, message }) => name === "RangeDBWarning" && warnings.push(message));
    ${statements}
    await setTimeout(0);
    console.log(JSON.stringify(warnings));`;
  return JSON.parse(await startScript(source, { URL: (await database()).url, PREFIX: newPrefix() }).line());
}

function checkWarnings(warnings, patterns) {
  equal(warnings.length, patterns.length, warnings.join("\n"));
  for (const [at, pattern] of patterns.entries()) match(warnings[at], pattern);
}

async function freeze({ child }) {
  child.kill("SIGSTOP");
  await waitUntil("the stop", () => readFileSync(`/proc/${child.pid}/status`, "utf8").includes("(stopped)"));
}

async function checkTimesOut(call) {
  const began = performance.now();
  await rejects(call, (error) => error instanceof UnavailableError || error instanceof OutcomeUnknownError, `${call}`);
  const tookMs = Math.round(performance.now() - began);
  if (process.env.RANGEDB_TEST_SPEED === "1") ok(tookMs <= 3000, `${call} took ${tookMs} ms`);
  return tookMs;
}

describe("transactions that would lose every run", () => {
  const isSelfConflict = (error) =>
    error instanceof InvalidArgumentError && error.message.includes("conflicts with itself");

  it("refuses a nested write of a key, but not of other keys or of concurrent callers", async (test) => {
    const [db, p] = await connect(test);
    const nested = [
      () => db.transact((inner) => inner.put(p, "nested")),
      () => db.transact(() => db.put(p, "nested")),
      () => db.deleteRange({ prefix: p }),
      () => db.put(p, "ignored").catch(() => {}),
    ];
    for (const write of nested) {
      let [hasRead, runs] = [undefined, 0];
      const rival = new Promise((resolve) => {
        hasRead = resolve;
      }).then(() => db.put(p, "rival"));
      const order = async (txn) => {
        hasRead(await txn.get(p));
        txn.put(`${p}order`, "");
        await Promise.all([rival, db.put(`${p}other`, "1")]);
        if (runs++ === 0) await write();
      };
      await rejects(db.transact(order), isSelfConflict);
      deepEqual([runs, ...(await db.getMany([p, `${p}order`]))], [1, "rival", undefined]);
    }
  });

  it("does not repeat a nested write whose key is read later", async (test) => {
    const [db, p] = await connect(test);
    const order = async (txn) => txn.put(`${p}order`, await db.increment(p).then(async () => `${await txn.get(p)}`));
    await rejects(db.transact(order, { timeoutMs: 5000 }), isSelfConflict);
    deepEqual(await db.getMany([p, `${p}order`]), ["1", undefined]);
  });

  it("refuses a nested write, and delays a concurrent one, where it cannot tell them apart", async () => {
    const notes = await warningsOf(`
      await db.put(p, "0");
      // As in a browser.
      Object.defineProperty(process, "versions", { value: {} });
      const charge = async (txn) => txn.put(p, await txn.get(p).then(() => db.increment(p, 1, { timeoutMs: 500 })) + "");
      await db.transact(charge, { timeoutMs: 5000 }).catch((error) => warnings.push(error.message));
      const add = async (txn) => txn.put(p, String(Number(await txn.get(p)) + 1));
      await Promise.all([db.transact(add), db.transact(add), db.transact(add), db.increment(p)]);
      warnings.push(await db.get(p));`);
    checkWarnings(notes, [/conflicts with itself/, /^4$/]);
  });

  it("warns at the first conflict with the renewal of a lock", async () => {
    const warnings = await warningsOf(`
      const lock = await db.lock(p + "ledger", { ttlMs: 4000 });
      await lock.transact(async (txn) => {
        txn.put(p + "total", "0");
        if (warnings.push("a run") > 1) return;
        const changes = await db.watch({ prefix: p + "ledger/" });
        await txn.range({ prefix: p + "ledger/" }).toArray();
        for await (const _renewal of changes) break;
      });
      await lock.release();`);
    checkWarnings(warnings, [/a run/, /name the lock outside/, /a run/]);
  });
});

/** Has every call of a client. Its own timeout is never reached. */
function callsOf(db, p) {
  return [
    () => db.get(p, SECOND),
    () => db.getBytes(p, SECOND),
    () => db.getEntry(p, SECOND),
    () => db.getMany([p], SECOND),
    () => db.getEntries([p], { ...SECOND, at: 1n }),
    () => db.range({ prefix: p, ...SECOND }).toArray(),
    () => db.count({ prefix: p, ...SECOND }),
    () => db.query('SELECT * FROM "a"', [], SECOND),
    () => db.queryStream('SELECT * FROM "a"', [], SECOND),
    () => db.watch({ prefix: p, ...SECOND }),
    () => db.put(p, "v", SECOND),
    () => db.setTtl(p, 1, SECOND),
    () => db.delete(p, SECOND),
    () => db.deleteRange({ prefix: p, ...SECOND }),
    () => db.increment(p, 1, SECOND),
    () => db.batch({ [p]: "v" }, SECOND),
    () => db.conditional([], { [p]: "v" }, SECOND),
    () => db.begin(SECOND),
    () => db.transact((txn) => txn.put(p, "v"), SECOND),
    () => db.transactVersioned((txn) => txn.put(p, "v"), SECOND),
    () => db.lock(`${p}free`, SECOND),
    () => db.tryLock(`${p}free`, SECOND),
    () => db.elect(`${p}free`).campaign("me", SECOND),
    () => db.elect(`${p}free`).leader(SECOND),
    () => db.elect(`${p}free`).observe(SECOND).next(),
  ];
}

describe("mistakes", () => {
  it("warns if a release ignores a misspelt time limit", async () => {
    const statements = `
      await (await db.lock(p)).release({ timeout: 1 });
      await (await db.tryLock(p)).release();`;
    checkWarnings(await warningsOf(statements), [/ignore an argument/]);
  });

  it("keeps the timeout of every call at a frozen server", { timeout: 120_000 }, async (test) => {
    const gateway = await startGateway((await database()).placement);
    const [db, p] = [new Client(gateway.url, { timeoutMs: HOUR_MS }), newPrefix()];
    test.after(() => Promise.all([db.close(), gateway.kill()]));
    const [held, released, leadership] = await Promise.all([
      db.lock(`${p}held`, { ttlMs: HOUR_MS }),
      db.lock(`${p}released`, { ttlMs: HOUR_MS }),
      db.elect(`${p}led`).campaign("me", { ttlMs: HOUR_MS }),
    ]);
    const [watch, writer] = await Promise.all([db.watch({ prefix: `${p}quiet` }), db.begin()]);
    const reader = db.resume((await db.begin()).save(), SECOND);
    writer.put(p, "v");
    await db.put(p, "v");
    await freeze(gateway);
    const calls = [
      ...callsOf(db, p),
      () => held.put(p, "v", SECOND),
      () => held.delete(p, SECOND),
      () => held.batch({ [p]: "v" }, SECOND),
      () => held.transact(() => {}, SECOND),
      () => released.release(SECOND),
      () => leadership.resign(SECOND),
      () => reader.get(p),
      () => reader.getMany([p]),
      () => reader.range({ prefix: p }).toArray(),
      () => writer.commit(SECOND),
    ];
    const unknown = db.put(p, "v", SECOND).catch((error) => error);
    const [change, ...times] = await Promise.all([watch.poll(1000), ...calls.map(checkTimesOut)]);
    // On a slow machine the put ends before it is sent.
    const error = await unknown;
    if (error instanceof OutcomeUnknownError) times.push(await checkTimesOut(() => error.resolve(SECOND)));
    equal(change, undefined);
    console.log(`speed: the slowest call at a frozen server: ${Math.max(...times)} ms, bound 3000 ms`);
    const untimed = ["constructor", "close", "resume"];
    for (const name of Object.getOwnPropertyNames(Client.prototype)) {
      ok(untimed.includes(name) || calls.join().includes(`db.${name}(`), `${name} is not tested`);
    }
  });

  it("waits for a database that starts later", async (test) => {
    const [grpc, http] = [await freeAddress(), await freeAddress()];
    let refusals = 0;
    const counting = (url, init) => fetch(url, init).finally(() => refusals++);
    const written = new Client(http, { timeoutMs: 120_000, fetch: counting }).put("a", "1").catch((error) => error);
    await waitUntil("a refused connection", () => refusals > 0);
    const flags = ["--data-dir", join(newFolder(), "data"), "--listen", grpc, "--http-listen", http];
    const server = new Server("rangedb-cli", "dev", ...flags);
    test.after(() => server.kill());
    equal(typeof (await written), "bigint");
  });

  it("watches from the version of a range, also of an empty one", async (test) => {
    const [db, p] = await connect(test);
    const empty = db.range({ prefix: p });
    throws(() => empty.version, /read its entries first/);
    for await (const _ of empty) ok(false);
    const version = await db.put(p, "1");
    const [all, none] = await Promise.all([1, 0].map((limit) => db.range({ prefix: p, limit }).toArray()));
    ok(empty.version < version && version <= all.version && version <= none.version);
    deepEqual([all.length, none], [1, []]);
    equal((await (await db.watch({ prefix: p, after: empty.version })).next()).value.version, version);
  });

  it("loses no change when a poll times out", async (test) => {
    const [db, p] = await connect(test);
    const watch = await db.watch({ prefix: p });
    equal(await watch.poll(1), undefined);
    const version = await db.put(p, "1");
    await db.get(p);
    ok(watch.version < version, "the change was not returned yet");
    equal((await watch.poll(60_000)).version, version);
    watch.close();
    await rejects(watch.poll(60_000), { code: "closed" });
  });

  it("names the key of a conflict", async (test) => {
    const [db, p] = await connect(test);
    const txn = await db.begin();
    await txn.get(`${p}read`);
    txn.put(p, "1");
    await db.put(`${p}read`, "changed");
    await rejects(txn.commit(), (error) => error instanceof ConflictError && error.message.includes(`${p}read`));
  });

  it("refuses an option that is undefined and would then mean something else", async (test) => {
    const [db, p] = await connect(test);
    const txn = await db.begin();
    const calls = [
      () => db.batch({ [p]: "1" }, { conditions: undefined }),
      () => db.batch({ [p]: "1" }, { conditions: null }),
      () => db.range({ prefix: undefined }),
      () => db.range({ start: undefined, end: p }),
      () => db.count({ start: p, end: undefined }),
      () => txn.range({ prefix: undefined }),
      () => db.watch({ prefix: undefined }),
      () => db.watch({ key: undefined }),
      () => db.deleteRange({ prefix: "" }),
      () => db.deleteRange({ start: p }),
      () => db.deleteRange({ start: "", end: p }),
    ];
    for (const call of calls) await rejects(async () => call(), InvalidArgumentError, `${call}`);
    equal(await db.count({ prefix: undefined, start: p, end: `${p}z` }), 0);
    await db.batch({ [p]: "1" }, { conditions: [] });
    equal(await db.count({ prefix: p, start: undefined, end: undefined }), 1);
  });

  it("takes an undefined cursor for the first page", async (test) => {
    const [db, p] = await connect(test);
    await db.batch(Array.from({ length: 25 }, (_, number) => [p + number, "{}"]));
    let [cursor, count] = [undefined, 0];
    do {
      const page = await db.query(`SELECT _key FROM "${p}" LIMIT 10`, [], { cursor });
      [cursor, count] = [page.cursor, count + page.rows.length];
    } while (cursor);
    equal(count, 25);
  });

  it("refuses a second loop over a watch or a stream of rows", async (test) => {
    const [db, p] = await connect(test);
    const watch = await db.watch({ prefix: p });
    await db.put(p, "{}");
    for (const items of [watch, await db.queryStream(`SELECT _key FROM "${p}"`)]) {
      const first = async () => {
        for await (const item of items) return item;
      };
      ok(await first());
      await rejects(first, { code: "closed" });
    }
  });

  it("refuses a block for a lock that is released or already used", async (test) => {
    const [db, p] = await connect(test);
    // What `await using` does before its block.
    const enter = (lock) => lock[Symbol.asyncDispose];
    const released = await db.lock(p, { ttlMs: HOUR_MS });
    await released.release();
    throws(() => enter(released), LockLostError);
    const lock = await db.lock(p, { ttlMs: HOUR_MS });
    const leave = enter(lock);
    throws(() => enter(lock), InvalidArgumentError);
    ok(lock.held);
    await lock.release();
    await leave();
    throws(() => enter(lock), LockLostError);
  });

  it("does not shorten the steps of a transaction to its default timeout", async () => {
    const warnings = await warningsOf(`
      const [real, limits] = [performance.now.bind(performance), []];
      const noting = (url, init) => limits.push(Number(init.headers["Timeout-Ms"])) && fetch(url, init);
      await new Client(process.env.URL, { timeoutMs: 120_000, fetch: noting }).transact((txn) => {
        performance.now = () => real() + 35_000;
        txn.put(p, "1");
      });
      if (!(limits.at(-1) > 10_000)) warnings.push("the commit had " + limits.at(-1) + " ms");`);
    checkWarnings(warnings, []);
  });

  it("throws at the release of a lock that is broken or lost", async (test) => {
    const [db, p] = await connect(test);
    const [broken, lost] = await Promise.all(["a", "b"].map((name) => db.lock(p + name, { ttlMs: HOUR_MS })));
    const leave = lost[Symbol.asyncDispose];
    await db.deleteRange({ prefix: p });
    await rejects(broken.release(), LockLostError);
    await broken.release();
    await rejects(lost.put(p, "1"), LockLostError);
    await rejects(leave, LockLostError);
  });

  it("throws at the release of a lock whose holder was paused, and warns of a dropped lock", async () => {
    const warnings = await warningsOf(`
      const paused = await db.lock(p + "paused", { ttlMs: 2000 });
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000);
      await paused.release().catch((error) => warnings.push(error.name));
      await db.lock(p + "dropped", { ttlMs: ${HOUR_MS} }).then(() => {});
      for (let round = 0; round < 100 && warnings.length < 2; round++) await setTimeout(10).then(() => gc());`);
    checkWarnings(warnings, [/^LockLostError$/, /dropped" can no longer/]);
  });
});
