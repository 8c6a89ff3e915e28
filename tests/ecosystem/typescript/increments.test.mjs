// Increments in transactions and batches.

import { deepEqual, equal, rejects, throws } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, ConflictError, InvalidArgumentError, NotANumberError, OverflowError } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

const READS = {
  get: (txn, key) => txn.get(key),
  getMany: async (txn, key) => (await txn.getMany([key]))[0],
  range: async (txn, prefix) => (await txn.range({ prefix }).toArray())[0].value,
  withoutConflict: (txn, key) => txn.withoutConflict().get(key),
};

async function connect() {
  return [new Client((await database()).url), newPrefix()];
}

describe("increments", () => {
  it("conflict only after an ordinary read", async () => {
    const [db, key] = await connect();
    for (const isolation of ["serializable", "snapshot"]) {
      for (const read of Object.values(READS)) {
        await db.put(key, "5");
        const txn = await db.begin({ isolation });
        txn.increment(key);
        equal(await read(txn, key), "6");
        await db.increment(key, 10);
        const saved = txn.save();
        if (read === READS.withoutConflict) {
          equal(await db.resume(saved).commit(), await db.resume(saved).commit());
          equal(await db.get(key), "16");
        } else await rejects(db.resume(saved).commit(), ConflictError);
      }
    }
  });

  it("apply in their order with the other writes of a key", async () => {
    const [db, prefix] = await connect();
    const keys = [..."abcde"].map((name) => prefix + name);
    await db.batch(keys.slice(0, 4).map((key) => [key, "100"]));
    const inside = await db.transact(async (txn) => {
      txn.put(keys[0], "10");
      txn.delete(keys[1]);
      txn.increment(keys[2], 20);
      for (const key of keys) txn.increment(key, 1, { ttlMs: 600_000 });
      txn.put(keys[3], "07");
      throws(() => txn.increment(keys[3]), NotANumberError);
      throws(() => txn.increment(keys[2], 2n ** 63n - 1n), OverflowError);
      equal((await txn.range({ prefix, keysOnly: true, limit: 3 }).toArray()).at(-1).key, keys[2]);
      return txn.range({ prefix }).toArray();
    });
    for (const entries of [inside, await db.range({ prefix }).toArray()]) {
      const found = entries.map(({ value, ttlMs }) => (ttlMs ? `${value} expires` : value));
      deepEqual(found, ["11", "1 expires", "121", "07", "1 expires"]);
    }
  });

  it("of a batch are exact, and apply to all keys or none", async () => {
    const [db, key] = await connect();
    await db.batch({ [key]: { increment: 2n ** 62n + 1n }, [`${key}text`]: "seven" });
    await db.conditional([{ key, exists: true }], { [key]: { increment: -2 } });
    await rejects(db.batch({ [key]: { increment: 1 }, [`${key}text`]: { increment: 0 } }), NotANumberError);
    await rejects(db.batch({ [key]: { increment: 1.5 } }), InvalidArgumentError);
    equal(await db.get(key), String(2n ** 62n - 1n));
  });
});
