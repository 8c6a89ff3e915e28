// The request of a query, and the rows of its result.
// Invariants: a parameter never becomes a part of the text; no integer is rounded in either direction.

import { checkOptions, pathOf, toBase64, toBytes, toText } from "./data.js";
import { InvalidArgumentError, RangeDBError, UnavailableError } from "./errors.js";
import { FailedAnswer, failureOfException, failureOfProblem, type Problem } from "./failure.js";
import type { Call, Gateways } from "./gateways.js";
import { LineStream } from "./lines.js";
import { momentOf, READ_OPTIONS, type ReadOptions } from "./reads.js";
import type { Answer } from "./transport.js";
import { onAbort, pause } from "./waiting.js";

/** A JSON value. Integers beyond ±2^53 are `bigint`s. A key or value that is not UTF-8 is `{ base64: "…" }`. */
export type Cell = null | boolean | number | bigint | string | Cell[] | { [member: string]: Cell };

/** The value of `$1`, `$2` and so on. Bytes are a string, and an array is for `IN ($1)`. */
export type QueryParameter = Cell | Uint8Array | readonly QueryParameter[];

export interface QueryOptions extends ReadOptions {
  /** Scans every range, also if an index fits. A result is the same, but a scan may meet more rows of a wrong type. */
  noIndex?: boolean | undefined;
  /** Asks for one page of `LIMIT` rows: `undefined` or `""` for the first page, and then the `cursor` of the previous result. */
  cursor?: string | null | undefined;
  /** Continues the cursor in the latest data, so that it never expires. Rows may then be missed or repeated. */
  latest?: boolean | undefined;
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

/** All of a result but its rows. */
export interface QuerySummary extends Omit<QueryResult, "rows"> {
  /** Likely mistakes in the query, such as a field that no row has. */
  notices: string[];
  /** Asks for the next page, if the query had a `cursor`. Absent after the last page. */
  cursor?: string;
}

/**
 * The rows of a query, fetched as they are consumed. After a long pause or the failure of a gateway, the query runs again
 * at its version, and continues after the rows so far. Leaving a loop over it closes it, and a second loop throws.
 */
export interface QueryRows<Row = Record<string, Cell>> extends AsyncIterable<Row>, AsyncDisposable {
  /** It has `columns` and `version` from the beginning on, and the rest after the last row. */
  readonly summary: QuerySummary;
  /** Ends the query before its last row. */
  close(): void;
}

interface LineJson {
  columns?: string[];
  version?: string;
  row?: Cell[];
  statistics?: { rows_examined: number; indexes: string[] };
  notices?: string[];
  cursor?: string;
  error?: Problem;
}

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|[-\d][-+.\deE]*/g;

/** An attempt that is interrupted begins again, so all rows have one version. */
export async function readQuery<Row>(
  gateways: Gateways,
  sql: string,
  parameters: readonly QueryParameter[],
  options: QueryOptions,
): Promise<QueryResult<Row> & QuerySummary> {
  const read = async (answer: Answer): Promise<QueryResult<Row> & QuerySummary> => {
    const reader = new ResultReader<Row>(answer);
    while (!reader.isComplete) await reader.receive();
    return { ...reader.summary, rows: reader.rows };
  };
  return gateways.call({ ...requestOf(sql, parameters, options), read }, gateways.limit(options));
}

/** A result has one order at one version. So after a break the query runs again, and the rows so far are skipped. */
export async function streamQuery<Row>(
  gateways: Gateways,
  sql: string,
  parameters: readonly QueryParameter[],
  options: QueryOptions,
): Promise<QueryRows<Row>> {
  const request = requestOf(sql, parameters, options);
  const open = (earlier?: ResultReader<Row>): Promise<Opened<Row>> => {
    const read = async (answer: Answer, gateway: string): Promise<Opened<Row>> => {
      const reader = new ResultReader<Row>(answer, earlier);
      while (!reader.hasBegun) await reader.receive();
      return { reader, gateway };
    };
    const path = earlier ? pathOf("/query", undefined, { at: earlier.summary.version }) : request.path;
    return gateways.call({ ...request, path, read, isStream: true }, gateways.limit(options));
  };
  return rowsOf(await open(), open, gateways, options);
}

interface Opened<Row> {
  reader: ResultReader<Row>;
  gateway: string;
}

function rowsOf<Row>(
  { reader, gateway }: Opened<Row>,
  open: (earlier: ResultReader<Row>) => Promise<Opened<Row>>,
  gateways: Gateways,
  options: QueryOptions,
): QueryRows<Row> {
  const signals = [options.signal, gateways.closed];
  const stopListening = onAbort(signals, () => reader.lines.close());
  let [isClosed, isOver] = [false, false];
  const close = (): void => {
    isClosed = true;
    stopListening();
    reader.lines.close();
  };
  const isWanted = (): boolean => {
    if (!isClosed) for (const signal of signals) signal?.throwIfAborted();
    return !isClosed;
  };
  async function* iterate(): AsyncGenerator<Row> {
    try {
      while (isWanted()) {
        for (const row of reader.rows.splice(0)) if (isWanted()) yield row;
        if (reader.isComplete) return;
        const received = new AbortController();
        void hangs(gateways, gateway, options.timeoutMs, received.signal).then((does) => does && reader.lines.close());
        try {
          await reader.receive().finally(() => received.abort(null));
        } catch (thrown) {
          reader.lines.close();
          for (const row of reader.rows.splice(0)) if (isWanted()) yield row;
          if (!isWanted()) return;
          const { error, final } = failureOfException(thrown, gateway, true);
          if (!final) gateways.leave(gateway);
          if (final || !reader.mayContinue) throw error;
          ({ reader, gateway } = await open(reader));
        }
      }
    } finally {
      isOver = true;
      close();
    }
  }
  const [rows, dispose] = [iterate(), async () => close()];
  const begin = (): AsyncGenerator<Row> => {
    if (isOver) throw new RangeDBError("closed", "the rows were already read; call queryStream again for each loop");
    return rows;
  };
  return { summary: reader.summary, close, [Symbol.asyncIterator]: begin, [Symbol.asyncDispose]: dispose };
}

/** A query that finds no rows is silent, too, so another request checks the gateway. False once `signal` is aborted. */
async function hangs(
  gateways: Gateways,
  gateway: string,
  timeoutMs: number | undefined,
  signal: AbortSignal,
): Promise<boolean> {
  do {
    await pause(timeoutMs ?? gateways.timeoutMs, [signal]);
  } while (!signal.aborted && (await gateways.responds(gateway, gateways.limit({ timeoutMs, signal }))));
  return !signal.aborted;
}

function requestOf(sql: string, parameters: unknown, options: QueryOptions): Omit<Call<never>, "read"> {
  checkOptions(options, ["noIndex", "cursor", "latest", ...READ_OPTIONS]);
  if (typeof sql !== "string") throw new InvalidArgumentError("the query must be a string", "sql");
  if (!Array.isArray(parameters)) throw new InvalidArgumentError("the parameters must be an array", "parameters");
  const cursor = "cursor" in options ? (options.cursor ?? "") : undefined;
  if (cursor !== undefined && typeof cursor !== "string") {
    throw new InvalidArgumentError('the cursor must be undefined, "" or that of the previous page', "cursor");
  }
  const page = cursor === undefined ? "" : `,"cursor":${JSON.stringify(cursor)}`;
  const latest = cursor && options.latest ? ',"latest":true' : "";
  const noIndex = Boolean(options.noIndex);
  const body = `{"sql":${toJson(sql)},"parameters":${toJson(parameters)},"no_index":${noIndex}${page}${latest}}`;
  const path = pathOf("/query", undefined, momentOf(options));
  return { method: "POST", path, body, headers: () => ({ Accept: "application/x-ndjson" }) };
}

function toJson(value: unknown): string {
  if (value === null || typeof value === "boolean" || typeof value === "bigint") return String(value);
  if (typeof value === "number" && Number.isFinite(value)) return JSON.stringify(value);
  if (typeof value === "string" && value.isWellFormed()) return JSON.stringify(value);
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

/** Turns the lines of an answer into rows and a summary. */
class ResultReader<Row> {
  readonly lines: LineStream;
  readonly summary: QuerySummary;
  /** Those that have arrived, and that the caller has not removed. */
  readonly rows: Row[] = [];
  hasBegun = false;
  isComplete = false;
  /** False while a later answer has brought no new row. */
  mayContinue: boolean;
  #hasEnd = false;
  /** The rows of this and all earlier answers: their number, how many this one has yet to repeat, and the last line. */
  #count: number;
  #repeated: number;
  #lastRow: string | undefined;

  /** Skips the rows that the `earlier` reader of the same result has received. */
  constructor(answer: Answer, earlier?: ResultReader<Row>) {
    this.lines = new LineStream(answer);
    this.summary = earlier?.summary ?? { columns: [], version: 0n, rowsExamined: 0, indexes: [], notices: [] };
    this.mayContinue = !earlier;
    [this.#count, this.#lastRow] = earlier ? [earlier.#count, earlier.#lastRow] : [0, undefined];
    this.#repeated = this.#count;
  }

  async receive(): Promise<void> {
    // An answer that is read to its end leaves its connection open for the next request.
    if (!(await this.lines.receive())) {
      if (!this.#hasEnd || this.isComplete) throw new Error("the result was cut off");
      this.isComplete = true;
    }
    for (let line = this.lines.take(); line !== undefined; line = this.lines.take()) this.#accept(line);
  }

  #accept(line: string): void {
    const { columns, version, row, statistics, notices, cursor, error } = parseExactly(line) as LineJson;
    const { summary } = this;
    if (error) throw new FailedAnswer(failureOfProblem(error));
    if (columns) [summary.columns, summary.version, this.hasBegun] = [columns, BigInt(version ?? 0), true];
    if (this.#repeated > 0) {
      if (row) this.#repeated -= 1;
      if (!statistics && (this.#repeated > 0 || line === this.#lastRow)) return;
      const message = "the query was interrupted, and had other rows when it was repeated";
      throw new FailedAnswer({ error: new UnavailableError("unavailable", message), final: true });
    }
    if (row) {
      this.rows.push(rowOf(summary.columns, row) as Row);
      this.#count++;
      this.#lastRow = line;
      this.mayContinue = true;
    }
    if (!statistics) return;
    [summary.rowsExamined, summary.indexes] = [statistics.rows_examined, statistics.indexes];
    summary.notices = notices ?? [];
    if (cursor) summary.cursor = cursor;
    this.#hasEnd = true;
  }
}

function rowOf(columns: string[], cells: Cell[]): Record<string, Cell | undefined> {
  // An assignment to this name would set the prototype.
  if (columns.includes("__proto__")) return Object.fromEntries(columns.map((name, at) => [name, cells[at]]));
  const row: Record<string, Cell | undefined> = {};
  for (let at = 0; at < columns.length; at++) row[columns[at] as string] = cells[at];
  return row;
}

/** Parses a text with long integers twice: where only the second result has a string, that is the integer. */
function parseExactly(text: string): unknown {
  type Container = Record<string, unknown>;
  const parsed: Container = JSON.parse(text);
  if (!/[^"\d]\d{16}/.test(text)) return parsed;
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
