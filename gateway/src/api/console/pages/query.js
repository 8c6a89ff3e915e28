// The view for queries: runs one at a time, and shows its first rows. Invariants: parameters never become a part of the
// text; cells are shown with the digits that the gateway has sent.

import { remember } from "./address.js";
import { explain, lines, Problem, request } from "./api.js";
import { fill, find, make, notify } from "./dom.js";
import { count, counted, latency } from "./format.js";

const SHOWN_ROWS_MAX = 1000;
const CELL_CHARACTERS_MAX = 2000;
/** Strings, and the characters that give JSON its structure. */
const STRUCTURE = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},]/g;
const POSITION = /^line (\d+), column (\d+): /;
const ROW_START = '{"row":';

const sqlInput = find("sql", HTMLTextAreaElement);
const [parametersInput, noIndexInput] = ["query-parameters", "no-index"].map((id) => find(id, HTMLInputElement));
const form = find("query-form", HTMLFormElement);
let running = new AbortController();
/** The query that the address named last. The form may have a newer draft. */
let remembered = "";

export function startQueries() {
  form.addEventListener("submit", () => run(""));
  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    form.requestSubmit();
  });
  find("explain").addEventListener("click", () => {
    if (form.reportValidity()) run(/^\s*explain\b/i.test(sqlInput.value) ? "" : "EXPLAIN ");
  });
  find("stop-query").addEventListener("click", () => running.abort());
}

/** Fills the form from an address. @param {URLSearchParams} state */
export function restoreQuery(state) {
  const [sql, parameters] = ["sql", "parameters"].map((name) => state.get(name) ?? "");
  const values = /** @type {const} */ ([sql, parameters, state.has("no_index")]);
  if (JSON.stringify(values) === remembered) return;
  [sqlInput.value, parametersInput.value, noIndexInput.checked] = values;
  clear();
  rememberQuery("replaceState");
}

/** @param {"pushState" | "replaceState"} step */
function rememberQuery(step) {
  const [sql, parameters, noIndex] = [sqlInput.value, parametersInput.value, noIndexInput.checked];
  remembered = JSON.stringify([sql, parameters, noIndex]);
  remember("query", { sql, parameters, no_index: noIndex ? "1" : "" }, step);
}

/** Ends the query, and hides its result. */
function clear() {
  running.abort();
  running = new AbortController();
  for (const id of ["query-result", "stop-query"]) find(id).hidden = true;
  for (const id of ["query-problem", "query-notices", "query-summary"]) notify(find(id), "");
}

/** @param {string} start Is put before the text. */
async function run(start) {
  clear();
  rememberQuery("pushState");
  const [own, sql, began] = [running, sqlInput.value, performance.now()];
  find("stop-query").hidden = false;
  notify(find("query-summary"), "Running…");
  try {
    const result = await load(start + sql, own.signal);
    if (own === running) show(result, (performance.now() - began) / 1000);
  } catch (error) {
    if (own !== running) return;
    notify(find("query-summary"), own.signal.aborted ? "Stopped." : "");
    if (!own.signal.aborted) showProblem(explain(error), start.length);
  } finally {
    // Ends a stream whose rest is not shown.
    own.abort();
    if (own === running) find("stop-query").hidden = true;
  }
}

/**
 * A result that is cut has neither statistics nor notices.
 * @typedef {{columns: string[], rows: string[][], statistics?: QueryStatistics, notices?: string[]}} Result
 */

/** @param {string} sql @param {AbortSignal} signal @returns {Promise<Result>} */
async function load(sql, signal) {
  const parameters = `[${parametersInput.value}]`;
  try {
    JSON.parse(parameters);
  } catch {
    throw new Error('the parameters are JSON values with commas between them, such as "text", 100');
  }
  const body = `{"sql":${JSON.stringify(sql)},"parameters":${parameters},"no_index":${noIndexInput.checked}}`;
  const headers = { "Content-Type": "application/json", Accept: "application/x-ndjson" };
  const response = await request("query", { method: "POST", headers, body, signal, timeoutMs: 0 });
  /** @type {Result} */
  const result = { columns: [], rows: [] };
  for await (const line of lines(response)) {
    if (line.startsWith(ROW_START)) {
      if (result.rows.length === SHOWN_ROWS_MAX) return result;
      result.rows.push(elements(line.slice(ROW_START.length)).map(cellText));
      continue;
    }
    const { columns, statistics, notices, error } = JSON.parse(line);
    if (error) throw new Problem(error.status, error);
    if (statistics) return { ...result, statistics, notices };
    result.columns = columns ?? result.columns;
  }
  throw new Error("the answer was cut off");
}

/** The texts of the elements of the JSON array with which the text begins. @param {string} json */
function elements(json) {
  const found = [];
  let [depth, start] = [0, 1];
  for (const { 0: token, index } of json.matchAll(STRUCTURE)) {
    if (token === "[" || token === "{") depth++;
    else if (token === "]" || token === "}") depth--;
    if (depth > (token === "," ? 1 : 0)) continue;
    found.push(json.slice(start, index));
    start = index + 1;
    if (depth === 0) break;
  }
  return found;
}

/** The JSON of a cell, or that of a string with its start. @param {string} json */
function cellText(json) {
  if (json.length <= CELL_CHARACTERS_MAX) return json;
  return JSON.stringify(`${unquoted(json).slice(0, CELL_CHARACTERS_MAX)}…`);
}

/** @param {string} json @returns {string} */
const unquoted = (json) => (json.startsWith('"') ? JSON.parse(json) : json);

/** @param {Result} result @param {number} seconds */
function show({ columns, rows, statistics, notices = [] }, seconds) {
  const isNumeric = (/** @type {number} */ at) =>
    rows.some((row) => row[at] !== "null") && rows.every((row) => /^[-\dn]/.test(row[at]));
  const classes = columns.map((_, at) => (isNumeric(at) ? ".number" : ""));
  const cell = (/** @type {string} */ json, /** @type {number} */ at) =>
    make(`td${classes[at]}`, json === "null" ? make("span.muted", "NULL") : make("span.data", unquoted(json)));
  fill(find("query-columns"), ...columns.map((name, at) => make(`th${classes[at]}`, name)));
  fill(find("query-rows"), ...rows.map((row) => make("tr", ...row.map(cell))));
  find("query-result").hidden = false;
  notify(find("query-notices"), notices.map((notice) => `Notice: ${notice}`).join("\n"));
  const work = statistics && [
    `${counted(rows.length, "row")} in ${latency(seconds)}`,
    `examined ${count(statistics.rows_examined)} in ${counted(statistics.ranges, "range")}`,
    ...statistics.indexes.map((name) => `index ${name}`),
  ];
  notify(find("query-summary"), work?.join(" · ") ?? `The first ${count(rows.length)} rows; there are more.`);
}

/** Puts the cursor at the position of an error. @param {string} message @param {number} shift Of the first line. */
function showProblem(message, shift) {
  const found = POSITION.exec(message);
  if (!found) return notify(find("query-problem"), `No result: ${message}`);
  const line = Number(found[1]);
  const column = Math.max(1, Number(found[2]) - (line === 1 ? shift : 0));
  notify(find("query-problem"), `Line ${line}, column ${column}: ${message.slice(found[0].length)}`);
  const texts = sqlInput.value.split("\n");
  const before = [...texts.slice(0, line - 1), [...(texts[line - 1] ?? "")].slice(0, column - 1).join("")].join("\n");
  const word = /^(?:\w+|.?)/u.exec(sqlInput.value.slice(before.length))?.[0] ?? "";
  sqlInput.focus();
  sqlInput.setSelectionRange(before.length, before.length + word.length);
}
