// Transactions reserve their spans after a few conflicts.

import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, ConflictError } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

const KEYS = 2000;
const WRITERS = 16;
const ATTEMPTS_MAX = 10;
const timeoutMs = 60_000;

/** A transaction that reads a prefix, loses three runs, and ends the fourth with `last`. */
async function loseThreeRuns(fetch, last) {
  const [db, prefix] = [new Client((await database()).url, { fetch, timeoutMs }), newPrefix()];
  let runs = 0;
  return db.transact(async (txn) => {
    await txn.range({ prefix }).toArray();
    if (++runs <= 3) throw new ConflictError("write_conflict", "lost");
    return last();
  });
}

describe("starvation", { concurrency: false }, () => {
  it("commits a transaction that reads a busy prefix, and the writers go on", async () => {
    const [db, prefix] = [new Client((await database()).url, { timeoutMs }), newPrefix()];
    await db.batch(Array.from({ length: KEYS }, (_, number) => [prefix + number, "v"]));
    const put = () => db.put(prefix + Math.floor(Math.random() * KEYS), "v");
    let [isDone, attempts] = [false, 0];
    const writers = Array.from({ length: WRITERS }, async () => {
      while (!isDone) await put();
      await put();
    });
    const read = (txn) => {
      ok(++attempts <= ATTEMPTS_MAX);
      txn.put(`${prefix}0`, "read");
      return txn.range({ prefix }).toArray();
    };
    try {
      equal((await db.transact(read, { timeoutMs })).length, KEYS);
    } finally {
      isDone = true;
      await Promise.all(writers);
    }
  });

  it("releases the reservation of a run that throws or writes nothing", async () => {
    const commits = [];
    const recording = (url, init) => {
      if (String(url).endsWith("/commit")) commits.push(JSON.parse(init.body).writes);
      return fetch(url, init);
    };
    await loseThreeRuns(recording, () => {});
    const fail = () => Promise.reject(new RangeError());
    await rejects(loseThreeRuns(recording, fail), RangeError);
    deepEqual(commits, [undefined, undefined]);
  });
});
