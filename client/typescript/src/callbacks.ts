// The argument of methods that programs pass as callbacks: `release`, `resign`, `commit` and `resolve`. In
// `process.once("SIGTERM", lock.release.bind(lock))` or after `then`, it is a signal's name, an event or any result.

import type { CallOptions } from "./gateways.js";
import { warnOnce } from "./warnings.js";

/** What the caller of a callback passes. It is ignored. */
// biome-ignore lint/suspicious/noExplicitAny: With `unknown`, a fake of the method could not read its options.
export type CallbackArgument = any;

/** The members of any value that have the name and type of an option. */
export function optionsAmong(argument: unknown): CallOptions {
  const { timeoutMs, signal } = Object(argument);
  return {
    timeoutMs: typeof timeoutMs === "number" ? timeoutMs : undefined,
    signal: typeof signal?.throwIfAborted === "function" ? signal : undefined,
  };
}

/** An object with other members is not meant as options: the `signal` of a lock or a request must not abort the call. */
export function optionsUnlessForeign(argument: unknown): CallOptions {
  if (typeof argument !== "object" || argument === null || Symbol.iterator in argument) return {};
  const others: string[] = [];
  // This includes inherited members, which are all that a `Request` or an `Event` has.
  for (const name in argument) if (name !== "timeoutMs" && name !== "signal") others.push(name);
  if (others.length === 0) return optionsAmong(argument);
  if (Object.keys(argument).some((name) => /^timeout/i.test(name))) {
    warnOnce("release, resign and commit ignore an argument that has other members than timeoutMs and signal");
  }
  return {};
}
