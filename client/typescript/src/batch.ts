// Batches and their conditions. A batch is a transaction, because the route `/batch` cannot be repeated safely after a
// lost answer.

import {
  checkOptions,
  compare,
  type Data,
  refuseUnset,
  toKey,
  toTtlMs,
  toValue,
  toVersion,
  type Version,
} from "./data.js";
import { type BoundsToDelete, toSpanToDelete } from "./deleted.js";
import type { Entry } from "./entry.js";
import { ConditionFailedError, InvalidArgumentError } from "./errors.js";
import { CALL_OPTIONS, type CallOptions } from "./gateways.js";
import { toDelta } from "./increments.js";
import { toKeys } from "./reads.js";
import type { Work } from "./transact.js";
import type { TransactionScope } from "./transaction.js";

/** Keys with their new values, as an object, a `Map` or a list of pairs. `null` deletes a key. */
export type Writes = Readonly<Record<string, Data | null>> | Iterable<readonly [Data, Data | null]>;

/** In the place of a value: adds to the number in the key, as `TransactionScope.increment` does. */
export interface Increment {
  increment: number | bigint;
}

/** `Writes` that may also increment keys. */
export type BatchWrites =
  | (Readonly<Record<string, Unchecked>> & Readonly<Record<string, Data | Increment | null>>)
  | (Iterable<readonly [Data, Unchecked]> & Iterable<readonly [Data, Data | Increment | null]>);

/** Lets a fake of `batch` treat its argument as `Writes`. The other half of each intersection checks the callers. */
// biome-ignore lint/suspicious/noExplicitAny: No other type both accepts an increment and is assignable to `Data`.
type Unchecked = any;

export type Condition = { key: Data; version: Version } | { key: Data; value: Data } | { key: Data; exists: boolean };

export interface BatchOptions extends CallOptions {
  /** All keys that are put or created expire after this time. */
  ttlMs?: number | undefined;
  /** All of them must hold at the commit. Otherwise the batch throws `ConditionFailedError`. `undefined` is refused. */
  conditions?: readonly Condition[] | undefined;
  /** Ranges that are deleted before the writes. In `conditional`, only if all conditions hold. */
  deleteRanges?: readonly BoundsToDelete[] | undefined;
}

export interface ConditionalOptions extends Omit<BatchOptions, "conditions"> {
  /** The batch for the case that a condition does not hold. */
  otherwise?: BatchWrites | undefined;
  /** The keys to read if all conditions hold. */
  reads?: readonly Data[] | undefined;
  /** The keys to read if one does not. */
  otherwiseReads?: readonly Data[] | undefined;
}

export interface ConditionalResult {
  /** Whether all conditions held. */
  succeeded: boolean;
  /** That of the writes, or without any that of the reads. */
  version: bigint;
  /** Those of `reads` or `otherwiseReads`, as they were before the writes. */
  entries: (Entry | undefined)[];
}

type Pair = readonly [Uint8Array, Uint8Array | bigint | null];

interface Check {
  key: Uint8Array;
  holds: (entry: Entry | undefined) => boolean;
}

function checkOf(condition: Condition): Check {
  checkOptions(condition, ["key", "version", "value", "exists"]);
  const key = toKey(condition.key);
  if (Object.keys(condition).length === 2) {
    if ("version" in condition) {
      const version = toVersion(condition.version, "version");
      return { key, holds: (entry) => entry?.version === version };
    }
    if ("value" in condition) {
      const value = toValue(condition.value);
      return { key, holds: (entry) => entry !== undefined && compare(entry.valueBytes, value) === 0 };
    }
    const { exists } = condition;
    if (typeof exists === "boolean") return { key, holds: (entry) => (entry !== undefined) === exists };
  }
  throw new InvalidArgumentError("a condition has a key and one of version, value and exists", "conditions");
}

function checksOf(conditions: readonly Condition[]): Check[] {
  if (!Array.isArray(conditions)) throw new InvalidArgumentError("conditions must be an array", "conditions");
  return conditions.map(checkOf);
}

function toValueOrDelta(value: Data | Increment): Uint8Array | bigint {
  if (typeof value !== "object" || !("increment" in value)) return toValue(value);
  checkOptions(value, ["increment"]);
  return toDelta(value.increment);
}

function pairsOf(writes: BatchWrites, lengthMin: number): Pair[] {
  // A promise that was not awaited would be an empty batch.
  if (typeof writes === "object" && writes !== null && !(writes instanceof Promise)) {
    const pairs = Symbol.iterator in writes ? [...writes] : Object.entries(writes);
    if (pairs.length >= lengthMin && pairs.every((pair) => Array.isArray(pair) && pair.length === 2)) {
      return pairs.map(([key, value]) => [toKey(key), value === null ? null : toValueOrDelta(value)]);
    }
  }
  throw new InvalidArgumentError("a batch needs writes: { key: value }, a Map, or [key, value] pairs", "writes");
}

function rangesOf({ deleteRanges = [] }: BatchOptions): BoundsToDelete[] {
  if (!Array.isArray(deleteRanges)) throw new InvalidArgumentError("deleteRanges must be an array", "deleteRanges");
  return deleteRanges.map((bounds) => {
    const { start, end } = toSpanToDelete(bounds);
    // Only a prefix can lack an end.
    return end.length > 0 ? { start, end } : { prefix: start };
  });
}

async function firstFailure(transaction: TransactionScope, checks: Check[]): Promise<ConditionFailedError | undefined> {
  const entries = await transaction.getEntries(checks.map(({ key }) => key));
  const failed = checks.findIndex(({ holds }, index) => !holds(entries[index]));
  return failed < 0 ? undefined : new ConditionFailedError(entries[failed]?.version, failed);
}

function writeAll(transaction: TransactionScope, pairs: Pair[], ttlMs: number | undefined): void {
  for (const [key, value] of pairs) {
    if (value === null) transaction.delete(key);
    else if (typeof value === "bigint") transaction.increment(key, value, { ttlMs });
    else transaction.put(key, value, { ttlMs });
  }
}

/** The transaction of a batch, which returns its version. With conditions it must be serializable. */
export function batchWork(writes: BatchWrites, options: BatchOptions): Work<void, bigint> {
  checkOptions(options, ["ttlMs", "conditions", "deleteRanges", ...CALL_OPTIONS]);
  refuseUnset(options, "conditions", "for a batch without conditions, omit it or pass []");
  const ranges = rangesOf(options);
  const pairs = pairsOf(writes, ranges.length > 0 ? 0 : 1);
  const [checks, ttlMs] = [checksOf(options.conditions ?? []), toTtlMs(options.ttlMs)];
  const run = async (transaction: TransactionScope): Promise<void> => {
    const failure = await firstFailure(transaction, checks);
    if (failure) throw failure;
    for (const bounds of ranges) transaction.deleteRange(bounds);
    writeAll(transaction, pairs, ttlMs);
  };
  return { run, result: (_, version) => version };
}

/** The serializable transaction that applies one of two branches. */
export function conditionalWork(
  conditions: readonly Condition[],
  writes: BatchWrites,
  options: ConditionalOptions,
): Work<Omit<ConditionalResult, "version">, ConditionalResult> {
  checkOptions(options, ["ttlMs", "otherwise", "reads", "otherwiseReads", "deleteRanges", ...CALL_OPTIONS]);
  const { otherwise = [], reads = [], otherwiseReads = [] } = options;
  const [checks, ttlMs] = [checksOf(conditions), toTtlMs(options.ttlMs)];
  const first = { pairs: pairsOf(writes, 0), keys: toKeys(reads), ranges: rangesOf(options) };
  const second = { pairs: pairsOf(otherwise, 0), keys: toKeys(otherwiseReads), ranges: [] };
  const run = async (transaction: TransactionScope): Promise<Omit<ConditionalResult, "version">> => {
    const succeeded = !(await firstFailure(transaction, checks));
    const { pairs, keys, ranges } = succeeded ? first : second;
    const entries = await transaction.getEntries(keys);
    for (const bounds of ranges) transaction.deleteRange(bounds);
    writeAll(transaction, pairs, ttlMs);
    return { succeeded, entries };
  };
  return { run, result: (outcome, version) => ({ ...outcome, version }) };
}
