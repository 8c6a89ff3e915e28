// Batches. Owns: their forms and conditions. Must not know: how they are committed. A batch is a transaction, because the
// route `/batch` cannot be repeated safely after a lost answer.

import { checkOptions, compare, type Data, toKey, toTtlMs, toValue, toVersion, type Version } from "./data.js";
import type { Entry } from "./entry.js";
import { ConditionFailedError, InvalidArgumentError } from "./errors.js";
import { CALL_OPTIONS, type CallOptions } from "./gateways.js";
import type { Work } from "./transact.js";
import type { Transaction } from "./transaction.js";

/** Keys with their new values, as an object, a `Map` or a list of pairs. `null` deletes a key. */
export type Writes = Readonly<Record<string, Data | null>> | Iterable<readonly [Data, Data | null]>;

export type Condition = { key: Data; version: Version } | { key: Data; value: Data } | { key: Data; exists: boolean };

export interface BatchOptions extends CallOptions {
  /** All written keys expire after this time. */
  ttlMs?: number | undefined;
  /** All of them must hold at the commit. Otherwise the batch throws `ConditionFailedError`. */
  conditions?: readonly Condition[] | undefined;
}

export interface ConditionalOptions extends Omit<BatchOptions, "conditions"> {
  /** The batch for the case that a condition does not hold. */
  otherwise?: Writes | undefined;
}

export interface ConditionalResult {
  /** Whether all conditions held. */
  succeeded: boolean;
  /** That of the writes, or without any that of the reads. */
  version: bigint;
}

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

function pairsOf(writes: Writes): (readonly [Uint8Array, Uint8Array | null])[] {
  const isObject = typeof writes === "object" && writes !== null;
  const pairs = !isObject ? [] : Symbol.iterator in writes ? [...writes] : Object.entries(writes);
  if (pairs.length === 0 || !pairs.every((pair) => Array.isArray(pair) && pair.length === 2)) {
    throw new InvalidArgumentError("a batch needs writes: { key: value }, a Map, or [key, value] pairs", "writes");
  }
  return pairs.map(([key, value]) => [toKey(key), value === null ? null : toValue(value)]);
}

/** The transaction of a batch, which returns its version. With conditions it must be serializable. */
export function batchWork(writes: Writes, options: BatchOptions): Work<void, bigint> {
  checkOptions(options, ["ttlMs", "conditions", ...CALL_OPTIONS]);
  const [pairs, checks, ttlMs] = [pairsOf(writes), (options.conditions ?? []).map(checkOf), toTtlMs(options.ttlMs)];
  const run = async (transaction: Transaction): Promise<void> => {
    const entries = await Promise.all(checks.map(({ key }) => transaction.getEntry(key)));
    const failed = checks.findIndex(({ holds }, index) => !holds(entries[index]));
    if (failed >= 0) throw new ConditionFailedError(entries[failed]?.version, failed);
    for (const [key, value] of pairs) {
      if (value === null) transaction.delete(key);
      else transaction.put(key, value, { ttlMs });
    }
  };
  return { run, result: (_, version) => version };
}

/** The serializable transaction that applies one of two batches. */
export function conditionalWork(
  conditions: readonly Condition[],
  writes: Writes,
  options: ConditionalOptions,
): Work<boolean, ConditionalResult> {
  checkOptions(options, ["ttlMs", "otherwise", ...CALL_OPTIONS]);
  if (!Array.isArray(conditions)) throw new InvalidArgumentError("conditions must be an array", "conditions");
  const { ttlMs, otherwise } = options;
  const first = batchWork(writes, { ttlMs, conditions });
  const second = otherwise === undefined ? undefined : batchWork(otherwise, { ttlMs });
  const run = async (transaction: Transaction): Promise<boolean> => {
    try {
      await first.run(transaction);
      return true;
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
      await second?.run(transaction);
      return false;
    }
  };
  return { run, result: (succeeded, version) => ({ succeeded, version }) };
}
