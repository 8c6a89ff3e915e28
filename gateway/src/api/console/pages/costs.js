// The callers and prefixes that have cost most in the last minute. Hidden while there are no calls.

import { keyText } from "./bytes.js";
import { fill, find, make } from "./dom.js";
import { count, counted, percent, size } from "./format.js";

/** Rows of each table; `admin top` has more. */
const ROWS_MAX = 5;

/** @param {Costs} costs */
export function showCosts({ callers, prefixes, total_cost, gateways, missing_gateways: missing }) {
  /** @param {CallCost} it @param {...string} names */
  function row(it, ...names) {
    const share = Math.min(1, it.cost / total_cost);
    const numbers = [percent(share), count(it.requests), count(it.rows_examined), size(it.size_bytes)];
    const cells = [...names, it.caller].map((name) => make("td.data", name));
    return make("tr", ...cells, ...numbers.map((text) => make("td.number", text)));
  }
  /** @param {CallCost} it */
  const prefixRow = (it) => row(it, keyText(atob(it.prefix_base64)) || "–", it.operation);

  find("costs").hidden = callers.length === 0;
  const without = missing.map((address) => `, without ${address}`);
  fill(find("cost-summary"), `in the last minute, at ${counted(gateways, "gateway")}`, ...without);
  fill(find("costly-callers"), ...callers.slice(0, ROWS_MAX).map((it) => row(it)));
  fill(find("costly-prefixes"), ...prefixes.slice(0, ROWS_MAX).map(prefixRow));
}
