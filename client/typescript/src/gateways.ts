// Requests to the gateways of a cluster, with failover, retries and the token of a login.
// Only this file divides the time of a call: a gateway that hangs applies no budget, and must leave time for another one.
// Invariant: if an attempt of a write may have been applied, the call ends with an answer or with the result of its
// `ifUnknown`.

import type { Beginning } from "./beginning.js";
import { Cluster } from "./cluster.js";
import { beginEnclosing } from "./conflicts.js";
import { toMs } from "./data.js";
import { Allowance, Choice } from "./distance.js";
import { NotAuthenticatedError, OverloadedError, RangeDBError } from "./errors.js";
import { failureOfAnswer, failureOfException, failureOfSilence, type Outcome } from "./failure.js";
import { type Settings, toToken } from "./settings.js";
import { type Operation, Sharing } from "./sharing.js";
import { type Answer, jsonOf, type Request, Stop } from "./transport.js";
import { between, type Limit, now, onAbort, pause, Slots, TIMER_MS_MAX, within } from "./waiting.js";

export interface CallOptions {
  /** The time limit of the call, including its retries; by default that of the client. */
  timeoutMs?: number | undefined;
  /** Ends the call with the signal's reason, or with `OutcomeUnknownError` if a write was already sent. */
  signal?: AbortSignal | undefined;
}

/** The options of one step of a call that has several, such as a read of a transaction. */
export interface StepOptions extends CallOptions {
  /** The end of the whole call, on the clock of `now`. */
  deadline?: number | undefined;
}

export const CALL_OPTIONS = ["timeoutMs", "signal"];

/** A request that can be sent several times. */
export interface Call<Result> {
  method: "GET" | "PUT" | "PATCH" | "POST" | "DELETE";
  /** As a function, it costs nothing if the call is shared. */
  path: string | (() => string);
  /** The call as an element of a list. Only its first attempt is shared with other calls. */
  operation?: Operation<Result> | undefined;
  /** Called just before each attempt. */
  headers?: () => Record<string, string>;
  /** Text is JSON. */
  body?: Uint8Array | string | (() => Uint8Array) | undefined;
  /** Reads an answer with status 200, by default as JSON. Throws a `SyntaxError` if it is not that of a gateway. */
  read?: (answer: Answer, gateway: string) => Promise<Result>;
  /** The result if the key does not exist. */
  ifAbsent?: () => Result;
  /** For writes: determines the result if the call fails after an attempt that may have been applied. */
  ifUnknown?: (cause: unknown) => Promise<Result>;
  /** An earlier call has sent this write. */
  isRepeated?: boolean;
  /** The answer has no end, so the gateway gets no time limit. */
  isStream?: boolean;
  /** It does not wait for other calls of the client. */
  isUrgent?: boolean;
  /** The transaction that this call begins. */
  begins?: Beginning;
}

/** A read that has no route of its own. Its result is `undefined` at a gateway that takes no lists. */
export type ListedRead<Result> = { operation: Operation<Result>; begins?: Beginning } & {
  [Name in Exclude<keyof Call<Result>, "operation" | "begins">]?: undefined;
};

const LOGIN_PATH = "/auth/login";
/** Each request in flight needs a connection. */
const REQUESTS_MAX = 64;
const SHARED_CALLS_MAX = 1024;
const PAUSE_MS_FIRST = 10;
const PAUSE_MS_MAX = 400;
/** The longest pause that a server can request. */
const RETRY_AFTER_MS_MAX = 5000;
/** With several gateways an attempt gets this share of the remaining time, so that one that hangs leaves some. */
const ATTEMPT_SHARE = 0.5;
/** The same for a large request, which takes long on a narrow link. */
const LARGE_ATTEMPT_SHARE = 0.75;
/** Over long links an attempt may take all but this time, in which one at another gateway can still start. */
const FAILOVER_RESERVE_MS = 700;
const SMALL_BODY_LENGTH_MAX = 64 * 1024;
const ATTEMPT_MS_MIN = 500;
/** No attempt starts in this last part of a call's time: a late answer would make a known outcome unknown. */
const LAST_SHARE = 0.2;
/** A step that begins shortly before the deadline of its call would otherwise end with an unknown outcome. */
const STEP_MS_MIN = 800;
const CLEAN_UP_WAIT_MS = 400;

export async function readVersion(answer: Answer): Promise<bigint> {
  return BigInt(String((await jsonOf<{ version: string }>(answer)).version));
}

export class Gateways {
  readonly #settings: Settings;
  readonly #cluster: Cluster;
  readonly #requestSlots = new Slots(REQUESTS_MAX);
  readonly #sharedSlots = new Slots(SHARED_CALLS_MAX);
  /** Watches that reconnect to a gateway that hangs must not delay requests. */
  readonly #streamSlots = new Slots(REQUESTS_MAX);
  readonly #closing = new AbortController();
  readonly #choice: Choice;
  readonly #allowance = new Allowance();
  readonly #sharing: Sharing;
  /** The token of the login, or while it is in progress its promise. */
  #login: Promise<string> | string | undefined;
  #isClosed = false;
  /** Why the last attempt of any call has failed, if another one may succeed. */
  #lastFailure: string | undefined;
  /** The key or token of the last request. Transactions that began with another one may be refused. */
  bearer: string | undefined;
  readonly closed = this.#closing.signal;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.#choice = new Choice(settings.urls);
    this.#cluster = new Cluster(settings, this.#choice, this.#allowance);
    this.#sharing = new Sharing((gateway, token, body, timeoutMs, stop) => {
      const headers = { "Timeout-Ms": String(timeoutMs) };
      return this.#send(gateway, "/share", { method: "POST", headers, body, stop }, token, timeoutMs);
    }, this.closed);
  }

  /** Whether each attempt leaves this process only once. */
  get sendsOnce(): boolean {
    return this.#cluster.transport.isDirect;
  }

  /** The time of eight round trips, if recent calls were slow. */
  get allowanceMs(): number {
    return this.#allowance.ms;
  }

  get timeoutMs(): number {
    return this.#settings.timeoutMs;
  }

  close(): void {
    this.#isClosed = true;
    this.#closing.abort(new RangeDBError("closed", "the client is closed"));
  }

  /** The limit of a call or step that begins now. */
  limit({ timeoutMs = this.timeoutMs, signal, deadline = Number.POSITIVE_INFINITY }: StepOptions): Limit {
    const began = now();
    const own = began + toMs(timeoutMs, "timeoutMs", TIMER_MS_MAX);
    return { deadline: Math.min(own, Math.max(deadline, began + STEP_MS_MIN)), signal };
  }

  /** The limit of a call that this caller starts, and for which others may wait. */
  sharedLimit({ deadline }: Limit): Limit {
    return { deadline: Math.max(deadline, now() + this.timeoutMs), signal: undefined };
  }

  /** Waits for a call with a `sharedLimit`, which may outlast this caller. So the caller's error names the cause. */
  waitFor<Result>(call: Promise<Result>, limit: Limit, what: string): Promise<Result> {
    return within(call, limit, () => (this.#lastFailure ? `${what}: ${this.#lastFailure}` : what));
  }

  /** Switches to the next gateway, unless another call has already left this one. */
  leave(gateway: string): void {
    this.#choice.leave(gateway);
  }

  /** Releases something that expires otherwise. The caller does not wait long, and gets no error. */
  async cleanUp(release: (options: CallOptions) => Promise<unknown>): Promise<void> {
    const released = release({ timeoutMs: CLEAN_UP_WAIT_MS + this.allowanceMs });
    await within(released, { deadline: now() + CLEAN_UP_WAIT_MS, signal: undefined }, "a release").catch(() => {});
  }

  /** Whether this gateway answers at all, if only with a refusal. */
  async responds(gateway: string, limit: Limit): Promise<boolean> {
    const call: Call<string> = { method: "GET", path: "/auth/whoami", read: (answer) => answer.text() };
    const outcome = await this.#exchange(call, gateway, undefined, limit);
    return "result" in outcome || !(outcome.maybeApplied || outcome.unreachable);
  }

  async post<Result>(path: string, body: object, options: StepOptions): Promise<Result> {
    return this.call({ method: "POST", path, body: JSON.stringify(body) }, this.limit(options));
  }

  /** Sends a request until it succeeds, fails for good, or reaches its limit. */
  call<Result>(call: Call<Result>, limit: Limit): Promise<Result>;
  call<Result>(call: ListedRead<Result>, limit: Limit): Promise<Result | undefined>;
  async call<Result>(call: Call<Result> | ListedRead<Result>, limit: Limit): Promise<Result | undefined> {
    const lastStart = limit.deadline - Math.min((limit.deadline - now()) * LAST_SHARE, ATTEMPT_MS_MIN);
    let maybeApplied = call.isRepeated ?? false;
    const { login, apiKey } = this.#settings;
    let mayRenew = (login !== undefined || typeof apiKey === "function") && call.path !== LOGIN_PATH;
    try {
      // Others wait for an urgent call, as the start of a transaction does for the login.
      const begun = call.isUrgent ? undefined : beginEnclosing(this, call.begins);
      if (begun) await within(begun, { deadline: lastStart, signal: limit.signal }, "the start of the transaction");
      for (let pauseMs = PAUSE_MS_FIRST; ; pauseMs = Math.min(pauseMs * 2, PAUSE_MS_MAX)) {
        const outcome = await this.#attempt(call, limit, lastStart, pauseMs > PAUSE_MS_FIRST || maybeApplied);
        if (!outcome) return undefined;
        if ("result" in outcome) return outcome.result;
        const { error } = outcome;
        maybeApplied ||= outcome.maybeApplied ?? false;
        this.checkRunning(limit);
        if (error instanceof NotAuthenticatedError && mayRenew) {
          mayRenew = false;
          continue;
        }
        // The gateway has rolled a commit back that met a locked key. A read only has to wait.
        const isFinal = outcome.final && !(error.code === "key_locked" && !call.ifUnknown);
        const requestedMs = error instanceof OverloadedError ? Math.min(error.retryAfterMs, RETRY_AFTER_MS_MAX) : 0;
        const waitMs = Math.max(pauseMs * between(0.5, 1), requestedMs * between(1, 1.5));
        if (isFinal || now() + waitMs >= lastStart) throw error;
        await pause(waitMs, [limit.signal, this.closed]);
        // A busy process wakes late. An attempt without time would hide the cause, and make a known outcome unknown.
        if (now() >= lastStart) throw error;
      }
    } catch (error) {
      if (maybeApplied && call.ifUnknown) return call.ifUnknown(error);
      throw error;
    }
  }

  checkRunning({ signal }: Pick<CallOptions, "signal">): void {
    signal?.throwIfAborted();
    if (this.#isClosed) throw this.closed.reason;
  }

  /** Throws only if nothing was sent. `undefined`: the call needs a list, and the gateway takes none. */
  async #attempt<Result>(
    call: Call<Result> | ListedRead<Result>,
    limit: Limit,
    lastStart: number,
    isRetry: boolean,
  ): Promise<Outcome<Result> | undefined> {
    this.checkRunning(limit);
    const { signal } = limit;
    const start = { deadline: lastStart, signal };
    const asked = call.path === LOGIN_PATH ? undefined : this.#token(limit);
    const token = typeof asked === "object" ? await this.waitFor(asked, start, "the credentials") : asked;
    this.bearer = token ?? this.bearer;
    const { operation } = call;
    if (operation && !(isRetry && call.path)) {
      if (!this.#sharedSlots.tryTake()) await this.#sharedSlots.wait(start);
      try {
        this.checkRunning(limit);
        const [gateway, timeoutMs, needsList] = [this.#choice.current, this.#attemptMs(limit, 0), !call.path];
        const outcome = await this.#sharing.submit({
          operation,
          gateway,
          token,
          timeoutMs,
          signal,
          needsList,
          isRetry,
        });
        if (outcome) return this.#note(outcome, gateway, token, limit);
      } finally {
        this.#sharedSlots.release();
      }
    }
    if (!call.path) return undefined;
    const slots = call.isUrgent ? undefined : call.isStream ? this.#streamSlots : this.#requestSlots;
    if (slots && !slots.tryTake()) await slots.wait(start);
    try {
      this.checkRunning(limit);
      const gateway = this.#choice.current;
      return this.#note(await this.#exchange(call, gateway, token, limit), gateway, token, limit);
    } finally {
      slots?.release();
    }
  }

  /** Draws the consequences of an attempt for later ones. */
  #note<Result>(outcome: Outcome<Result>, gateway: string, token: string | undefined, limit: Limit): Outcome<Result> {
    this.#lastFailure = "error" in outcome && !outcome.final ? outcome.error.message : undefined;
    if ("error" in outcome) {
      if (!outcome.final && !limit.signal?.aborted) this.leave(gateway);
      if (outcome.error instanceof NotAuthenticatedError && this.#login === token) this.#login = undefined;
    } else if (this.#choice.isSurveyDue) {
      void this.#choice.survey(this.#cluster);
    }
    return outcome;
  }

  /** The time limit of an attempt that begins now. */
  #attemptMs({ deadline }: Limit, bodyLength: number): number {
    const leftMs = deadline - now();
    const shareOfSize = bodyLength > SMALL_BODY_LENGTH_MAX ? LARGE_ATTEMPT_SHARE : ATTEMPT_SHARE;
    const share = this.#settings.urls.length > 1 ? shareOfSize : 1;
    const mostMs = Math.max(leftMs * LARGE_ATTEMPT_SHARE, leftMs - FAILOVER_RESERVE_MS);
    const leastMs = Math.max(Math.min(1.5 * this.allowanceMs, mostMs), ATTEMPT_MS_MIN);
    return Math.max(Math.ceil(Math.min(leftMs, Math.max(leftMs * share, leastMs))), 1);
  }

  async #exchange<Result>(
    call: Call<Result>,
    gateway: string,
    token: string | undefined,
    limit: Limit,
  ): Promise<Outcome<Result>> {
    const path = typeof call.path === "function" ? call.path() : call.path;
    const body = typeof call.body === "function" ? call.body() : call.body;
    const [timeoutMs, headers] = [this.#attemptMs(limit, body?.length ?? 0), call.headers?.() ?? {}];
    if (!call.isStream) headers["Timeout-Ms"] = String(timeoutMs);

    const stop = new Stop();
    const timer = setTimeout(() => stop.stop(), timeoutMs);
    const stopListening = onAbort([limit.signal, this.closed], () => stop.stop());
    let answer: Answer | undefined;
    try {
      answer = await this.#send(gateway, path, { method: call.method, headers, body, stop }, token, timeoutMs);
      if (answer.status === 200) return { result: await (call.read?.(answer, gateway) ?? jsonOf<Result>(answer)) };
      const failure = await failureOfAnswer(answer, gateway);
      const isAbsent = answer.status === 404 && failure.error.code === "condition_failed";
      return isAbsent && call.ifAbsent ? { result: call.ifAbsent() } : failure;
    } catch (thrown) {
      const isCut = stop.isStopped;
      stop.stop();
      return isCut ? failureOfSilence(gateway, timeoutMs) : failureOfException(thrown, gateway, answer !== undefined);
    } finally {
      clearTimeout(timer);
      stopListening();
    }
  }

  #send(
    gateway: string,
    path: string,
    request: Request,
    token: string | undefined,
    timeoutMs: number,
  ): Promise<Answer> {
    if (token) request.headers.Authorization = `Bearer ${token}`;
    if (typeof request.body === "string") request.headers["Content-Type"] = "application/json";
    return this.#cluster.send(gateway, path, request, timeoutMs / 2);
  }

  /** The bearer token of the next attempt. Concurrent calls share one login. */
  #token(limit: Limit): Promise<string> | string | undefined {
    const { apiKey, login } = this.#settings;
    if (typeof apiKey === "function") {
      const given = apiKey();
      return typeof given === "string" ? toToken(given) : Promise.resolve(given).then(toToken);
    }
    if (!login || this.#login) return apiKey ?? this.#login;
    const body = JSON.stringify({ username: login.username, password: login.password });
    const read = async (answer: Answer): Promise<string> => (await jsonOf<{ token: string }>(answer)).token;
    const token = this.call({ method: "POST", path: LOGIN_PATH, body, read, isUrgent: true }, this.sharedLimit(limit));
    this.#login = token;
    token
      .catch(() => undefined)
      .then((given) => {
        this.#login = given;
      });
    return token;
  }
}
