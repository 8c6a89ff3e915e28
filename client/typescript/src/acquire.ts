// Waits for a lock, and decides when to attempt its acquisition again.

import { checkOptions, type Data, toMs, toValue } from "./data.js";
import { InvalidArgumentError, LockTimeoutError, RangeDBError } from "./errors.js";
import { CALL_OPTIONS, type Gateways, type StepOptions } from "./gateways.js";
import { Lease, type LockKeys, type Standing } from "./lease.js";
import { HeldLock } from "./lock.js";
import { Line } from "./waiters.js";
import { between, now, pause } from "./waiting.js";

export interface TryLockOptions {
  /** The time after which the lock of a dead holder is free; 10,000 by default, and at least 1,000. */
  ttlMs?: number | undefined;
  /** Stored with the lock, for example to name its holder. */
  value?: Data | undefined;
  /** Ends the wait. It has no effect on a lock that is already held. */
  signal?: AbortSignal | undefined;
  /** The time limit of the call; by default that of the client. */
  timeoutMs?: number | undefined;
}

export interface LockOptions extends TryLockOptions {
  /** The longest wait for another holder or for the cluster; unlimited by default. With 0 there is one attempt. */
  timeoutMs?: number | undefined;
}

const LOCK_OPTIONS = ["ttlMs", "value", ...CALL_OPTIONS];
const DEFAULT_TTL_MS = 10_000;
const TTL_MS_MIN = 1000;
const ERROR_PAUSE_MS = 300;
const LINE_ERROR_PAUSE_MS = 1000;

/** The attempts of one call. */
class Claim {
  readonly #lease: Lease;
  readonly #value: Uint8Array;
  readonly #signal: AbortSignal | undefined;
  /** The last attempt failed, and may have been applied. */
  #isUnsure = false;

  constructor(gateways: Gateways, keys: LockKeys, options: TryLockOptions) {
    const { ttlMs = DEFAULT_TTL_MS, value = "", signal } = options;
    if (ttlMs < TTL_MS_MIN) throw new InvalidArgumentError(`ttlMs of a lock must be at least ${TTL_MS_MIN}`, "ttlMs");
    this.#value = toValue(value);
    signal?.throwIfAborted();
    this.#signal = signal;
    this.#lease = new Lease(gateways, keys, toMs(ttlMs, "ttlMs"));
  }

  /** Returns the lock, or the version at which it was not to be had. */
  async attempt(
    time: Omit<StepOptions, "signal">,
    standing: Standing = { yieldsTo: [], removes: [] },
  ): Promise<HeldLock | string> {
    const limit = this.#lease.gateways.limit({ ...time, signal: this.#signal });
    this.#isUnsure = true;
    const grant = await this.#lease.acquire(this.#value, limit, standing);
    this.#isUnsure = false;
    return typeof grant === "string" ? grant : new HeldLock(this.#lease, grant);
  }

  /** A lock that a failed attempt has taken would block others until it expires. */
  finish(): void {
    if (this.#isUnsure) this.#lease.release(this.#lease.gateways.limit({})).catch(() => {});
  }
}

export async function tryLock(
  gateways: Gateways,
  keys: LockKeys,
  options: TryLockOptions,
): Promise<HeldLock | undefined> {
  checkOptions(options, LOCK_OPTIONS);
  const claim = new Claim(gateways, keys, options);
  const outcome = await claim.attempt({ timeoutMs: options.timeoutMs }).finally(() => claim.finish());
  return typeof outcome === "string" ? undefined : outcome;
}

export async function waitForLock(gateways: Gateways, keys: LockKeys, options: LockOptions): Promise<HeldLock> {
  checkOptions(options, LOCK_OPTIONS);
  const { timeoutMs = Number.POSITIVE_INFINITY, signal } = options;
  const deadline = now() + (timeoutMs === 0 ? 0 : toMs(timeoutMs, "timeoutMs", Number.POSITIVE_INFINITY));
  const claim = new Claim(gateways, keys, options);
  const line = new Line(gateways, keys.lease, { deadline, signal });
  const pauseUpTo = (ms: number): Promise<void> =>
    pause(Math.min(between(ms / 2, ms), deadline - now()), [signal, gateways.closed]);
  try {
    for (let isNewcomer = timeoutMs !== 0; ; isNewcomer = false) {
      // Also the attempt at the timeout needs its round trips.
      const time = timeoutMs === 0 ? {} : { deadline: Math.max(deadline, now() + gateways.allowanceMs / 2) };
      const outcome = await claim.attempt(time, line.standing(isNewcomer)).catch((error: unknown) => {
        if (error instanceof RangeDBError && error.retryable) return error;
        throw error;
      });
      if (outcome instanceof HeldLock) return outcome;
      if (outcome instanceof RangeDBError) {
        await pauseUpTo(ERROR_PAUSE_MS);
      } else if (now() < deadline) {
        // Without a line, the caller polls. An error that concerns the lock itself is thrown by the next attempt.
        await line.wait(outcome).catch(() => pauseUpTo(LINE_ERROR_PAUSE_MS));
      } else if (!isNewcomer) {
        // A newcomer has one more attempt, because it may have yielded to a dead waiter.
        throw new LockTimeoutError("lock_timeout", `the lock ${keys.label} has another holder`);
      }
      signal?.throwIfAborted();
      if (outcome instanceof RangeDBError && now() >= deadline) throw outcome;
    }
  } catch (error) {
    const left = line.leave();
    if (error instanceof LockTimeoutError) await left;
    throw error;
  } finally {
    claim.finish();
  }
}
