// What programs of version 0.2.0 do with the package's types besides calling them. It is compiled against that release
// and against today's package, and never run.

import type {
  Change,
  Data,
  Entries,
  Entry,
  Leadership,
  Lock,
  OpenTransaction,
  Transaction,
  Watch,
  Writes,
} from "rangedb";
import { type BatchOptions, Client, type OutcomeUnknownError, type RangeQuery, type TransactOptions } from "rangedb";

declare const db: Client;
declare const txn: Transaction;
declare const open: OpenTransaction;
declare const entries: Entries;
declare function once(signal: string, listener: (signal: "SIGTERM") => void): void;

export async function callbacks(
  lock: Lock,
  leadership: Leadership,
  unknown: OutcomeUnknownError<bigint>,
): Promise<bigint> {
  once("SIGTERM", leadership.resign.bind(leadership));
  await lock.put("a", "").then(lock.release.bind(lock));
  await lock.transact(() => ({ total: 1 })).then(lock.release.bind(lock));
  (await db.count().then(unknown.resolve.bind(unknown))) satisfies bigint;
  return open.get("a").then(open.commit.bind(open));
}

export async function reassignments(watch: Watch): Promise<unknown> {
  let all = await db.range().toArray();
  all = all.filter((entry) => entry.value);
  all = [];
  let range = db.range();
  range = txn.range();
  let [begun, resumed, changes] = [await db.begin(), db.resume(""), await db.watch()];
  [begun, resumed, changes] = [open, open, watch];
  return [all, range, begun, resumed, changes];
}

export const readers: Pick<Client, "get" | "range">[] = [db, txn, open];

export class Subclass extends Client {
  override range(query?: RangeQuery): Entries {
    return super.range(query);
  }
  override batch(writes: Writes, options?: BatchOptions): Promise<bigint> {
    return super.batch(writes, options);
  }
  override begin(options?: TransactOptions): Promise<OpenTransaction> {
    return super.begin(options);
  }
  override resume(saved: string): OpenTransaction {
    return super.resume(saved);
  }
  override transact<Result>(run: (txn: Transaction) => Result | Promise<Result>): Promise<Result> {
    return super.transact(run);
  }
}

class FakeWatch implements Watch {
  version = 1n;
  close(): void {}
  async next(): Promise<IteratorResult<Change>> {
    return { done: true, value: undefined };
  }
  [Symbol.asyncIterator](): this {
    return this;
  }
  async [Symbol.asyncDispose](): Promise<void> {}
}

export function fakeClient(found: Entry[], batches: Writes[], stored: Map<Data, Data | null>): Partial<Client> {
  return {
    range: () => ({
      toArray: async () => found,
      async *[Symbol.asyncIterator]() {
        yield* found;
      },
    }),
    watch: async () => new FakeWatch(),
    async batch(writes) {
      for (const [key, value] of Symbol.iterator in writes ? writes : Object.entries(writes)) stored.set(key, value);
      return BigInt(batches.push(writes));
    },
    async conditional(_conditions, writes, options) {
      batches.push(writes, options?.otherwise ?? {});
      return { succeeded: true, version: 1n, entries: [] };
    },
    transact: async (run) => run(txn),
    begin: async () => open,
    resume: () => open,
  };
}

export const fakeLock: Partial<Leadership> = {
  transact: async (run) => run(txn),
  async release() {},
  async resign() {},
};

export const derived: [ReturnType<Client["range"]>, Awaited<ReturnType<Client["begin"]>>] = [entries, open];
export const recorded = (...[writes]: Parameters<Client["batch"]>): Writes => writes;
