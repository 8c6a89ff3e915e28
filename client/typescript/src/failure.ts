// Classifies failed attempts: the error for each problem document (docs/reference/rest.md), and whether a write may
// have been applied.

import {
  ConditionFailedError,
  ConflictError,
  InvalidArgumentError,
  NotANumberError,
  NotAuthenticatedError,
  NotSupportedError,
  OverflowError,
  OverloadedError,
  PermissionDeniedError,
  RangeDBError,
  ReadOnlyError,
  StorageFullError,
  UnavailableError,
  VersionTooOldError,
} from "./errors.js";
import type { Answer } from "./transport.js";

/** An error as the gateway sends it. */
export interface Problem {
  code: string;
  detail: string;
  retry: "safe" | "never" | "outcome_unknown";
  field?: string;
  current_version?: string;
  oldest_version?: string;
  retry_after_ms?: number;
  retry_token?: string;
}

export interface Failure {
  error: RangeDBError;
  /** Another attempt would fail again. */
  final?: boolean;
  /** If the call is a write, it may have been applied. */
  maybeApplied?: boolean;
  /** As far as is known, no connection could be opened. */
  unreachable?: boolean;
}

export type Outcome<Result> = { result: Result } | Failure;

/** Thrown by the reader of an answer that began with status 200 and ended with an error. */
export class FailedAnswer extends Error {
  readonly failure: Failure;

  constructor(failure: Failure) {
    super(failure.error.message);
    this.failure = failure;
  }
}

const CLASSES: Record<string, typeof RangeDBError | undefined> = {
  not_authenticated: NotAuthenticatedError,
  unauthenticated: NotAuthenticatedError,
  permission_denied: PermissionDeniedError,
  system_key_refused: PermissionDeniedError,
  foreign_origin: PermissionDeniedError,
  foreign_host: PermissionDeniedError,
  not_implemented: NotSupportedError,
  not_a_number: NotANumberError,
  overflow: OverflowError,
  storage_full: StorageFullError,
  keyspace_full: StorageFullError,
  read_only: ReadOnlyError,
  write_conflict: ConflictError,
  key_locked: ConflictError,
  deadlock: ConflictError,
  transaction_aborted: ConflictError,
  transaction_expired: ConflictError,
};

/** The setting of nginx behind each status for a request that is too large. A key is a part of the URL. */
const PROXY_LIMITS: Record<number, string | undefined> = {
  413: "client_max_body_size",
  414: "large_client_header_buffers",
};

/** The codes of Node for failures before the first byte of a request. Browsers name no cause. */
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT", "CERT_HAS_EXPIRED"];
/** Those for a connection that was open. */
const BROKEN = ["ECONNRESET", "EPIPE", "UND_ERR_SOCKET"];

function errorOf(problem: Problem): RangeDBError {
  const { code, detail } = problem;
  switch (code) {
    case "invalid_request":
    case "too_large":
      return new InvalidArgumentError(detail, problem.field);
    case "condition_failed":
    case "not_found":
      return new ConditionFailedError(problem.current_version ? BigInt(problem.current_version) : undefined);
    case "overloaded":
    case "quota_exceeded":
      return new OverloadedError(code, detail, problem.retry_after_ms ?? 0);
    case "version_too_old":
      return new VersionTooOldError(detail, BigInt(problem.oldest_version ?? 0));
    case "outcome_unknown":
      // Its detail is advice for callers without a client.
      return new UnavailableError("unavailable", "the gateway could not complete the request");
    default:
      return new (CLASSES[code] ?? (problem.retry === "never" ? RangeDBError : UnavailableError))(code, detail);
  }
}

/** What the gateway has said of each conflict. After a wait for its turn, a transaction runs again without a pause. */
export const conflictAdvice: WeakMap<ConflictError, { isQueued: boolean; retryToken: string | undefined }> =
  new WeakMap();

/** The errors that say that a request or its answer is too large. */
export const tooLarge: WeakSet<RangeDBError> = new WeakSet();

export function failureOfProblem(problem: Problem): Failure {
  const error = errorOf(problem);
  if (problem.code === "too_large") tooLarge.add(error);
  if (error instanceof ConflictError) {
    conflictAdvice.set(error, { isQueued: problem.retry_after_ms === 0, retryToken: problem.retry_token });
  }
  const maybeApplied = problem.retry === "outcome_unknown" || problem.code === "internal";
  return { error, maybeApplied, final: !(error instanceof UnavailableError) };
}

/** The failure of an answer whose status is not 200. It may be that of a proxy. */
export async function failureOfAnswer(answer: Answer, gateway: string): Promise<Failure> {
  const { status } = answer;
  const text = await answer.text();
  if (answer.header("content-type")?.startsWith("application/problem+json")) {
    const problem: Partial<Problem> = JSON.parse(text);
    if (problem.code && problem.retry) return failureOfProblem(problem as Problem);
  }
  const limit = PROXY_LIMITS[status];
  if (limit) {
    const cause = `a proxy refused the request as too large (HTTP ${status})`;
    const error = new InvalidArgumentError(`${cause}; raise its limit, which is ${limit} in nginx`, "proxy");
    return { error, final: true };
  }
  const message = `${gateway} answered with status ${status}`;
  if (status >= 500 || status === 408 || status === 429) {
    return { error: new UnavailableError("unavailable", message), maybeApplied: true };
  }
  const advice = "it is no RangeDB gateway, or one that does not have this call";
  return { error: new NotSupportedError("not_implemented", `${message}: ${advice}`), final: true };
}

/** The failure of an attempt that was ended before its answer. */
export function failureOfSilence(gateway: string, waitedMs: number): Failure {
  const error = new UnavailableError("unavailable", `no answer from ${gateway} within ${waitedMs} ms`);
  return { error, maybeApplied: true };
}

/** The failure of an exchange that threw. `answered`: the head of an answer had arrived. */
export function failureOfException(thrown: unknown, gateway: string, answered: boolean): Failure {
  if (thrown instanceof FailedAnswer) return thrown.failure;
  if (thrown instanceof SyntaxError) {
    const message = `${gateway} does not answer like a RangeDB gateway`;
    const error = new NotSupportedError("not_implemented", message, { cause: thrown });
    return { error, final: true, maybeApplied: true };
  }
  const cause = (thrown as { cause?: { code?: unknown; message?: string } } | undefined)?.cause;
  const code = String(cause?.code ?? "");
  const message = `no answer from ${gateway}: ${cause?.message || code || thrown}${adviceFor(code, answered)}`;
  const error = new UnavailableError("unavailable", message, { cause: thrown });
  return { error, maybeApplied: !NOT_CONNECTED.includes(code), unreachable: !answered && !BROKEN.includes(code) };
}

function adviceFor(code: string, answered: boolean): string {
  if (/CERT_IN_CHAIN|UNABLE_TO_(VERIFY|GET_ISSUER)/.test(code))
    return "; name the cluster's ca.crt in NODE_EXTRA_CA_CERTS, or copy it to certsDir";
  if (/ALERT_.*(CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR|ACCESS_DENIED)/.test(code))
    return "; check the certificate client.crt";
  if (/^HPE_|^ERR_SSL_/.test(code)) return "; use the gateway's HTTP port (8080), with https:// if it has certificates";
  return !answered && "location" in globalThis ? "; is this page among the gateway's cors_origins?" : "";
}
