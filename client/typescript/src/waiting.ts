// Pauses, deadlines and abort signals. No timer or listener outlives its wait.

import { OverloadedError, UnavailableError } from "./errors.js";
import { nodeModule } from "./transport.js";

/** When a call ends at the latest. */
export interface Limit {
  /** On the clock of `now`. */
  deadline: number;
  signal: AbortSignal | undefined;
}

/** A longer timer fires at once. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

export function now(): number {
  return performance.now();
}

/** Not the global one, which the fake timers of tests replace. */
const immediate = nodeModule<{ setImmediate(call: () => void): unknown }>("node:timers")?.setImmediate;

/** Calls a function when all code has run that is ready to. A timer would take a millisecond, and longer in a hidden page. */
export function afterThisTurn(call: () => void): void {
  if (immediate) {
    immediate(call);
  } else if (typeof MessageChannel === "function") {
    const { port1, port2 } = new MessageChannel();
    port1.onmessage = () => {
      port1.close();
      call();
    };
    port2.postMessage(0);
  } else {
    queueMicrotask(call);
  }
}

export function between(min: number, max: number): number {
  return min + Math.random() * (max - min);
}

/**
 * Calls `listener` with the reason when one of the signals is aborted, and returns the function that ends this.
 * `AbortSignal.any` retains memory for as long as its signals live, and Node warns of more than ten listeners.
 */
export function onAbort(signals: (AbortSignal | undefined)[], listener: (reason: unknown) => void): () => void {
  const removals = signals.map((signal) => {
    if (!signal) return undefined;
    const notify = (): void => listener(signal.reason);
    if (signal.aborted) return void notify();
    const all = listenersOf(signal).add(notify);
    return () => all.delete(notify);
  });
  return () => {
    for (const remove of removals) remove?.();
  };
}

function listenersOf(signal: AbortSignal): Set<() => void> {
  const known = listeners.get(signal);
  if (known) return known;
  const all = new Set<() => void>();
  listeners.set(signal, all);
  signal.addEventListener("abort", () => {
    for (const notify of all) notify();
  });
  return all;
}

/** Waits until the time is over or a signal is aborted. In the `background`, it does not keep Node running. */
export async function pause(ms: number, signals: (AbortSignal | undefined)[], background = false): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<unknown>();
  const timer = setTimeout(resolve, Math.min(Math.max(ms, 0), TIMER_MS_MAX));
  if (background) (timer as { unref?: () => void }).unref?.();
  await promise.finally(onAbort(signals, resolve));
  clearTimeout(timer);
}

/** Waits for work that goes on if the wait ends. `what` names it in the error at the deadline. */
export function within<Result>(work: Promise<Result>, limit: Limit, what: string | (() => string)): Promise<Result> {
  const { promise, resolve, reject } = Promise.withResolvers<Result>();
  const timeOut = (): void =>
    reject(
      new UnavailableError("unavailable", `timed out while waiting for ${typeof what === "string" ? what : what()}`),
    );
  const timer = setTimeout(timeOut, Math.max(limit.deadline - now(), 0));
  work.then(resolve, reject);
  return promise.finally(onAbort([limit.signal], reject)).finally(() => clearTimeout(timer));
}

/** Limits the calls in flight. Callers get their turn in order. */
export class Slots {
  static readonly #WAITING_MAX = 100_000;
  readonly #waiting = new Set<() => void>();
  #free: number;

  constructor(count: number) {
    this.#free = count;
  }

  /** Takes a slot if one is free. */
  tryTake(): boolean {
    if (this.#free === 0) return false;
    this.#free--;
    return true;
  }

  /** Waits for a slot, after `tryTake` has failed. */
  async wait(limit: Limit): Promise<void> {
    if (this.#waiting.size >= Slots.#WAITING_MAX) {
      throw new OverloadedError("overloaded", `${Slots.#WAITING_MAX} calls of this client are waiting already`, 0);
    }
    const { promise: turn, resolve: wake } = Promise.withResolvers<void>();
    this.#waiting.add(wake);
    try {
      await within(turn, limit, "earlier calls of this client; make fewer at once, or use batch");
    } catch (error) {
      // The turn may have come together with the end of the wait.
      if (!this.#waiting.delete(wake)) this.release();
      throw error;
    }
  }

  release(): void {
    const next = this.#waiting.size > 0 ? this.#waiting.values().next().value : undefined;
    if (next) {
      this.#waiting.delete(next);
      next();
    } else {
      this.#free++;
    }
  }
}
