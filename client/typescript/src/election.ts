// Elections, and observing their leader. An election is a lock with a value.

import { type LockOptions, waitForLock } from "./acquire.js";
import { append, checkOptions, compare, contains, type Data, toSpan, toValue } from "./data.js";
import { type Entry, record, type WithValue } from "./entry.js";
import { RangeDBError } from "./errors.js";
import { CALL_OPTIONS, type CallOptions, type Gateways } from "./gateways.js";
import type { LockKeys } from "./lease.js";
import type { Leadership } from "./lock.js";
import { versionedEntries } from "./reads.js";
import { pause } from "./waiting.js";
import { ResumingWatch } from "./watch.js";

/** The value with which the leader has campaigned, and its fencing token. */
export interface Leader extends WithValue {
  readonly token: bigint;
}

export interface Election {
  /** Waits until the caller leads. Others see `value`, for example its address. */
  campaign(value: Data, options?: Omit<LockOptions, "value">): Promise<Leadership>;
  /** The current leader, if there is one. */
  leader(options?: CallOptions): Promise<Leader | undefined>;
  /** The current leader, and then each later one; `undefined` while there is none. Short terms may be skipped. */
  observe(options?: CallOptions): AsyncIterableIterator<Leader | undefined>;
}

const RETRY_PAUSE_MS = 200;

export function electionOf(gateways: Gateways, keys: LockKeys): Election {
  async function campaign(value: Data, options: Omit<LockOptions, "value"> = {}): Promise<Leadership> {
    checkOptions(options, ["ttlMs", ...CALL_OPTIONS]);
    return waitForLock(gateways, keys, { ...options, value: toValue(value) });
  }

  async function leader(options: CallOptions = {}): Promise<Leader | undefined> {
    checkOptions(options, CALL_OPTIONS);
    const entries = await versionedEntries(gateways, toSpan({ prefix: keys.prefix }), options).toArray();
    const find = (key: Uint8Array): Entry | undefined => entries.find((entry) => compare(entry.keyBytes, key) === 0);
    const [lease, token] = [find(keys.lease), find(keys.token)];
    return lease && token && record<Leader>({ value: lease.valueBytes }, { token: token.version });
  }

  /** Waits for the cluster without a limit, as the watch does. */
  async function leaderAfterChange(options: CallOptions): Promise<Leader | undefined> {
    for (;;) {
      try {
        return await leader(options);
      } catch (error) {
        if (!(error instanceof RangeDBError && error.retryable)) throw error;
        await pause(RETRY_PAUSE_MS, [options.signal, gateways.closed]);
      }
    }
  }

  async function* observe(options: CallOptions = {}): AsyncGenerator<Leader | undefined> {
    checkOptions(options, CALL_OPTIONS);
    const line = toSpan({ prefix: append(keys.lease, "/") });
    const watch = await ResumingWatch.open(gateways, { ...options, prefix: keys.prefix, keysOnly: true });
    try {
      let last = await leader(options);
      yield last;
      for await (const change of watch) {
        const isRenewal = change.kind === "put" && compare(change.keyBytes, keys.lease) === 0;
        const isOfLine = change.kind !== "delete_range" && contains(line, change.keyBytes);
        const current = isRenewal || isOfLine ? last : await leaderAfterChange(options);
        if (current?.token === last?.token) continue;
        last = current;
        yield current;
      }
    } finally {
      watch.close();
    }
  }

  return { campaign, leader, observe };
}
