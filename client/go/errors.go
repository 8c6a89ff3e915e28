package rangedb

// The errors of the package, and the classification of a failed attempt by the details of errors.proto.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"rangedb/internal/wire"
)

// The kinds of errors, for [errors.Is]. A write that fails with any error but [ErrOutcomeUnknown] was not applied.
// A call that has run out of time also matches [context.DeadlineExceeded], and a cancelled one [context.Canceled].
var (
	// ErrOutcomeUnknown means that a write may have been applied. See [OutcomeUnknownError].
	ErrOutcomeUnknown = errors.New("the outcome of the write is unknown")
	// ErrUnavailable means that no gateway or no leader answered in time. The call can be repeated.
	ErrUnavailable = errors.New("the database is unavailable")
	// ErrOverloaded is an [ErrUnavailable] because a queue of a server is full.
	ErrOverloaded = fmt.Errorf("%w: it is overloaded", ErrUnavailable)
	// ErrQuotaExceeded is an [ErrOverloaded] because the caller has used up its rate limit.
	ErrQuotaExceeded = fmt.Errorf("%w by this caller", ErrOverloaded)
	// ErrConflict means that other transactions kept the call from its keys until the deadline. It can be repeated.
	ErrConflict = errors.New("conflict with another transaction")
	// ErrConditionFailed means that the condition of a write does not hold. See [ConditionFailedError].
	ErrConditionFailed = errors.New("the condition of the write does not hold")
	// ErrInvalidArgument means that the client or a server refuses the call as it is.
	ErrInvalidArgument = errors.New("invalid argument")
	// ErrNotAuthenticated means that the API key, password or certificate is missing, invalid or expired.
	ErrNotAuthenticated = errors.New("not authenticated")
	// ErrPermissionDenied means that the caller lacks a permission, or that a key begins with "_/".
	ErrPermissionDenied = errors.New("permission denied")
	// ErrNotSupported means that the server does not have this call.
	ErrNotSupported = errors.New("not supported")
	// ErrStorageFull means that the disks of the cluster are full. Reads and deletions still work.
	ErrStorageFull = errors.New("the storage is full")
	// ErrKeyspaceFull means that a key space has reached its limit, and evicts nothing.
	ErrKeyspaceFull = errors.New("the key space is full")
	// ErrReadOnly means that the keys are a standby's copy of another cluster.
	ErrReadOnly = errors.New("the keys are read-only")
	// ErrVersionTooOld means that the changes after a version are no longer kept. See [Error.OldestVersion].
	ErrVersionTooOld = errors.New("the version is no longer kept")
	// ErrNotANumber means that an incremented value is not a signed 64-bit integer in decimal.
	ErrNotANumber = errors.New("the value is not a 64-bit integer in decimal")
	// ErrOverflow means that the sum of an increment does not fit into a signed 64-bit integer.
	ErrOverflow = errors.New("the sum does not fit into 64 bits")
	// ErrLocked means that another holder has the lock.
	ErrLocked = errors.New("another holder has the lock")
	// ErrLockLost means that the lock has expired or was released, and others may have held it since.
	ErrLockLost = errors.New("the lock is no longer held")
	// ErrTxDone means that a transaction was used after its function had returned.
	ErrTxDone = errors.New("the transaction has ended")
	// ErrClosed means that the client or the watch is closed.
	ErrClosed = errors.New("closed")
)

// Error is an error with its details, for [errors.As].
type Error struct {
	// Kind is one of the Err variables, or nil for an error that this client does not know.
	Kind    error
	Message string
	// Field is the invalid part of a request, if it is known.
	Field string
	// RetryAfter is the pause that an overloaded server asks for.
	RetryAfter time.Duration
	// OldestVersion is the oldest version after which a watch can begin, for [ErrVersionTooOld].
	OldestVersion uint64

	// The error of the context, or a typed error.
	cause error
	// A retry would fail again.
	final bool
	// If the attempt was a write, it may have been applied.
	maybeApplied bool
	// The cluster of a gateway that has refused the attempt for another one, and whether its server leads most ranges.
	cluster string
	leads   bool
	// After a conflict: what the next Begin carries, and whether the transaction has waited for its turn already.
	retryToken []byte
	queued     bool
}

func (e *Error) Error() string { return "rangedb: " + e.Message }

// Unwrap returns the kind and the cause.
func (e *Error) Unwrap() []error {
	var inner []error
	for _, err := range [...]error{e.Kind, e.cause} {
		if err != nil {
			inner = append(inner, err)
		}
	}
	return inner
}

// ConditionFailedError has the state of a key whose condition does not hold.
type ConditionFailedError struct {
	// Current may lack the TTL.
	Current Entry
	// Index is the position of the first such condition in a batch.
	Index int
}

func (e *ConditionFailedError) Error() string {
	if !e.Current.Found {
		return fmt.Sprintf("rangedb: %v: the key does not exist", ErrConditionFailed)
	}
	return fmt.Sprintf("rangedb: %v: the key has version %d", ErrConditionFailed, e.Current.Version)
}

// Unwrap returns [ErrConditionFailed].
func (e *ConditionFailedError) Unwrap() error { return ErrConditionFailed }

// OutcomeUnknownError is the error of a write that may have been applied, because its context has ended after it was
// sent, or the cluster could not be asked in time. Repeating the write may apply it twice: call Resolve instead.
type OutcomeUnknownError struct {
	reason  *Error
	resolve func(context.Context, budget) (uint64, *Error)
	client  *Client
}

func (e *OutcomeUnknownError) Error() string {
	return fmt.Sprintf("rangedb: %v: %s", ErrOutcomeUnknown, e.reason.Message)
}

// Is matches [ErrOutcomeUnknown], and the error of a context that has ended.
func (e *OutcomeUnknownError) Is(target error) bool {
	isOfContext := target == context.Canceled || target == context.DeadlineExceeded
	return target == ErrOutcomeUnknown || (isOfContext && target == e.reason.cause)
}

// Resolve returns the final outcome: the version of the write, or false if it was not applied and never will be. A
// DeleteRange that was not applied is applied by this call. After an error the outcome is still unknown.
func (e *OutcomeUnknownError) Resolve(ctx context.Context) (version uint64, applied bool, err error) {
	version, failed := e.resolve(ctx, e.client.budget(ctx))
	if failed != nil {
		return 0, false, &OutcomeUnknownError{failed, e.resolve, e.client}
	}
	return version, version != 0, nil
}

func refusal(kind error, format string, arguments ...any) *Error {
	return &Error{Kind: kind, Message: fmt.Sprintf(format, arguments...), final: true}
}

func invalid(field, format string, arguments ...any) *Error {
	failed := refusal(ErrInvalidArgument, format, arguments...)
	failed.Field = field
	return failed
}

func errClientClosed() *Error { return refusal(ErrClosed, "the client is closed") }

// lost is the failure of an attempt that was sent, and has no answer.
func lost(message string) *Error {
	return &Error{Kind: ErrUnavailable, Message: message, maybeApplied: true}
}

// ended returns the error of a call whose context or time has ended, with its last failure if it had one.
func ended(cause error, last *Error) *Error {
	if cause == context.Canceled {
		return &Error{Message: cause.Error(), cause: cause, final: true}
	}
	if last == nil {
		return &Error{Kind: ErrUnavailable, Message: cause.Error(), cause: cause}
	}
	failed := *last
	failed.cause = cause
	return &failed
}

// classify takes the error of a call that was sent.
func classify(err error, trailer metadata.MD) *Error {
	answer := status.Convert(err)
	var detail *wire.ErrorDetail
	for _, packed := range answer.Proto().GetDetails() {
		found := new(wire.ErrorDetail)
		if strings.HasSuffix(packed.GetTypeUrl(), "/rangedb.v1.ErrorDetail") && proto.Unmarshal(packed.GetValue(), found) == nil {
			detail = found
		}
	}
	failed := classifyStatus(answer.Code(), answer.Message(), detail)
	failed.queued = len(trailer["rangedb-queued"]) > 0
	if named := trailer[clusterMetadata]; len(named) > 0 && answer.Code() == codes.Unavailable {
		failed.cluster, failed.leads, failed.maybeApplied = named[0], len(trailer["rangedb-leads"]) > 0, false
	}
	return failed
}

func classifyStatus(code codes.Code, message string, detail *wire.ErrorDetail) *Error {
	failed := &Error{Message: message, final: true, retryToken: detail.GetRetryToken()}
	switch {
	case detail.GetRetry() == wire.RetryAdvice_RETRY_ADVICE_OUTCOME_UNKNOWN || detail.GetOutcomeUnknown() != nil:
		// The message is advice for callers without a client.
		failed.Kind, failed.Message = ErrUnavailable, "the cluster did not confirm the call in time"
		failed.final, failed.maybeApplied = false, true
	case describe(failed, detail):
	case detail.GetRetry() == wire.RetryAdvice_RETRY_ADVICE_SAFE:
		failed.Kind, failed.final = ErrUnavailable, false
	case code == codes.InvalidArgument || code == codes.OutOfRange:
		failed.Kind = ErrInvalidArgument
	case code == codes.PermissionDenied:
		failed.Kind = ErrPermissionDenied
	case code == codes.Unauthenticated:
		failed.Kind = ErrNotAuthenticated
	case code == codes.Unimplemented:
		failed.Kind, failed.Message = ErrNotSupported, "no gateway at this address has the call: "+message
	case detail != nil:
	// gRPC reports the HTTP status of a proxy only in its message.
	case strings.Contains(message, "413 (Request Entity Too Large)"):
		return invalid("proxy", "a proxy refused the request as too large (HTTP 413); raise its limit, which is client_max_body_size in nginx")
	default:
		// gRPC makes such errors itself if a connection breaks or a deadline passes.
		return lost(fmt.Sprintf("%v: %s", code, message))
	}
	return failed
}

// describe completes a final error by the kind of its detail. It returns false if it does not know the kind.
func describe(failed *Error, detail *wire.ErrorDetail) bool {
	switch kind := detail.GetKind().(type) {
	case *wire.ErrorDetail_InvalidRequest:
		failed.Kind, failed.Field = ErrInvalidArgument, kind.InvalidRequest.GetField()
	case *wire.ErrorDetail_ConditionFailed:
		it := kind.ConditionFailed
		failed.Kind = ErrConditionFailed
		failed.cause = &ConditionFailedError{Current: Entry{Found: it.GetFound(), Value: it.GetValue(), Version: it.GetVersion()}}
	case *wire.ErrorDetail_IncrementRefused:
		failed.Kind = ErrNotANumber
		if kind.IncrementRefused.GetReason() == wire.IncrementRefused_REASON_OVERFLOW {
			failed.Kind = ErrOverflow
		}
	case *wire.ErrorDetail_Overloaded:
		failed.Kind, failed.final = ErrOverloaded, false
		failed.RetryAfter = milliseconds(uint64(kind.Overloaded.GetRetryAfterMs()))
	case *wire.ErrorDetail_QuotaExceeded:
		failed.Kind, failed.final = ErrQuotaExceeded, false
		failed.RetryAfter = milliseconds(uint64(kind.QuotaExceeded.GetRetryAfterMs()))
	case *wire.ErrorDetail_RangeUnavailable, *wire.ErrorDetail_PlacementUnavailable, *wire.ErrorDetail_WatchTooSlow:
		failed.Kind, failed.final = ErrUnavailable, false
	case *wire.ErrorDetail_KeyLocked:
		failed.Kind, failed.final = ErrConflict, false
	case *wire.ErrorDetail_WriteConflict, *wire.ErrorDetail_TransactionAborted, *wire.ErrorDetail_TransactionExpired,
		*wire.ErrorDetail_Deadlock:
		failed.Kind = ErrConflict
	case *wire.ErrorDetail_TransactionCommitted:
		// An earlier copy of the Commit was applied, and CommitStatus confirms it.
		failed.Kind, failed.maybeApplied = ErrConflict, true
	case *wire.ErrorDetail_NotAuthenticated:
		failed.Kind = ErrNotAuthenticated
	case *wire.ErrorDetail_PermissionDenied, *wire.ErrorDetail_SystemKeyRefused:
		failed.Kind = ErrPermissionDenied
	case *wire.ErrorDetail_VersionTooOld:
		failed.Kind, failed.OldestVersion = ErrVersionTooOld, kind.VersionTooOld.GetOldestVersion()
	case *wire.ErrorDetail_StorageFull:
		failed.Kind = ErrStorageFull
	case *wire.ErrorDetail_KeyspaceFull:
		failed.Kind = ErrKeyspaceFull
	case *wire.ErrorDetail_ReadOnly:
		failed.Kind = ErrReadOnly
	case *wire.ErrorDetail_NotImplemented:
		failed.Kind = ErrNotSupported
	default:
		return false
	}
	return true
}

// endsStream tells whether a stream that has failed with this error must not be opened again.
func (e *Error) endsStream() bool { return e != nil && e.final && e.Kind != ErrNotAuthenticated }

// isTransient tells whether the same call may succeed later.
func isTransient(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrConflict)
}
