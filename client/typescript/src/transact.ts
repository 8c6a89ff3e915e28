// Runs transactions until they commit, and determines the outcome of a commit whose answer was lost.
// Invariant: a function runs again only if its last run can never commit.

import { type BeginJson, Beginning } from "./beginning.js";
import { type CallbackArgument, optionsUnlessForeign } from "./callbacks.js";
import { admitWrites, Run, type Written } from "./conflicts.js";
import { compare, fromBase64, toMs } from "./data.js";
import { ConflictError, InvalidArgumentError, OutcomeUnknownError, RangeDBError } from "./errors.js";
import { conflictAdvice } from "./failure.js";
import { type CallOptions, type Gateways, readVersion, type StepOptions } from "./gateways.js";
import { withExactDeltas } from "./increments.js";
import type { Begun, Operation } from "./sharing.js";
import { type Content, type Transaction, TransactionRun, type TransactionScope } from "./transaction.js";
import type { Answer } from "./transport.js";
import { between, now, pause, TIMER_MS_MAX } from "./waiting.js";

/** docs/develop/consistency.md describes the guarantees of each level. */
export type Isolation = "serializable" | "snapshot" | "read_committed";

export interface TransactOptions extends CallOptions {
  /** `serializable` by default. */
  isolation?: Isolation | undefined;
  /** The time limit of all runs together. Without it no run begins after 30,000 ms, and a run is not limited by that. */
  timeoutMs?: number | undefined;
}

/** A transaction from `begin`. To roll it back, drop it: servers keep nothing before the commit. */
export interface OpenTransaction extends Transaction {
  /** Ends the transaction, and returns its version. After a `ConflictError`, begin another one. */
  commit(options?: CallOptions): Promise<bigint>;
  /** As a callback, it ignores its argument. */
  commit(ignored?: CallbackArgument): Promise<bigint>;
  /** Ends the transaction in this process, and returns its state for `Client.resume`. */
  save(): string;
}

interface Saved extends Content {
  token: string;
  id: string;
  isolation: Isolation;
}

/** What a transaction does, and what it returns once it is committed. */
export interface Work<Returned, Result> {
  run: (transaction: TransactionScope) => Returned | Promise<Returned>;
  result: (returned: Returned, version: bigint) => Result;
  /** `run` calls a function of the application. */
  isForeign?: boolean;
}

const LEVELS = ["serializable", "snapshot", "read_committed"];
const DEFAULT_TIMEOUT_MS = 30_000;
const PAUSE_MS_FIRST = 2;
const PAUSE_MS_MAX = 200;
/** Between these bounds, the lifetime of a run is the timeout. */
const LIFETIME_MS_MIN = 60_000;
const LIFETIME_MS_MAX = 600_000;
/** The assumed minimum throughput of a commit. The time for its body is added to its time limit. */
const COMMIT_BYTES_PER_MS = 2000;

export function workOf<Result>(run: (transaction: TransactionScope) => Result | Promise<Result>): Work<Result, Result> {
  if (typeof run !== "function") throw new InvalidArgumentError("transact needs a function", "run");
  return { run, result: (returned) => returned, isForeign: true };
}

function planOf(
  gateways: Gateways,
  { isolation = "serializable", timeoutMs = DEFAULT_TIMEOUT_MS, signal }: TransactOptions,
): { isolation: Isolation; deadline: number; options: CallOptions; settings: BeginJson } {
  if (!LEVELS.includes(isolation)) {
    throw new InvalidArgumentError(`the isolation level must be one of ${LEVELS.join(", ")}`, "isolation");
  }
  const totalMs = toMs(timeoutMs, "timeoutMs", TIMER_MS_MAX);
  const deadline = now() + totalMs;
  const options = { timeoutMs: Math.min(totalMs, gateways.timeoutMs), signal };
  const settings = { isolation, timeout_ms: Math.min(Math.max(totalMs, LIFETIME_MS_MIN), LIFETIME_MS_MAX) };
  return { isolation, deadline, options, settings };
}

/**
 * Ends the reservation (docs/internals/contention.md) of a run that may have sent no commit, by one without writes. After a
 * failure it expires.
 */
async function release(gateways: Gateways, begun: Begun | undefined): Promise<void> {
  if (!begun?.reserved) return;
  await gateways.cleanUp((options) =>
    gateways.post("/transactions/commit", { token: begun.token, reads: [] }, options),
  );
}

export async function openTransaction(
  gateways: Gateways,
  given: TransactOptions,
): Promise<OpenTransaction & TransactionScope> {
  const { isolation, options, settings } = planOf(gateways, given);
  const { token, id } = await new Beginning(gateways, settings, options).require();
  return openFrom(gateways, { token, id, isolation, writes: [], reads: [] }, options);
}

export function resumeTransaction(
  gateways: Gateways,
  saved: string,
  options: CallOptions,
): OpenTransaction & TransactionScope {
  try {
    const state = JSON.parse(saved);
    // Version 0.4.0 nests the state of a transaction with increments.
    return openFrom(gateways, state.withDeletedSpans ?? state.withIncrements ?? state, options);
  } catch {
    throw new InvalidArgumentError("resume needs the unchanged text that save has returned", "saved");
  }
}

function openFrom(gateways: Gateways, saved: Saved, options: CallOptions): OpenTransaction & TransactionScope {
  const { token, id, isolation } = saved;
  const transaction = new TransactionRun(gateways, new Beginning(gateways, { isolation }, options, { token, id }));
  transaction.restore(saved);
  const save = (): string => {
    transaction.close();
    const state = { token, id, isolation, ...transaction.content(isolation !== "read_committed") };
    // Version 0.4.0 refuses the nested state. It would resume the plain one without the deletions.
    return JSON.stringify(state.writes[0]?.op === "delete_range" ? { withDeletedSpans: state } : state);
  };
  const end = async (argument?: unknown): Promise<bigint> => {
    const { timeoutMs = options.timeoutMs, signal = options.signal } = optionsUnlessForeign(argument);
    const steps = { timeoutMs, ...gateways.limit({ timeoutMs, signal }) };
    transaction.close();
    const content = transaction.content();
    return content.writes.length > 0 ? commit(gateways, token, content, (version) => version, steps) : BigInt(id);
  };
  return Object.assign(transaction, { commit: end, save });
}

export async function transact<Returned, Result>(
  gateways: Gateways,
  work: Work<Returned, Result>,
  given: TransactOptions,
): Promise<Result> {
  const { isolation, deadline, settings, ...plan } = planOf(gateways, given);
  // Only a timeout of the caller shortens the steps: a function may take longer than the default.
  const options = { ...plan.options, deadline: given.timeoutMs === undefined ? undefined : deadline };
  let retryToken: string | undefined;
  for (let losses = 0; ; losses++) {
    gateways.checkRunning(options);
    const beginning = new Beginning(gateways, { ...settings, retry_token: retryToken }, options);
    let run: Run | undefined;
    const { bearer } = gateways;
    try {
      const transaction = new TransactionRun(gateways, beginning);
      const call = async (): Promise<Returned> => {
        try {
          return await work.run(transaction);
        } finally {
          transaction.close();
        }
      };
      if (work.isForeign && isolation !== "read_committed") run = new Run(gateways, transaction, beginning);
      const returned = await (run ? run.observe(call) : call());
      const content = transaction.content();
      const begun = beginning.begun ?? (await beginning.require());
      const result = (version: bigint): Result => work.result(returned, version);
      if (content.writes.length === 0) return await release(gateways, begun).then(() => result(BigInt(begun.id)));
      return await commit(gateways, begun.token, content, result, options);
    } catch (error) {
      // The function may have thrown during its first read, as it does if another element of `Promise.all` fails.
      beginning.pending?.then(() => release(gateways, beginning.begun)).catch(() => {});
      await release(gateways, beginning.begun);
      if (error instanceof ConflictError) run?.checkLoss();
      const waitMs = Math.min(PAUSE_MS_FIRST * 2 ** losses, PAUSE_MS_MAX) * between(0.5, 1);
      // A transaction belongs to the credentials with which it began.
      const isOrphan = error instanceof InvalidArgumentError && error.field === "token" && bearer !== gateways.bearer;
      if (isOrphan && now() < deadline) continue;
      if (!(error instanceof ConflictError) || now() + waitMs >= deadline) throw error;
      const advice = conflictAdvice.get(error);
      retryToken = advice?.retryToken ?? retryToken;
      if (!advice?.isQueued) await pause(waitMs, [options.signal, gateways.closed]);
    }
  }
}

function writtenBy({ key_base64, end_base64 }: Content["writes"][number]): Written {
  return end_base64 === undefined ? key_base64 : { start: fromBase64(key_base64), end: fromBase64(end_base64) };
}

/** In base64. A span counts by its start. */
function smallestKey(writes: Content["writes"]): string | undefined {
  const firsts = [writes[0], writes.find(({ op }) => op !== "delete_range")].flatMap((it) => it?.key_base64 ?? []);
  return firsts.sort((a, b) => compare(fromBase64(a), fromBase64(b)))[0];
}

/** All attempts have the same token and writes, so the commit is applied once. */
async function commit<Result>(
  gateways: Gateways,
  token: string,
  { writes, reads }: Content,
  result: (version: bigint) => Result,
  options: StepOptions,
): Promise<Result> {
  const written = (): Written[] => writes.filter(({ op }) => op !== "check").map(writtenBy);
  const admitted = admitWrites(gateways, written, gateways.limit(options));
  if (admitted) await admitted;
  // Without `first_attempt`: a browser repeats a request by itself if its connection breaks.
  const json = JSON.stringify({ token, writes, reads });
  const body = writes.some(({ by }) => by) ? withExactDeltas(json) : json;
  const read = async (answer: Answer): Promise<Result> => result(await readVersion(answer));
  const operation: Operation<Result> = {
    members: () => `"commit":${body}`,
    read: ({ version }) => result(BigInt(version)),
  };

  /** Makes sure that the transaction never commits, unless it has. The smallest key is its primary. */
  const rollBack = (steps: StepOptions): Promise<"rolled_back" | "committed" | "unknown"> =>
    gateways.post("/transactions/rollback", { token, key_base64: smallestKey(writes) }, steps).then(
      () => "rolled_back",
      (error) => (error instanceof RangeDBError && error.code === "transaction_committed" ? "committed" : "unknown"),
    );
  const send = (steps: StepOptions, isRepeated: boolean): Promise<Result> => {
    const ifUnknown = async (cause: unknown): Promise<Result> => {
      // The gateway reports a conflict only after it has rolled the transaction back.
      if (cause instanceof ConflictError) throw cause;
      const outcome = isRepeated ? "unknown" : await rollBack(steps);
      if (outcome === "committed") return send(steps, true);
      if (outcome === "unknown") throw new OutcomeUnknownError(cause, async (again) => send(again, true));
      if (!(cause instanceof RangeDBError && cause.retryable)) throw cause;
      throw new ConflictError("transaction_aborted", `the commit was rolled back: ${cause.message}`, { cause });
    };
    const { deadline, signal } = gateways.limit(steps);
    const limit = {
      deadline: Math.min(deadline + body.length / COMMIT_BYTES_PER_MS, now() + TIMER_MS_MAX - 1),
      signal,
    };
    const path = "/transactions/commit";
    return gateways.call({ method: "POST", path, operation, body, read, isRepeated, ifUnknown }, limit);
  };
  return send(options, false);
}
