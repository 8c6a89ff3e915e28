// Writes outside of transactions, which servers recognise if they are repeated (docs/internals/life-of-a-write.md).
// Invariant: all attempts of a write have the same id, and the same version from before the first.

import { admitWrites, type Written } from "./conflicts.js";
import { bytesOf, type Data, memberOf, randomId, type Span, toBase64, toVersion, type Version } from "./data.js";
import {
  ConditionFailedError,
  InvalidArgumentError,
  NotANumberError,
  OutcomeUnknownError,
  OverflowError,
} from "./errors.js";
import type { Call, CallOptions, Gateways } from "./gateways.js";
import { OPERATION_LENGTH_MAX, type Operation, type ResultJson } from "./sharing.js";
import { type Answer, jsonOf } from "./transport.js";
import { type Limit, now } from "./waiting.js";

export interface ConditionOptions {
  /** The key must have this version. `undefined` is refused, because it would drop the condition. */
  ifVersion?: Version;
}

export interface Write extends Pick<Call<bigint>, "method" | "path"> {
  /** The name of its operation in a list, if it has one. */
  name?: "put" | "delete" | "increment";
  value?: Data;
  by?: bigint;
  ttlMs?: number | undefined;
  /** The version that the key must have, or `null` if it must not exist. */
  condition?: bigint | null | undefined;
}

/** An older seen version is renewed before a write: a cache may keep versions for five seconds only. */
const SEEN_AGE_MS_MAX = 2000;
/** Servers refuse a write in these ways only after they have made sure that no attempt of it is ever applied. */
const FINAL_REFUSALS = [ConditionFailedError, NotANumberError, OverflowError];

export function conditionOf(options: ConditionOptions & { ifAbsent?: boolean | undefined }): Write["condition"] {
  if (!("ifVersion" in options)) return options.ifAbsent ? null : undefined;
  if (options.ifAbsent) throw new InvalidArgumentError("use either ifAbsent or ifVersion", "ifVersion");
  return toVersion(options.ifVersion, "ifVersion");
}

function headersOf({ condition }: Write, id: string, seen: string): Record<string, string> {
  const headers: Record<string, string> = { "Idempotency-Key": id, "Seen-Version": seen };
  if (condition === null) headers["If-None-Match"] = "*";
  if (condition) headers["If-Match"] = `"${condition}"`;
  return headers;
}

/** Those of its operation, beside its id. */
function membersOf(key: Data, { value, by, ttlMs, condition }: Write): string {
  let members = memberOf("key", key);
  if (value !== undefined) members += `,${memberOf("value", value)}`;
  if (by !== undefined) members += `,"by":${by}`;
  if (ttlMs !== undefined) members += `,"ttl_ms":${ttlMs}`;
  if (condition !== undefined) members += condition === null ? ',"if_absent":true' : `,"if_version":"${condition}"`;
  return members;
}

export class Writer {
  readonly #gateways: Gateways;
  /** The newest version that the cluster has returned, and when it was requested. */
  #seen = { version: 0n, text: "", at: Number.NEGATIVE_INFINITY };
  #renewal: Promise<unknown> | undefined;

  constructor(gateways: Gateways) {
    this.#gateways = gateways;
  }

  /** A key must have been checked. */
  async write(keys: Data | Span, write: Write, options: CallOptions): Promise<bigint> {
    const gateways = this.#gateways;
    const limit = gateways.limit(options);
    const isSpan = typeof keys === "object" && "start" in keys;
    const admitted = admitWrites(gateways, (): Written[] => [isSpan ? keys : toBase64(bytesOf(keys))], limit);
    if (admitted) await admitted;
    options.signal?.throwIfAborted();
    let began = now();
    if (began - this.#seen.at > SEEN_AGE_MS_MAX) await gateways.waitFor(this.#renewSeen(limit), limit, "a gateway");
    // Pages without TLS lack it.
    const id = crypto.randomUUID?.() ?? randomId();
    let seen: string | undefined;
    const beginAttempt = (): string => {
      began = now();
      // Chosen as late as possible, because the write may have waited for its turn.
      seen ??= this.#seen.text;
      return seen;
    };
    const resultOf = (json: Pick<ResultJson, "version" | "value">): bigint => {
      const version = this.#record(json.version, began);
      return write.name === "increment" ? BigInt(json.value) : version;
    };
    const { method, path, name, value } = write;
    let operation: Operation<bigint> | undefined;
    if (name && !isSpan && (value?.length ?? 0) <= OPERATION_LENGTH_MAX) {
      // A first attempt needs no search for earlier ones. But its refusal would not exclude a copy that arrives later.
      const first = write.condition === undefined && gateways.sendsOnce ? ',"first_attempt":true' : "";
      const idOf = (): string => `"id":{"key":"${id}","seen_version":"${beginAttempt()}"${first}}`;
      operation = { members: () => `"${name}":{${membersOf(keys, write)},${idOf()}}`, read: resultOf };
    }
    const body = value === undefined ? undefined : () => bytesOf(value);
    const headers = (): Record<string, string> => headersOf(write, id, beginAttempt());
    const read = async (answer: Answer): Promise<bigint> => resultOf(await jsonOf(answer));
    const send = (until: Limit, isRepeated: boolean): Promise<bigint> =>
      gateways.call({ method, path, operation, headers, body, read, isRepeated, ifUnknown }, until);
    const ifUnknown = async (cause: unknown): Promise<never> => {
      if (FINAL_REFUSALS.some((refusal) => cause instanceof refusal)) throw cause;
      throw new OutcomeUnknownError(cause, async (again) => send(gateways.limit(again), true));
    };
    return await send(limit, false);
  }

  #record(text: string, at: number): bigint {
    const version = BigInt(String(text));
    if (version > this.#seen.version) this.#seen = { version, text, at };
    return version;
  }

  /** The id of a new transaction is a current version. It uses no resources on servers. */
  #renewSeen(limit: Limit): Promise<unknown> {
    const read = async (answer: Answer): Promise<bigint> =>
      this.#record((await jsonOf<{ id: string }>(answer)).id, now());
    this.#renewal ??= this.#gateways
      .call({ method: "POST", path: "/transactions", read, isUrgent: true }, this.#gateways.sharedLimit(limit))
      .finally(() => {
        this.#renewal = undefined;
      });
    return this.#renewal;
  }
}
