// The chosen key: its value as text, JSON or hex, and what can be done with it.

import { explain, Problem, request } from "./api.js";
import { base64url, decode, hexText, keyText } from "./bytes.js";
import { choose, chosen, fill, find, make, notify } from "./dom.js";
import { moment, size, versionMoment } from "./format.js";

/** @typedef {{key: string, value: Uint8Array<ArrayBuffer>, version: string, expiresAt: number | null}} Entry */

/** Of a longer value only the start is shown. */
const TEXT_CHARACTERS_MAX = 65_536;
const HEX_BYTES_MAX = 16_384;
/** Deeper levels of JSON are not indented further. */
const INDENT_MAX = 32;
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"(?:\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],]+/g;

/** @param {string} key */
export const keyPath = (key) => `keys/${base64url(key)}?encoding=base64url`;

/** Null if the key does not exist. @param {string} key @param {AbortSignal} [signal] @returns {Promise<Entry | null>} */
export async function readEntry(key, signal) {
  try {
    const response = await request(keyPath(key), { signal });
    const [tag, expiresIn] = ["ETag", "Expires-In-Ms"].map((name) => response.headers.get(name));
    const expiresAt = expiresIn ? Date.now() + Number(expiresIn) : null;
    const [value, version] = [new Uint8Array(await response.arrayBuffer()), tag?.replace(/\D/g, "") ?? "0"];
    return { key, value, version, expiresAt };
  } catch (error) {
    if (error instanceof Problem && error.status === 404) return null;
    throw error;
  }
}

/** @param {HTMLElement} output @param {Uint8Array} value @param {string | undefined} view `text`, `json` or `hex`. */
export function showValue(output, value, view) {
  const text = view === "hex" ? "" : (decode(value) ?? "");
  output.classList.toggle("dump", view === "hex");
  if (view === "hex") fill(output, hexDump(value.subarray(0, HEX_BYTES_MAX)));
  else fill(output, view === "json" ? formatJson(text) : text.slice(0, TEXT_CHARACTERS_MAX));
  if (view === "hex" ? value.length > HEX_BYTES_MAX : text.length > TEXT_CHARACTERS_MAX) {
    output.append(make("p.rest.muted", "Only the start is shown. Download has the whole value."));
  }
}

export class ValueView {
  /** @type {string | null} */
  key = null;
  /** Null unless the value of `key` is shown. @type {Entry | null} */
  entry = null;
  #loading = new AbortController();
  #mayWrite;

  /** @param {(key: string) => boolean} mayWrite */
  constructor(mayWrite) {
    this.#mayWrite = mayWrite;
    find("view").addEventListener("change", () => this.#showValue());
    find("download").addEventListener("click", () => this.#download());
  }

  /** Reads a key and shows it. The old value of the same key stays until the new one arrives. @param {string} key */
  async open(key) {
    this.#loading.abort();
    this.#loading = new AbortController();
    const { signal } = this.#loading;
    if (key !== this.key) {
      this.key = key;
      this.#show(null, "");
    }
    try {
      const entry = await readEntry(key, signal);
      if (!signal.aborted) this.#show(entry, entry ? "" : "This key does not exist.");
    } catch (error) {
      if (!signal.aborted) this.#show(null, `Not read: ${explain(error)}`);
    }
  }

  close() {
    this.#loading.abort();
    this.key = null;
    this.#show(null, "");
  }

  /** @param {Entry | null} entry @param {string} problem */
  #show(entry, problem) {
    const isNewKey = !this.entry;
    this.entry = entry;
    find("no-entry").hidden = this.key !== null;
    find("entry").hidden = this.key === null;
    fill(find("entry-key"), keyText(this.key ?? ""));
    fill(find("entry-facts"), entry ? facts(entry) : "\u00a0");
    notify(find("entry-problem"), problem);
    find("download", HTMLButtonElement).disabled = !entry;
    for (const button of ["edit", "delete"].map((id) => find(id, HTMLButtonElement))) {
      button.disabled = !entry;
      button.hidden = !this.#mayWrite(this.key ?? "");
    }
    const text = entry && decode(entry.value);
    const views = ["hex", ...(text === null ? [] : ["text"]), ...(isJson(text) ? ["json"] : [])];
    for (const input of find("view").querySelectorAll("input")) input.disabled = !entry || !views.includes(input.value);
    if (entry && (isNewKey || !views.includes(chosen(find("view")) ?? "")))
      choose(find("view"), views[views.length - 1]);
    this.#showValue();
  }

  #showValue() {
    const output = find("value");
    output.hidden = !this.entry;
    if (this.entry) showValue(output, this.entry.value, chosen(find("view")));
    else fill(output);
  }

  #download() {
    if (!this.entry) return;
    const link = document.createElement("a");
    // With this type, a browser never shows the value as a page.
    link.href = URL.createObjectURL(new Blob([this.entry.value], { type: "application/octet-stream" }));
    link.download = `${this.entry.key.replace(/[^\w-]+/g, "_").slice(-100)}.bin`;
    link.click();
    URL.revokeObjectURL(link.href);
  }
}

/** @param {Entry} entry */
export function facts({ value, version, expiresAt }) {
  const expiry = expiresAt === null ? "" : ` · expires ${moment(expiresAt)}`;
  return `${size(value.length)} · written ${versionMoment(version)} · version ${version}${expiry}`;
}

/** Why a text is no JSON, or cannot be read; empty if it is JSON. @param {() => string | null} read */
export function jsonError(read) {
  try {
    JSON.parse(read() ?? "");
    return "";
  } catch (error) {
    return explain(error);
  }
}

/** True for an object or an array that is short enough to be shown whole. @param {string | null} text */
const isJson = (text) =>
  text !== null && text.length <= TEXT_CHARACTERS_MAX && /^\s*[{[]/.test(text) && !jsonError(() => text);

/** Indents the tokens as they are written: parsing would round large numbers and drop repeated members. @param {string} text */
function formatJson(text) {
  const output = make("span");
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  for (const [token] of text.matchAll(JSON_TOKEN)) {
    if (token === "{" || token === "[") {
      depth++;
      output.append(token + newLine());
    } else if (token === "}" || token === "]") {
      depth--;
      output.append(newLine() + token);
    } else if (token === ",") output.append(token + newLine());
    else if (token.endsWith(":")) output.append(make("span.name", token.slice(0, -1).trimEnd()), ": ");
    else if (/^[{[]/.test(token)) output.append(token.replace(/\s/g, ""));
    else output.append(make(token.startsWith('"') ? "span.string" : "span.literal", token));
  }
  return output;
}

/** @param {Uint8Array} bytes */
function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const line = bytes.subarray(at, at + 16);
    const text = String.fromCharCode(...line).replace(/[^ -~]/g, "·");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hexText(line).padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}
