// Watches, which continue on a new stream when theirs breaks.
// Invariant: every change is returned once, in the order of versions, and only after all of its transaction have
// arrived.

import {
  append,
  BOUNDS,
  type Bounds,
  checkOptions,
  type Data,
  pathOf,
  refuseUnset,
  type Span,
  toKey,
  toMs,
  toSpanToRead,
  toVersion,
  type Version,
} from "./data.js";
import { type Change, changeOf } from "./entry.js";
import { InvalidArgumentError, NotAuthenticatedError, OverloadedError, RangeDBError } from "./errors.js";
import { failureOfProblem } from "./failure.js";
import { CALL_OPTIONS, type CallOptions, type Gateways } from "./gateways.js";
import { LineStream } from "./lines.js";
import type { Answer } from "./transport.js";
import { between, onAbort, pause, TIMER_MS_MAX } from "./waiting.js";

export interface WatchOptions extends Bounds, CallOptions {
  /** Only this key, instead of bounds. */
  key?: Data | undefined;
  /** The changes after this version; without it, those from now on. */
  after?: Version | undefined;
  /** Each change also has the entry that it replaced. */
  previous?: boolean | undefined;
  /** The values are empty. */
  keysOnly?: boolean | undefined;
  /** Only changes of these kinds. */
  kinds?: readonly Change["kind"][] | undefined;
  /** The time limit for the beginning of the watch. */
  timeoutMs?: number | undefined;
  /** Ends the watch; its iteration throws the signal's reason. */
  signal?: AbortSignal | undefined;
}

/**
 * The changes of some keys, as an iterator without an end. After a failure it goes on at any gateway, without a lost or
 * repeated change. Leaving a loop over it closes it.
 */
export interface Watch extends AsyncIterableIterator<Change>, AsyncDisposable {
  /** All changes up to this version were returned. With it as `after`, another watch goes on after this one. */
  readonly version: bigint;
  /** The next change, or `undefined` if none arrives in time. No change is lost by that. Throws once the watch is closed. */
  poll(timeoutMs: number): Promise<Change | undefined>;
  /** Ends the watch, and an iteration that waits for a change. */
  close(): void;
}

interface ServerEvent {
  event?: string;
  id?: string;
  data?: string;
}

interface Connection {
  gateway: string;
  events: LineStream;
  first: ServerEvent;
}

interface Pending {
  version: bigint;
  result: Promise<IteratorResult<Change>>;
  /** Aborted when the result is known. */
  settled: AbortSignal;
}

const PAUSE_MS_MIN = 20;
const PAUSE_MS_MAX = 200;
/** A gateway sends something at least every 15 s. */
const SILENCE_MS_MAX = 20_000;

function spanOf(options: WatchOptions): Span {
  const hasBounds = [options.prefix, options.start, options.end].some((bound) => bound !== undefined);
  if (options.key === undefined) {
    if (!hasBounds) refuseUnset(options, "key", "for all keys, omit it");
    return toSpanToRead(options);
  }
  if (hasBounds) throw new InvalidArgumentError("use either key, or bounds", "key");
  const start = toKey(options.key);
  return { start, end: append(start, "\0") };
}

export class ResumingWatch implements Watch {
  readonly #gateways: Gateways;
  readonly #options: WatchOptions;
  readonly #span: Span;
  readonly #ending = new AbortController();
  readonly #changes = this.#iterate();
  #stopListening = (): void => {};
  #connection: Connection | undefined;
  /** Another cluster refuses to continue the watch, whatever its versions are. */
  #clusterId: string | undefined;
  #version: bigint;
  /** The wait that a `poll` has begun, and the version before it. The next call takes its result. */
  #pending: Pending | undefined;
  #wasLeft = false;

  private constructor(gateways: Gateways, options: WatchOptions) {
    checkOptions(options, ["key", ...BOUNDS, "after", "previous", "keysOnly", "kinds", ...CALL_OPTIONS]);
    this.#gateways = gateways;
    this.#options = { ...options };
    this.#span = spanOf(options);
    this.#version = options.after === undefined ? 0n : toVersion(options.after, "after");
  }

  static async open(gateways: Gateways, options: WatchOptions): Promise<Watch> {
    const watch = new ResumingWatch(gateways, options);
    await watch.#connect(options.signal);
    watch.#version ||= BigInt(watch.#connection?.first.id ?? 0);
    watch.#stopListening = onAbort([options.signal, gateways.closed], () => watch.close());
    return watch;
  }

  get version(): bigint {
    return this.#pending?.version ?? this.#version;
  }

  close(): void {
    this.#ending.abort();
    this.#stopListening();
    this.#connection?.events.close();
  }

  next(): Promise<IteratorResult<Change>> {
    const pending = this.#pending;
    if (!pending) return this.#changes.next();
    this.#pending = undefined;
    return pending.result;
  }

  async poll(timeoutMs: number): Promise<Change | undefined> {
    const waitMs = timeoutMs === 0 ? 0 : toMs(timeoutMs, "timeoutMs", TIMER_MS_MAX);
    this.#pending ??= this.#beginWait();
    const pending = this.#pending;
    await pause(waitMs, [pending.settled]);
    // A concurrent call may have taken the result.
    if (!pending.settled.aborted || this.#pending !== pending) return undefined;
    const { done, value } = await this.next();
    if (done) throw new RangeDBError("closed", "the watch is closed");
    return value;
  }

  return(): Promise<IteratorResult<Change>> {
    this.#wasLeft = true;
    this.close();
    return this.#changes.return(undefined);
  }

  [Symbol.asyncIterator](): this {
    if (this.#wasLeft)
      throw new RangeDBError("closed", "leaving a loop has closed the watch; call watch again, or use poll");
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  get #isOpen(): boolean {
    return !this.#ending.signal.aborted;
  }

  #beginWait(): Pending {
    const [version, settling] = [this.#version, new AbortController()];
    const result = this.#changes.next();
    const settle = (): void => settling.abort(null);
    result.then(settle, settle);
    return { version, result, settled: settling.signal };
  }

  async *#iterate(): AsyncGenerator<Change, undefined> {
    try {
      while (this.#isOpen && this.#connection) {
        const { gateway, events } = this.#connection;
        yield* this.#changesOf(this.#connection);
        events.close();
        if (this.#isOpen) this.#gateways.leave(gateway);
        await this.#reconnect();
      }
      this.#options.signal?.throwIfAborted();
    } finally {
      this.close();
    }
  }

  /** Ends when the stream does. Only an event with an id completes a transaction. */
  async *#changesOf({ events, first }: Connection): AsyncGenerator<Change> {
    let incomplete: Change[] = [];
    for (let event: ServerEvent | undefined = first; event && this.#isOpen; event = await nextEvent(events)) {
      const data = JSON.parse(event.data ?? "");
      if (event.event === "error") {
        const { error, final } = failureOfProblem(data);
        // The next stream may get new credentials.
        if (final && !error.retryable && !(error instanceof NotAuthenticatedError)) throw error;
        return;
      }
      if (event.event !== "progress") incomplete.push(changeOf(data));
      if (event.id === undefined) continue;
      const last = incomplete.pop();
      for (const change of incomplete) {
        yield change;
        if (!this.#isOpen) return;
      }
      incomplete = [];
      if (BigInt(event.id) > this.#version) this.#version = BigInt(event.id);
      if (last) yield last;
    }
  }

  /** Waits for a gateway without a limit, as the watch does for changes. */
  async #reconnect(): Promise<void> {
    const { signal } = this.#ending;
    for (let pauseMs = between(PAUSE_MS_MIN, PAUSE_MS_MAX); this.#isOpen;) {
      await pause(pauseMs, [signal]);
      try {
        return await this.#connect(signal);
      } catch (error) {
        if (this.#isOpen && !(error instanceof RangeDBError && error.retryable)) throw error;
        pauseMs = Math.max(PAUSE_MS_MAX, error instanceof OverloadedError ? error.retryAfterMs : 0);
      }
    }
  }

  /** Opens a stream that begins after the last complete version. Its first event comes at once. */
  async #connect(signal: AbortSignal | undefined): Promise<void> {
    const { previous, keysOnly, kinds, timeoutMs } = this.#options;
    const query = {
      ...this.#span,
      from: this.#version || undefined,
      previous,
      keys_only: keysOnly,
      kinds: kinds?.join(),
    };
    const headers = (): Record<string, string> => ({
      // A gateway that is cut off from the cluster then ends the stream.
      "Require-Placement": "true",
      ...(this.#clusterId ? { "Cluster-Id": this.#clusterId } : {}),
    });
    const read = async (answer: Answer, gateway: string): Promise<Connection> => {
      if (!answer.header("content-type")?.startsWith("text/event-stream")) {
        throw new SyntaxError("the answer is no stream of events");
      }
      const events = new LineStream(answer, SILENCE_MS_MAX);
      const first = await nextEvent(events);
      if (!first) throw new Error("the stream ended before its first event");
      this.#clusterId ??= answer.header("cluster-id");
      return { gateway, events, first };
    };
    const call = { method: "GET", path: pathOf("/watch", undefined, query), headers, read, isStream: true } as const;
    this.#connection = await this.#gateways.call(call, this.#gateways.limit({ timeoutMs, signal }));
  }
}

/**
 * Returns `undefined` once the stream has ended, broken or fallen silent. An incomplete event is dropped. `EventSource`
 * cannot send credentials, and hides errors.
 */
async function nextEvent(lines: LineStream): Promise<ServerEvent | undefined> {
  const event: ServerEvent = {};
  for (;;) {
    const line = lines.take()?.trimEnd();
    if (line === undefined && !(await lines.receive())) return undefined;
    if (line === "" && event.data !== undefined) return event;
    const field = line && /^(event|id|data): ?/.exec(line);
    if (field) event[field[1] as keyof ServerEvent] = line.slice(field[0].length);
  }
}
