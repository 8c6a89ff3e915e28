// Requests to the gateways of a cluster, with failover, retries and the token of a login.
// Only this file divides the time of a call: a gateway that hangs applies no budget, and must leave time for another one.
// Invariant: if an attempt of a write may have been applied, the call ends with an answer or with the result of its
// `ifUnknown`.

import { Cluster } from "./cluster.js";
import { toMs } from "./data.js";
import { Allowance, Choice } from "./distance.js";
import { NotAuthenticatedError, OverloadedError, RangeDBError, UnavailableError } from "./errors.js";
import { type Failure, failureOfException, failureOfResponse } from "./failure.js";
import { type Settings, toToken } from "./settings.js";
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
  path: string;
  /** Called just before each attempt. */
  headers?: () => Record<string, string>;
  /** Text is JSON. */
  body?: Uint8Array | string | undefined;
  /** Reads an answer with status 200, by default as JSON. Throws a `SyntaxError` if it is not that of a gateway. */
  read?: (response: Response, gateway: string) => Promise<Result>;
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
}

const LOGIN_PATH = "/auth/login";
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

export async function readVersion(response: Response): Promise<bigint> {
  return BigInt(String((await response.json()).version));
}

export class Gateways {
  readonly #settings: Settings;
  readonly #cluster: Cluster;
  readonly #requestSlots = new Slots();
  /** Watches that reconnect to a gateway that hangs must not delay requests. */
  readonly #streamSlots = new Slots();
  readonly #closing = new AbortController();
  readonly #choice: Choice;
  readonly #allowance = new Allowance();
  #login: Promise<string> | undefined;
  /** The key or token of the last request. Transactions that began with another one may be refused. */
  bearer: string | undefined;
  readonly closed = this.#closing.signal;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.#choice = new Choice(settings.urls);
    this.#cluster = new Cluster(settings, this.#choice, this.#allowance);
  }

  /** The time of eight round trips, if recent calls were slow. */
  get allowanceMs(): number {
    return this.#allowance.ms;
  }

  get timeoutMs(): number {
    return this.#settings.timeoutMs;
  }

  close(): void {
    this.#closing.abort(new RangeDBError("closed", "the client is closed"));
  }

  /** The limit of a call or step that begins now. */
  limit({ timeoutMs = this.timeoutMs, signal, deadline = Number.POSITIVE_INFINITY }: StepOptions): Limit {
    const own = now() + toMs(timeoutMs, "timeoutMs", TIMER_MS_MAX);
    return { deadline: Math.min(own, Math.max(deadline, now() + STEP_MS_MIN)), signal };
  }

  /** The limit of a call that this caller starts, and for which others may wait. */
  sharedLimit({ deadline }: Limit): Limit {
    return { deadline: Math.max(deadline, now() + this.timeoutMs), signal: undefined };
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
    const call: Call<string> = { method: "GET", path: "/auth/whoami", read: (response) => response.text() };
    const outcome = await this.#exchange(call, gateway, undefined, limit);
    return "result" in outcome || !(outcome.maybeApplied || outcome.unreachable);
  }

  async post<Answer>(path: string, body: object, options: StepOptions): Promise<Answer> {
    return this.call({ method: "POST", path, body: JSON.stringify(body) }, this.limit(options));
  }

  /** Sends a request until it succeeds, fails for good, or reaches its limit. */
  async call<Result>(call: Call<Result>, limit: Limit): Promise<Result> {
    const lastStart = limit.deadline - Math.min((limit.deadline - now()) * LAST_SHARE, ATTEMPT_MS_MIN);
    let maybeApplied = call.isRepeated ?? false;
    const { login, apiKey } = this.#settings;
    let mayRenew = (login !== undefined || typeof apiKey === "function") && call.path !== LOGIN_PATH;
    try {
      for (let pauseMs = PAUSE_MS_FIRST; ; pauseMs = Math.min(pauseMs * 2, PAUSE_MS_MAX)) {
        const outcome = await this.#attempt(call, limit, lastStart);
        if ("result" in outcome) return outcome.result;
        const { error } = outcome;
        maybeApplied ||= outcome.maybeApplied ?? false;
        this.#checkRunning(limit);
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

  #checkRunning({ signal }: Limit): void {
    signal?.throwIfAborted();
    this.closed.throwIfAborted();
  }

  /** Throws only if nothing was sent. */
  async #attempt<Result>(call: Call<Result>, limit: Limit, lastStart: number): Promise<{ result: Result } | Failure> {
    this.#checkRunning(limit);
    const start = { deadline: lastStart, signal: limit.signal };
    const asked = call.path === LOGIN_PATH ? undefined : this.#token(limit);
    const token = asked && (await within(asked, start, "the credentials"));
    this.bearer = token ?? this.bearer;
    const slots = call.isStream ? this.#streamSlots : this.#requestSlots;
    if (!call.isUrgent) await slots.take(start);
    try {
      this.#checkRunning(limit);
      const gateway = this.#choice.current;
      const outcome = await this.#exchange(call, gateway, token, limit);
      if ("error" in outcome) {
        if (!outcome.final && !limit.signal?.aborted) this.leave(gateway);
        if (outcome.error instanceof NotAuthenticatedError && this.#login === asked) this.#login = undefined;
      } else if (this.#choice.isSurveyDue) {
        void this.#choice.survey(this.#cluster);
      }
      return outcome;
    } finally {
      if (!call.isUrgent) slots.release();
    }
  }

  async #exchange<Result>(
    call: Call<Result>,
    gateway: string,
    token: string | undefined,
    limit: Limit,
  ): Promise<{ result: Result } | Failure> {
    const leftMs = limit.deadline - now();
    const shareOfSize = (call.body?.length ?? 0) > SMALL_BODY_LENGTH_MAX ? LARGE_ATTEMPT_SHARE : ATTEMPT_SHARE;
    const share = this.#settings.urls.length > 1 ? shareOfSize : 1;
    const mostMs = Math.max(leftMs * LARGE_ATTEMPT_SHARE, leftMs - FAILOVER_RESERVE_MS);
    const leastMs = Math.max(Math.min(1.5 * this.allowanceMs, mostMs), ATTEMPT_MS_MIN);
    const timeoutMs = Math.max(Math.ceil(Math.min(leftMs, Math.max(leftMs * share, leastMs))), 1);
    const headers = call.headers?.() ?? {};
    if (token) headers.Authorization = `Bearer ${token}`;
    if (typeof call.body === "string") headers["Content-Type"] = "application/json";
    if (!call.isStream) headers["Timeout-Ms"] = String(timeoutMs);

    const controller = new AbortController();
    const timer = setTimeout(() => controller.abort(), timeoutMs);
    const stopListening = onAbort([limit.signal, this.closed], () => controller.abort());
    const request = { method: call.method, headers, body: (call.body ?? null) as BodyInit | null };
    let response: Response | undefined;
    try {
      // A redirect could turn a write into a GET that succeeds.
      const init = { ...request, signal: controller.signal, redirect: "manual", cache: "no-store" } as const;
      response = await this.#cluster.fetch(gateway, call.path, init, timeoutMs / 2);
      if (response.status === 200)
        return { result: await (call.read?.(response, gateway) ?? (response.json() as Promise<Result>)) };
      const failure = await failureOfResponse(response, gateway);
      const isAbsent = response.status === 404 && failure.error.code === "condition_failed";
      return isAbsent && call.ifAbsent ? { result: call.ifAbsent() } : failure;
    } catch (thrown) {
      const isCut = controller.signal.aborted;
      controller.abort();
      if (!isCut) return failureOfException(thrown, gateway, response !== undefined);
      const error = new UnavailableError("unavailable", `no answer from ${gateway} within ${timeoutMs} ms`);
      return { error, maybeApplied: true };
    } finally {
      clearTimeout(timer);
      stopListening();
    }
  }

  /** The bearer token of the next request. Concurrent calls share one login. */
  #token(limit: Limit): Promise<string> | undefined {
    const { apiKey, login } = this.#settings;
    if (apiKey !== undefined) return Promise.resolve(typeof apiKey === "function" ? apiKey() : apiKey).then(toToken);
    if (!login || this.#login) return this.#login;
    const body = JSON.stringify({ username: login.username, password: login.password });
    const read = async (response: Response): Promise<string> => (await response.json()).token;
    this.#login = this.call({ method: "POST", path: LOGIN_PATH, body, read, isUrgent: true }, this.sharedLimit(limit));
    this.#login.catch(() => {
      this.#login = undefined;
    });
    return this.#login;
  }
}
