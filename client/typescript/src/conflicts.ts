// Ends a transaction whose function writes its keys through the client: it would lose every run, and repeat that write in
// each. Warns of one that reads the key that a lock renews, which only delays it. Begins a transaction before its function
// makes a call through the client: it may write what it learns, so the commit must notice every later change.

import type { Beginning } from "./beginning.js";
import { fromBase64, type Span } from "./data.js";
import { ConflictError, InvalidArgumentError } from "./errors.js";
import type { Gateways } from "./gateways.js";
import type { TransactionRun } from "./transaction.js";
import { nodeModule } from "./transport.js";
import { type Limit, now, pause } from "./waiting.js";
import { warnOnce } from "./warnings.js";

/** A key in base64, or a span. */
export type Written = string | Span;

/** Node's `AsyncLocalStorage`. */
interface RunStorage {
  getStore(): Run[] | undefined;
  run<Result>(runs: Run[], call: () => Result): Result;
}

/** A run with more writes through the client is not repeated, because one of them may have caused its conflict. */
const OUTSIDE_WRITES_MAX = 10_000;
const REMEDY = "write through `txn`, and pass `txn` to helpers";

const hooks = nodeModule<{ AsyncLocalStorage: new () => RunStorage }>("node:async_hooks");
/** The runs that have called the present code. Browsers cannot tell them from concurrent ones. */
const enclosing = hooks && new hooks.AsyncLocalStorage();
/** Without `enclosing`: all runs whose functions have not ended. */
const untracked = new Set<Run>();

function enclosingRuns(): Run[] {
  return enclosing?.getStore()?.filter((run) => !run.hasEnded) ?? [];
}

function labelOf(write: Written): string {
  const key = typeof write === "string" ? fromBase64(write) : write.start;
  return JSON.stringify(new TextDecoder().decode(key.subarray(0, 100)));
}

function selfConflict(what: string): InvalidArgumentError {
  const message = `the transaction conflicts with itself, and is not committed: its function ${what}; ${REMEDY}`;
  return new InvalidArgumentError(message, "transaction");
}

/** One call of the function of `transact`. */
export class Run {
  readonly gateways: Gateways;
  readonly transaction: TransactionRun;
  readonly beginning: Beginning;
  #ending: AbortController | undefined;
  /** True after the call, which timers and sockets that were created in it may outlive. */
  hasEnded = false;
  /** What the function has written outside the transaction, which may use these keys later. */
  readonly outsideWrites: Written[] = [];
  /** The error of the first write that was refused. The function may have caught it. */
  #refusal: InvalidArgumentError | undefined;

  constructor(gateways: Gateways, transaction: TransactionRun, beginning: Beginning) {
    this.gateways = gateways;
    this.transaction = transaction;
    this.beginning = beginning;
  }

  /** Aborted after the call. It is made on demand, because that is expensive. */
  get ended(): AbortSignal {
    this.#ending ??= new AbortController();
    if (this.hasEnded) this.#ending.abort(null);
    return this.#ending.signal;
  }

  /** Calls the function, and checks its writes through the client. */
  async observe<Result>(call: () => Promise<Result>): Promise<Result> {
    if (!enclosing) {
      // `beginEnclosing` cannot recognise the calls of the function.
      await this.beginning.require();
      untracked.add(this);
    }
    try {
      const result = await (enclosing ? enclosing.run([...enclosingRuns(), this], call) : call());
      this.#check();
      return result;
    } catch (error) {
      if (error instanceof ConflictError) this.#check();
      throw error;
    } finally {
      untracked.delete(this);
      this.hasEnded = true;
      this.#ending?.abort(null);
    }
  }

  refuse(write: Written): never {
    const error = selfConflict(`writes its key ${labelOf(write)} through the client; that write was not sent`);
    this.#refusal ??= error;
    throw error;
  }

  #check(): void {
    if (this.#refusal) throw this.#refusal;
    const write = this.outsideWrites.find((write) => this.transaction.conflictsWith(write));
    if (write === undefined) return;
    throw selfConflict(
      `uses ${labelOf(write)} after it has written that key through the client; that write is not undone`,
    );
  }

  /** Call it after a conflict. Throws if the function must not run again. */
  checkLoss(): void {
    if (this.outsideWrites.length > OUTSIDE_WRITES_MAX) {
      const message =
        "the transaction has a conflict, and does not run again, because its function has written more than " +
        `${OUTSIDE_WRITES_MAX} keys through the client; those writes are not undone: ${REMEDY}`;
      throw new InvalidArgumentError(message, "transaction");
    }
    if (!this.transaction.hasReadLease()) return;
    warnOnce(
      "a transaction has read the key NAME/.lock/lease of a lock, and conflicts with each renewal; name the lock " +
        "outside the prefix that is read, for example below `locks/`",
    );
  }
}

/**
 * Call it before a request is sent. Begins the enclosing transactions of this client, and returns `undefined` if all have
 * begun. A request that begins one of them waits only for those around that, so no two wait for each other.
 */
export function beginEnclosing(gateways: Gateways, begins: Beginning | undefined): Promise<unknown> | undefined {
  const runs = enclosing?.getStore();
  if (!runs) return undefined;
  let innermost: Beginning | undefined;
  for (const run of runs) {
    if (run.beginning === begins) break;
    if (run.gateways === gateways && !run.hasEnded && !run.beginning.begun) innermost = run.beginning;
  }
  // Its own request begins the others.
  return innermost?.require();
}

/**
 * Call it before a write is sent. Throws if the write would make an enclosing transaction of this client conflict. Another
 * client is a concurrent writer like any other.
 */
export function admitWrites(gateways: Gateways, written: () => Written[], limit: Limit): Promise<void> | undefined {
  const runs = (enclosing ? enclosingRuns() : [...untracked]).filter((run) => run.gateways === gateways);
  return runs.length > 0 ? admitAmong(runs, written(), limit) : undefined;
}

async function admitAmong(runs: Run[], writes: Written[], limit: Limit): Promise<void> {
  for (const run of runs) {
    const write = writes.find((write) => run.transaction.conflictsWith(write));
    if (write === undefined) continue;
    if (enclosing) run.refuse(write);
    await outwait(run, write, limit);
  }
  if (!enclosing) return;
  for (const { outsideWrites } of runs) {
    outsideWrites.push(...writes.slice(0, OUTSIDE_WRITES_MAX + 1 - outsideWrites.length));
  }
}

/** A concurrent write only waits for the function to end. A function that awaits the write does not end. */
async function outwait(run: Run, write: Written, { deadline, signal }: Limit): Promise<void> {
  await pause(Math.max(deadline - now(), 0), [run.ended, signal, run.gateways.closed]);
  signal?.throwIfAborted();
  if (run.hasEnded || run.gateways.closed.aborted) return;
  const message =
    `the write of ${labelOf(write)} was not sent: the function of a transaction that uses this key has not ended in time. ` +
    `If that function awaits the write, the transaction conflicts with itself: ${REMEDY}`;
  throw new InvalidArgumentError(message, "transaction");
}
