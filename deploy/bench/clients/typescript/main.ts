// The TypeScript program of the benchmark of clients. deploy/bench/programs.py describes its input and its works.

import { equal, ok } from "node:assert/strict";
import { createInterface } from "node:readline";
import pg from "pg";
import { Client } from "rangedb";

type Work = "get" | "put" | "transfer" | "scan" | "query";
/** What one caller uses. */
type Store = Record<Work, () => Promise<void>>;
type Setup = { system: string; address: string; keys: number; text: string; callers_max: number };
type Round = { work: Work; callers: number; seconds: number };

const BALANCE = 1000;
const SPAN = 100;
const QUERY = 'SELECT count(*) AS n, sum(balance) AS total FROM "accounts/" WHERE _key >= $1 AND _key < $2';
const STATEMENTS = {
  get: "SELECT balance, text FROM accounts WHERE id = $1",
  put: `INSERT INTO accounts VALUES ($1, $2, $3)
    ON CONFLICT (id) DO UPDATE SET balance = excluded.balance, text = excluded.text`,
  lock: "SELECT id, balance FROM accounts WHERE id IN ($1, $2) ORDER BY id FOR UPDATE",
  move: "UPDATE accounts SET balance = balance + CASE id WHEN $1 THEN -1 ELSE 1 END WHERE id IN ($1, $2)",
  scan: "SELECT id, balance, text FROM accounts WHERE id >= $1 ORDER BY id LIMIT 100",
  query: "SELECT count(*), sum(balance) FROM accounts WHERE id >= $1 AND id < $2",
};

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const { system, address, keys, text, callers_max: most }: Setup = JSON.parse((await lines.next()).value);

const below = (end: number): number => Math.floor(Math.random() * end);
const key = (id: number): string => `accounts/${String(id).padStart(10, "0")}`;
const oddAccount = (): number => 2 * below(keys >> 1) + 1;

function twoEvenAccounts(): [number, number] {
  const pairs = keys >> 1;
  const first = below(pairs);
  return [2 * first, 2 * ((first + 1 + below(pairs - 1)) % pairs)];
}

/** All callers share the client. */
function rangedb(): Store {
  const db = new Client(address.split(","));
  return {
    async get() {
      ok(((await db.get(key(below(keys)))) ?? "").length >= text.length);
    },
    async put() {
      await db.put(key(oddAccount()), JSON.stringify({ balance: BALANCE, text }));
    },
    async transfer() {
      const [payer, payee] = twoEvenAccounts().map(key) as [string, string];
      await db.transact(async (txn) => {
        const [from, to] = (await txn.getMany([payer, payee])).map((value) => JSON.parse(value ?? ""));
        txn.put(payer, JSON.stringify({ ...from, balance: from.balance - 1 }));
        txn.put(payee, JSON.stringify({ ...to, balance: to.balance + 1 }));
      });
    },
    async scan() {
      const first = below(keys - SPAN);
      equal((await db.range({ start: key(first), end: key(first + SPAN), limit: SPAN }).toArray()).length, SPAN);
    },
    async query() {
      const first = below(keys - SPAN);
      equal((await db.query(QUERY, [key(first), key(first + SPAN)])).rows[0]?.n, SPAN);
    },
  };
}

/** Each caller has a connection. Statements with a name are prepared. */
async function postgres(): Promise<Store> {
  const db = new pg.Client(address);
  await db.connect();
  const run = (name: keyof typeof STATEMENTS, values: unknown[]) => db.query({ name, text: STATEMENTS[name], values });
  return {
    async get() {
      ok((await run("get", [below(keys)])).rows[0].text.length >= text.length);
    },
    async put() {
      await run("put", [oddAccount(), BALANCE, text]);
    },
    async transfer() {
      const accounts = twoEvenAccounts();
      await db.query("BEGIN");
      equal((await run("lock", accounts)).rows.length, 2);
      await run("move", accounts);
      await db.query("COMMIT");
    },
    async scan() {
      equal((await run("scan", [below(keys - SPAN)])).rows.length, SPAN);
    },
    async query() {
      const first = below(keys - SPAN);
      equal(Number((await run("query", [first, first + SPAN])).rows[0].count), SPAN);
    },
  };
}

async function repeat(operation: () => Promise<void>, end: number): Promise<number> {
  let count = 0;
  for (; performance.now() < end; count++) await operation();
  return count;
}

const stores: Store[] =
  system === "rangedb" ? Array(most).fill(rangedb()) : await Promise.all(Array.from({ length: most }, postgres));
for await (const line of lines) {
  const { work, callers, seconds }: Round = JSON.parse(line);
  const end = performance.now() + 1000 * seconds;
  const counts = await Promise.all(stores.slice(0, callers).map((store) => repeat(store[work], end)));
  process.stdout.write(`${counts.reduce((sum, count) => sum + count)}\n`);
}
process.exit();
