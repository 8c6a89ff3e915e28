// The errors of this package, with their classes and codes.

import { type CallbackArgument, optionsAmong } from "./callbacks.js";
import type { CallOptions } from "./gateways.js";

/** A call failed. */
export class RangeDBError extends Error {
  override readonly name: string = "RangeDBError";
  /** If true, nothing was applied, and the call can be repeated after a pause. */
  readonly retryable: boolean = false;
  /** The kind of the error, as the REST interface names it: `condition_failed`, `write_conflict`, … */
  readonly code: string;

  constructor(code: string, message: string, options?: ErrorOptions) {
    super(message, options);
    this.code = code;
  }
}

/** The client or the server refuses the request as invalid. */
export class InvalidArgumentError extends RangeDBError {
  override readonly name = "InvalidArgumentError";
  /** The invalid part, if it is known. */
  readonly field: string | undefined;

  constructor(message: string, field?: string) {
    super("invalid_request", message);
    this.field = field;
  }
}

/** A key or value was read as text, but is not UTF-8. */
export class NotTextError extends RangeDBError {
  override readonly name = "NotTextError";
}

/** The credentials are missing, invalid or expired. */
export class NotAuthenticatedError extends RangeDBError {
  override readonly name = "NotAuthenticatedError";
}

/** The caller has no permission. Keys that start with `_/` are reserved for the system. */
export class PermissionDeniedError extends RangeDBError {
  override readonly name = "PermissionDeniedError";
}

/** The server does not support this call, or is no RangeDB gateway. */
export class NotSupportedError extends RangeDBError {
  override readonly name = "NotSupportedError";
}

/** The condition of a write does not hold. Nothing was applied. */
export class ConditionFailedError extends RangeDBError {
  override readonly name = "ConditionFailedError";
  /** The current version of the key; `undefined` if it does not exist. */
  readonly version: bigint | undefined;
  /** The position of the condition among those of a batch; otherwise 0. */
  readonly index: number;

  constructor(version: bigint | undefined, index = 0) {
    const state = version === undefined ? "does not exist" : `has version ${version}`;
    super("condition_failed", `the condition of the write does not hold: the key ${state}`);
    this.version = version;
    this.index = index;
  }
}

/** The key of an increment has a value that is no decimal integer of 64 bits. Nothing was applied. */
export class NotANumberError extends RangeDBError {
  override readonly name = "NotANumberError";
}

/** The sum of an increment exceeds 64 bits. Nothing was applied. */
export class OverflowError extends RangeDBError {
  override readonly name = "OverflowError";
}

/** A concurrent transaction conflicts with this one. Nothing was applied. */
export class ConflictError extends RangeDBError {
  override readonly name = "ConflictError";
  override readonly retryable = true;
}

/** No gateway, or no leader of the range, answered in time. Nothing was applied. */
export class UnavailableError extends RangeDBError {
  override readonly name: string = "UnavailableError";
  override readonly retryable = true;
}

/** A queue or the memory of a server is full, or the caller's rate limit is used up (`quota_exceeded`). */
export class OverloadedError extends UnavailableError {
  override readonly name = "OverloadedError";
  /** The pause that the server requests before the next call. */
  readonly retryAfterMs: number;

  constructor(code: string, message: string, retryAfterMs: number) {
    super(code, message);
    this.retryAfterMs = retryAfterMs;
  }
}

/** The disks of the cluster are full, or the key space of a key (`keyspace_full`). Nothing was applied. */
export class StorageFullError extends RangeDBError {
  override readonly name = "StorageFullError";
}

/**
 * The keys are a standby's copy of another cluster, or the call deletes a range of keys that are replicated both ways.
 * Nothing was applied.
 */
export class ReadOnlyError extends RangeDBError {
  override readonly name = "ReadOnlyError";
}

/** A version is no longer kept. To miss nothing, begin a watch without a version, and then read the keys again. */
export class VersionTooOldError extends RangeDBError {
  override readonly name = "VersionTooOldError";
  /** The oldest version that can be read, or after which a watch can begin. */
  readonly oldestVersion: bigint;

  constructor(message: string, oldestVersion: bigint) {
    super("version_too_old", message);
    this.oldestVersion = oldestVersion;
  }
}

/** A write may have been applied, or may still be. Calling the method again could apply it twice; `resolve` cannot. */
export class OutcomeUnknownError<Result = unknown> extends RangeDBError {
  override readonly name = "OutcomeUnknownError";
  readonly #repeat: (options: CallOptions) => Promise<Result>;

  constructor(cause: unknown, repeat: (options: CallOptions) => Promise<Result>) {
    const reason = cause instanceof Error ? ` (${cause.message})` : "";
    super("outcome_unknown", `the write may have been applied${reason}; resolve() completes it once`, { cause });
    this.#repeat = repeat;
  }

  /** Sends the same write again. It is applied once in all, and has the result of the original call. */
  resolve(options?: CallOptions): Promise<Result>;
  /** As a callback, it ignores its argument. */
  resolve(ignored?: CallbackArgument): Promise<Result>;
  resolve(argument?: unknown): Promise<Result> {
    return this.#repeat(optionsAmong(argument));
  }
}

/** The lock was released, or its time is over. Nothing was applied. */
export class LockLostError extends RangeDBError {
  override readonly name = "LockLostError";
}

/** Another holder had the lock until the timeout. */
export class LockTimeoutError extends RangeDBError {
  override readonly name = "LockTimeoutError";
  override readonly retryable = true;
}
