// The increments of a transaction before its commit. A read adds them to the stored values as the servers would.

import { toBase64, toBytes, toText } from "./data.js";
import { type Entry, record } from "./entry.js";
import { InvalidArgumentError, NotANumberError, OverflowError } from "./errors.js";

/** All increments of one key. The time to live is that of the first, which may create the key. */
export interface OwnIncrement {
  key: Uint8Array;
  by: bigint;
  ttlMs: number | undefined;
}

const NUMBER = /^(0|-?[1-9][0-9]{0,18})$/;

export function toDelta(by: number | bigint): bigint {
  if (typeof by === "bigint" ? fits(by) : Number.isSafeInteger(by)) return BigInt(by);
  throw new InvalidArgumentError("the increment must be a safe integer, or a bigint of 64 bits", "by");
}

/** What a read returns that has found `stored`. */
export function entryAfter({ key, by, ttlMs }: OwnIncrement, stored: Entry | undefined, keysOnly = false): Entry {
  const value = keysOnly ? "" : addToValue(key, stored?.valueBytes, by);
  return record<Entry>({ key: key.slice(), value }, { version: 0n, ttlMs: stored ? stored.ttlMs : ttlMs });
}

export function addToValue(key: Uint8Array, value: Uint8Array | undefined, by: bigint): Uint8Array {
  const text = toText(value ?? "0") ?? "";
  if (!NUMBER.test(text) || !fits(BigInt(text))) {
    throw new NotANumberError("not_a_number", `the value of ${nameOf(key)} is not a 64-bit integer in decimal`);
  }
  return toBytes(String(add(key, BigInt(text), by)), "value");
}

export function add(key: Uint8Array, number: bigint, by: bigint): bigint {
  if (fits(number + by)) return number + by;
  throw new OverflowError("overflow", `the sum for ${nameOf(key)} does not fit into 64 bits`);
}

/** Unquotes each `by` in the JSON of a commit: `JSON.stringify` writes no number of 64 bits. Users' data is in base64. */
export function withExactDeltas(json: string): string {
  return json.replace(/"by":"(-?\d+)"/g, '"by":$1');
}

function fits(number: bigint): boolean {
  return BigInt.asIntN(64, number) === number;
}

function nameOf(key: Uint8Array): string {
  return JSON.stringify(toText(key) ?? toBase64(key));
}
