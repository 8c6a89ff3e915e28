// Ends a transaction whose function writes its keys through the client: it would lose every run, and repeat that write in
// each. Warns of one that reads the key that a lock renews, which only delays it.

import { fromBase64, type Span } from "./data.js";
import { ConflictError, InvalidArgumentError } from "./errors.js";
import type { Gateways } from "./gateways.js";
import type { TransactionRun } from "./transaction.js";
import { type Limit, now, pause } from "./waiting.js";
import { warnOnce } from "./warnings.js";

/** A key in base64, or a span. */
export type Written = string | Span;

/** One call of the function of `transact`. */
interface Run {
  gateways: Gateways;
  conflictsWith: (write: Written) => boolean;
  /** Aborted after the call, which timers and sockets that were created in it may outlive. */
  ended: AbortSignal;
  /** What the function has written outside the transaction, which may use these keys later. */
  outsideWrites: Written[];
  /** The error of the first write that was refused. The function may have caught it. */
  refusal?: InvalidArgumentError;
}

/** Node's `AsyncLocalStorage`. */
interface RunStorage {
  getStore(): Run[] | undefined;
  run<Result>(runs: Run[], call: () => Result): Result;
}

/** A run with more writes through the client is not repeated, because one of them may have caused its conflict. */
const OUTSIDE_WRITES_MAX = 10_000;
const REMEDY = "write through `txn`, and pass `txn` to helpers";

/** The runs that have called the present code. Browsers cannot tell them from concurrent ones. */
let enclosing: RunStorage | undefined;
let loading: Promise<void> | undefined;
/** Without `enclosing`: all runs whose functions have not ended. */
const untracked = new Set<Run>();

async function loadStorage(): Promise<void> {
  if (!(globalThis as { process?: { versions?: { node?: string } } }).process?.versions?.node) return;
  // Bundlers must not look for the module.
  const module = "node:async_hooks";
  enclosing = new (await import(/* webpackIgnore: true */ /* @vite-ignore */ module)).AsyncLocalStorage();
}

function enclosingRuns(): Run[] {
  return enclosing?.getStore()?.filter((run) => !run.ended.aborted) ?? [];
}

function labelOf(write: Written): string {
  const key = typeof write === "string" ? fromBase64(write) : write.start;
  return JSON.stringify(new TextDecoder().decode(key.subarray(0, 100)));
}

function selfConflict(what: string): InvalidArgumentError {
  const message = `the transaction conflicts with itself, and is not committed: its function ${what}; ${REMEDY}`;
  return new InvalidArgumentError(message, "transaction");
}

function checkRun({ refusal, outsideWrites, conflictsWith }: Run): void {
  if (refusal) throw refusal;
  const write = outsideWrites.find(conflictsWith);
  if (write === undefined) return;
  throw selfConflict(
    `uses ${labelOf(write)} after it has written that key through the client; that write is not undone`,
  );
}

/** Observes all runs of one `transact`. */
export class SelfConflicts {
  readonly #gateways: Gateways;
  readonly #isSerializable: boolean;
  #outsideWrites: Written[] = [];

  constructor(gateways: Gateways, isSerializable: boolean) {
    this.#gateways = gateways;
    this.#isSerializable = isSerializable;
  }

  /** Calls the function of a transaction, and checks its writes through the client. */
  async observe<Result>(transaction: TransactionRun, call: () => Promise<Result>): Promise<Result> {
    // Without the module, writes are checked as in a browser.
    loading ??= loadStorage().catch(() => {});
    await loading;
    const ending = new AbortController();
    const conflictsWith = (write: Written): boolean => transaction.conflictsWith(write, this.#isSerializable);
    const run: Run = { gateways: this.#gateways, conflictsWith, ended: ending.signal, outsideWrites: [] };
    this.#outsideWrites = run.outsideWrites;
    if (!enclosing) untracked.add(run);
    try {
      const result = await (enclosing ? enclosing.run([...enclosingRuns(), run], call) : call());
      checkRun(run);
      return result;
    } catch (error) {
      if (error instanceof ConflictError) checkRun(run);
      throw error;
    } finally {
      untracked.delete(run);
      ending.abort(null);
    }
  }

  /** Call it after a conflict. Throws if the function must not run again. */
  checkLoss(transaction: TransactionRun | undefined): void {
    if (this.#outsideWrites.length > OUTSIDE_WRITES_MAX) {
      const message =
        "the transaction has a conflict, and does not run again, because its function has written more than " +
        `${OUTSIDE_WRITES_MAX} keys through the client; those writes are not undone: ${REMEDY}`;
      throw new InvalidArgumentError(message, "transaction");
    }
    if (!this.#isSerializable || !transaction?.hasReadLease()) return;
    warnOnce(
      "a transaction has read the key NAME/.lock/lease of a lock, and conflicts with each renewal; name the lock " +
        "outside the prefix that is read, for example below `locks/`",
    );
  }
}

/**
 * Call it before a write is sent. Throws if the write would make an enclosing transaction of this client conflict. Another
 * client is a concurrent writer like any other.
 */
export async function admitWrites(gateways: Gateways, written: () => Written[], limit: Limit): Promise<void> {
  const runs = [...enclosingRuns(), ...untracked].filter((run) => run.gateways === gateways);
  const writes = runs.length > 0 ? written() : [];
  for (const run of runs) {
    const write = writes.find(run.conflictsWith);
    if (write === undefined) continue;
    if (enclosing) refuse(run, write);
    await outwait(run, write, limit);
  }
  if (!enclosing) return;
  for (const { outsideWrites } of runs) {
    outsideWrites.push(...writes.slice(0, OUTSIDE_WRITES_MAX + 1 - outsideWrites.length));
  }
}

function refuse(run: Run, write: Written): never {
  const error = selfConflict(`writes its key ${labelOf(write)} through the client; that write was not sent`);
  run.refusal ??= error;
  throw error;
}

/** A concurrent write only waits for the function to end. A function that awaits the write does not end. */
async function outwait(run: Run, write: Written, { deadline, signal }: Limit): Promise<void> {
  await pause(Math.max(deadline - now(), 0), [run.ended, signal, run.gateways.closed]);
  signal?.throwIfAborted();
  if (run.ended.aborted || run.gateways.closed.aborted) return;
  const message =
    `the write of ${labelOf(write)} was not sent: the function of a transaction that uses this key has not ended in time. ` +
    `If that function awaits the write, the transaction conflicts with itself: ${REMEDY}`;
  throw new InvalidArgumentError(message, "transaction");
}
