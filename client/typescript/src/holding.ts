// The time in which a lock is held: its renewal, loss and release.
// Invariant: a holding that has ended stays so.

import { LockLostError } from "./errors.js";
import { CLOCK_MARGIN, type Grant, type Lease } from "./lease.js";
import { type Limit, now, onAbort, pause } from "./waiting.js";

/** The lease is renewed after this share of its time. It is also the time limit of one renewal. */
const RENEWAL_SHARE = 1 / 3;
/** With less time, every renewal at a slow gateway would be cut off. */
const RENEWAL_MS_MIN = 3000;
const RETRY_PAUSE_MS = 100;

export class Holding {
  readonly lease: Lease;
  readonly #ending = new AbortController();
  readonly signal = this.#ending.signal;
  #grant: Grant;
  #isLost = false;

  constructor(lease: Lease, grant: Grant) {
    this.lease = lease;
    this.#grant = grant;
    const stopListening = onAbort([lease.gateways.closed], () => this.#end("its client is closed"));
    void this.#keepRenewing().finally(stopListening);
  }

  get held(): boolean {
    if (now() >= this.#grant.validUntil) this.lose("it could not be renewed in time");
    return !this.signal.aborted;
  }

  lose(reason: string): void {
    this.#isLost ||= !this.signal.aborted;
    this.#end(reason);
  }

  /** Deletes the keys. Only this call notices a lock that was broken after its last renewal. */
  async release(limit: Limit): Promise<void> {
    const wasHeld = this.held;
    const releasing = this.lease.release(limit);
    this.#end("it was released");
    const wasOwn = await releasing.catch((error) => {
      if (!this.#isLost) throw error;
    });
    if (this.#isLost) throw this.signal.reason;
    if (wasHeld && !wasOwn) throw this.#lostError("it had another holder before its release, or was deleted");
  }

  #end(reason: string): void {
    if (!this.signal.aborted) this.#ending.abort(this.#lostError(reason));
  }

  #lostError(reason: string): LockLostError {
    return new LockLostError("lock_lost", `the lock ${this.lease.keys.label} is not held: ${reason}`);
  }

  async #keepRenewing(): Promise<void> {
    const { signal } = this;
    const intervalMs = this.lease.ttlMs * RENEWAL_SHARE;
    for (let leastMs = 0; ;) {
      const leftMs = this.#grant.validUntil - now();
      const dueMs = leftMs - this.lease.ttlMs * (1 - CLOCK_MARGIN) + intervalMs;
      await pause(Math.max(dueMs, Math.min(leastMs, leftMs)), [signal], true);
      if (!this.held) return;
      try {
        const limitMs = Math.min(Math.max(intervalMs, RENEWAL_MS_MIN), this.lease.gateways.timeoutMs);
        const deadline = Math.min(now() + limitMs, this.#grant.validUntil);
        const renewed = await this.lease.renew(this.#grant, { deadline, signal });
        if (!renewed) this.lose("it has expired, or was deleted");
        else if (this.held) this.#grant = renewed;
        leastMs = 0;
      } catch {
        // Any error may pass. If it does not, the lock is lost at the end of its time.
        leastMs = RETRY_PAUSE_MS;
      }
    }
  }
}
