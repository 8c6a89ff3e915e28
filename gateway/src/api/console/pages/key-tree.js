// One level of the tree of keys. Its rows are keys and branches; a branch is a longer prefix that ends in the separator.
// The servers group the keys of a branch, and do not read them.

import { getJson } from "./api.js";
import { base64url, keyOf, prefixEnd } from "./bytes.js";

export const PAGE_ROWS_MAX = 100;

export class TreeLevel {
  /** @param {string} prefix @param {string} separator One character, or empty for a flat list. */
  constructor(prefix, separator) {
    this.prefix = prefix;
    this.separator = separator;
  }

  /** The branch that has the key, or else the key. @param {string} key */
  rowOf(key) {
    const at = this.separator ? key.indexOf(this.separator, this.prefix.length) : -1;
    return at < 0 ? key : key.slice(0, at + 1);
  }

  /** @param {string} row */
  isBranch(row) {
    return row !== this.prefix && row.at(-1) === this.separator;
  }

  /** The first key after those of the row. @param {string} row */
  endOf(row) {
    return this.isBranch(row) ? prefixEnd(row) : `${row}\0`;
  }

  /** The root, and the branches that lead from there to this level. */
  get path() {
    const ends = [...this.prefix].flatMap((byte, at) => (byte === this.separator ? [at + 1] : []));
    return [0, ...ends].map((end) => this.prefix.slice(0, end));
  }

  /**
   * Reads the rows of the page that begins at `start`, with their versions.
   * @param {string} start
   * @param {AbortSignal} signal
   */
  async read(start, signal) {
    const keys = { start, end: prefixEnd(this.prefix), prefix: this.separator && this.prefix };
    const page = await readKeys({ ...keys, delimiter: this.separator }, PAGE_ROWS_MAX, signal);
    const rows = new Map(page.entries.map((entry) => [keyOf(entry.key, entry.key_base64), entry.version]));
    const next = page.cursor ? this.endOf([...rows.keys()][rows.size - 1]) : null;
    return { rows, next, version: page.version };
  }
}

/** @param {string} prefix @param {AbortSignal} signal */
export const hasKeys = async (prefix, signal) => (await readKeys({ prefix }, 1, signal)).entries.length > 0;

/**
 * @param {Record<string, string>} keys The parameters that are encoded as keys; empty ones are left out.
 * @param {number} limit
 * @param {AbortSignal} signal
 * @returns {Promise<KeyPage>}
 */
function readKeys(keys, limit, signal) {
  const query = Object.entries(keys).map(([name, key]) => (key ? `&${name}=${base64url(key)}` : ""));
  return getJson(`keys?keys_only&encoding=base64url&limit=${limit}${query.join("")}`, { signal });
}
