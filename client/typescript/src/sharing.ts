// Sends the attempts that are submitted in one turn of the event loop as one request, `POST /share`
// (docs/reference/rest.md#many-calls-in-one-request).
// Invariants: every attempt ends by itself, at its result, its deadline or its signal; a request ends when no attempt
// waits for it; an attempt that was sent and has no result may have been applied.

import type { EntryJson } from "./entry.js";
import { InvalidArgumentError, NotSupportedError, UnavailableError } from "./errors.js";
import {
  type Failure,
  failureOfAnswer,
  failureOfException,
  failureOfProblem,
  failureOfSilence,
  type Outcome,
  type Problem,
} from "./failure.js";
import { LineStream } from "./lines.js";
import { type Answer, Stop } from "./transport.js";
import { afterThisTurn, now, onAbort } from "./waiting.js";

export interface Begun {
  token: string;
  id: string;
  reserved?: boolean;
}

/** The members that a result has depend on its operation. */
export interface ResultJson {
  index: number;
  begun?: Begun;
  error?: Problem;
  alone?: boolean;
  values: (EntryJson | null)[];
  entries: EntryJson[];
  more?: boolean;
  value: string;
  version: string;
}

/** A call as an element of a list. */
export interface Operation<Result> {
  /** Its members in JSON, without braces. Called just before each attempt. */
  members: () => string;
  read: (result: ResultJson) => Result;
  /** Also called if the operation has failed. */
  onBegun?: (begun: Begun) => void;
}

export interface Attempt<Result = unknown> {
  operation: Operation<Result>;
  gateway: string;
  token: string | undefined;
  timeoutMs: number;
  signal: AbortSignal | undefined;
  /** The call has no route of its own, so it is a list even if it is the only one. */
  needsList: boolean;
  /** It shares its list with no other attempt. */
  isRetry: boolean;
}

/** Sends a list, and returns when the head of its answer has arrived. */
type Post = (
  gateway: string,
  token: string | undefined,
  body: string,
  timeoutMs: number,
  stop: Stop,
) => Promise<Answer>;

interface OpenAttempt {
  attempt: Attempt;
  members: string;
  deadline: number;
  end: (outcome: Outcome<unknown> | undefined) => void;
  stopListening: (() => void) | undefined;
  /** Missing until it is sent. */
  request: SharedRequest | undefined;
}

interface SharedRequest {
  stop: Stop;
  /** The numbers of its attempts that have not ended, and of those without a result. */
  waiting: number;
  unanswered: number;
}

/** These count characters, of at most three bytes each. So a list stays below the 1 MiB that gateways and nginx accept. */
export const OPERATION_LENGTH_MAX = 16 << 10;
export const LIST_LENGTH_MAX = 256 << 10;
const LIST_OPERATIONS_MAX = 256;
/** Each needs a connection. Further attempts join the list that is sent when one of them ends. */
const REQUESTS_MAX = 64;
/** For this long, a gateway without the route gets separate calls. */
const AVOID_MS = 60_000;
/** The longest wait for the end of an answer after its last result. Only then can its connection be used again. */
const END_WAIT_MS = 1000;

export class Sharing {
  readonly #post: Post;
  /** In the order of their submission. The caller limits their number. */
  readonly #open = new Set<OpenAttempt>();
  readonly #avoidedUntil = new Map<string, number>();
  #requests = 0;
  #isScheduled = false;
  /** One timer serves all attempts. It is due at or before the earliest deadline. */
  #timer: ReturnType<typeof setTimeout> | undefined;
  #timerDue = Number.POSITIVE_INFINITY;

  constructor(post: Post, closed: AbortSignal) {
    this.#post = post;
    onAbort([closed], () => {
      for (const open of this.#open) this.#abandon(open);
    });
  }

  /** The outcome is `undefined` if the attempt was not applied, and must be sent by its own route. */
  submit<Result>(attempt: Attempt<Result>): Promise<Outcome<Result> | undefined> | undefined {
    const began = now();
    if (began < (this.#avoidedUntil.get(attempt.gateway) ?? 0)) return undefined;
    const [members, deadline] = [attempt.operation.members(), began + attempt.timeoutMs];
    if (members.length > OPERATION_LENGTH_MAX && !attempt.needsList) return undefined;
    this.#schedule();
    return new Promise((end) => {
      const open = { attempt, members, deadline, end, stopListening: undefined, request: undefined } as OpenAttempt;
      this.#open.add(open);
      if (attempt.signal) open.stopListening = onAbort([attempt.signal], () => this.#abandon(open));
    });
  }

  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    afterThisTurn(() => {
      this.#isScheduled = false;
      this.#flush();
    });
  }

  /** Ends the attempts whose time is over, sends the others, and sets the timer. */
  #flush(): void {
    const present = now();
    let [unsent, due] = [[] as OpenAttempt[], Number.POSITIVE_INFINITY];
    for (const open of this.#open) {
      if (open.deadline <= present) {
        this.#abandon(open);
      } else {
        due = Math.min(due, open.deadline);
        if (!open.request) unsent.push(open);
      }
    }
    while (unsent.length > 0 && this.#requests < REQUESTS_MAX) {
      const { list, others } = firstList(unsent);
      if (list.length > 1 || list[0].attempt.needsList) void this.#send(list, present);
      else this.#end(list[0], undefined);
      unsent = others;
    }
    if (this.#open.size === 0 || due >= this.#timerDue) return;
    clearTimeout(this.#timer);
    this.#timerDue = due;
    this.#timer = setTimeout(
      () => {
        this.#timerDue = Number.POSITIVE_INFINITY;
        this.#flush();
      },
      Math.ceil(due - present),
    );
  }

  #abandon(open: OpenAttempt): void {
    const failure = failureOfSilence(open.attempt.gateway, open.attempt.timeoutMs);
    this.#end(open, { ...failure, maybeApplied: open.request !== undefined });
  }

  #end(open: OpenAttempt, outcome: Outcome<unknown> | undefined): void {
    if (!this.#open.delete(open)) return;
    open.stopListening?.();
    open.end(outcome);
    const { request } = open;
    if (request && --request.waiting === 0 && request.unanswered > 0) request.stop.stop();
    if (this.#open.size > 0) return;
    clearTimeout(this.#timer);
    this.#timerDue = Number.POSITIVE_INFINITY;
  }

  async #send(list: List, present: number): Promise<void> {
    const request = { stop: new Stop(), waiting: list.length, unanswered: list.length };
    const { gateway, token } = list[0].attempt;
    let [operations, longestMs] = ["", 0];
    for (const open of list) {
      const timeoutMs = Math.ceil(open.deadline - present);
      operations += `${operations && ","}{"timeout_ms":${timeoutMs},${open.members}}`;
      longestMs = Math.max(longestMs, timeoutMs);
      open.request = request;
    }
    this.#requests++;
    let answer: Answer | undefined;
    let failure: Failure | undefined;
    try {
      answer = await this.#post(gateway, token, `{"operations":[${operations}]}`, longestMs, request.stop);
      if (answer.status === 200) await this.#deliver(answer, list, request);
      else failure = this.#refusal(await failureOfAnswer(answer, gateway), gateway);
      // Nothing is left to cancel.
      request.unanswered = 0;
    } catch (thrown) {
      failure = failureOfException(thrown, gateway, answer !== undefined);
      request.stop.stop();
    }
    if (request.waiting > 0) for (const open of list) this.#end(open, failure);
    if (this.#requests-- === REQUESTS_MAX) this.#schedule();
  }

  /** `undefined` if it is the list that was refused, and not its calls: a proxy may limit bodies, or know only some paths. */
  #refusal(failure: Failure, gateway: string): Failure | undefined {
    if (!(failure.error instanceof NotSupportedError || failure.error instanceof InvalidArgumentError)) return failure;
    if (failure.error instanceof NotSupportedError) this.#avoidedUntil.set(gateway, now() + AVOID_MS);
    return undefined;
  }

  /** Ends each attempt when its result arrives. Throws if the answer lacks one. */
  async #deliver(answer: Answer, list: List, request: SharedRequest): Promise<void> {
    if (!answer.header("content-type")?.startsWith("application/x-ndjson")) {
      throw new SyntaxError("the answer has no lines of results");
    }
    const lines = new LineStream(answer);
    while (request.unanswered > 0) {
      if (!(await lines.receive())) throw new Error("the results were cut off");
      for (let line = lines.take(); line !== undefined; line = lines.take()) {
        const { results, error } = JSON.parse(line) as { results?: ResultJson[]; error?: Problem };
        if (!results) throw new UnavailableError("unavailable", error?.detail ?? "the results were cut off");
        for (const result of results) {
          const open = list[result.index];
          if (!open) throw new SyntaxError("a result belongs to no operation");
          request.unanswered--;
          if (this.#open.has(open)) this.#end(open, outcomeOf(result, open.attempt.operation));
        }
      }
    }
    const timer = setTimeout(() => request.stop.stop(), END_WAIT_MS);
    await lines.receive();
    clearTimeout(timer);
  }
}

type List = [OpenAttempt, ...OpenAttempt[]];

/** The first of at least one attempt, with those that may share its request. */
function firstList(unsent: OpenAttempt[]): { list: List; others: OpenAttempt[] } {
  const [first, ...later] = unsent as List;
  const isSolitary = ({ attempt, members }: OpenAttempt): boolean =>
    attempt.isRetry || members.length > OPERATION_LENGTH_MAX;
  if (isSolitary(first)) return { list: [first], others: later };
  const [list, others]: [List, OpenAttempt[]] = [[first], []];
  let length = first.members.length;
  for (const open of later) {
    const { gateway, token } = open.attempt;
    const fits = list.length < LIST_OPERATIONS_MAX && length + open.members.length <= LIST_LENGTH_MAX;
    if (fits && gateway === first.attempt.gateway && token === first.attempt.token && !isSolitary(open)) {
      list.push(open);
      length += open.members.length;
    } else {
      others.push(open);
    }
  }
  return { list, others };
}

function outcomeOf(result: ResultJson, operation: Operation<unknown>): Outcome<unknown> | undefined {
  if (result.begun) operation.onBegun?.(result.begun);
  if (result.error) return failureOfProblem(result.error);
  return result.alone ? undefined : { result: operation.read(result) };
}
