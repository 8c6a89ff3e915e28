// `deleteRange` in transactions and batches.

import { deepEqual, equal, rejects } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client, ConflictError, InvalidArgumentError } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

async function connect() {
  return [new Client((await database()).url), newPrefix()];
}

async function listed(entries) {
  return (await entries.toArray()).map(({ key, value }) => `${key.at(-1)}=${value}`).join(" ");
}

describe("deleted spans", () => {
  it("hide stored keys and earlier writes", async () => {
    for (const isolation of ["serializable", "snapshot", "read_committed"]) {
      const [db, prefix] = await connect();
      const keys = [..."abcdefgh"].map((name) => prefix + name);
      const [a, b, c, d, e, f, g, h] = keys;
      await db.batch(keys.map((key) => [key, "5"]));
      const first = await db.begin({ isolation });
      first.put(b, "6");
      first.increment(e);
      first.deleteRange({ start: b, end: d });
      first.deleteRange({ start: c, end: f });
      first.deleteRange({ prefix: g });
      first.put(c, "7");
      first.increment(d);
      const txn = db.resume(first.save());
      deepEqual(await txn.getMany([a, b, c, e, f]), ["5", undefined, "7", undefined, "5"]);
      equal(await listed(txn.range({ prefix })), "a=5 c=7 d=1 f=5 h=5");
      equal(await listed(txn.range({ prefix, limit: 3, reverse: true })), "h=5 f=5 d=1");
      equal(await listed(txn.range({ prefix, after: d, limit: 1 })), "f=5");
      equal(await listed(txn.range({ start: g, end: h })), "");
      await txn.commit();
      equal(await listed(db.range({ prefix })), "a=5 c=7 d=1 f=5 h=5");
    }
  });

  it("conflict with a new key in them", async () => {
    const [db, prefix] = await connect();
    const txn = await db.begin();
    txn.deleteRange({ prefix });
    await db.put(`${prefix}a`, "1");
    await rejects(txn.commit(), ConflictError);
  });

  it("precede the writes of a batch, and need both bounds", async () => {
    const [db, prefix] = await connect();
    const [a, b] = [`${prefix}a`, `${prefix}b`];
    await db.batch({ [a]: "5", [b]: "5" });
    await db.batch({ [a]: { increment: 1 } }, { deleteRanges: [{ prefix }] });
    for (const bounds of [{ prefix: "" }, { start: a }, { start: b, end: a }, { prefx: a }]) {
      await rejects(db.batch({}, { deleteRanges: [bounds] }), InvalidArgumentError);
    }
    equal(await listed(db.range({ prefix })), "a=1");
    await db.conditional([], {}, { deleteRanges: [{ start: a, end: b }] });
    equal(await db.count({ prefix }), 0);
  });
});
