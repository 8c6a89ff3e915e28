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
  /** Only for a directory in a range with a `delimiter`. It has an empty value and version 0. */
  readonly isPrefix?: true;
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

export type EntryJson = { [Name in Part | `${Part}_base64`]?: string } & {
  version: string;
  expires_in_ms?: number;
  is_prefix?: true;
};
export type ChangeJson = EntryJson & { kind: Change["kind"]; ttl_ms?: number; previous?: EntryJson };

/** What is known of a key that exists. */
export interface Stored {
  value: Data;
  version: bigint;
  ttlMs: number | undefined;
}

function refuseText(part: Part): never {
  const instead = part === "value" ? "getBytes or valueBytes" : `${part}Bytes`;
  throw new NotTextError("not_text", `the ${part} is not UTF-8; use ${instead}`);
}

export function valueTextOf({ value }: Stored): string {
  return toText(value) ?? refuseText("value");
}

type Members = Record<string, unknown>;

/** All objects have the same getters. With a function of its own, each would have a shape of its own, which is slow. */
function gettersOf(part: Part): { bytesName: string; bytes: PropertyDescriptor; text: PropertyDescriptor } {
  function get(this: Members): Uint8Array {
    return toBytes(this[part] as string, part);
  }
  return { bytesName: `${part}Bytes`, bytes: { get }, text: { get: () => refuseText(part) } };
}

const GETTERS = { key: gettersOf("key"), value: gettersOf("value"), end: gettersOf("end") };
/** A getter is part of the shape, while a value would need room in each object. */
const TO_JSON = { get: () => toJSON };

function addPart(result: Members, part: Part, data: Data | undefined): void {
  if (data === undefined) return;
  const [text, getters] = [toText(data), GETTERS[part]];
  if (text === undefined) {
    result[getters.bytesName] = data;
    Object.defineProperty(result, part, getters.text);
  } else {
    result[part] = text;
    Object.defineProperty(result, getters.bytesName, getters.bytes);
  }
}

/**
 * Makes a plain object, in which each part is text (`key`) and bytes (`keyBytes`). Only one of the two is enumerable,
 * the text if there is one, so that logging and copying the object never throw.
 */
export function record<Result>(parts: { [Name in Part]?: Data | undefined }, members: Members, head?: Members): Result {
  const result = head ?? {};
  addPart(result, "key", parts.key);
  addPart(result, "value", parts.value);
  addPart(result, "end", parts.end);
  for (const name in members) {
    if (members[name] !== undefined) result[name] = members[name];
  }
  return Object.defineProperty(result, "toJSON", TO_JSON) as Result;
}

/** JSON has neither bigint nor bytes. */
function toJSON(this: object): object {
  const convert = ([name, member]: [string, unknown]): [string, unknown] => {
    if (member instanceof Uint8Array) return [name.replace("Bytes", "Base64"), toBase64(member)];
    return [name, typeof member === "bigint" ? String(member) : member];
  };
  return Object.fromEntries(Object.entries(this).map(convert));
}

function dataOf(text: string | undefined, base64: string | undefined): Data | undefined {
  return base64 === undefined ? text : fromBase64(base64);
}

export function storedOf(json: EntryJson): Stored {
  const value = dataOf(json.value, json.value_base64) ?? "";
  return { value, version: BigInt(json.version), ttlMs: json.expires_in_ms };
}

export function entryWith(key: Data | undefined, { value, version, ttlMs }: Stored): Entry {
  if (typeof key !== "string" || typeof value !== "string") return record({ key, value }, { version, ttlMs });
  // The same as `record` makes of text. A literal is faster than members that are added by name.
  const entry = ttlMs === undefined ? { key, value, version } : { key, value, version, ttlMs };
  Object.defineProperty(entry, "keyBytes", GETTERS.key.bytes);
  Object.defineProperty(entry, "valueBytes", GETTERS.value.bytes);
  return Object.defineProperty(entry, "toJSON", TO_JSON) as Entry;
}

export function entryOf(json: EntryJson): Entry {
  const key = dataOf(json.key, json.key_base64);
  return json.is_prefix ? record({ key, value: "" }, { version: 0n, isPrefix: true }) : entryWith(key, storedOf(json));
}

export function changeOf(json: ChangeJson): Change {
  const key = dataOf(json.key, json.key_base64);
  const value = json.kind === "put" ? (dataOf(json.value, json.value_base64) ?? "") : undefined;
  const previous = json.previous && entryWith(key, storedOf(json.previous));
  const members = { version: BigInt(json.version), ttlMs: json.ttl_ms, previous };
  return record({ key, value, end: dataOf(json.end, json.end_base64) }, members, { kind: json.kind });
}
