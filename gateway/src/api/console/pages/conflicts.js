// The keys with the most conflicts. Hidden while there are none.

import { addressOf } from "./address.js";
import { keyText } from "./bytes.js";
import { badge, fill, find, make } from "./dom.js";
import { count } from "./format.js";

/** @param {Conflicts} conflicts */
export function showConflicts({ keys, missing_node_ids: missing }) {
  find("conflicts").hidden = keys.length === 0;
  const without = missing.map((id) => `, without node ${id}`);
  fill(find("conflict-summary"), "the keys with the most in the last five minutes", ...without);
  fill(find("contended-keys"), ...keys.map(keyRow));
}

/** @param {ContendedKey} contended */
function keyRow({ key_base64, conflicts }) {
  const key = keyText(atob(key_base64));
  const link = make("a.data", key);
  link.setAttribute("href", addressOf("keys", { prefix: key, key }));
  return make("li", badge("info", count(conflicts)), link);
}
