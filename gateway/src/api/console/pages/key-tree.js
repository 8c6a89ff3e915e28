// One level of the tree of keys. Its rows are keys and branches; a branch is a longer prefix that ends in the separator.
// Invariant: the cost of a page does not grow with the number of keys in its branches.

import { getJson } from "./api.js";
import { base64url, keyOf, prefixEnd } from "./bytes.js";

export const PAGE_ROWS_MAX = 100;
/** Each large branch costs one read. A page ends early after this many. */
const PAGE_READS_MAX = 25;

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
   * Reads the rows from `start` on, with their versions, from one snapshot. They may be more than a page has.
   * @param {string} start
   * @param {AbortSignal} signal
   */
  async read(start, signal) {
    /** @type {{rows: Map<string, string>, next: string | null, version: string}} */
    const page = { rows: new Map(), next: start, version: "" };
    for (let reads = 0; page.next !== null && reads < PAGE_READS_MAX && page.rows.size <= PAGE_ROWS_MAX; reads++) {
      const options = `limit=${PAGE_ROWS_MAX + 1}${page.version && `&at=${page.version}`}`;
      const { entries, version, cursor } = await readKeys(page.next, this.prefix, options, signal);
      for (const entry of entries) {
        const row = this.rowOf(keyOf(entry.key, entry.key_base64));
        page.rows.set(row, entry.version);
        page.next = this.endOf(row);
      }
      if (!cursor) page.next = null;
      page.version = version;
    }
    return page;
  }
}

/** @param {string} branch @param {AbortSignal} signal */
export const hasKeys = async (branch, signal) => (await readKeys(branch, branch, "limit=1", signal)).entries.length > 0;

/**
 * @param {string} start
 * @param {string} prefix
 * @param {string} options
 * @param {AbortSignal} signal
 * @returns {Promise<KeyPage>}
 */
function readKeys(start, prefix, options, signal) {
  const bounds = Object.entries({ start, end: prefixEnd(prefix) });
  const query = bounds.map(([name, key]) => (key ? `&${name}=${base64url(key)}` : "")).join("");
  return getJson(`keys?keys_only&encoding=base64url&${options}${query}`, { signal });
}
