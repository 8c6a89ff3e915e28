// Waits for locks. Owns: when an acquisition is attempted again. Must not know: what a holder does.

import { checkOptions, type Data, randomId, toMs, toValue } from "./data.js";
import { InvalidArgumentError, LockTimeoutError, RangeDBError } from "./errors.js";
import { CALL_OPTIONS, type Gateways, type StepOptions } from "./gateways.js";
import { Lease, type LockKeys } from "./lease.js";
import { HeldLock } from "./lock.js";
import { between, now, pause } from "./waiting.js";
import { ResumingWatch } from "./watch.js";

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
const WATCH_PAUSE_MS = 1000;

/** The attempts of one call. */
class Claim {
  readonly #lease: Lease;
  readonly #value: Uint8Array;
  readonly #signal: AbortSignal | undefined;
  /** The last attempt failed, and may have been applied. */
  #isUnsure = false;

  private constructor(lease: Lease, value: Uint8Array, signal: AbortSignal | undefined) {
    this.#lease = lease;
    this.#value = value;
    this.#signal = signal;
  }

  static async of(gateways: Gateways, keys: LockKeys, options: TryLockOptions): Promise<Claim> {
    const { ttlMs = DEFAULT_TTL_MS, value = "", signal } = options;
    if (ttlMs < TTL_MS_MIN) throw new InvalidArgumentError(`ttlMs of a lock must be at least ${TTL_MS_MIN}`, "ttlMs");
    const bytes = toValue(value);
    signal?.throwIfAborted();
    return new Claim(new Lease(gateways, keys, toMs(ttlMs, "ttlMs"), await randomId()), bytes, signal);
  }

  /** Returns the lock, or the milliseconds for which another holder has it. */
  async attempt(time: Omit<StepOptions, "signal">): Promise<HeldLock | number> {
    const limit = this.#lease.gateways.limit({ ...time, signal: this.#signal });
    this.#isUnsure = true;
    const grant = await this.#lease.acquire(this.#value, limit);
    this.#isUnsure = false;
    return typeof grant === "number" ? grant : new HeldLock(this.#lease, grant);
  }

  /** A lock that a failed attempt has taken would block others until it expires. */
  finish(): void {
    if (this.#isUnsure) this.#lease.release(this.#lease.gateways.limit({})).catch(() => {});
  }
}

/** Notices when a lease is removed. It only shortens waits, so its errors are ignored. */
class Removals {
  readonly #gateways: Gateways;
  readonly #key: Uint8Array;
  readonly #closing = new AbortController();
  #next = new AbortController();
  #isWatching = false;

  constructor(gateways: Gateways, key: Uint8Array) {
    this.#gateways = gateways;
    this.#key = key;
  }

  /** A signal for the next removal from now on. */
  arm(): AbortSignal {
    this.#next = new AbortController();
    return this.#next.signal;
  }

  start(): void {
    if (this.#isWatching) return;
    this.#isWatching = true;
    this.#watch().catch(async () => {
      // The caller attempts again, and then starts another watch.
      await pause(WATCH_PAUSE_MS, [this.#closing.signal]);
      this.#isWatching = false;
      this.#next.abort();
    });
  }

  close(): void {
    this.#closing.abort();
  }

  async #watch(): Promise<void> {
    const kinds = ["delete", "expire", "delete_range"] as const;
    const watch = await ResumingWatch.open(this.#gateways, { key: this.#key, kinds, signal: this.#closing.signal });
    // The lease may have been removed before the watch began.
    this.#next.abort();
    for await (const _ of watch) this.#next.abort();
  }
}

export async function tryLock(
  gateways: Gateways,
  keys: LockKeys,
  options: TryLockOptions,
): Promise<HeldLock | undefined> {
  checkOptions(options, LOCK_OPTIONS);
  const claim = await Claim.of(gateways, keys, options);
  const outcome = await claim.attempt({ timeoutMs: options.timeoutMs }).finally(() => claim.finish());
  return typeof outcome === "number" ? undefined : outcome;
}

export async function waitForLock(gateways: Gateways, keys: LockKeys, options: LockOptions): Promise<HeldLock> {
  checkOptions(options, LOCK_OPTIONS);
  const { timeoutMs = Number.POSITIVE_INFINITY, signal } = options;
  const deadline = now() + (timeoutMs === 0 ? 0 : toMs(timeoutMs, "timeoutMs", Number.POSITIVE_INFINITY));
  const claim = await Claim.of(gateways, keys, options);
  const removals = new Removals(gateways, keys.lease);
  try {
    for (;;) {
      const removed = removals.arm();
      const outcome = await claim.attempt(timeoutMs === 0 ? {} : { deadline }).catch((error: unknown) => {
        if (error instanceof RangeDBError && error.retryable) return error;
        throw error;
      });
      if (outcome instanceof HeldLock) return outcome;
      const isTaken = typeof outcome === "number";
      if (now() < deadline) {
        if (isTaken) removals.start();
        const waitMs = isTaken ? outcome + between(10, 50) : between(100, 300);
        await pause(Math.min(waitMs, deadline - now()), [removed, signal, gateways.closed]);
      }
      signal?.throwIfAborted();
      if (now() < deadline) continue;
      throw isTaken ? new LockTimeoutError("lock_timeout", `the lock ${keys.label} has another holder`) : outcome;
    }
  } finally {
    removals.close();
    claim.finish();
  }
}
