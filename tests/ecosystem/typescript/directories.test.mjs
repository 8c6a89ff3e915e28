// Ranges with a delimiter.

import { deepEqual, rejects } from "node:assert/strict";
import { it } from "node:test";
import { Client } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

it("makes one entry of the keys of a directory", async () => {
  const [db, prefix] = [new Client((await database()).url), newPrefix()];
  await db.batch(Object.fromEntries(["a/1", "a/2", "b", "c/d/e"].map((name) => [prefix + name, "v"])));
  const list = async (reader, options) => {
    const entries = await reader.range({ prefix, delimiter: "/", ...options }).toArray();
    return entries.map(({ key, value, isPrefix }) => `${key.slice(prefix.length)}=${isPrefix ?? value}`);
  };
  deepEqual(await list(db), ["a/=true", "b=v", "c/=true"]);
  deepEqual(await list(db, { after: `${prefix}a/`, limit: 1 }), ["b=v"]);
  const txn = await db.begin();
  deepEqual(await list(txn, { reverse: true, limit: 2 }), ["c/=true", "b=v"]);
  txn.delete(`${prefix}c/d/e`);
  await rejects(list(txn), /own writes/);
});

it("refuses a list after a span of its keys is deleted", async () => {
  const [db, prefix] = [new Client((await database()).url), newPrefix()];
  await db.batch(Object.fromEntries(["a/1", "a/2", "a/3", "b"].map((name) => [prefix + name, "v"])));
  const txn = await db.begin();
  txn.deleteRange({ prefix: `${prefix}a/2` });
  const [behind] = await txn.range({ prefix, delimiter: "/", after: `${prefix}a0` }).toArray();
  deepEqual(behind.key, `${prefix}b`);
  await rejects(txn.range({ prefix, delimiter: "/" }).toArray(), /own writes/);
});
