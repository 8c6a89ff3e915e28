// Reads of keys and ranges.
// Invariant: all pages of a range show one version.

import {
  BOUNDS,
  type Bounds,
  bytesOf,
  checkedKey,
  contains,
  type Data,
  memberOf,
  pathOf,
  type Span,
  spanAfter,
  toBase64,
  toBytes,
  toMs,
  toVersion,
  type Version,
} from "./data.js";
import { type Entry, type EntryJson, entryOf, type Stored, storedOf } from "./entry.js";
import { InvalidArgumentError, RangeDBError } from "./errors.js";
import { tooLarge } from "./failure.js";
import { CALL_OPTIONS, type Call, type CallOptions, type Gateways } from "./gateways.js";
import { LIST_LENGTH_MAX, type Operation, type ResultJson } from "./sharing.js";
import type { Answer } from "./transport.js";
import type { Limit } from "./waiting.js";

export interface ReadOptions extends CallOptions {
  /** Reads this version instead of the latest. */
  at?: Version | undefined;
  /** Any replica may answer, with a state that is at most this old. It may lack the client's own writes. */
  maxAgeMs?: number | undefined;
}

/** Which entries a range has, and in which order. */
export interface RangeQuery extends Bounds {
  /** Only the keys within the bounds that follow this one in the order of the read, such as the last key of a page. */
  after?: Data | undefined;
  /** All keys that are equal up to the first delimiter after the `prefix` become one entry with `isPrefix`. */
  delimiter?: Data | undefined;
  limit?: number | undefined;
  reverse?: boolean | undefined;
  /** The values are empty. */
  keysOnly?: boolean | undefined;
}

/** Entries in the order of their keys. They are fetched while they are iterated. */
export interface Entries extends AsyncIterable<Entry> {
  toArray(): Promise<Entry[]>;
}

/**
 * The entries of `Client.range`. Each iteration is a new read. `version` is that of the last one, and throws until a loop
 * has begun, or `toArray` has returned.
 */
export interface VersionedEntries extends Entries {
  /** The version of the read, also if it has no entry. A watch `after` it has all later changes. */
  readonly version: bigint;
  toArray(): Promise<Entry[] & { readonly version: bigint }>;
}

export interface PageJson {
  version: string;
  entries: EntryJson[];
  cursor?: string;
  /** Instead of a cursor: there may be entries after the last one. */
  more?: boolean;
}

/** A read as an operation of a list, without its moment. */
export interface Read<Result> {
  name: "get" | "get_many" | "range";
  /** In JSON, without braces. */
  members: string;
  result: (json: ResultJson) => Result;
}

/** For each key of a read. */
export type Found = (Stored | undefined)[];

export const READ_OPTIONS = ["at", "maxAgeMs", ...CALL_OPTIONS];
export const RANGE_QUERY = [...BOUNDS, "after", "delimiter", "limit", "reverse", "keysOnly"];
const PAGE_ENTRIES_MAX = 1000;
const KEYS_MAX = 10_000;
/** Half of a client's requests, so that its other calls need not wait. */
const KEYS_IN_FLIGHT_MAX = 32;

export function momentOf({ at, maxAgeMs }: ReadOptions): Record<string, bigint | number | undefined> {
  return {
    at: at === undefined ? undefined : toVersion(at, "at"),
    max_age_ms: maxAgeMs === undefined ? undefined : toMs(maxAgeMs, "maxAgeMs"),
  };
}

export function membersOf({ name, members }: Read<unknown>, options: ReadOptions): string {
  const { at, max_age_ms: maxAgeMs } = momentOf(options);
  return `"${name}":{${members}${at ? `,"at":"${at}"` : ""}${maxAgeMs ? `,"max_age_ms":${maxAgeMs}` : ""}}`;
}

function operationOf<Result>(read: Read<Result>, options: ReadOptions): Operation<Result> {
  const members = membersOf(read, options);
  return { members: () => members, read: read.result };
}

function foundOf({ values }: ResultJson): Found {
  return values.map((value) => (value ? storedOf(value) : undefined));
}

function firstFoundOf({ values: [value] }: ResultJson): Stored | undefined {
  return value ? storedOf(value) : undefined;
}

async function readStored(answer: Answer): Promise<Stored> {
  // A proxy that compresses the value makes the tag weak.
  const version = /^(?:W\/)?"(\d+)"$/.exec(answer.header("etag") ?? "")?.[1];
  if (version === undefined) throw new SyntaxError("the answer has no version as its ETag");
  const ttlMs = Number(answer.header("expires-in-ms")) || undefined;
  return { value: await answer.bytes(), version: BigInt(version), ttlMs };
}

function absent(): undefined {}

export function getCall(key: Data, options: ReadOptions): Call<Stored | undefined> {
  const operation = operationOf({ name: "get", members: memberOf("key", key), result: firstFoundOf }, options);
  const moment = momentOf(options);
  return { method: "GET", path: () => pathOf("/keys", key, moment), operation, read: readStored, ifAbsent: absent };
}

export function toKeys(keys: readonly Data[]): Data[] {
  if (Array.isArray(keys) && keys.length <= KEYS_MAX) return Array.from(keys, checkedKey);
  throw new InvalidArgumentError(`keys must be an array of at most ${KEYS_MAX} keys`, "keys");
}

/** The read of at least one key; `undefined` if the keys do not fit into a list. */
export function keysRead(keys: Data[]): Read<Found> | undefined {
  if (keys.length === 1) return { name: "get", members: memberOf("key", keys[0] as Data), result: foundOf };
  let list = "";
  for (const key of keys) {
    list += `${list && ","}{${memberOf("key", key)}}`;
    if (list.length > LIST_LENGTH_MAX) return undefined;
  }
  return { name: "get_many", members: `"keys":[${list}]`, result: foundOf };
}

/** Without `limit`, each request has its own. */
export async function readKeys(gateways: Gateways, keys: Data[], options: ReadOptions, limit?: Limit): Promise<Found> {
  const nextLimit = (): Limit => limit ?? gateways.limit(options);
  const get = (key: Data): Promise<Stored | undefined> => gateways.call(getCall(key, options), nextLimit());
  if (keys.length <= 1) return Promise.all(keys.map(get));
  const read = keysRead(keys);
  if (options.at === undefined) {
    const found = read && (await gateways.call({ operation: operationOf(read, options) }, nextLimit()));
    return found ?? readByBatch(gateways, keys, nextLimit());
  }
  if (read) {
    const listed = gateways.call({ operation: operationOf(read, options) }, nextLimit());
    return (await listed.catch(unlessTooLarge)) ?? readEach(keys, get);
  }
  const half = Math.ceil(keys.length / 2);
  const first = await readKeys(gateways, keys.slice(0, half), options, limit);
  return first.concat(await readKeys(gateways, keys.slice(half), options, limit));
}

/** Values that do not fit into one answer are read one by one. */
export function unlessTooLarge(error: unknown): undefined {
  if (!(error instanceof InvalidArgumentError && tooLarge.has(error))) throw error;
}

/** A batch reads only the latest version. Its answer has the entry of each condition, whether it holds or not. */
async function readByBatch(gateways: Gateways, keys: Data[], limit: Limit): Promise<Found> {
  const conditions = keys.map((key) => ({ key_base64: toBase64(bytesOf(key)), exists: true }));
  const call = { method: "POST", path: "/batch", body: JSON.stringify({ conditions }) } as const;
  const { current } = await gateways.call<{ current: (EntryJson | null)[] }>(call, limit);
  return current.map((value) => (value ? storedOf(value) : undefined));
}

async function readEach(keys: Data[], get: (key: Data) => Promise<Stored | undefined>): Promise<Found> {
  const found: Found = keys.map(absent);
  // A loop that throws closes the generator, which ends the other loops.
  const unread = (function* () {
    yield* keys.entries();
  })();
  const read = async (): Promise<void> => {
    for (const [at, key] of unread) found[at] = await get(key);
  };
  await Promise.all(keys.slice(0, KEYS_IN_FLIGHT_MAX).map(read));
  return found;
}

export async function readCount(gateways: Gateways, span: Span, options: ReadOptions): Promise<number> {
  const path = pathOf("/keys", undefined, { ...span, count: true, ...momentOf(options) });
  return (await gateways.call<{ count: number }>({ method: "GET", path }, gateways.limit(options))).count;
}

export function toLimit(limit: number | undefined): number {
  if (limit === undefined || limit === Number.POSITIVE_INFINITY) return Number.POSITIVE_INFINITY;
  if (Number.isInteger(limit) && limit >= 0) return limit;
  throw new InvalidArgumentError("the limit must be a whole number, at least 0", "limit");
}

/** The parameters of a read with a delimiter. Gateways of 0.4.0 refuse them. */
export function directoryOf(query: RangeQuery): { prefix: Uint8Array; delimiter: Uint8Array } | undefined {
  if (!query.delimiter) return undefined;
  const delimiter = toBytes(query.delimiter, "delimiter");
  if (delimiter.length === 0) return undefined;
  if (query.start !== undefined || query.end !== undefined) {
    throw new InvalidArgumentError("use delimiter with prefix, not with start and end", "delimiter");
  }
  return { prefix: toBytes(query.prefix ?? "", "prefix"), delimiter };
}

/**
 * The first page of at most `left` entries; `undefined` for bounds without keys and for a delimiter, which only the route
 * of ranges accepts.
 */
export function pageRead(span: Span, query: RangeQuery, left: number): Read<PageJson> | undefined {
  if (left === 0 || !contains(span, span.start) || directoryOf(query)) return undefined;
  const { reverse, keysOnly } = query;
  const limit = Math.min(left, PAGE_ENTRIES_MAX);
  const flags = `"reverse":${Boolean(reverse)},"keys_only":${Boolean(keysOnly)}`;
  return {
    name: "range",
    members: `${memberOf("start", span.start)},${memberOf("end", span.end)},"limit":${limit},${flags}`,
    result: ({ version, entries, more }) => ({ version, entries, more: more || entries.length === limit }),
  };
}

/** At least one page, because a read without entries still has a version. The time limit applies to each. */
export async function* readPages(
  gateways: Gateways,
  span: Span,
  options: RangeQuery & ReadOptions,
  firstPage?: PageJson,
): AsyncGenerator<{ version: bigint; entries: Entry[] }> {
  const { reverse, keysOnly } = options;
  const directory = directoryOf(options);
  let rest = spanAfter(span, options.after, reverse);
  let left = rest ? toLimit(options.limit) : 0;
  let position: Record<string, string | bigint | number | undefined> = momentOf(options);
  let read = rest && !firstPage && left <= PAGE_ENTRIES_MAX ? pageRead(rest, options, left) : undefined;
  const nextPage = (): Promise<PageJson> => {
    // Gateways refuse empty bounds, and a limit of 0.
    const [bounds, limit] = [rest ?? span, Math.max(Math.min(left, PAGE_ENTRIES_MAX), 1)];
    const path = (): string =>
      pathOf("/keys", undefined, { ...bounds, ...directory, reverse, keys_only: keysOnly, ...position, limit });
    const operation = read && operationOf(read, options);
    read = undefined;
    return gateways.call({ method: "GET", path, operation }, gateways.limit(options));
  };
  for (let page = firstPage ?? (await nextPage()); ; page = await nextPage()) {
    const entries = page.entries.slice(0, left).map(entryOf);
    left = page.more || page.cursor !== undefined ? left - entries.length : 0;
    if (left > 0 && page.more) rest = spanAfter(rest ?? span, entries.at(-1)?.keyBytes, reverse);
    position = page.more ? { at: page.version } : { cursor: page.cursor };
    yield { version: BigInt(page.version), entries };
    if (left <= 0 || !rest) return;
  }
}

export function versionedEntries(gateways: Gateways, span: Span, options: RangeQuery & ReadOptions): VersionedEntries {
  let last: bigint | undefined;
  const entries: Entries = {
    async *[Symbol.asyncIterator](): AsyncGenerator<Entry> {
      for await (const page of readPages(gateways, span, options)) {
        last = page.version;
        for (const entry of page.entries) {
          options.signal?.throwIfAborted();
          yield entry;
        }
      }
    },
    async toArray(): Promise<Entry[]> {
      const all: Entry[] = [];
      let version = 0n;
      for await (const page of readPages(gateways, span, options)) {
        last = version = page.version;
        all.push(...page.entries);
      }
      return Object.defineProperty(all, "version", { value: version });
    },
  };
  const get = (): bigint => {
    if (last === undefined)
      throw new RangeDBError("no_version", "the range has no version yet; read its entries first");
    return last;
  };
  // It is not enumerable, so that logging and copying the object never throw.
  return Object.defineProperty(entries, "version", { get }) as VersionedEntries;
}
