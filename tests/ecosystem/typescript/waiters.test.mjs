// Many callers wait for one lock.

import { equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, LockTimeoutError } from "rangedb";
import { database, newPrefix, waitUntil } from "../../support/launcher.mjs";

/** Below the time after which a waiter tries out of turn. */
const LIMIT_MS = 50_000;
const ttlMs = 3_600_000;

async function connect(test, options) {
  const db = new Client((await database()).url, options);
  test.after(() => db.close());
  return db;
}

async function turn(db, name, timeoutMs) {
  const lock = await db.lock(name, { ttlMs, timeoutMs, signal: AbortSignal.timeout(LIMIT_MS) });
  await lock.release();
  return lock.token;
}

const all = (length, work) => Promise.all(Array.from({ length }, work));
/** `count` skips the keys of locks. */
const countKeys = async (db, prefix) => (await db.range({ prefix }).toArray()).length;
const waitForPlaces = (db, name, count) =>
  waitUntil(`${count} callers wait`, async () => (await countKeys(db, `${name}/.lock/lease/line/`)) === count);

describe("waiters for a lock", { concurrency: false }, () => {
  it("need no more calls when they are many", async (test) => {
    const [db, prefix] = [await connect(test), newPrefix()];
    const callsOfATurn = async (waiters) => {
      const counting = test.mock.fn(fetch);
      const [counted, first] = [await connect(test, { fetch: counting }), await db.lock(prefix, { ttlMs })];
      const tokens = all(waiters, () => turn(counted, prefix));
      await waitForPlaces(db, prefix, waiters);
      await first.release();
      equal(new Set(await tokens).size, waiters);
      return counting.mock.callCount() / waiters;
    };
    const [few, many] = [await callsOfATurn(4), await callsOfATurn(32)];
    test.diagnostic(`${few} calls an acquisition with 4 waiters, ${many} with 32`);
    ok(many > 0 && many <= 2 * few);
    equal(await countKeys(db, prefix), 0);
  });

  it("each get their turn although all ask again at once", async (test) => {
    const [db, name, served] = [await connect(test), newPrefix(), new Set()];
    await all(8, async (_, number) => {
      for (; served.size < 8; served.add(number)) await turn(db, name);
    });
    equal(served.size, 8);
  });

  it("overtake dead ones", async (test) => {
    const [db, doomed, prefix] = [await connect(test), await connect(test), newPrefix()];
    const first = await db.lock(prefix, { ttlMs });
    const dead = all(2, () => rejects(turn(doomed, prefix), { code: "closed" }));
    await waitForPlaces(db, prefix, 2);
    // A closed client sends nothing more, so its places stay.
    doomed.close();
    await dead;
    const survivor = turn(db, prefix);
    await waitForPlaces(db, prefix, 3);
    await first.release();
    ok((await survivor) > first.token);
    equal(await countKeys(db, prefix), 0);
  });

  it("leave the line at their timeout or signal", async (test) => {
    const [db, name, stop] = [await connect(test), newPrefix(), new AbortController()];
    const first = await db.lock(name, { ttlMs });
    await rejects(turn(db, name, 300), LockTimeoutError);
    const aborted = rejects(db.lock(name, { signal: stop.signal }), { name: "AbortError" });
    await waitForPlaces(db, name, 1);
    stop.abort();
    await aborted;
    await waitForPlaces(db, name, 0);
    await first.release();
  });

  it("acquire a free lock although a dead one was next", async (test) => {
    const [db, name] = [await connect(test), newPrefix()];
    for (const timeoutMs of [0, 1, undefined]) {
      await db.put(`${name}/.lock/lease/next`, "");
      ok(await turn(db, name, timeoutMs));
    }
  });

  it("need no line for the longest name", async (test) => {
    const [db, name] = [await connect(test), newPrefix().padEnd(8192 - "/.lock/lease".length, "n")];
    equal(new Set(await all(3, () => turn(db, name))).size, 3);
  });
});
