// Reads that do not conflict.

import { deepEqual, equal, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, ConflictError } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

/** A transaction that has read a key in every way without a conflict. Another caller has changed that key. */
async function readOutdated() {
  const [db, prefix] = [new Client((await database()).url), newPrefix()];
  const [hot, own] = [`${prefix}hot`, `${prefix}own`];
  await db.put(hot, "old");
  const txn = await db.begin();
  await db.put(hot, "new");
  txn.put(own, "own");
  const reads = txn.withoutConflict();
  const values = (entries) => entries.map((entry) => entry.value);
  equal(await reads.get(hot), "old");
  equal((await reads.getEntry(hot)).value, "old");
  deepEqual(await reads.getBytes(hot), new TextEncoder().encode("old"));
  deepEqual(await reads.getMany([hot, own]), ["old", "own"]);
  deepEqual(values(await reads.getEntries([hot, own])), ["old", "own"]);
  deepEqual(values(await reads.range({ prefix }).toArray()), ["old", "own"]);
  return { db, txn, hot, own };
}

describe("reads without conflict", () => {
  it("see the snapshot, and are not checked", async () => {
    const { db, txn, own } = await readOutdated();
    equal(await txn.commit(), (await db.getEntry(own)).version);
  });

  it("leave other uses of the key checked", async () => {
    for (const also of ["get", "check", "delete"]) {
      const { txn, hot } = await readOutdated();
      await txn[also](hot);
      await rejects(txn.commit(), ConflictError);
    }
  });
});
