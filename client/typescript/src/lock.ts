// A lock that is held. Owns: its renewal, its loss, and guarded writes. Must not know: how it was acquired. Invariant: a
// guarded write commits only if the token key still has the version of the acquisition.

import { type BatchOptions, batchWork, type Writes } from "./batch.js";
import { checkOptions, type Data, toValue } from "./data.js";
import { LockLostError } from "./errors.js";
import { CALL_OPTIONS, type CallOptions } from "./gateways.js";
import type { Grant, Lease } from "./lease.js";
import { transact, type Work, workOf } from "./transact.js";
import type { Transaction } from "./transaction.js";
import { now, onAbort, pause } from "./waiting.js";

/**
 * A lock, which is renewed in the background until it is released or lost. Its writes are guarded: they throw
 * `LockLostError`, and write nothing, once it is no longer held.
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
  transact<Result>(run: (transaction: Transaction) => Result | Promise<Result>, options?: CallOptions): Promise<Result>;
  /** Lets the next holder in. If this fails, the lock expires. Further calls do nothing. */
  release(): Promise<void>;
}

/** The lock of an election. */
export interface Leadership extends Lock {
  /** The same as `release`. */
  resign(): Promise<void>;
}

/** The lease is renewed after this share of its time. It is also the time limit of one renewal. */
const RENEWAL_SHARE = 1 / 3;
/** With less time, every renewal at a slow gateway would be cut off. */
const RENEWAL_MS_MIN = 3000;
const RETRY_PAUSE_MS = 100;

export class HeldLock implements Leadership {
  readonly token: bigint;
  readonly #lease: Lease;
  readonly #ending = new AbortController();
  #grant: Grant;
  #released: Promise<void> | undefined;

  constructor(lease: Lease, grant: Grant) {
    this.token = grant.token;
    this.#lease = lease;
    this.#grant = grant;
    const stopListening = onAbort([lease.gateways.closed], () => this.#end("its client is closed"));
    void this.#keepRenewing().finally(stopListening);
  }

  get held(): boolean {
    if (now() >= this.#grant.validUntil) this.#end("it could not be renewed in time");
    return !this.signal.aborted;
  }

  get signal(): AbortSignal {
    return this.#ending.signal;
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
    run: (transaction: Transaction) => Result | Promise<Result>,
    options: CallOptions = {},
  ): Promise<Result> {
    checkOptions(options, CALL_OPTIONS);
    return this.#guarded(workOf(run), options);
  }

  async release(): Promise<void> {
    if (this.#released) return this.#released.catch(() => {});
    this.#released = this.#lease.release();
    this.#end("it was released");
    return this.#released;
  }

  resign(): Promise<void> {
    return this.release();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  #end(reason: string): void {
    if (this.signal.aborted) return;
    this.#ending.abort(new LockLostError("lock_lost", `the lock ${this.#lease.keys.label} is not held: ${reason}`));
  }

  #checkHeld(): void {
    if (!this.held) throw this.signal.reason;
  }

  /** The token key is among the reads of the commit, so a change of the holder is a conflict. */
  #guarded<Returned, Result>(work: Work<Returned, Result>, { timeoutMs, signal }: CallOptions): Promise<Result> {
    this.#checkHeld();
    const run = async (transaction: Transaction): Promise<Returned> => {
      const token = await transaction.getEntry(this.#lease.keys.token);
      if (token?.version !== this.token) this.#end("it has another holder, or was deleted");
      this.#checkHeld();
      return work.run(transaction);
    };
    return transact(this.#lease.gateways, { ...work, run }, { isolation: "serializable", timeoutMs, signal });
  }

  async #keepRenewing(): Promise<void> {
    const { signal } = this;
    const intervalMs = this.#lease.ttlMs * RENEWAL_SHARE;
    for (let leastMs = 0; ; ) {
      const leftMs = this.#grant.validUntil - now();
      await pause(Math.max(leftMs - this.#lease.ttlMs + intervalMs, Math.min(leastMs, leftMs)), [signal], true);
      if (!this.held) return;
      try {
        const limitMs = Math.min(Math.max(intervalMs, RENEWAL_MS_MIN), this.#lease.gateways.timeoutMs);
        const deadline = Math.min(now() + limitMs, this.#grant.validUntil);
        const renewed = await this.#lease.renew(this.#grant, { deadline, signal });
        if (!renewed) this.#end("it has expired, or was deleted");
        else if (this.held) this.#grant = renewed;
        leastMs = 0;
      } catch {
        // Any error may pass. If it does not, the lock is lost at the end of its time.
        leastMs = RETRY_PAUSE_MS;
      }
    }
  }
}
