// The objects that reads and watches return, and their conversion from JSON.
// Invariant: text is exact; reading bytes that are not UTF-8 as text throws.

import { type Data, fromBase64, toBase64, toBytes, toText } from "./data.js";
import { NotTextError } from "./errors.js";

export interface WithKey {
  /** The key as text. Throws `NotTextError` if it is not UTF-8. */
  readonly key: string;
  readonly keyBytes: Uint8Array;
}

export interface WithValue {
  /** The value as text; empty with `keysOnly`. Throws `NotTextError` if it is not UTF-8. */
  readonly value: string;
  readonly valueBytes: Uint8Array;
}

/** A key with its value. */
export interface Entry extends WithKey, WithValue {
  /** The commit timestamp of the value; 0 for a transaction's own write. */
  readonly version: bigint;
  /** The time until the key expires; missing if it does not. */
  readonly ttlMs?: number;
}

interface ChangeOfKey extends WithKey {
  /** Changes that were committed together have the same version. */
  readonly version: bigint;
  /** If requested: the entry before the change; missing if the key did not exist. */
  readonly previous?: Entry;
}

export interface PutChange extends ChangeOfKey, WithValue {
  readonly kind: "put";
  /** The time to live that the put gave the key. */
  readonly ttlMs?: number;
}

/** `expire`: the database removed the key, because its time to live was over or its key space was full. */
export interface DeleteChange extends ChangeOfKey {
  readonly kind: "delete" | "expire";
  readonly value?: undefined;
}

/** All keys from `key` to `end` (exclusive; unbounded if empty) were deleted. */
export interface DeleteRangeChange extends ChangeOfKey {
  readonly kind: "delete_range";
  readonly value?: undefined;
  readonly end: string;
  readonly endBytes: Uint8Array;
}

export type Change = PutChange | DeleteChange | DeleteRangeChange;

type Part = "key" | "value" | "end";

export type EntryJson = { [Name in Part | `${Part}_base64`]?: string } & { version: string; expires_in_ms?: number };
export type ChangeJson = EntryJson & { kind: Change["kind"]; ttl_ms?: number; previous?: EntryJson };

function refuseText(part: Part): never {
  const instead = part === "value" ? "getBytes or valueBytes" : `${part}Bytes`;
  throw new NotTextError("not_text", `the ${part} is not UTF-8; use ${instead}`);
}

/**
 * Makes a plain object, in which each part is text (`key`) and bytes (`keyBytes`). Only one of the two is enumerable,
 * the text if there is one, so that logging and copying the object never throw.
 */
export function record<Result>(
  parts: { [Name in Part]?: Data | undefined },
  members: object,
  head: object = {},
): Result {
  const result: Record<string, unknown> = { ...head };
  for (const [part, data] of Object.entries(parts) as [Part, Data | undefined][]) {
    if (data === undefined) continue;
    const [text, bytesName] = [toText(data), `${part}Bytes`];
    if (text === undefined) {
      result[bytesName] = data;
      Object.defineProperty(result, part, { get: () => refuseText(part) });
    } else {
      result[part] = text;
      Object.defineProperty(result, bytesName, { get: () => toBytes(data, part) });
    }
  }
  for (const [name, member] of Object.entries(members)) {
    if (member !== undefined) result[name] = member;
  }
  return Object.defineProperty(result, "toJSON", { value: toJSON }) as Result;
}

/** JSON has neither bigint nor bytes. */
function toJSON(this: object): object {
  const convert = ([name, member]: [string, unknown]): [string, unknown] => {
    if (member instanceof Uint8Array) return [name.replace("Bytes", "Base64"), toBase64(member)];
    return [name, typeof member === "bigint" ? String(member) : member];
  };
  return Object.fromEntries(Object.entries(this).map(convert));
}

function partOf(json: EntryJson, part: Part): Data | undefined {
  const base64 = json[`${part}_base64`];
  return base64 === undefined ? json[part] : fromBase64(base64);
}

export function entryOf(json: EntryJson, key = partOf(json, "key")): Entry {
  const value = partOf(json, "value") ?? "";
  return record({ key, value }, { version: BigInt(json.version), ttlMs: json.expires_in_ms });
}

export function changeOf(json: ChangeJson): Change {
  const key = partOf(json, "key");
  const value = json.kind === "put" ? (partOf(json, "value") ?? "") : undefined;
  const previous = json.previous && entryOf(json.previous, key);
  const members = { version: BigInt(json.version), ttlMs: json.ttl_ms, previous };
  return record({ key, value, end: partOf(json, "end") }, members, { kind: json.kind });
}
