// Writes outside of transactions, which servers recognise if they are repeated (docs/internals/life-of-a-write.md).
// Invariant: all attempts of a write have the same id, and the same version from before the first.

import { admitWrites, type Written } from "./conflicts.js";
import { type Data, randomId, type Span, toBase64, toKey, toVersion, type Version } from "./data.js";
import {
  ConditionFailedError,
  InvalidArgumentError,
  NotANumberError,
  OutcomeUnknownError,
  OverflowError,
} from "./errors.js";
import type { Call, CallOptions, Gateways } from "./gateways.js";
import { type Limit, now, within } from "./waiting.js";

export interface ConditionOptions {
  /** The key must have this version. `undefined` is refused, because it would drop the condition. */
  ifVersion?: Version;
}

export interface Write extends Pick<Call<bigint>, "method" | "path" | "body"> {
  condition?: Record<string, string>;
  /** The member of the answer that the write returns. */
  result?: "version" | "value";
}

/** An older seen version is renewed before a write: a cache may keep versions for five seconds only. */
const SEEN_AGE_MS_MAX = 2000;
/** Servers refuse a write in these ways only after they have made sure that no attempt of it is ever applied. */
const FINAL_REFUSALS = [ConditionFailedError, NotANumberError, OverflowError];

export function conditionOf(options: ConditionOptions & { ifAbsent?: boolean | undefined }): Record<string, string> {
  if (!("ifVersion" in options)) return options.ifAbsent ? { "If-None-Match": "*" } : {};
  if (options.ifAbsent) throw new InvalidArgumentError("use either ifAbsent or ifVersion", "ifVersion");
  return { "If-Match": `"${toVersion(options.ifVersion, "ifVersion")}"` };
}

export class Writer {
  readonly #gateways: Gateways;
  /** The newest version that the cluster has returned, and when it was requested. */
  #seen = { version: 0n, at: Number.NEGATIVE_INFINITY };
  #renewal: Promise<unknown> | undefined;

  constructor(gateways: Gateways) {
    this.#gateways = gateways;
  }

  async write(keys: Data | Span, write: Write, options: CallOptions): Promise<bigint> {
    const limit = this.#gateways.limit(options);
    const written = (): Written[] => [typeof keys === "object" && "start" in keys ? keys : toBase64(toKey(keys))];
    await admitWrites(this.#gateways, written, limit);
    options.signal?.throwIfAborted();
    if (now() - this.#seen.at > SEEN_AGE_MS_MAX) await within(this.#renewSeen(limit), limit, "a gateway");
    const id = randomId();
    let seen: bigint | undefined;
    const headers = (): Record<string, string> => {
      // Chosen as late as possible, because the write may have waited for its turn.
      seen ??= this.#seen.version;
      return { ...write.condition, "Idempotency-Key": id, "Seen-Version": String(seen) };
    };
    const send = (until: Limit, isRepeated: boolean): Promise<bigint> => {
      const began = now();
      const read = async (response: Response): Promise<bigint> => {
        const answer = await response.json();
        this.#record(BigInt(String(answer.version)), began);
        return BigInt(answer[write.result ?? "version"]);
      };
      return this.#gateways.call({ ...write, headers, read, isRepeated, ifUnknown }, until);
    };
    const ifUnknown = async (cause: unknown): Promise<never> => {
      if (FINAL_REFUSALS.some((refusal) => cause instanceof refusal)) throw cause;
      throw new OutcomeUnknownError(cause, async (again) => send(this.#gateways.limit(again), true));
    };
    return send(limit, false);
  }

  #record(version: bigint, at: number): void {
    if (version > this.#seen.version) this.#seen = { version, at };
  }

  /** The id of a new transaction is a current version. It uses no resources on servers. */
  #renewSeen(limit: Limit): Promise<unknown> {
    const read = async (response: Response): Promise<void> =>
      this.#record(BigInt(String((await response.json()).id)), now());
    this.#renewal ??= this.#gateways
      .call({ method: "POST", path: "/transactions", read, isUrgent: true }, this.#gateways.sharedLimit(limit))
      .finally(() => {
        this.#renewal = undefined;
      });
    return this.#renewal;
  }
}
