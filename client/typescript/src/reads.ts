// Reads of keys and ranges.
// Invariant: all pages of a range show one version.

import {
  BOUNDS,
  type Bounds,
  type Data,
  pathOf,
  type Span,
  spanAfter,
  toBase64,
  toKey,
  toMs,
  toVersion,
  type Version,
} from "./data.js";
import { type Entry, type EntryJson, entryOf, record } from "./entry.js";
import { InvalidArgumentError, RangeDBError } from "./errors.js";
import { CALL_OPTIONS, type Call, type CallOptions, type Gateways } from "./gateways.js";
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

interface PageJson {
  version: string;
  entries: EntryJson[];
  cursor?: string;
}

export const READ_OPTIONS = ["at", "maxAgeMs", ...CALL_OPTIONS];
export const RANGE_QUERY = [...BOUNDS, "after", "limit", "reverse", "keysOnly"];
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

export function getCall(key: Uint8Array, options: ReadOptions): Call<Entry | undefined> {
  const read = async (response: Response): Promise<Entry> => {
    // A proxy that compresses the value makes the tag weak.
    const version = /^(?:W\/)?"(\d+)"$/.exec(response.headers.get("ETag") ?? "")?.[1];
    if (version === undefined) throw new SyntaxError("the answer has no version as its ETag");
    const ttlMs = Number(response.headers.get("Expires-In-Ms")) || undefined;
    return record({ key, value: new Uint8Array(await response.arrayBuffer()) }, { version: BigInt(version), ttlMs });
  };
  return { method: "GET", path: pathOf("/keys", key, momentOf(options)), read, ifAbsent: () => undefined };
}

export function toKeys(keys: readonly Data[]): Uint8Array[] {
  if (Array.isArray(keys) && keys.length <= KEYS_MAX) return Array.from(keys, (key) => toKey(key));
  throw new InvalidArgumentError(`keys must be an array of at most ${KEYS_MAX} keys`, "keys");
}

/** A batch reads only the latest version, so an earlier one takes a request for each key. Without `limit`, each has its own. */
export async function readKeys(
  gateways: Gateways,
  keys: Uint8Array[],
  options: ReadOptions,
  limit?: Limit,
): Promise<(Entry | undefined)[]> {
  const send = <Result>(call: Call<Result>): Promise<Result> => gateways.call(call, limit ?? gateways.limit(options));
  if (options.at !== undefined || keys.length <= 1) return readEach(keys, (key) => send(getCall(key, options)));
  // The answer has the entry of each condition, whether it holds or not.
  const body = JSON.stringify({ conditions: keys.map((key) => ({ key_base64: toBase64(key), exists: true })) });
  const { current } = await send<{ current: (EntryJson | null)[] }>({ method: "POST", path: "/batch", body });
  return current.map((value, index) => (value ? entryOf(value, keys[index]) : undefined));
}

async function readEach(
  keys: Uint8Array[],
  get: (key: Uint8Array) => Promise<Entry | undefined>,
): Promise<(Entry | undefined)[]> {
  const entries = keys.map((): Entry | undefined => undefined);
  // A loop that throws closes the generator, which ends the other loops.
  const unread = (function* () {
    yield* keys.entries();
  })();
  const read = async (): Promise<void> => {
    for (const [at, key] of unread) entries[at] = await get(key);
  };
  await Promise.all(keys.slice(0, KEYS_IN_FLIGHT_MAX).map(read));
  return entries;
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

/** The time limit applies to each page. */
export async function* readRange(
  gateways: Gateways,
  span: Span,
  options: RangeQuery & ReadOptions,
  onVersion?: (version: bigint) => void,
): AsyncGenerator<Entry> {
  const rest = spanAfter(span, options.after, options.reverse);
  // Gateways refuse empty bounds.
  const query = { ...(rest ?? span), reverse: options.reverse, keys_only: options.keysOnly };
  let position: Record<string, string | bigint | number | undefined> = momentOf(options);
  let left = rest ? toLimit(options.limit) : 0;
  do {
    // A read without entries still has a version.
    const limit = Math.max(Math.min(left, PAGE_ENTRIES_MAX), 1);
    const path = pathOf("/keys", undefined, { ...query, ...position, limit });
    const { entries, cursor, version } = await gateways.call<PageJson>(
      { method: "GET", path },
      gateways.limit(options),
    );
    onVersion?.(BigInt(version));
    for (const entry of entries.slice(0, left)) {
      options.signal?.throwIfAborted();
      yield entryOf(entry);
    }
    left = cursor === undefined ? 0 : left - entries.length;
    position = { cursor };
  } while (left > 0);
}

export function versionedEntries(gateways: Gateways, span: Span, options: RangeQuery & ReadOptions): VersionedEntries {
  let last: bigint | undefined;
  const iterate = (read = { version: 0n }): AsyncGenerator<Entry> =>
    readRange(gateways, span, options, (version) => {
      last = read.version = version;
    });
  const entries: Entries = {
    [Symbol.asyncIterator]: () => iterate(),
    async toArray(): Promise<Entry[]> {
      const read = { version: 0n };
      return Object.defineProperty(await Array.fromAsync(iterate(read)), "version", { value: read.version });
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
