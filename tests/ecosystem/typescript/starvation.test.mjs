// Transactions reserve their spans after a few conflicts.

import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client } from "rangedb";
import { database, newPrefix, waitUntil } from "../../support/launcher.mjs";

const KEYS = 2000;
const WRITERS = 16;
const ATTEMPTS_MAX = 10;
const timeoutMs = 60_000;

/** A transaction that reads a prefix, loses three runs, and ends the fourth with `last`, which gets the read. */
async function loseThreeRuns(fetch, last) {
  const [db, prefix] = [new Client((await database()).url, { fetch, timeoutMs }), newPrefix()];
  const rival = new Client((await database()).url, { timeoutMs });
  let runs = 0;
  return db.transact(async (txn) => {
    const read = txn.range({ prefix }).toArray();
    if (++runs > 3) return last(read);
    await read;
    await rival.put(`${prefix}read`, "rival");
    txn.put(`${prefix}written`, "lost");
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
    await loseThreeRuns(recording, (read) => read);
    const fail = () => Promise.reject(new RangeError());
    await rejects(
      loseThreeRuns(recording, (read) => read.then(fail)),
      RangeError,
    );
    // A release is a commit without writes. No earlier run has a reservation.
    deepEqual(
      commits.map((writes) => writes?.length ?? 0),
      [1, 1, 1, 0, 1, 1, 1, 0],
    );
  });

  it("releases the reservation of a run that throws during its first read", async () => {
    let releases = 0;
    const recording = (url, init) => {
      if (String(url).endsWith("/commit") && !JSON.parse(init.body).writes) releases++;
      return fetch(url, init);
    };
    const failBeside = (read) => Promise.all([read, Promise.reject(new RangeError())]);
    await rejects(loseThreeRuns(recording, failBeside), RangeError);
    await waitUntil("the reservation is released", () => releases === 1);
  });

  it("begins without its retry token at a gateway that does not know the member", async () => {
    let refusals = 0;
    const refusing = (url, init) => {
      if (String(url).endsWith("/share")) return new Response("", { status: 404 });
      if (!String(url).endsWith("/transactions") || !JSON.parse(init.body).retry_token) return fetch(url, init);
      refusals++;
      return fetch(url, { ...init, body: init.body.replace("retry_token", "unknown_member") });
    };
    equal(await loseThreeRuns(refusing, (read) => read.then(() => "done")), "done");
    equal(refusals, 3);
  });
});
