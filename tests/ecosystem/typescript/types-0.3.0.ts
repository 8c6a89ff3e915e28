// Programs of version 0.3.0 use its additions without `?.`, and with their exact types. It is compiled against that
// release and against today's package, and never run.

import type { BatchWrites, CallOptions, Client, Increment, Leadership, TransactionScope, Watch } from "rangedb";

declare const db: Client;

export async function versions(): Promise<bigint[]> {
  const range = db.range();
  const all = await range.toArray();
  const { version } = all;
  // @ts-expect-error: a version is no number.
  range.version satisfies number;
  return [range.version + 1n, all.version, version];
}

export function poll(watch: Watch): Promise<string | undefined> {
  return watch.poll(1).then((change) => change?.key);
}

export async function scopes(leadership: Leadership): Promise<string[]> {
  (await db.begin()).increment("a");
  db.resume("").increment("a");
  await leadership.transact((txn) => txn.increment("a"));
  return db.transact(async (txn) => (await txn.withoutConflict().range().toArray()).map((entry) => entry.key));
}

export async function batches(writes: BatchWrites): Promise<void> {
  await db.batch(writes);
  await db.batch([
    ["a", { increment: 1n }],
    ["b", null],
  ]);
  await db.batch(new Map<string, Increment | string>());
  await db.batch(["a"].map((key) => [key, { increment: 1 }] as const));
  await db.conditional([], { a: { increment: 1 }, b: "" }, { otherwise: { a: { increment: -1 } } });
  // @ts-expect-error: a number is no value.
  await db.batch({ a: 1 });
  // @ts-expect-error: a number is no value.
  await db.batch([["a", 1]]);
}

export function fakes(seen: unknown[]): [Partial<Client>, Partial<Leadership>, Partial<TransactionScope>] {
  return [
    {
      async batch(writes) {
        for (const [, value] of Symbol.iterator in writes ? writes : Object.entries(writes)) {
          if (value && typeof value === "object" && "increment" in value) seen.push(BigInt(value.increment));
        }
        return 1n;
      },
    },
    {
      release: async (options) => void seen.push(options?.timeoutMs),
      resign: async (options: CallOptions) => void seen.push(options),
    },
    { increment: (key: string) => void seen.push(key) },
  ];
}
