// Warns of a transaction that would lose every run: its function writes its keys through the client, or it reads the key
// that a lock renews.

import type { Span } from "./data.js";
import type { Gateways } from "./gateways.js";
import type { TransactionRun } from "./transaction.js";
import { warnOnce } from "./warnings.js";

/** A key in base64, or a span. */
type Written = string | Span;

/** One call of the function of `transact`. */
interface Run {
  gateways: Gateways;
  /** Absent after the call, which timers and sockets that were created in it may outlive. */
  conflictsWith: ((write: Written) => boolean) | undefined;
  /** What the function has written outside the transaction, which may use these keys later. */
  outsideWrites: Written[];
}

/** Node's `AsyncLocalStorage`. */
interface RunStorage {
  getStore(): Run[] | undefined;
  run<Result>(runs: Run[], call: () => Result): Result;
}

/** Further writes of a run are compared only with the keys that the transaction has used before them. */
const OUTSIDE_WRITES_MAX = 1000;

/** The runs that have called the present code. Browsers cannot tell them from concurrent ones, and do not warn. */
let enclosing: RunStorage | undefined;
let loading: Promise<void> | undefined;

async function loadStorage(): Promise<void> {
  if (!(globalThis as { process?: { versions?: { node?: string } } }).process?.versions?.node) return;
  // Bundlers must not look for the module.
  const module = "node:async_hooks";
  enclosing = new (await import(/* webpackIgnore: true */ /* @vite-ignore */ module)).AsyncLocalStorage();
}

function openRuns(): Run[] {
  return enclosing?.getStore()?.filter((run) => run.conflictsWith) ?? [];
}

function check({ conflictsWith }: Run, writes: Written[]): void {
  if (!conflictsWith || !writes.some(conflictsWith)) return;
  warnOnce(
    "a transaction conflicts with itself: its function writes one of its keys through the client, and every run " +
      "repeats that write; write through `txn`, and pass `txn` to helpers",
  );
}

/** Calls the function of a transaction, and checks its writes through the client. */
export async function observe<Result>(
  gateways: Gateways,
  conflictsWith: (write: Written) => boolean,
  call: () => Result | Promise<Result>,
): Promise<Result> {
  // Without the module, only the warning is missing.
  loading ??= loadStorage().catch(() => {});
  await loading;
  const run: Run = { gateways, conflictsWith, outsideWrites: [] };
  try {
    return await (enclosing ? enclosing.run([...openRuns(), run], call) : call());
  } finally {
    check(run, run.outsideWrites.splice(0));
    run.conflictsWith = undefined;
  }
}

/** Call it before a write is sent. Another client may belong to another cluster, and is ignored. */
export function checkOutsideWrites(gateways: Gateways, written: () => Written[]): void {
  for (const run of openRuns()) {
    if (run.gateways !== gateways) continue;
    const writes = written();
    run.outsideWrites.push(...writes.slice(0, OUTSIDE_WRITES_MAX - run.outsideWrites.length));
    check(run, writes);
  }
}

/** Call it after a conflict of a serializable run. */
export function checkLoss(transaction: TransactionRun | undefined): void {
  if (!transaction?.hasReadLease()) return;
  warnOnce(
    "a transaction has read the key NAME/.lock/lease of a lock, and conflicts with each renewal; name the lock " +
      "outside the prefix that is read, for example below `locks/`",
  );
}
