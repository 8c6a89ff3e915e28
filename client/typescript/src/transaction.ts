// One run of an optimistic transaction: its reads and writes, and the body of its commit.
// Invariant: the commit has every key and span whose content the function could observe, except through
// `withoutConflict`.

import type { Beginning } from "./beginning.js";
import {
  append,
  bytesOf,
  checkOptions,
  compare,
  contains,
  type Data,
  fromBase64,
  overlaps,
  type Span,
  spanAfter,
  toBase64,
  toKey,
  toSpanToRead,
  toTtlMs,
  toValue,
} from "./data.js";
import { type BoundsToDelete, DeletedSpans, toSpanToDelete } from "./deleted.js";
import { type Entry, entryWith, record } from "./entry.js";
import { ConflictError, InvalidArgumentError, VersionTooOldError } from "./errors.js";
import type { Gateways } from "./gateways.js";
import { add, addToValue, entryAfter, type OwnIncrement, toDelta } from "./increments.js";
import {
  directoryOf,
  type Entries,
  type Found,
  keysRead,
  pageRead,
  RANGE_QUERY,
  type RangeQuery,
  readKeys,
  readPages,
  toKeys,
  toLimit,
  unlessTooLarge,
} from "./reads.js";

/** The reads of a transaction. They include its own writes. */
export interface TransactionReads {
  /** Returns the value of a key as text. */
  get(key: Data): Promise<string | undefined>;
  getBytes(key: Data): Promise<Uint8Array | undefined>;
  getEntry(key: Data): Promise<Entry | undefined>;
  /** Returns the values of several keys as text, in the order of the keys. */
  getMany(keys: readonly Data[]): Promise<(string | undefined)[]>;
  getEntries(keys: readonly Data[]): Promise<(Entry | undefined)[]>;
  /**
   * The entries of a range. All of them are read at once, so give large ranges a `limit`. A `delimiter` is refused after an
   * own write in the range, and with it the commit checks the range beyond the `limit` too.
   */
  range(query?: RangeQuery): Entries;
}

/** Consistent reads, and writes that are applied atomically at the commit. */
export interface Transaction extends TransactionReads {
  /** Writes a key at the commit. It expires `ttlMs` after that. */
  put(key: Data, value: Data, options?: { ttlMs?: number | undefined }): void;
  /** Deletes a key at the commit. */
  delete(key: Data): void;
  /** Makes a concurrent write of the key a conflict. Serializable transactions do this for all their reads. */
  check(key: Data): void;
}

/** A transaction of this client. */
export interface TransactionScope extends Transaction {
  /** The same reads, but the commit does not check them. Use them where an outdated result does no harm. */
  withoutConflict(): TransactionReads;
  /**
   * Adds to the number that a key has at the commit, by the rules of `Client.increment`. Concurrent writes of the key are
   * no conflict, unless the transaction also reads or checks it. A refused increment fails the whole commit.
   */
  increment(key: Data, by?: number | bigint, options?: { ttlMs?: number | undefined }): void;
  /**
   * Deletes all keys of a range at the commit, without reading them. That includes the transaction's earlier writes,
   * but not its later ones. For conflicts, it is a write of every key in the range.
   */
  deleteRange(bounds: BoundsToDelete): void;
}

/** Without a value, a delete or a check. */
interface OwnWrite {
  key: Uint8Array;
  value?: Uint8Array;
  ttlMs?: number | undefined;
}

/** The members of a commit beside its token. */
export interface Content {
  writes: {
    op: string;
    key_base64: string;
    /** Only for `delete_range`, which begins at the key. */
    end_base64?: string;
    to_last_key?: boolean;
    value_base64?: string;
    by?: string;
    check?: boolean;
    ttl_ms?: number | undefined;
  }[];
  reads: ({ key_base64: string } | { start_base64: string; end_base64: string })[];
}

/** The end of the key that the holder of a lock renews. */
const LEASE_SUFFIX = new TextEncoder().encode("/.lock/lease");

export class TransactionRun implements TransactionScope {
  readonly #gateways: Gateways;
  readonly #beginning: Beginning;
  readonly #isSerializable: boolean;
  /** Keys are in base64 here. */
  readonly #writes = new Map<string, OwnWrite>();
  /** No key is also in `#writes`. */
  readonly #increments = new Map<string, OwnIncrement>();
  readonly #deleted = new DeletedSpans();
  readonly #checks = new Map<string, OwnWrite>();
  readonly #keysRead = new Set<string>();
  readonly #spansRead: Span[] = [];
  #pendingReads = 0;
  #isOpen = true;
  #hasReadLease = false;

  constructor(gateways: Gateways, beginning: Beginning) {
    this.#gateways = gateways;
    this.#beginning = beginning;
    this.#isSerializable = beginning.isolation === "serializable";
  }

  withoutConflict(): TransactionReads {
    return {
      get: async (key) => (await this.#getEntry(key, false))?.value,
      getBytes: async (key) => (await this.#getEntry(key, false))?.valueBytes,
      getEntry: (key) => this.#getEntry(key, false),
      getMany: async (keys) => (await this.#getEntries(keys, false)).map((entry) => entry?.value),
      getEntries: (keys) => this.#getEntries(keys, false),
      range: (query = {}) => this.#range(query, false),
    };
  }

  async get(key: Data): Promise<string | undefined> {
    return (await this.getEntry(key))?.value;
  }

  async getBytes(key: Data): Promise<Uint8Array | undefined> {
    return (await this.getEntry(key))?.valueBytes;
  }

  getEntry(key: Data): Promise<Entry | undefined> {
    return this.#getEntry(key, true);
  }

  async #getEntry(key: Data, conflicts: boolean): Promise<Entry | undefined> {
    return (await this.#getEntries([key], conflicts))[0];
  }

  async getMany(keys: readonly Data[]): Promise<(string | undefined)[]> {
    return (await this.getEntries(keys)).map((entry) => entry?.value);
  }

  getEntries(keys: readonly Data[]): Promise<(Entry | undefined)[]> {
    return this.#getEntries(keys, true);
  }

  async #getEntries(keys: readonly Data[], conflicts: boolean): Promise<(Entry | undefined)[]> {
    const all = toKeys(keys);
    return this.#read(async () => {
      const names = all.map((key) => toBase64(bytesOf(key)));
      const own = all.map((key, at) => this.#writeOf(names[at] as string, bytesOf(key)));
      const increments = names.map((name) => this.#increments.get(name));
      if (conflicts) for (const [at, name] of names.entries()) if (!own[at]) this.#keysRead.add(name);
      const found = (await this.#storedValues(all.filter((_, at) => !own[at]))).reverse();
      return own.map((write, at) => {
        if (write) return entryOfOwn(write, false);
        const stored = found.pop();
        const entry = stored && entryWith(all[at], stored);
        return increments[at] ? entryAfter(increments[at], entry) : entry;
      });
    });
  }

  range(query: RangeQuery = {}): Entries {
    return this.#range(query, true);
  }

  #range(query: RangeQuery, conflicts: boolean): Entries {
    checkOptions(query, RANGE_QUERY);
    const span = spanAfter(toSpanToRead(query), query.after, query.reverse);
    const toArray = (): Promise<Entry[]> => this.#read(() => this.#readRange(span, query, conflicts));
    async function* iterate(): AsyncGenerator<Entry> {
      yield* await toArray();
    }
    return { [Symbol.asyncIterator]: iterate, toArray };
  }

  put(key: Data, value: Data, options: { ttlMs?: number | undefined } = {}): void {
    checkOptions(options, ["ttlMs"]);
    this.#write({ key: toKey(key), value: toValue(value), ttlMs: toTtlMs(options.ttlMs) });
  }

  delete(key: Data): void {
    this.#write({ key: toKey(key) });
  }

  deleteRange(bounds: BoundsToDelete): void {
    this.#deleteSpan(toSpanToDelete(bounds));
  }

  increment(key: Data, by: number | bigint = 1, options: { ttlMs?: number | undefined } = {}): void {
    this.#checkOpen();
    checkOptions(options, ["ttlMs"]);
    const [bytes, delta, ttlMs] = [toKey(key), toDelta(by), toTtlMs(options.ttlMs)];
    const name = toBase64(bytes);
    // A commit has one write for each key.
    const own = this.#writeOf(name, bytes);
    if (own) {
      this.#write({ key: bytes, value: addToValue(bytes, own.value, delta), ttlMs: own.value ? own.ttlMs : ttlMs });
    } else {
      const earlier = this.#increments.get(name) ?? { key: bytes, by: 0n, ttlMs };
      this.#increments.set(name, { ...earlier, by: add(bytes, earlier.by, delta) });
    }
  }

  check(key: Data): void {
    this.#checkOpen();
    const bytes = toKey(key);
    this.#checks.set(toBase64(bytes), { key: bytes });
  }

  close(): void {
    this.#checkOpen();
    this.#isOpen = false;
  }

  /** The deletions of spans come first. Both they and the other writes are in the order of their keys. */
  content(withReads = this.#isSerializable): Content {
    if (this.#pendingReads > 0) {
      // As in `keys.forEach(async …)`: the writes that depend on these reads would be missing.
      throw new InvalidArgumentError("the function of transact must await its reads; nothing was written", "run");
    }
    const all = new Map<string, OwnWrite>([...this.#checks, ...this.#writes, ...this.#increments]);
    const sorted = [...all].sort(([, a], [, b]) => compare(a.key, b.key));
    const writes = sorted.map(([key_base64, { key, value, ttlMs }]) => {
      if (value) return { op: "put", key_base64, value_base64: toBase64(value), ttl_ms: ttlMs };
      const increment = this.#increments.get(key_base64);
      if (!increment) return { op: this.#writes.has(key_base64) ? "delete" : "check", key_base64 };
      const check = this.#checks.has(key_base64) || (!withReads && this.#hasRead(key));
      return { op: "increment", key_base64, by: String(increment.by), check, ttl_ms: ttlMs };
    });
    const keys = [...this.#keysRead].map((key_base64) => ({ key_base64 }));
    const spans = this.#spansRead.map(({ start, end }) => ({
      start_base64: toBase64(start),
      end_base64: toBase64(end),
    }));
    const deletions = this.#deleted.spans.map(({ start, end }) => ({
      op: "delete_range",
      key_base64: toBase64(start),
      end_base64: toBase64(end),
      ...(end.length === 0 ? { to_last_key: true } : {}),
    }));
    return { writes: [...deletions, ...writes], reads: withReads ? [...keys, ...spans] : [] };
  }

  /** Continues after the `content` of another run. */
  restore({ writes, reads }: Content): void {
    for (const { op, key_base64, end_base64, value_base64, by, check, ttl_ms } of writes) {
      const key = fromBase64(key_base64);
      if (value_base64 !== undefined) this.put(key, fromBase64(value_base64), { ttlMs: ttl_ms });
      else if (op === "delete") this.delete(key);
      else if (end_base64 !== undefined) this.#deleteSpan({ start: key, end: fromBase64(end_base64) });
      else if (by !== undefined) this.increment(key, BigInt(by), { ttlMs: ttl_ms });
      if (op === "check" || check) this.check(key);
    }
    for (const read of reads) {
      if ("key_base64" in read) this.#keysRead.add(read.key_base64);
      else this.#spansRead.push({ start: fromBase64(read.start_base64), end: fromBase64(read.end_base64) });
    }
  }

  /** Whether another write of a key in base64, or of a span, makes the commit fail. */
  conflictsWith(write: string | Span): boolean {
    const withReads = this.#isSerializable;
    if (typeof write === "string") {
      const key = fromBase64(write);
      return this.#writeOf(write, key) !== undefined || this.#checks.has(write) || (withReads && this.#hasRead(key));
    }
    if (this.#deleted.spans.some((span) => overlaps(span, write))) return true;
    const keys = [this.#writes, this.#increments, this.#checks, withReads ? this.#keysRead : new Set<string>()];
    if (keys.some((them) => [...them.keys()].some((key) => contains(write, fromBase64(key))))) return true;
    return withReads && this.#spansRead.some((span) => overlaps(span, write));
  }

  hasReadLease(): boolean {
    return this.#isSerializable && this.#hasReadLease;
  }

  #checkOpen(): void {
    if (!this.#isOpen)
      throw new InvalidArgumentError(
        "the transaction has ended; use it only until its function returns, or until commit or save",
      );
  }

  #write(write: OwnWrite): void {
    this.#checkOpen();
    const name = toBase64(write.key);
    this.#writes.set(name, write);
    this.#increments.delete(name);
  }

  #deleteSpan(span: Span): void {
    this.#checkOpen();
    if (!contains(span, span.start)) {
      throw new InvalidArgumentError("the start of the range must be smaller than its end", "start");
    }
    for (const own of [this.#writes, this.#increments]) {
      for (const [name, { key }] of own) if (contains(span, key)) own.delete(name);
    }
    this.#deleted.add(span);
  }

  /** The last put or delete of a key, which may be the deletion of a span. */
  #writeOf(name: string, key: Uint8Array): OwnWrite | undefined {
    return this.#writes.get(name) ?? (this.#deleted.contains(key) ? { key } : undefined);
  }

  #hasRead(key: Uint8Array): boolean {
    return this.#keysRead.has(toBase64(key)) || this.#spansRead.some((span) => contains(span, key));
  }

  async #read<Result>(read: () => Promise<Result>): Promise<Result> {
    this.#checkOpen();
    this.#pendingReads++;
    try {
      return await read();
    } catch (error) {
      if (!(error instanceof VersionTooOldError)) throw error;
      throw new ConflictError("transaction_expired", "the snapshot of the transaction is no longer kept", {
        cause: error,
      });
    } finally {
      this.#pendingReads--;
    }
  }

  async #storedValues(keys: Data[]): Promise<Found> {
    if (keys.length === 0) return [];
    const beginning = this.#beginning;
    const first = beginning.begun ? undefined : await beginning.carry(keysRead(keys)).catch(unlessTooLarge);
    if (!beginning.begun) await beginning.require();
    return first ?? readKeys(this.#gateways, keys, beginning.options);
  }

  async #storedEntries(span: Span, query: RangeQuery, limit: number): Promise<Entry[]> {
    const parts = this.#deleted.remainingParts(span);
    if (query.reverse) parts.reverse();
    const found: Entry[] = [];
    // All parts show one version, also at `read_committed`.
    let moment: { at?: bigint } = {};
    for (const part of parts) {
      const left = limit - found.length;
      if (left === 0) break;
      const first = await this.#beginning.carry(pageRead(part, query, left));
      const options = { ...query, ...this.#beginning.options, ...moment, limit: left };
      for await (const { version, entries } of readPages(this.#gateways, part, options, first)) {
        moment = { at: version };
        found.push(...entries);
      }
    }
    return found;
  }

  async #readDirectory(span: Span, query: RangeQuery, conflicts: boolean): Promise<Entry[]> {
    const written = [...this.#writes.values(), ...this.#increments.values()];
    if (written.some(({ key }) => contains(span, key)) || this.#deleted.spans.some((it) => overlaps(span, it))) {
      throw new InvalidArgumentError(
        "a read with a delimiter cannot show the transaction's own writes; list before writing under its prefix",
        "delimiter",
      );
    }
    const entries = await this.#storedEntries(span, query, toLimit(query.limit));
    if (conflicts) this.#spansRead.push(span);
    return entries;
  }

  async #readRange(span: Span | undefined, query: RangeQuery, conflicts: boolean): Promise<Entry[]> {
    const limit = toLimit(query.limit);
    if (!span || limit === 0) return [];
    if (directoryOf(query)) return this.#readDirectory(span, query, conflicts);
    const own = new Map([...this.#writes].filter(([, write]) => contains(span, write.key)));
    const increments = new Map([...this.#increments].filter(([, { key }]) => contains(span, key)));
    // Increments are added last: one may throw, which also tells something about the span.
    const found: [Uint8Array, Entry, (OwnIncrement | undefined)?][] = [];
    // Each own write can hide one stored entry.
    for (const entry of await this.#storedEntries(span, query, limit + own.size)) {
      const key = entry.keyBytes;
      const name = toBase64(key);
      if (!own.has(name)) found.push([key, entry, increments.get(name)]);
      increments.delete(name);
    }
    for (const absent of increments.values()) found.push([absent.key, entryAfter(absent, undefined, query.keysOnly)]);
    for (const write of own.values()) {
      const entry = entryOfOwn(write, query.keysOnly ?? false);
      if (entry) found.push([write.key, entry]);
    }
    found.sort(([a], [b]) => (query.reverse ? compare(b, a) : compare(a, b)));
    // A read that has reached its limit does not depend on the keys beyond its last one.
    const last = found[limit - 1]?.[0];
    const read = !last ? span : query.reverse ? { ...span, start: last } : { ...span, end: append(last, "\0") };
    if (conflicts) this.#spansRead.push(read);
    const result = found.slice(0, limit);
    this.#hasReadLease ||=
      conflicts && result.some(([key]) => compare(key.subarray(-LEASE_SUFFIX.length), LEASE_SUFFIX) === 0);
    return result.map(([, entry, added]) => (added ? entryAfter(added, entry, query.keysOnly) : entry));
  }
}

function entryOfOwn({ key, value, ttlMs }: OwnWrite, keysOnly: boolean): Entry | undefined {
  return value && record<Entry>({ key: key.slice(), value: keysOnly ? "" : value.slice() }, { version: 0n, ttlMs });
}
