// The client's public methods and their arguments.

import { type LockOptions, type TryLockOptions, tryLock, waitForLock } from "./acquire.js";
import {
  type BatchOptions,
  type BatchWrites,
  batchWork,
  type Condition,
  type ConditionalOptions,
  type ConditionalResult,
  conditionalWork,
} from "./batch.js";
import {
  BOUNDS,
  type Bounds,
  bytesOf,
  checkedKey,
  checkedValue,
  checkOptions,
  type Data,
  pathOf,
  toMs,
  toSpanToRead,
  toTtlMs,
} from "./data.js";
import { type BoundsToDelete, toSpanToDelete } from "./deleted.js";
import { type Election, electionOf } from "./election.js";
import { type Entry, entryWith, type Stored, valueTextOf } from "./entry.js";
import { CALL_OPTIONS, type CallOptions, Gateways } from "./gateways.js";
import { toDelta } from "./increments.js";
import { lockKeysOf } from "./lease.js";
import type { Lock } from "./lock.js";
import {
  type Cell,
  type QueryOptions,
  type QueryParameter,
  type QueryResult,
  type QueryRows,
  type QuerySummary,
  readQuery,
  streamQuery,
} from "./query.js";
import {
  type Found,
  getCall,
  RANGE_QUERY,
  type RangeQuery,
  READ_OPTIONS,
  type ReadOptions,
  readCount,
  readKeys,
  toKeys,
  type VersionedEntries,
  versionedEntries,
} from "./reads.js";
import { type ClientOptions, type Endpoints, settingsOf } from "./settings.js";
import {
  type OpenTransaction,
  openTransaction,
  resumeTransaction,
  type TransactOptions,
  transact,
  workOf,
} from "./transact.js";
import type { TransactionScope } from "./transaction.js";
import { ResumingWatch, type Watch, type WatchOptions } from "./watch.js";
import { type ConditionOptions, conditionOf, Writer } from "./writes.js";

export interface PutOptions extends ConditionOptions, CallOptions {
  /** The key expires after this time. Without it, an earlier time to live is removed. */
  ttlMs?: number | undefined;
  /** The key must not exist. */
  ifAbsent?: boolean | undefined;
}

export interface IncrementOptions extends CallOptions {
  /** If the increment creates the key, it expires after this time. Otherwise its expiry is kept. */
  ttlMs?: number | undefined;
}

const PUT_OPTIONS = ["ttlMs", "ifAbsent", "ifVersion", ...CALL_OPTIONS];

function ttlOf(ttlMs: number | undefined): string | undefined {
  return ttlMs === undefined ? undefined : `${toMs(ttlMs, "ttlMs")}ms`;
}

/**
 * A client of a RangeDB cluster. One is enough for a whole program; it connects on first use. It stays with the cluster that
 * it reaches first: while another one answers at its endpoints, calls throw `InvalidArgumentError`.
 */
export class Client implements AsyncDisposable {
  readonly #gateways: Gateways;
  readonly #writer: Writer;

  /** Without `endpoints`, the gateway is http://127.0.0.1:8080, and in a page that page's origin. */
  constructor(endpoints?: Endpoints, options: ClientOptions = {}) {
    this.#gateways = new Gateways(settingsOf(endpoints, options));
    this.#writer = new Writer(this.#gateways);
  }

  /** Returns the value of a key as text. The read includes all writes that were acknowledged before it. */
  async get(key: Data, options?: ReadOptions): Promise<string | undefined> {
    const stored = await this.#get(checkedKey(key), options);
    return stored && valueTextOf(stored);
  }

  async getBytes(key: Data, options?: ReadOptions): Promise<Uint8Array | undefined> {
    const stored = await this.#get(checkedKey(key), options);
    return stored && bytesOf(stored.value);
  }

  /** Also returns the version, which conditional writes need, and the remaining time to live. */
  async getEntry(key: Data, options?: ReadOptions): Promise<Entry | undefined> {
    const checked = checkedKey(key);
    const stored = await this.#get(checked, options);
    return stored && entryWith(checked, stored);
  }

  #get(key: Data, options: ReadOptions = {}): Promise<Stored | undefined> {
    checkOptions(options, READ_OPTIONS);
    return this.#gateways.call(getCall(key, options), this.#gateways.limit(options));
  }

  /** Returns the values of up to 10,000 keys at one version, as text, in the order of the keys. */
  async getMany(keys: readonly Data[], options?: Omit<ReadOptions, "maxAgeMs">): Promise<(string | undefined)[]> {
    return (await this.#getMany(toKeys(keys), options)).map((stored) => stored && valueTextOf(stored));
  }

  async getEntries(keys: readonly Data[], options?: Omit<ReadOptions, "maxAgeMs">): Promise<(Entry | undefined)[]> {
    const checked = toKeys(keys);
    return (await this.#getMany(checked, options)).map((stored, at) => stored && entryWith(checked[at], stored));
  }

  #getMany(keys: Data[], options: Omit<ReadOptions, "maxAgeMs"> = {}): Promise<Found> {
    checkOptions(options, ["at", ...CALL_OPTIONS]);
    return readKeys(this.#gateways, keys, options, this.#gateways.limit(options));
  }

  /** The entries of a range, all at one version. They are fetched page by page; `timeoutMs` applies to each. */
  range(options: RangeQuery & ReadOptions = {}): VersionedEntries {
    checkOptions(options, [...RANGE_QUERY, ...READ_OPTIONS]);
    return versionedEntries(this.#gateways, toSpanToRead(options), options);
  }

  /** Returns the number of keys in a range. */
  async count(options: Bounds & ReadOptions = {}): Promise<number> {
    checkOptions(options, [...BOUNDS, ...READ_OPTIONS]);
    return readCount(this.#gateways, toSpanToRead(options), options);
  }

  /**
   * Runs a `SELECT`, `EXPLAIN` or `DESCRIBE` over the JSON values of a prefix, at one version, and returns all its rows.
   * Text of users belongs into `parameters`, which are `$1`, `$2` and so on. `Row` is not checked.
   */
  async query<Row = Record<string, Cell>>(
    sql: string,
    parameters: readonly QueryParameter[] = [],
    options: QueryOptions = {},
  ): Promise<QueryResult<Row> & QuerySummary> {
    return readQuery(this.#gateways, sql, parameters, options);
  }

  /** Like `query`, for results of any size. `timeoutMs` limits the beginning, and the wait for a gateway that hangs. */
  async queryStream<Row = Record<string, Cell>>(
    sql: string,
    parameters: readonly QueryParameter[] = [],
    options: QueryOptions = {},
  ): Promise<QueryRows<Row>> {
    return streamQuery(this.#gateways, sql, parameters, options);
  }

  /** Begins a watch. It has every change that is committed after the promise is fulfilled, or after `after`. */
  async watch(options: WatchOptions = {}): Promise<Watch> {
    return ResumingWatch.open(this.#gateways, options);
  }

  /** Writes a key and returns the version of the write. Throws `ConditionFailedError` if a condition does not hold. */
  async put(key: Data, value: Data, options: PutOptions = {}): Promise<bigint> {
    checkOptions(options, PUT_OPTIONS);
    const [checked, ttlMs, condition] = [checkedKey(key), toTtlMs(options.ttlMs), conditionOf(options)];
    const path = (): string => pathOf("/keys", checked, { ttl: ttlOf(ttlMs) });
    const write = { method: "PUT", path, name: "put", value: checkedValue(value), ttlMs, condition } as const;
    return await this.#writer.write(checked, write, options);
  }

  /**
   * Lets a key expire `ttlMs` from now, or never if it is `null`, and returns its new version. Throws
   * `ConditionFailedError` if the key does not exist.
   */
  async setTtl(key: Data, ttlMs: number | null, options: ConditionOptions & CallOptions = {}): Promise<bigint> {
    checkOptions(options, ["ifVersion", ...CALL_OPTIONS]);
    const checked = checkedKey(key);
    const path = pathOf("/keys", checked, { ttl: ttlMs === null ? "none" : ttlOf(ttlMs) });
    return this.#writer.write(checked, { method: "PATCH", path, condition: conditionOf(options) }, options);
  }

  /** Deletes a key, if it exists, and returns the version of the write. */
  async delete(key: Data, options: ConditionOptions & CallOptions = {}): Promise<bigint> {
    checkOptions(options, ["ifVersion", ...CALL_OPTIONS]);
    const [checked, condition] = [checkedKey(key), conditionOf(options)];
    const path = (): string => pathOf("/keys", checked);
    return this.#writer.write(checked, { method: "DELETE", path, name: "delete", condition }, options);
  }

  /** Deletes all keys with `prefix`, or from `start` to `end`, at one version, and returns it. No bound may be empty. */
  async deleteRange(options: BoundsToDelete & CallOptions): Promise<bigint> {
    const span = toSpanToDelete(options, CALL_OPTIONS);
    const bounds = (options as Bounds).prefix === undefined ? { ...span } : { prefix: span.start };
    return this.#writer.write(span, { method: "DELETE", path: pathOf("/keys", undefined, bounds) }, options);
  }

  /** Adds to the decimal value of a key, once, and returns the sum. A missing key counts as 0. */
  async increment(key: Data, by: number | bigint = 1, options: IncrementOptions = {}): Promise<bigint> {
    checkOptions(options, ["ttlMs", ...CALL_OPTIONS]);
    const [checked, delta, ttlMs] = [checkedKey(key), toDelta(by), toTtlMs(options.ttlMs)];
    const path = (): string => pathOf("/increment", checked, { by: delta, ttl: ttlOf(ttlMs) });
    return this.#writer.write(checked, { method: "POST", path, name: "increment", by: delta, ttlMs }, options);
  }

  /** Writes several keys atomically at one version, and returns it. */
  async batch(writes: BatchWrites, options: BatchOptions = {}): Promise<bigint> {
    const work = batchWork(writes, options);
    const isolation = options.conditions?.length ? "serializable" : "read_committed";
    return transact(this.#gateways, work, { ...options, isolation });
  }

  /** Applies the batch `writes` if all conditions hold, or else the batch `otherwise`. Both may be empty. */
  async conditional(
    conditions: readonly Condition[],
    writes: BatchWrites,
    options: ConditionalOptions = {},
  ): Promise<ConditionalResult> {
    return transact(this.#gateways, conditionalWork(conditions, writes, options), options);
  }

  /** Begins a transaction that the caller commits. It lives for `timeoutMs`, at least one minute and at most ten. */
  async begin(options: TransactOptions = {}): Promise<OpenTransaction & TransactionScope> {
    checkOptions(options, ["isolation", ...CALL_OPTIONS]);
    return openTransaction(this.#gateways, options);
  }

  /** Continues a saved transaction, within its lifetime. Resume it once: copies can commit separately. */
  resume(saved: string, options: CallOptions = {}): OpenTransaction & TransactionScope {
    checkOptions(options, CALL_OPTIONS);
    return resumeTransaction(this.#gateways, saved, options);
  }

  /**
   * Runs a function in a transaction, commits, and returns the result of the function. After a conflict it runs again, so
   * its side effects may happen more than once. If it throws, nothing is written. If it writes a key of the transaction
   * through this client, that write and `transact` throw `InvalidArgumentError`.
   */
  async transact<Result>(
    run: (transaction: TransactionScope) => Result | Promise<Result>,
    options: TransactOptions = {},
  ): Promise<Result> {
    checkOptions(options, ["isolation", ...CALL_OPTIONS]);
    return transact(this.#gateways, workOf(run), options);
  }

  /**
   * As `transact`, and also returns the version of the commit, which its writes have in reads and watches. A transaction
   * without writes has the version at which it began.
   */
  async transactVersioned<Result>(
    run: (transaction: TransactionScope) => Result | Promise<Result>,
    options: TransactOptions = {},
  ): Promise<{ result: Result; version: bigint }> {
    checkOptions(options, ["isolation", ...CALL_OPTIONS]);
    const versioned = (result: Result, version: bigint) => ({ result, version });
    return transact(this.#gateways, { ...workOf<Result>(run), result: versioned }, options);
  }

  /** Waits for a lock. It is renewed in the background until it is released. Its keys begin with `NAME/.lock/`. */
  async lock(name: Data, options: LockOptions = {}): Promise<Lock> {
    return waitForLock(this.#gateways, lockKeysOf(name), options);
  }

  /** Returns the lock, or `undefined` if another holder has it. */
  async tryLock(name: Data, options: TryLockOptions = {}): Promise<Lock | undefined> {
    return tryLock(this.#gateways, lockKeysOf(name), options);
  }

  /** The election with this name. */
  elect(name: Data): Election {
    return electionOf(this.#gateways, lockKeysOf(name));
  }

  /** Ends all calls and watches. Locks are no longer renewed, and expire. A program can exit without this. */
  close(): void {
    this.#gateways.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }
}
