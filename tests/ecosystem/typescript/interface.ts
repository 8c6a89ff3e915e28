// Uses every public name of the package. It is compiled, never run. Programs must keep working: add to this file, and
// change or remove nothing.

import type * as types from "rangedb";
import * as rangedb from "rangedb";
import { type CredentialFiles, credentialsFromFiles } from "rangedb/node";

const call: types.CallOptions = { timeoutMs: 1, signal: AbortSignal.abort() };
const read: types.ReadOptions = { ...call, at: 1n, maxAgeMs: 1 };
const bounds: types.Bounds = { prefix: "a", start: Uint8Array.of(1), end: "b" };
const query: types.RangeQuery = { ...bounds, after: "k", limit: 1, reverse: true, keysOnly: true };
const condition: types.ConditionOptions = { ifVersion: "1" satisfies types.Version };

export function connect(endpoints: types.Endpoints): rangedb.Client[] {
  const options: types.ClientOptions = {
    timeoutMs: 1,
    apiKey: async () => "",
    login: { username: "", password: "" },
    fetch,
  };
  credentialsFromFiles({ certsDir: "", apiKeyFile: "" } satisfies CredentialFiles) satisfies types.ClientOptions;
  return [new rangedb.Client(), new rangedb.Client(endpoints, options), new rangedb.Client(["a"], { apiKey: "" })];
}

export async function reads(db: rangedb.Client, key: types.Data): Promise<void> {
  (await db.get(key, read)) satisfies string | undefined;
  (await db.getBytes(key, read)) satisfies Uint8Array | undefined;
  (await db.getMany([key], { at: 1n })) satisfies (string | undefined)[];
  (await db.getEntries([key])) satisfies (types.Entry | undefined)[];
  (await db.getEntry(key, read)) satisfies types.Entry | undefined;
  (await db.count({ ...bounds, ...read })) satisfies number;
  const entries: types.Entries = db.range({ ...query, ...read });
  (await entries.toArray()) satisfies types.Entry[];
  for await (const { key, keyBytes, value, valueBytes, version, ttlMs } of entries) {
    [key, keyBytes, value, valueBytes, version, ttlMs] satisfies [
      string,
      Uint8Array,
      string,
      Uint8Array,
      bigint,
      number | undefined,
    ];
  }
  // @ts-expect-error: a key may be missing.
  (await db.get(key)).length;
}

export async function queries(db: rangedb.Client): Promise<number | undefined> {
  const parameters: types.QueryParameter[] = ["a", 1, 1n, true, null, Uint8Array.of(1), ["a", 1n]];
  const options: types.QueryOptions = { ...read, noIndex: true };
  const { columns, rows, version, rowsExamined, indexes }: types.QueryResult = await db.query("", parameters, options);
  [columns, version, rowsExamined, indexes] satisfies [string[], bigint, number, string[]];
  rows satisfies Record<string, types.Cell>[];
  return (await db.query<{ total: number }>("")).rows[0]?.total;
}

export async function streamedQueries(db: rangedb.Client, cursor: string): Promise<string | undefined> {
  const rows: types.QueryRows = await db.queryStream("", [], { cursor, latest: true });
  for await (const row of rows) row satisfies Record<string, types.Cell>;
  rows.close();
  const summary: types.QuerySummary = rows.summary;
  summary.notices satisfies string[];
  return summary.cursor;
}

export function outcome({ succeeded, version, entries }: types.ConditionalResult): unknown[] {
  return [succeeded, version, entries] satisfies [boolean, bigint, (types.Entry | undefined)[]];
}

export async function writes(db: rangedb.Client, all: types.Writes): Promise<bigint[]> {
  const conditions: types.Condition[] = [
    { key: "a", version: 1n },
    { key: "a", value: "" },
    { key: "a", exists: true },
  ];
  return Promise.all([
    db.put("a", "1", { ...call, ...condition, ttlMs: 1, ifAbsent: true } satisfies types.PutOptions),
    db.setTtl("a", null, { ...call, ...condition }),
    db.delete("a", { ...call, ...condition }),
    db.deleteRange({ ...call, prefix: "a" }),
    db.deleteRange({ start: "a", end: "b" }),
    db.increment("a"),
    db.increment("a", 1n, { ...call, ttlMs: 1 } satisfies types.IncrementOptions),
    db.batch(all, { ...call, conditions, ttlMs: 1 } satisfies types.BatchOptions),
    db.batch({ a: "1", b: null }),
    db.batch([["a", Uint8Array.of(1)]]),
    // @ts-expect-error: a number cannot hold a version.
    db.delete("a", { ifVersion: 1 }),
  ]);
}

export function transactions(db: rangedb.Client, isolation: types.Isolation): Promise<string | undefined> {
  const run = async (txn: types.Transaction) => {
    txn.check("a");
    await Promise.all([txn.getBytes("a"), txn.getMany(["a"]), txn.getEntry("a"), txn.range(query).toArray()]);
    txn.put("a", "1", { ttlMs: 1 });
    txn.delete("b");
    return txn.get("a");
  };
  return db.transact(run, { ...call, isolation } satisfies types.TransactOptions);
}

export async function branchesAndSavedTransactions(db: rangedb.Client): Promise<(types.Entry | undefined)[]> {
  const txn: types.OpenTransaction = db.resume((await db.begin(call)).save(), call);
  await txn.getEntries(["a"]);
  const options: types.ConditionalOptions = { ...call, otherwise: {}, reads: ["a"], otherwiseReads: ["b"] };
  return (await db.conditional([{ key: "a", version: await txn.commit() }], {}, options)).entries;
}

type Reads = "get" | "getBytes" | "getEntry" | "getMany" | "getEntries" | "range";

/** An object with these members is a transaction. */
export function fakes(
  fake: Pick<types.OpenTransaction, Reads | "put" | "delete" | "check" | "commit" | "save">,
): [types.Transaction, types.OpenTransaction] {
  return [fake, fake];
}

export async function increments(db: rangedb.Client): Promise<bigint> {
  await db.transact((scope) => (scope.withoutConflict() satisfies types.TransactionReads).get("a"));
  const txn: types.TransactionScope = await db.begin();
  txn.increment("a", 1n, { ttlMs: 1 });
  txn.deleteRange({ prefix: "a" } satisfies types.BoundsToDelete);
  return db.batch({ a: { increment: 1 } satisfies types.Increment } satisfies types.BatchWrites);
}

export async function watches(db: rangedb.Client): Promise<bigint> {
  const options: types.WatchOptions = {
    ...bounds,
    ...call,
    key: "a",
    after: 1n,
    previous: true,
    keysOnly: true,
    kinds: ["put"],
  };
  await using watch: types.Watch = await db.watch(options);
  for await (const change of watch) {
    [change satisfies types.Change, change.key, change.keyBytes, change.version, change.previous?.value];
    if (change.kind === "put") [change satisfies types.PutChange, change.value.length, change.valueBytes, change.ttlMs];
    else if (change.kind === "delete_range") [change satisfies types.DeleteRangeChange, change.end, change.endBytes];
    else (change satisfies types.DeleteChange).kind satisfies "delete" | "expire";
  }
  watch.close();
  return watch.version;
}

export async function locks(): Promise<void> {
  await using db = new rangedb.Client();
  const options: types.TryLockOptions = { ttlMs: 1, value: "", signal: call.signal };
  (await db.tryLock("a", options)) satisfies types.Lock | undefined;
  await using lock = await db.lock("a", { ...options, timeoutMs: 1 } satisfies types.LockOptions);
  [lock.token, lock.held, lock.signal] satisfies [bigint, boolean, AbortSignal];
  await Promise.all([lock.put("a", "", { ...call, ttlMs: 1 }), lock.delete("a", call), lock.batch({ a: null }, call)]);
  (await lock.transact(() => 1, call)) satisfies number;
  await lock.release();

  const election: types.Election = db.elect("a");
  const leadership: types.Leadership = await election.campaign("me", { ...call, ttlMs: 1 });
  await leadership.resign();
  (await election.leader(call)) satisfies types.Leader | undefined;
  for await (const leader of election.observe(call)) [leader?.value, leader?.valueBytes, leader?.token];
  db.close();
}

export async function versionsAndTimeLimits(db: rangedb.Client, unknown: rangedb.OutcomeUnknownError): Promise<void> {
  const entries: types.VersionedEntries = db.range(bounds);
  [(await entries.toArray()).version, entries.version] satisfies bigint[];
  (await (await db.watch({ after: entries.version })).poll(1)) satisfies types.Change | undefined;
  await (await db.begin()).commit(call);
  await (await db.tryLock("a", call))?.release(call);
  await (await db.elect("a").campaign("me")).resign(call);
  await unknown.resolve(call);
}

export function errors(error: unknown): unknown {
  if (error instanceof rangedb.InvalidArgumentError) return error.field;
  if (error instanceof rangedb.ConditionFailedError) return [error.version, error.index];
  if (error instanceof rangedb.OverloadedError) return error.retryAfterMs;
  if (error instanceof rangedb.VersionTooOldError) return error.oldestVersion;
  if (error instanceof rangedb.OutcomeUnknownError) return error.resolve();
  if (error instanceof rangedb.RangeDBError) return [error.code, error.retryable];
  return [
    rangedb.ConflictError,
    rangedb.LockLostError,
    rangedb.LockTimeoutError,
    rangedb.NotANumberError,
    rangedb.NotAuthenticatedError,
    rangedb.NotSupportedError,
    rangedb.NotTextError,
    rangedb.OverflowError,
    rangedb.PermissionDeniedError,
    rangedb.ReadOnlyError,
    rangedb.StorageFullError,
    rangedb.UnavailableError,
  ];
}
