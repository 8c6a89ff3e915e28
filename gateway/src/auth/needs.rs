//! The permission that each request needs.
//!
//! Every message that a client can send has a rule. A test walks all services and refuses calls without a rule. Rules
//! for spans demand the whole span.

use super::Caller;
use super::caller::check_not_reserved;
use bytes::Bytes;
use rangedb_auth::{Action, Identity};
use rangedb_gateway_core::admission::request_units;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::*;

/// A request that needs a permission.
pub trait Protected: prost::Name {
    /// Checks that the caller may do all that the request asks for.
    fn check(&self, caller: &Caller) -> Result<(), Failure>;

    /// What the request costs of its caller's rate limit.
    fn units(&self) -> u32 {
        1
    }
}

fn units_of_write(bytes: usize) -> u32 {
    request_units(1, bytes, true)
}

fn units_of_writes(writes: &[TransactionWrite]) -> u32 {
    let bytes = |write: &TransactionWrite| match &write.write_op {
        Some(transaction_write::WriteOp::Put(value)) => write.key.len() + value.len(),
        Some(transaction_write::WriteOp::DeleteRange(span)) => write.key.len() + span.end.len(),
        _ => write.key.len(),
    };
    request_units(writes.len(), writes.iter().map(bytes).sum(), true)
}

fn check_keys(caller: &Caller, action: Action, keys: &[Bytes]) -> Result<(), Failure> {
    keys.iter().try_for_each(|key| caller.may(action, key))
}

/// A span that a request gives by its bounds must not begin among the reserved keys.
fn check_bounds(caller: &Caller, action: Action, start: &[u8], end: &[u8]) -> Result<(), Failure> {
    caller.may_in_span(action, start, end)?;
    check_not_reserved(start)
}

fn check_writes(caller: &Caller, writes: &[TransactionWrite]) -> Result<(), Failure> {
    writes.iter().try_for_each(|write| check_write(caller, write))
}

fn check_write(caller: &Caller, write: &TransactionWrite) -> Result<(), Failure> {
    match &write.write_op {
        Some(transaction_write::WriteOp::DeleteRange(span)) => {
            check_bounds(caller, Action::Write, &write.key, &span.end)
        }
        _ => caller.may(Action::Write, &write.key),
    }
}

/// Gives requests their check and their units. These are written as closures, but become the bodies of the methods.
macro_rules! needs {
    ($($($message:ident),+ => |$checked:pat_param, $caller:pat_param| $check:expr,
        |$charged:pat_param| $units:expr;)*) => {$($(
        impl Protected for $message {
            fn check(&self, caller: &Caller) -> Result<(), Failure> {
                let ($checked, $caller) = (self, caller);
                $check
            }

            fn units(&self) -> u32 {
                let $charged = self;
                $units
            }
        }
    )+)*};
}

needs! {
    GetRequest => |get, caller| caller.may(Action::Read, &get.key), |_| 1;
    BatchGetRequest => |get, caller| check_keys(caller, Action::Read, &get.keys),
        |get| request_units(get.keys.len(), 0, false);
    PutRequest => |put, caller| caller.may(Action::Write, &put.key),
        |put| units_of_write(put.key.len() + put.value.len());
    // The answer to an increment tells the value, and the permission to write includes that to read.
    DeleteRequest, IncrementRequest => |write, caller| caller.may(Action::Write, &write.key),
        |write| units_of_write(write.key.len());
    RangeRequest, WatchRequest => |read, caller| check_bounds(caller, Action::Read, &read.start, &read.end),
        |_| 1;
    DeleteRangeRequest => |delete, caller| check_bounds(caller, Action::Write, &delete.start, &delete.end),
        |_| units_of_write(0);
    // A lock that Acquire takes without a write needs the same permission, because it stops other writers.
    BatchRequest, AcquireRequest => |batch, caller| check_writes(caller, &batch.writes),
        |batch| units_of_writes(&batch.writes);
    // Its answer tells about the write, and it can prevent one.
    CommitStatusRequest => |status, caller| caller.may_even_if_closed(Action::Write, &status.key), |_| 1;
    // Its answer leaves out the keys that the caller may not read.
    LocateRequest => |_, _| Ok(()), |_| 0;
}

impl Protected for QueryRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        let check =
            |span: &rangedb_types::Span| caller.may_in_span(Action::Read, &span.start, &span.end);
        // The dialect is chosen later, and the span can depend on it: `_key = lower($1)`.
        rangedb_query::Dialect::ALL.into_iter().try_for_each(|dialect| {
            // A query that does not parse, or whose conditions leave no key, reads nothing.
            let Ok(query) = rangedb_query::Query::parse(&self.sql, &self.parameters, dialect)
            else {
                return Ok(());
            };
            let Some(span) = query.span() else { return Ok(()) };
            check(&span).map_err(|failure| {
                // A key that the query asks for tells more than one that lies between them.
                let parts = query.key_spans();
                let mut refusals = parts.iter().filter_map(|part| check(part).err());
                refusals
                    .find(|it| matches!(it, Failure::PermissionDenied { .. }))
                    .unwrap_or(failure)
            })
        })
    }
}

impl Protected for ConditionalRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        // The answer has the values of all conditions.
        self.conditions.iter().try_for_each(|it| caller.may(Action::Read, &it.key))?;
        // Also of the branch that is not executed: otherwise the refusal would tell which one it is.
        self.then.iter().chain(&self.otherwise).try_for_each(|it| match &it.operation {
            Some(Operation::Write(write)) => check_write(caller, write),
            Some(Operation::Get(key)) => caller.may(Action::Read, key),
            None => Ok(()),
        })
    }

    fn units(&self) -> u32 {
        let operations = self.then.iter().chain(&self.otherwise).map(|it| match &it.operation {
            Some(Operation::Write(write)) => units_of_writes(std::slice::from_ref(write)),
            _ => 1,
        });
        let conditions = request_units(self.conditions.len(), 0, false);
        operations.fold(conditions, u32::saturating_add)
    }
}

/// One message of a Commit. Its token belongs to the caller, which is checked when it is read.
impl Protected for CommitRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        check_writes(caller, &self.writes)?;
        let Some(reads) = &self.reads else { return Ok(()) };
        // A conflict would tell that somebody wrote to them.
        check_keys(caller, Action::Read, &reads.keys)?;
        reads.spans.iter().try_for_each(|it| check_bounds(caller, Action::Read, &it.start, &it.end))
    }

    fn units(&self) -> u32 {
        units_of_writes(&self.writes)
    }
}

impl Protected for RollbackRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        if self.key.is_empty() {
            Ok(())
        } else {
            caller.may_even_if_closed(Action::Write, &self.key)
        }
    }

    /// Others wait for its locks.
    fn units(&self) -> u32 {
        0
    }
}

/// Everybody may ask about themselves, and administrators about everybody.
fn check_user(caller: &Caller, user: Option<&str>) -> Result<(), Failure> {
    match user.map(|user| (user, user.parse::<Identity>())) {
        Some(("", _)) => Ok(()),
        Some((_, Ok(identity))) if identity == *caller.session().identity() => Ok(()),
        _ => caller.may_administer(),
    }
}

needs! {
    // Every recognised caller may make these. Those with a token belong to its owner.
    TakeSnapshotRequest, RenewRequest, WhoAmIRequest, LogOutRequest => |_, _| Ok(()), |_| 0;
    // Spans that the caller may not write are left out of the reservation.
    BeginRequest => |_, _| Ok(()), |begin| u32::from(!begin.retry_token.is_empty());
    BeginAgainRequest => |_, _| Ok(()), |begin| u32::from(!begin.reserve.is_empty());
    // They name an export. `ExportCall` checks the permission to read its prefix, before and after each read.
    DescribeExportRequest, HoldExportRequest, ReadExportPagesRequest, ReadExportChangesRequest,
    ChecksumExportRequest
        => |_, _| Ok(()), |_| 0;
    CheckPermissionRequest => |check, caller| check_user(caller, Some(&check.identity)), |_| 1;
    RevokeTokensRequest => |revoke, caller| {
        check_user(caller, Some(revoke.username.as_str()).filter(|name| !name.contains(':')))
    }, |_| 1;
    // Their own password, and nothing else.
    PutUserRequest => |put, caller| {
        let only_password = !put.create && !put.set_roles && put.rate_limit.is_none();
        let name = Some(put.name.as_str());
        check_user(caller, name.filter(|name| only_password && rangedb_auth::is_valid_name(name)))
    }, |_| 1;
}

// Requests that change the cluster, or show how it works inside.
needs! {
    ClusterStatusRequest,
    ListProcessesRequest,
    InspectProcessRequest,
    ListContendedKeysRequest,
    ListNodesRequest,
    ListCallCostsRequest,
    ListRangesRequest,
    VerifyRangeRequest,
    GetRangeRequest,
    SplitRangeRequest,
    SplitAtKeysRequest,
    MergeRangeRequest,
    MoveReplicaRequest,
    TransferLeaderRequest,
    ScatterRangesRequest,
    DrainNodeRequest,
    UndrainNodeRequest,
    RemoveNodeRequest,
    RecoverRequest,
    GetRecoveryRequest,
    GetConfigRequest,
    SetConfigRequest,
    ListConfigRequest,
    GetMetaRequest,
    ListMetaRequest,
    WatchMetaRequest,
    HoldVersionRequest,
    ReleaseVersionRequest,
    ListHoldsRequest,
    CreateBackupRequest,
    ScheduleBackupsRequest,
    VerifyBackupsRequest,
    RestoreRequest,
    CancelBackupJobRequest,
    GetBackupStatusRequest,
    ListBackupsRequest,
    DeleteBackupRequest,
    AllowReplicationRequest,
    CreateLinkRequest,
    GetReplicationStatusRequest,
    PauseLinkRequest,
    ResumeLinkRequest,
    ResyncLinkRequest,
    PromoteLinkRequest,
    RemoveReplicationRequest,
    FreezeExportRequest,
    ThawExportRequest,
    VerifyLinkRequest,
    SetKeyspaceRequest,
    SetKeyspaceTierRequest,
    ListKeyspacesRequest,
    RemoveKeyspaceRequest,
    CreateIndexRequest,
    ListIndexesRequest,
    DropIndexRequest,
    CreateEtcdStoreRequest,
    ListEtcdStoresRequest,
    ListPlacementRequest,
    AddPlacementRequest,
    RemovePlacementRequest,
    GrowPlacementRequest,
    RemoveServerRequest,
    GetUpgradeRequest,
    FinaliseUpgradeRequest,
    DeleteUserRequest,
    ListUsersRequest,
    PutRoleRequest,
    DeleteRoleRequest,
    ListRolesRequest,
    CreateApiKeyRequest,
    DeleteApiKeyRequest,
    ListApiKeysRequest => |_, caller| caller.may_administer(), |_| 1;
    RemoveEtcdStoreRequest, RewindRequest => |it, caller| caller.may_replace_stores(&it.prefix), |_| 1;
}

impl Protected for ReclaimRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        let span = rangedb_types::Span::of_prefix(&self.prefix);
        caller.may_in_span(Action::Admin, &span.start, &span.end)
    }
}
