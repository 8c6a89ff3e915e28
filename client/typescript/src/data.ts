// Keys, values, versions and spans as the application passes them, with their limits and encodings.
// Invariant: text and bytes are converted without loss, or not at all.

import { InvalidArgumentError } from "./errors.js";

/** A key or a value. Text is encoded as UTF-8. */
export type Data = string | Uint8Array;

/** A version, which exceeds the precision of `number`. Text has its decimal digits. */
export type Version = bigint | string;

/** Some keys: those with `prefix`, or those from `start` to `end` (exclusive). Without any of them, all keys. */
export interface Bounds {
  prefix?: Data | undefined;
  start?: Data | undefined;
  end?: Data | undefined;
}

/** The keys from `start` to `end` (exclusive; unbounded if empty). */
export interface Span {
  start: Uint8Array;
  end: Uint8Array;
}

export const BOUNDS = ["prefix", "start", "end"];
export const KEY_BYTES_MAX = 8 << 10;
const VALUE_BYTES_MAX = 8 << 20;
const SHORT_VALUE_BYTES_MAX = 64 << 10;
const TTL_MS_MAX = 10 * 366 * 86_400_000;
/** The number of bytes that are passed to a function as separate arguments. */
const ARGUMENTS_MAX = 8 << 10;

const encoder = new TextEncoder();
// `ignoreBOM` keeps a byte order mark in the text.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Bytes are copied, because they may be sent later, or several times. */
export function toBytes(data: Data, field: string): Uint8Array {
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength).slice();
  if (typeof data !== "string") {
    const type = data === null ? "null" : typeof data;
    throw new InvalidArgumentError(`the ${field} is of type ${type}; it must be a string or a Uint8Array`, field);
  }
  // The encoder would replace it with U+FFFD, so different texts would be the same key.
  if (!data.isWellFormed()) {
    throw new InvalidArgumentError(`the ${field} has half of a surrogate pair, which UTF-8 cannot encode`, field);
  }
  return encoder.encode(data);
}

/** Returns `undefined` for bytes that are not UTF-8. */
export function toText(data: Data): string | undefined {
  try {
    return typeof data === "string" ? data : decoder.decode(data);
  } catch {
    return undefined;
  }
}

export function toKey(data: Data, field = "key"): Uint8Array {
  const key = toBytes(data, field);
  if (key.length === 0 || key.length > KEY_BYTES_MAX) {
    throw new InvalidArgumentError(`the ${field} has ${key.length} bytes; a key has 1 to ${KEY_BYTES_MAX}`, field);
  }
  return key;
}

export function toValue(data: Data): Uint8Array {
  const value = toBytes(data, "value");
  if (value.length > VALUE_BYTES_MAX) {
    throw new InvalidArgumentError(`the value has ${value.length} bytes; the limit is ${VALUE_BYTES_MAX}`, "value");
  }
  return value;
}

/** Like `toKey`, but leaves text as it is, because a list takes it so. */
export function checkedKey(data: Data): Data {
  return isShortText(data, KEY_BYTES_MAX) && data !== "" ? data : toKey(data);
}

/** Like `toValue`, but leaves short text as it is. */
export function checkedValue(data: Data): Data {
  return isShortText(data, SHORT_VALUE_BYTES_MAX) ? data : toValue(data);
}

/** A character has at most three bytes. */
function isShortText(data: Data, bytesMax: number): boolean {
  return typeof data === "string" && 3 * data.length <= bytesMax && data.isWellFormed();
}

/** The bytes of checked data, without a copy. */
export function bytesOf(data: Data): Uint8Array {
  return typeof data === "string" ? encoder.encode(data) : data;
}

/** Checked data as a member of a JSON object. */
export function memberOf(name: string, data: Data): string {
  return typeof data === "string" ? `"${name}":${JSON.stringify(data)}` : `"${name}_base64":"${toBase64(data)}"`;
}

export function toVersion(version: Version | undefined, field: string): bigint {
  if (!["bigint", "string"].includes(typeof version) || !/^[1-9]\d{0,18}$/.test(String(version))) {
    throw new InvalidArgumentError(`${field} must be a version: a positive bigint, or its digits as a string`, field);
  }
  return BigInt(version as Version);
}

/** Checks a duration, and rounds it up. */
export function toMs(duration: number, field: string, max = TTL_MS_MAX): number {
  if (typeof duration !== "number" || !(duration > 0 && duration <= max)) {
    throw new InvalidArgumentError(`${field} must be a number of milliseconds above 0 and up to ${max}`, field);
  }
  return Math.ceil(duration);
}

export function toTtlMs(ttlMs: number | undefined): number | undefined {
  return ttlMs === undefined ? undefined : toMs(ttlMs, "ttlMs");
}

/** Refuses unknown options, so that a misspelt condition or bound is not ignored. */
export function checkOptions(options: object, known: readonly string[]): void {
  const isObject = typeof options === "object" && options !== null && !(Symbol.iterator in options);
  const unknown = isObject ? Object.keys(options).find((name) => !known.includes(name)) : undefined;
  if (isObject && unknown === undefined) return;
  const problem = isObject ? `there is no option ${JSON.stringify(unknown)}` : "the options are not an object";
  throw new InvalidArgumentError(`${problem}; use { ${known.join(", ")} }`, unknown ?? "options");
}

export function toSpan(bounds: Bounds): Span {
  const { prefix, start = "", end = "" } = bounds;
  if (prefix === undefined) return { start: toBytes(start, "start"), end: toBytes(end, "end") };
  if (bounds.start !== undefined || bounds.end !== undefined) {
    throw new InvalidArgumentError("use either prefix, or start and end", "prefix");
  }
  const first = toBytes(prefix, "prefix");
  let length = first.length;
  while (first[length - 1] === 0xff) length--;
  return { start: first, end: first.slice(0, length).map((byte, at) => (at === length - 1 ? byte + 1 : byte)) };
}

/** Refuses an option that is present without a value, as when it comes from a variable that is not set. */
export function refuseUnset<Options extends object>(
  options: Options,
  name: keyof Options & string,
  remedy: string,
): void {
  if (name in options && (options[name] === undefined || options[name] === null)) {
    throw new InvalidArgumentError(`the option ${name} is ${options[name]}; ${remedy}`, name);
  }
}

/** Like `toSpan`, for calls to which a missing bound gives more keys. Those of the form that is not used may be unset. */
export function toSpanToRead(bounds: Bounds): Span {
  if (bounds.prefix === undefined) {
    if (bounds.start === undefined && bounds.end === undefined)
      refuseUnset(bounds, "prefix", 'for all keys, omit it or pass ""');
    refuseUnset(bounds, "start", 'to begin at the first key, omit it or pass ""');
    refuseUnset(bounds, "end", 'to read up to the last key, omit it or pass ""');
  }
  return toSpan(bounds);
}

export function contains({ start, end }: Span, key: Uint8Array): boolean {
  return compare(start, key) <= 0 && (end.length === 0 || compare(key, end) < 0);
}

export function overlaps(a: Span, b: Span): boolean {
  return contains(a, b.start) || contains(b, a.start);
}

/** The part of a span that a scan reads after a key, which may lie outside; `undefined` if nothing is left. */
export function spanAfter(span: Span, key: Data | undefined, reverse: boolean | undefined): Span | undefined {
  const last = toBytes(key ?? "", "after");
  if (last.length === 0) return span;
  const next = append(last, "\0");
  let { start, end } = span;
  if (reverse && (end.length === 0 || compare(last, end) < 0)) end = last;
  if (!reverse && compare(next, start) > 0) start = next;
  return contains({ start, end }, start) ? { start, end } : undefined;
}

/** The order of keys. That of strings differs from it beyond U+FFFF. */
export function compare(a: Uint8Array, b: Uint8Array): number {
  for (let at = 0; at < a.length && at < b.length; at++) {
    if (a[at] !== b[at]) return (a[at] as number) - (b[at] as number);
  }
  return a.length - b.length;
}

export function append(key: Uint8Array, suffix: string): Uint8Array {
  return new Uint8Array([...key, ...encoder.encode(suffix)]);
}

export function toBase64(bytes: Uint8Array): string {
  // Browsers before 2025 lack it.
  const native = (bytes as { toBase64?: () => string }).toBase64?.();
  if (native !== undefined) return native;
  let binary = "";
  for (let at = 0; at < bytes.length; at += ARGUMENTS_MAX) {
    binary += Reflect.apply(String.fromCharCode, undefined, bytes.subarray(at, at + ARGUMENTS_MAX));
  }
  return btoa(binary);
}

export function fromBase64(text: string): Uint8Array {
  // Browsers before 2025 lack it.
  const native = (Uint8Array as { fromBase64?: (text: string) => Uint8Array }).fromBase64?.(text);
  if (native) return native;
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

type Parameter = Uint8Array | string | number | bigint | boolean | undefined;

/** A path with its query. Keys are always base64url: `fetch` and proxies change paths such as `a/../b`. */
export function pathOf(route: string, key: Data | undefined, parameters: Record<string, Parameter> = {}): string {
  const encode = (bytes: Uint8Array): string =>
    toBase64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  let path = `${route}${key ? `/${encode(bytesOf(key))}` : ""}?encoding=base64url`;
  for (const [name, value] of Object.entries(parameters)) {
    if (value === undefined) continue;
    path += `&${name}=${typeof value === "object" ? encode(value) : encodeURIComponent(String(value))}`;
  }
  return path;
}

/** 128 random bits as hexadecimal digits. */
export function randomId(): string {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}
