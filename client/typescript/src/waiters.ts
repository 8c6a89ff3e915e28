// The line of the callers that wait for a lock (docs/internals/locks.md#the-queue-of-waiters). Each writes a key,
// its place, and tries only when the lock is free and no place is ahead, or those ahead have missed their turn.
// Invariant: the line decides only when a caller tries, so exclusion does not depend on it.

import { append, compare, contains, KEY_BYTES_MAX, type Span, toBase64, toKey, toSpan, toText } from "./data.js";
import { ALLOWANCE_MS_MAX } from "./distance.js";
import type { Change, Entry } from "./entry.js";
import type { Gateways, StepOptions } from "./gateways.js";
import type { Standing } from "./lease.js";
import { versionedEntries } from "./reads.js";
import { type Limit, now } from "./waiting.js";
import { ResumingWatch, type Watch, type WatchOptions } from "./watch.js";

/** The time for each waiter ahead to take a free lock, and for all of them. */
const GRACE_MS = 250;
const GRACE_MS_MAX = 2000;
/** A line that has advanced by this many places within a grace is too busy for all waiters to watch it. */
const BUSY_PLACES = 4;
const PLACES_READ_MAX = 1000;
/** Only removes leftovers: no waiter waits for the expiry of a place. */
const PLACE_TTL_MS = 120_000;
/** A waiter begins another wait after this time, which renews its place. */
const WAIT_MS_MAX = 60_000;
/** A watch reports an expiry up to a second late, so a lease counts as gone this long after its time. */
const EXPIRY_MARGIN_MS = 30;
const PLACES = "/line/";

/** One caller's part in the line. Keys that are strings are in base64. */
export class Line {
  readonly #gateways: Gateways;
  readonly #lease: Uint8Array;
  readonly #limit: Limit;
  /** While this key exists, newcomers join the line although the lock is free. */
  readonly #next: string;
  #place: Uint8Array | undefined;
  /** The places that have missed their turn. */
  #overtaken: string[] = [];

  constructor(gateways: Gateways, lease: Uint8Array, limit: Limit) {
    this.#gateways = gateways;
    this.#lease = lease;
    this.#limit = limit;
    this.#next = toBase64(append(lease, "/next"));
  }

  standing(isNewcomer: boolean): Standing {
    const yields = isNewcomer && this.#placeAt("").length <= KEY_BYTES_MAX;
    return { yieldsTo: yields ? [this.#next] : [], removes: [...this.#ownKeys, ...this.#overtaken] };
  }

  /** Waits until another attempt is due. `failedAt` is the version of the last one. */
  async wait(failedAt: string): Promise<void> {
    const deadline = Math.min(this.#limit.deadline, now() + WAIT_MS_MAX);
    const leftUntil = (time: number): number => Math.max(Math.min(time, deadline) - now(), 0);
    const span = { start: this.#lease, end: await this.#writePlace(failedAt) };
    const view = await this.#waitWhileBusy(span, deadline);
    if (now() >= deadline) return;
    let changes: Watch | undefined;
    try {
      while (leftUntil(view.due) > 0) {
        changes ??= await this.#watch({ ...span, after: view.readAt });
        const change = await changes.poll(leftUntil(view.due));
        if (change?.kind === "delete_range") return;
        if (change) view.apply(change);
      }
    } finally {
      changes?.close();
    }
    if (view.due <= deadline) this.#overtaken = [...view.ahead.keys()];
  }

  /** After a failure the place is overtaken, or expires. */
  async leave(): Promise<void> {
    if (this.#place) await this.#gateways.cleanUp((options) => this.#write(this.#ownKeys, { op: "delete" }, options));
  }

  /** Watches only the predecessor, until it is gone or the line is slow. So a busy line wakes one waiter at a time. */
  async #waitWhileBusy(span: Span, deadline: number): Promise<View> {
    let view = await this.#read(span);
    const { predecessor } = view;
    if (!predecessor) return view;
    const removals = await this.#watch({ key: predecessor, kinds: ["delete"], after: view.readAt });
    try {
      for (;;) {
        const before = view.ahead.size;
        await removals.poll(Math.max(Math.min(view.graceMs, deadline - now()), 0));
        if (now() < deadline) view = await this.#read(span);
        if (!view.ahead.has(toBase64(predecessor)) || view.ahead.size + BUSY_PLACES > before) return view;
      }
    } finally {
      removals.close();
    }
  }

  get #ownKeys(): string[] {
    return this.#place ? [toBase64(this.#place), this.#next] : [];
  }

  /** It names the caller's allowance, if there is one and the key has room for it. */
  #placeAt(version: string): Uint8Array {
    const plain = append(this.#lease, PLACES + version.padStart(20, "0"));
    const slow = append(plain, `+${this.#gateways.allowanceMs}`);
    return this.#gateways.allowanceMs > 0 && slow.length <= KEY_BYTES_MAX ? slow : plain;
  }

  /** A caller that has waited in vain keeps its place, deletes the overtaken ones, and makes newcomers yield. */
  async #writePlace(failedAt: string): Promise<Uint8Array> {
    const place = this.#place ?? toKey(this.#placeAt(failedAt));
    const keys = this.#place ? this.#ownKeys : [toBase64(place)];
    this.#place = place;
    await this.#write(keys, { op: "put", value: "", ttl_ms: PLACE_TTL_MS }, this.#limit);
    if (this.#overtaken.length > 0) await this.#write(this.#overtaken.splice(0), { op: "delete" }, this.#limit);
    return place;
  }

  async #write(keys: string[], write: object, options: StepOptions): Promise<void> {
    await this.#gateways.post("/batch", { writes: keys.map((key_base64) => ({ ...write, key_base64 })) }, options);
  }

  async #read(span: Span): Promise<View> {
    const query = { ...this.#limit, keysOnly: true, limit: PLACES_READ_MAX };
    const entries = await versionedEntries(this.#gateways, span, query).toArray();
    return new View(this.#lease, entries, entries.version, this.#gateways.allowanceMs);
  }

  #watch(options: WatchOptions): Promise<Watch> {
    const { deadline, signal } = this.#gateways.limit(this.#limit);
    return ResumingWatch.open(this.#gateways, { ...options, keysOnly: true, signal, timeoutMs: deadline - now() });
  }
}

/** A waiter's copy of the lease and of the places ahead of it. */
class View {
  readonly readAt: bigint;
  /** The places, by their base64. */
  readonly ahead: Map<string, Uint8Array>;
  /** The last place ahead at `readAt`. */
  readonly predecessor: Uint8Array | undefined;
  readonly #lease: Uint8Array;
  readonly #places: Span;
  readonly #allowanceMs: number;
  /** When the lease has ended, or will expire. */
  #freeAt: number;
  /**
   * When the turn of the first waiter begins. Only a change of a place ends a turn, so that newcomers that keep the lock
   * busy cannot hide a dead waiter.
   */
  #turnAt: number;

  constructor(lease: Uint8Array, entries: Entry[], readAt: bigint, allowanceMs: number) {
    this.#allowanceMs = allowanceMs;
    this.readAt = readAt;
    this.#lease = lease;
    this.#places = toSpan({ prefix: append(lease, PLACES) });
    const places = entries.map((entry) => entry.keyBytes).filter((key) => contains(this.#places, key));
    this.ahead = new Map(places.map((key) => [toBase64(key), key]));
    this.predecessor = places.at(-1);
    const [first] = entries;
    this.#freeAt = first && compare(first.keyBytes, lease) === 0 ? expiry(first.ttlMs) : now();
    this.#turnAt = this.#freeAt;
  }

  get due(): number {
    return this.#turnAt + this.graceMs;
  }

  get graceMs(): number {
    if (this.ahead.size === 0) return 0;
    const first = [...this.ahead.values()].reduce((one, other) => (compare(one, other) < 0 ? one : other));
    const namedMs = Number(toText(first.subarray(this.#lease.length))?.split("+")[1]) || 0;
    const allowanceMs = Math.max(Math.min(namedMs, ALLOWANCE_MS_MAX), this.#allowanceMs);
    return Math.min(GRACE_MS * this.ahead.size, GRACE_MS_MAX) + allowanceMs;
  }

  apply(change: Change): void {
    if (compare(change.keyBytes, this.#lease) === 0) {
      this.#freeAt = change.kind === "put" ? expiry(change.ttlMs) : now();
      if (this.#turnAt > now()) this.#turnAt = this.#freeAt;
    } else if (contains(this.#places, change.keyBytes)) {
      if (change.kind === "put") this.ahead.set(toBase64(change.keyBytes), change.keyBytes);
      else this.ahead.delete(toBase64(change.keyBytes));
      this.#turnAt = Math.max(this.#freeAt, now());
    }
  }
}

function expiry(ttlMs = WAIT_MS_MAX): number {
  return now() + ttlMs + EXPIRY_MARGIN_MS;
}
