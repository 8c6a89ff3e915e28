// Members that were added to released types. Older programs build values of those types without them, such as fakes and
// filtered arrays, so they are optional. Newer programs use them without `?.`, so their types must not include `undefined`.
//
// TypeScript has no syntax for that, and `member?: any` would lose the types of results. So each member is declared
// twice: it has the type of its first declaration, and is optional if any declaration is. The compiler's complaints about
// the difference are turned off in doc comments, because only those reach the package's declarations.
// biome-ignore-all lint/suspicious/noTsIgnore: `@ts-expect-error` would fail in a compiler that reports another line.

import type { Data } from "./data.js";
import type { Change } from "./entry.js";
import type { TransactionReads } from "./transaction.js";

/** Written as methods, because the arguments of function properties are compared more strictly. */
interface Methods {
  /** The next change, or `undefined` if none arrives in time. No change is lost by that. Throws once the watch is closed. */
  poll(timeoutMs: number): Promise<Change | undefined>;
  /** The same reads, but the commit does not check them. Use them where an outdated result does no harm. */
  withoutConflict(): TransactionReads;
  /**
   * Adds to the number that a key has at the commit, by the rules of `Client.increment`. Concurrent writes of the key are
   * no conflict, unless the transaction also reads or checks it. A refused increment fails the whole commit.
   */
  increment(key: Data, by?: number | bigint, options?: { ttlMs?: number | undefined }): void;
}

export interface RangeAdditions {
  /** The version of the read, also if it has no entry. A watch `after` it has all later changes.
   * @ts-ignore */
  readonly version: bigint;
}
export interface RangeAdditions {
  /** @ts-ignore */
  readonly version?: bigint;
}

export interface WatchAdditions {
  /** @ts-ignore */
  poll: Methods["poll"];
}
export interface WatchAdditions {
  /** @ts-ignore */
  poll?: Methods["poll"];
}

export interface TransactionAdditions {
  /** @ts-ignore */
  withoutConflict: Methods["withoutConflict"];
  /** @ts-ignore */
  increment: Methods["increment"];
}
export interface TransactionAdditions {
  /** @ts-ignore */
  withoutConflict?: Methods["withoutConflict"];
  /** @ts-ignore */
  increment?: Methods["increment"];
}
