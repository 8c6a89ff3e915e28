// The versions of transactions.

import { deepEqual, ok } from "node:assert/strict";
import { describe, it } from "node:test";
import { Client } from "rangedb";
import { database, newPrefix } from "../../support/launcher.mjs";

describe("transactVersioned", () => {
  it("returns the result and the version of the run that has committed", async () => {
    const { url } = await database();
    const [db, rival, key] = [new Client(url), new Client(url), newPrefix()];
    let runs = 0;
    const committed = await db.transactVersioned(async (txn) => {
      await txn.get(key);
      if (++runs === 1) await rival.put(key, "theirs");
      txn.put(key, "ours");
      return runs;
    });
    deepEqual(committed, { result: 2, version: (await db.getEntry(key)).version });
    const read = await db.transactVersioned((txn) => txn.get(key));
    ok(read.result === "ours" && read.version >= committed.version);
  });
});
