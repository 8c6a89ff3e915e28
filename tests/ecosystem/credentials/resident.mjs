// An application that keeps a watch and a lock; `residents.py` describes its lines. The argument is its name.

import { equal } from "node:assert/strict";
import { createInterface } from "node:readline";
import { Client } from "rangedb";
import { credentialsFromFiles } from "rangedb/node";

const { URL, PASSWORD } = process.env;
const name = process.argv[2];
const key = `values/${name}`;
const db = new Client(URL, { ...credentialsFromFiles(), login: PASSWORD && { username: "bob", password: PASSWORD } });
const lock = await db.lock(`locks/${name}`, { ttlMs: 30_000 });
const changes = await db.watch({ key });
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
console.log("ok");
for await (const line of lines) {
  let mustPause = line === "pause";
  const write = async (txn) => {
    if (mustPause) {
      mustPause = false;
      console.log("ok");
      await lines.next();
    }
    txn.put(key, line);
  };
  try {
    if (line !== "watch") await lock.transact(write);
    equal((await changes.next()).value.value, line);
    console.log("ok");
  } catch (error) {
    console.log(JSON.stringify(String(error)));
  }
}
