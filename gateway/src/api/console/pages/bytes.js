// Keys and values as text, and back. A key is a binary string, with one character for each byte, so that `<` and
// `startsWith` work as in the database.

/** Runs of characters that show nothing or change how others are shown, except for tab and line feed. */
export const HIDDEN = /((?:(?![\t\n])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}])+)/u;

/** @type {Record<string, string>} */
const NAMED_ESCAPES = { t: "\t", n: "\n", r: "\r" };

/** @param {number} byte */
export const hex = (byte) => byte.toString(16).padStart(2, "0");

/** @param {string} text */
export function escapeCharacters(text) {
  const codes = Array.from(text, (character) => character.codePointAt(0) ?? 0);
  return codes.map((code) => (code < 0x80 ? `\\x${hex(code)}` : `\\u{${code.toString(16)}}`)).join("");
}

/** @param {string} text */
export const encode = (text) => new TextEncoder().encode(text);

/** Null unless the bytes are UTF-8. A byte order mark is kept. @param {Uint8Array} bytes */
export function decode(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** @param {string} text */
const toBinary = (text) => Array.from(encode(text), (byte) => String.fromCharCode(byte)).join("");

/** @param {string} binary */
const escapeBytes = (binary) => Array.from(binary, (byte) => `\\x${hex(byte.charCodeAt(0))}`).join("");

/** The key of a pair of JSON members. @param {string | undefined} text @param {string | undefined} base64 */
export const keyOf = (text, base64) => (base64 === undefined ? toBinary(text ?? "") : atob(base64));

/** @param {string} key */
export const base64url = (key) => btoa(key).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

/** One line that `parseKey` turns into the same key: `\xNN` for what cannot be seen, and `\\`. @param {string} key */
export function keyText(key) {
  const doubled = key.replaceAll("\\", "\\\\");
  const text = decode(Uint8Array.from(doubled, (byte) => byte.charCodeAt(0)));
  if (text === null) return doubled.replace(/[^ -~]+/g, escapeBytes);
  return text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]+|^ +| +$/gu, (hidden) => escapeBytes(toBinary(hidden)));
}

/** Other backslashes than those of `keyText` mean themselves. @param {string} text */
export const parseKey = (text) => toBinary(text).replace(/\\(x[\da-fA-F]{2}|\\)/g, unescapeByte);

/** The prefix of a grant, as `/auth/whoami` writes it. @param {string} text */
export const parseGrantPrefix = (text) => text.replace(/\\(x[\da-f]{2}|.)/g, unescapeByte);

/** @param {string} _ @param {string} code What follows the backslash. */
function unescapeByte(_, code) {
  return code.length > 1 ? String.fromCharCode(Number.parseInt(code.slice(1), 16)) : (NAMED_ESCAPES[code] ?? code);
}

/** The first key after all keys with the prefix; empty if there is none. @param {string} prefix */
export function prefixEnd(prefix) {
  const kept = prefix.replace(/\xff+$/, "");
  return kept && kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1);
}

/** Sixteen bytes a line. @param {Uint8Array} bytes */
export function hexText(bytes) {
  return Array.from(bytes, (byte, index) => (index ? (index % 16 ? " " : "\n") : "") + hex(byte)).join("");
}

/** @param {string} text */
export function parseHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^\da-f]/i.test(digits)) throw new Error("Write each byte as two hexadecimal digits.");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16));
}
