// Queries. Owns: their request, and the rows of their result. Must not know: the language. Invariants: a parameter never
// becomes a part of the text; no integer is rounded in either direction.

import { pathOf, toBase64, toBytes, toText } from "./data.js";
import { InvalidArgumentError } from "./errors.js";
import { FailedAnswer, failureOfProblem, type Problem } from "./failure.js";
import type { Call } from "./gateways.js";
import { momentOf, type ReadOptions } from "./reads.js";

/** A JSON value. Integers beyond ±2^53 are `bigint`s. A key or value that is not UTF-8 is `{ base64: "…" }`. */
export type Cell = null | boolean | number | bigint | string | Cell[] | { [member: string]: Cell };

/** The value of `$1`, `$2` and so on. Bytes are a string, and an array is for `IN ($1)`. */
export type QueryParameter = Cell | Uint8Array | readonly QueryParameter[];

export interface QueryOptions extends ReadOptions {
  /** Scans every range, also if an index fits. The result is the same. */
  noIndex?: boolean | undefined;
}

export interface QueryResult<Row = Record<string, Cell>> {
  columns: string[];
  /** Objects with a member for each column. A missing field is `null`. */
  rows: Row[];
  /** All rows show the snapshot of this version. */
  version: bigint;
  /** The rows that storage nodes have read to evaluate the filter. */
  rowsExamined: number;
  /** The indexes that at least one range has used. */
  indexes: string[];
}

interface LineJson {
  columns?: string[];
  version?: string;
  row?: Cell[];
  statistics?: { rows_examined: number; indexes: string[] };
  error?: Problem;
}

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|[-\d][-+.\deE]*/g;

export function queryCall<Row>(
  sql: string,
  parameters: readonly QueryParameter[],
  options: QueryOptions,
): Call<QueryResult<Row>> {
  if (typeof sql !== "string") throw new InvalidArgumentError("the query must be a string", "sql");
  if (!Array.isArray(parameters)) throw new InvalidArgumentError("the parameters must be an array", "parameters");
  const noIndex = Boolean(options.noIndex);
  const body = `{"sql":${toJson(sql)},"parameters":${toJson(parameters)},"no_index":${noIndex}}`;
  const path = pathOf("/query", undefined, momentOf(options));
  return { method: "POST", path, body, headers: () => ({ Accept: "application/x-ndjson" }), read: readResult };
}

function toJson(value: unknown): string {
  if (value === null || typeof value === "boolean" || typeof value === "bigint") return String(value);
  if (typeof value === "number" && Number.isFinite(value)) return JSON.stringify(value);
  if (Array.isArray(value)) return `[${Array.from(value, toJson).join(",")}]`;
  if (typeof value === "string" || value instanceof Uint8Array) {
    const bytes = toBytes(value, "query");
    return JSON.stringify(toText(bytes) ?? { base64: toBase64(bytes) });
  }
  const base64 = (value as { base64?: unknown } | undefined)?.base64;
  if (typeof base64 === "string") return JSON.stringify({ base64 });
  const message = "a parameter must be a string, a finite number, a bigint, a boolean, null, a Uint8Array or an array";
  throw new InvalidArgumentError(message, "parameters");
}

async function readResult<Row>(response: Response): Promise<QueryResult<Row>> {
  let [columns, version]: [string[], bigint] = [[], 0n];
  const rows: Row[] = [];
  // The last part has no line end: it is empty, or was cut off.
  for (const text of (await response.text()).split("\n").slice(0, -1)) {
    const { row, statistics, error, ...head } = parseExactly(text) as LineJson;
    if (error) throw new FailedAnswer(failureOfProblem(error));
    if (row) rows.push(Object.fromEntries(columns.map((name, at) => [name, row[at]])) as Row);
    if (head.columns) [columns, version] = [head.columns, BigInt(head.version ?? 0)];
    if (statistics)
      return { columns, rows, version, rowsExamined: statistics.rows_examined, indexes: statistics.indexes };
  }
  throw new Error("the result was cut off");
}

/** Parses a text with long integers twice: where only the second result has a string, that is the integer. */
function parseExactly(text: string): unknown {
  type Container = Record<string, unknown>;
  const parsed: Container = JSON.parse(text);
  if (!/\d{16}/.test(text)) return parsed;
  const isLong = (token: string): boolean => /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
  const quoted: Container = JSON.parse(text.replace(STRING_OR_NUMBER, (it) => (isLong(it) ? `"${it}"` : it)));
  const pairs: [Container, Container][] = [[parsed, quoted]];
  for (const [values, texts] of pairs) {
    for (const [name, value] of Object.entries(values)) {
      const other = texts[name];
      if (typeof value === "number" && typeof other === "string") values[name] = BigInt(other);
      else if (value && typeof value === "object") pairs.push([value as Container, other as Container]);
    }
  }
  return parsed;
}
