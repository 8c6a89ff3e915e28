// Reads a key for each line of its input, and prints "ok" or the error. The argument is the HTTP address of a gateway.

import { createInterface } from "node:readline";
import { Client } from "rangedb";

const db = new Client(`http://${process.argv[2]}`);
for await (const key of createInterface({ input: process.stdin })) {
  console.log(await db.get(key).then(() => "ok", String));
}
