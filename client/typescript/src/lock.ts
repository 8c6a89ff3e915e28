// A lock that is held, and the writes that it guards.
// Invariant: a guarded write commits only if the token key still has the version of the acquisition.

import { type BatchOptions, batchWork, type Writes } from "./batch.js";
import { type CallbackArgument, optionsUnlessForeign } from "./callbacks.js";
import { checkOptions, type Data, toValue } from "./data.js";
import { InvalidArgumentError } from "./errors.js";
import { CALL_OPTIONS, type CallOptions } from "./gateways.js";
import { Holding } from "./holding.js";
import type { Grant, Lease } from "./lease.js";
import { transact, type Work, workOf } from "./transact.js";
import type { TransactionScope } from "./transaction.js";
import { warn } from "./warnings.js";

/**
 * A lock, which is renewed in the background until it is released or lost. Its writes are guarded: they throw
 * `LockLostError`, and write nothing, once it is no longer held. So does its release. The object stands for one
 * acquisition: `await using` throws if the lock is no longer held, or was already used for a block.
 */
export interface Lock extends AsyncDisposable {
  /** The fencing token. It is greater than those of all earlier holders. */
  readonly token: bigint;
  /** False once the lock is lost or released. It is advice: the process may be paused right after the check. */
  readonly held: boolean;
  /** Aborted with a `LockLostError` when the lock is lost or released. */
  readonly signal: AbortSignal;
  put(key: Data, value: Data, options?: CallOptions & { ttlMs?: number | undefined }): Promise<bigint>;
  delete(key: Data, options?: CallOptions): Promise<bigint>;
  batch(writes: Writes, options?: BatchOptions): Promise<bigint>;
  /** Like `Client.transact`, and always serializable. */
  transact<Result>(
    run: (transaction: TransactionScope) => Result | Promise<Result>,
    options?: CallOptions,
  ): Promise<Result>;
  /**
   * Lets the next holder in. If this fails, the lock expires. Further calls do nothing. Throws `LockLostError` if the lock
   * was lost before: the work that it protects may have overlapped with another holder's.
   */
  release(options?: CallOptions): Promise<void>;
  /** As a callback, it ignores its argument. */
  release(ignored?: CallbackArgument): Promise<void>;
}

/** The lock of an election. */
export interface Leadership extends Lock {
  /** The same as `release`. */
  resign(options?: CallOptions): Promise<void>;
  /** As a callback, it ignores its argument. */
  resign(ignored?: CallbackArgument): Promise<void>;
}

/**
 * Reports locks that the program has dropped. It must not end their renewals: engines may collect a variable that is not
 * used again while its function is still running and relies on the lock.
 */
const unreferenced = typeof FinalizationRegistry === "undefined" ? undefined : new FinalizationRegistry(warnIfHeld);

function warnIfHeld(holding: Holding): void {
  if (holding.held)
    warn(`the lock ${holding.lease.keys.label} can no longer be released; it is held until the client closes`);
}

export class HeldLock implements Leadership {
  readonly token: bigint;
  readonly #holding: Holding;
  #released: Promise<void> | undefined;
  #isUsed = false;

  constructor(lease: Lease, grant: Grant) {
    this.token = grant.token;
    this.#holding = new Holding(lease, grant);
    unreferenced?.register(this, this.#holding);
  }

  get held(): boolean {
    return this.#holding.held;
  }

  get signal(): AbortSignal {
    return this.#holding.signal;
  }

  async put(key: Data, value: Data, options: BatchOptions = {}): Promise<bigint> {
    return this.batch([[key, toValue(value)]], options);
  }

  async delete(key: Data, options: CallOptions = {}): Promise<bigint> {
    return this.batch([[key, null]], options);
  }

  async batch(writes: Writes, options: BatchOptions = {}): Promise<bigint> {
    return this.#guarded(batchWork(writes, options), options);
  }

  async transact<Result>(
    run: (transaction: TransactionScope) => Result | Promise<Result>,
    options: CallOptions = {},
  ): Promise<Result> {
    checkOptions(options, CALL_OPTIONS);
    return this.#guarded(workOf(run), options);
  }

  async release(argument?: unknown): Promise<void> {
    const options = optionsUnlessForeign(argument);
    if (this.#released) return this.#released.catch(() => {});
    this.#released = this.#holding.release(this.#holding.lease.gateways.limit(options));
    return this.#released;
  }

  resign(argument?: unknown): Promise<void> {
    return this.release(argument);
  }

  /** `await using` reads this member at the beginning of its block. */
  get [Symbol.asyncDispose](): () => Promise<void> {
    this.#checkHeld();
    if (this.#isUsed) throw new InvalidArgumentError("call lock again for each `await using`", "lock");
    this.#isUsed = true;
    return () => this.release();
  }

  #checkHeld(): void {
    if (!this.held) throw this.signal.reason;
  }

  /** The token key is among the reads of the commit, so a change of the holder is a conflict. */
  #guarded<Returned, Result>(work: Work<Returned, Result>, { timeoutMs, signal }: CallOptions): Promise<Result> {
    this.#checkHeld();
    const { lease } = this.#holding;
    const run = async (transaction: TransactionScope): Promise<Returned> => {
      const token = await transaction.getEntry(lease.keys.token);
      if (token?.version !== this.token) this.#holding.lose("it has another holder, or was deleted");
      this.#checkHeld();
      return work.run(transaction);
    };
    return transact(lease.gateways, { ...work, run }, { isolation: "serializable", timeoutMs, signal });
  }
}
