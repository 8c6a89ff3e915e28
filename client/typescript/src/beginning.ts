// Begins a transaction with its first read, which saves a round trip.
// Invariant: a run of a transaction uses one token, however many of its reads start at once.

import { InvalidArgumentError } from "./errors.js";
import type { Gateways, StepOptions } from "./gateways.js";
import { membersOf, type Read, type ReadOptions } from "./reads.js";
import type { Begun, Operation } from "./sharing.js";
import type { Isolation } from "./transact.js";

/** The body of `POST /transactions`. */
export interface BeginJson {
  isolation: Isolation;
  timeout_ms?: number;
  /** The newest one of the transaction's conflicts. */
  retry_token?: string | undefined;
}

export class Beginning {
  readonly #gateways: Gateways;
  readonly #request: BeginJson;
  /** While a call asks for the token. */
  #pending: PromiseWithResolvers<undefined> | undefined;
  begun: Begun | undefined;
  /** Those of all reads. Once the transaction has begun, they name its snapshot. */
  options: ReadOptions & StepOptions;

  constructor(gateways: Gateways, request: BeginJson, options: StepOptions, begun?: Begun) {
    this.#gateways = gateways;
    this.#request = request;
    this.options = options;
    if (begun) this.#accept(begun);
  }

  get isolation(): Isolation {
    return this.#request.isolation;
  }

  /** While a call asks for the token: fulfilled when the transaction has begun, or rejected with that call's error. */
  get pending(): Promise<undefined> | undefined {
    return this.begun ? undefined : this.#pending?.promise;
  }

  /** Begins the transaction, unless it has. */
  async require(): Promise<Begun> {
    if (!this.begun) await this.carry(undefined);
    return this.begun as Begun;
  }

  /**
   * Begins the transaction, if possible with this read, and then returns its result. After `undefined` the transaction has
   * begun, and the caller reads with `options`.
   */
  async carry<Result>(read: Read<Result> | undefined): Promise<Result | undefined> {
    if (this.begun) return undefined;
    if (this.#pending) return this.#pending.promise;
    const pending = Promise.withResolvers<undefined>();
    this.#pending = pending;
    try {
      const limit = this.#gateways.limit(this.options);
      const result = read && (await this.#gateways.call({ operation: this.#operationOf(read), begins: this }, limit));
      if (!this.begun) this.#accept(await this.#begin(this.#request));
      return result;
    } catch (error) {
      // No other read may be waiting.
      pending.promise.catch(() => {});
      pending.reject(error);
      throw error;
    } finally {
      this.#pending = undefined;
    }
  }

  #accept(begun: Begun): void {
    this.begun = begun;
    if (this.isolation !== "read_committed") this.options = { ...this.options, at: begun.id };
    this.#pending?.resolve(undefined);
  }

  /** If the transaction has begun and its read has failed, further attempts only read. */
  #operationOf<Result>(read: Read<Result>): Operation<Result> {
    const begin = (): string => (this.begun ? "" : `"begin":${JSON.stringify(this.#request)},`);
    const members = (): string => begin() + membersOf(read, this.options);
    return { members, read: read.result, onBegun: (begun) => this.#accept(begun) };
  }

  async #begin(request: BeginJson): Promise<Begun> {
    const body = JSON.stringify(request);
    const operation: Operation<Begun> = { members: () => `"begin":${body}`, read: ({ begun }) => begun as Begun };
    try {
      const limit = this.#gateways.limit(this.options);
      return await this.#gateways.call({ method: "POST", path: "/transactions", body, operation, begins: this }, limit);
    } catch (error) {
      // A gateway of 0.4.0 refuses the member, which one of a later release has given during an upgrade.
      if (!(request.retry_token && error instanceof InvalidArgumentError)) throw error;
      return this.#begin({ ...request, retry_token: undefined });
    }
  }
}
