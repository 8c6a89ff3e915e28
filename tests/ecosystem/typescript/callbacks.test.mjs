// Methods without arguments can be passed as callbacks.

import { equal, ok } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, OutcomeUnknownError } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";
import { lossy } from "./lossy.mjs";

const HOUR = { ttlMs: 3_600_000 };
const ARGUMENTS = ["SIGTERM", 1n, null, ["a"], { total: 1 }, { signal: "SIGTERM" }, new Error("a"), new Event("a")];
/** Their signals are not meant for the callback. */
const ABORTED = [
  { id: 1, signal: AbortSignal.abort() },
  new Request("http://127.0.0.1", { signal: AbortSignal.abort() }),
];

async function connect(test, options) {
  const db = new Client((await database()).url, options);
  test.after(() => db.close());
  return [db, newPrefix()];
}

describe("a method as a callback", () => {
  it("releases a lock", async (test) => {
    const [db, name] = await connect(test);
    for (const argument of [...ARGUMENTS, ...ABORTED]) {
      const lock = await db.tryLock(name, HOUR);
      await Promise.resolve(argument).then(lock.release.bind(lock));
      equal((await db.range({ prefix: name }).toArray()).length, 0);
    }
  });

  it("resigns", async (test) => {
    const [db, name] = await connect(test);
    for (const argument of [...ARGUMENTS, ...ABORTED]) {
      const leadership = await db.elect(name).campaign("me", HOUR);
      await Promise.resolve(argument).then(leadership.resign.bind(leadership));
      equal(await db.elect(name).leader(), undefined);
    }
  });

  it("commits", async (test) => {
    const [db, key] = await connect(test);
    for (const argument of [...ARGUMENTS, ...ABORTED]) {
      const txn = await db.begin();
      txn.put(key, "");
      equal(await Promise.resolve(argument).then(txn.commit.bind(txn)), (await db.getEntry(key)).version);
    }
  });

  it("resolves an unknown outcome", async (test) => {
    const stop = new AbortController();
    const loses = (route) => route === "POST /increment" && !stop.signal.aborted && "answer";
    const [db, key] = await connect(test, { fetch: lossy(loses, () => stop.abort()) });
    const error = await db.increment(key, 1, { signal: stop.signal }).catch((thrown) => thrown);
    ok(error instanceof OutcomeUnknownError);
    for (const argument of ARGUMENTS) equal(await Promise.resolve(argument).then(error.resolve.bind(error)), 1n);
  });
});
