// Writes batches until it is killed, through the TypeScript client or by POST /batch. `measure.py` gives the arguments.

import { randomBytes, randomInt } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { Client } from "rangedb";

/** A client sends at most 64 commits at a time that are too large to share a request. */
const WRITERS_OF_A_CLIENT = 50;

const [way, url, ...load] = process.argv.slice(2);
const [clients, batchKeys, keys, valueBytes] = load.map(Number);
const value = randomBytes(valueBytes).toString("base64").slice(0, valueBytes);

async function post(names) {
  const body = JSON.stringify({ writes: names.map((key) => ({ op: "put", key, value })) });
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(`${url}/batch`, { method: "POST", headers, body });
  const { retry_after_ms: pauseMs } = await response.json();
  if (pauseMs) await setTimeout(pauseMs);
}

async function write(db) {
  for (;;) {
    const names = Array.from({ length: batchKeys }, () => `/bench/${String(randomInt(keys)).padStart(10, "0")}`);
    const written = way === "rest" ? post(names) : db.batch(names.map((key) => [key, value]));
    await written.catch(() => setTimeout(10));
  }
}

const dbs = Array.from({ length: Math.ceil(clients / WRITERS_OF_A_CLIENT) }, () => new Client(url));
await Promise.all(Array.from({ length: clients }, (_, writer) => write(dbs[writer % dbs.length])));
