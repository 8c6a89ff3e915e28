// The two keys of a lock (docs/develop/locks.md), and the requests that acquire, renew and release it.
// Invariant: each request can be repeated blindly, so none has an unknown outcome.

import { append, type Data, pathOf, randomId, toBase64, toKey, toText } from "./data.js";
import type { EntryJson } from "./entry.js";
import { ConditionFailedError, UnavailableError } from "./errors.js";
import { type Gateways, readVersion } from "./gateways.js";
import { getCall } from "./reads.js";
import { type Limit, now } from "./waiting.js";

/** A lock counts as lost this share of its time to live early, because the cluster's clocks may be off. */
export const CLOCK_MARGIN = 0.1;

export interface LockKeys {
  /** The name in messages. */
  label: string;
  prefix: Uint8Array;
  /** Has the holder's value and the time to live. */
  lease: Uint8Array;
  /** Has the holder's id. It is written only at the acquisition, so its version is the fencing token. */
  token: Uint8Array;
}

/** A lease that the caller holds. */
export interface Grant {
  token: bigint;
  leaseVersion: bigint;
  /** On the clock of `now`. It is counted from before the request, so the lease never ends earlier. */
  validUntil: number;
}

/** What the line adds to an attempt. The keys are in base64. */
export interface Standing {
  /** The attempt fails while one of these keys exists. */
  yieldsTo: string[];
  /** The acquisition deletes these keys. */
  removes: string[];
}

interface ConditionalJson {
  succeeded: boolean;
  version: string;
  current: (EntryJson | null)[];
  values: (EntryJson | null)[];
}

export function lockKeysOf(name: Data): LockKeys {
  const bytes = toKey(name, "name");
  const prefix = append(bytes, "/.lock/");
  const [lease, token] = [toKey(append(prefix, "lease"), "name"), toKey(append(prefix, "token"), "name")];
  return { label: JSON.stringify(toText(bytes) ?? toBase64(bytes)), prefix, lease, token };
}

/** One caller's claim to a lock. */
export class Lease {
  readonly gateways: Gateways;
  readonly keys: LockKeys;
  readonly ttlMs: number;
  readonly #id = randomId();

  constructor(gateways: Gateways, keys: LockKeys, ttlMs: number) {
    this.gateways = gateways;
    this.keys = keys;
    this.ttlMs = ttlMs;
  }

  /** Returns the grant, or the version at which the lock had another holder or was left to a waiter. */
  async acquire(value: Uint8Array, limit: Limit, { yieldsTo, removes }: Standing): Promise<Grant | string> {
    const [lease, token] = [{ key_base64: toBase64(this.keys.lease) }, { key_base64: toBase64(this.keys.token) }];
    const absent = [lease.key_base64, ...yieldsTo].map((key_base64) => ({ key_base64, exists: false }));
    const writes = [
      { op: "put", ...lease, value_base64: toBase64(value), ttl_ms: this.ttlMs },
      { op: "put", ...token, value: this.#id },
      ...removes.map((key_base64) => ({ op: "delete", key_base64 })),
    ];
    const answer = await this.#conditional(absent, writes, [{ op: "get", ...token }], limit, false);
    const { succeeded, version, current, values, sent } = answer;
    const leftMs = succeeded ? this.ttlMs : (current[0]?.expires_in_ms ?? this.ttlMs);
    // With this id, an earlier attempt was applied, and its answer was lost.
    if (!succeeded && !(current[0] && values[0]?.value === this.#id)) return version;
    const validUntil = sent + leftMs - this.ttlMs * CLOCK_MARGIN;
    if (now() >= validUntil) {
      throw new UnavailableError("unavailable", `the lock ${this.keys.label} expired before the answer arrived`);
    }
    return {
      token: BigInt(succeeded ? version : String(values[0]?.version)),
      leaseVersion: BigInt(succeeded ? version : String(current[0]?.version)),
      validUntil,
    };
  }

  /** Returns the next grant, or `undefined` if the lock is gone. */
  async renew(grant: Grant, limit: Limit): Promise<Grant | undefined> {
    const sent = now();
    const path = pathOf("/keys", this.keys.lease, { ttl: `${this.ttlMs}ms` });
    const headers = (): Record<string, string> => ({ "If-Match": `"${grant.leaseVersion}"` });
    try {
      const leaseVersion = await this.gateways.call(
        { method: "PATCH", path, headers, read: readVersion, isUrgent: true },
        limit,
      );
      return { ...grant, leaseVersion, validUntil: sent + this.ttlMs * (1 - CLOCK_MARGIN) };
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
    }
    // An earlier renewal may have been applied. The token is read last: if it is unchanged, the lease was this caller's.
    const lease = await this.gateways.call(
      { ...getCall(this.keys.lease, {}), operation: undefined, isUrgent: true },
      limit,
    );
    const token = await this.gateways.call(
      { ...getCall(this.keys.token, {}), operation: undefined, isUrgent: true },
      limit,
    );
    return lease && token?.version === grant.token ? { ...grant, leaseVersion: lease.version } : undefined;
  }

  /** Deletes the keys, if they are still this caller's. Returns false if they certainly were not. */
  async release(limit: Limit): Promise<boolean> {
    const deletes = [this.keys.lease, this.keys.token].map((key) => ({ op: "delete", key_base64: toBase64(key) }));
    const isOwn = { key_base64: toBase64(this.keys.token), value: this.#id };
    const { succeeded, attempts } = await this.#conditional([isOwn], deletes, [], limit, true);
    // An earlier attempt may have deleted them.
    return succeeded || attempts > 1;
  }

  /** Also returns the number of attempts, and when the last one was sent. */
  async #conditional(conditions: object[], operations: object[], otherwise: object[], limit: Limit, isUrgent: boolean) {
    // biome-ignore lint/suspicious/noThenProperty: a member of the request, which is serialised at once
    const body = JSON.stringify({ conditions, then: operations, otherwise });
    let [attempts, sent] = [0, now()];
    const headers = (): Record<string, string> => {
      [attempts, sent] = [attempts + 1, now()];
      return {};
    };
    const call = { method: "POST", path: "/batch", body, headers, isUrgent } as const;
    return { ...(await this.gateways.call<ConditionalJson>(call, limit)), attempts, sent };
  }
}
