//! The permission that each request needs.
//!
//! Owns: the rule for every message that a client can send. Must not know: how it is executed. A test walks all services
//! and refuses calls without a rule. Rules for spans demand the whole span.

use super::Caller;
use crate::admission::request_units;
use crate::errors::Failure;
use bytes::Bytes;
use rangedb_auth::{Action, End, Identity};
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::*;

/// A request that needs a permission.
pub trait Protected: prost::Name {
    /// # Errors
    /// `PermissionDenied` if the caller may not do all that the request asks for.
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
        _ => write.key.len(),
    };
    request_units(writes.len(), writes.iter().map(bytes).sum(), true)
}

fn check_keys(caller: &Caller, action: Action, keys: &[Bytes]) -> Result<(), Failure> {
    keys.iter().try_for_each(|key| caller.may(action, key))
}

fn check_writes(caller: &Caller, writes: &[TransactionWrite]) -> Result<(), Failure> {
    writes.iter().try_for_each(|write| caller.may(Action::Write, &write.key))
}

/// Requests for one key.
macro_rules! needs_key {
    ($($message:ident: $action:ident, $units:expr;)*) => {$(
        impl Protected for $message {
            fn check(&self, caller: &Caller) -> Result<(), Failure> {
                caller.may(Action::$action, &self.key)
            }

            fn units(&self) -> u32 {
                let units: fn(&Self) -> u32 = $units;
                units(self)
            }
        }
    )*};
}

needs_key! {
    GetRequest: Read, |_| 1;
    PutRequest: Write, |put| units_of_write(put.key.len() + put.value.len());
    DeleteRequest: Write, |delete| units_of_write(delete.key.len());
    // Its answer tells the value, and the permission to write includes that to read.
    IncrementRequest: Write, |increment| units_of_write(increment.key.len());
}

/// Requests for a span.
macro_rules! needs_span {
    ($($message:ident: $action:ident, $units:expr;)*) => {$(
        impl Protected for $message {
            fn check(&self, caller: &Caller) -> Result<(), Failure> {
                caller.may_in_span(Action::$action, &self.start, End::from_wire(&self.end))
            }

            fn units(&self) -> u32 {
                $units
            }
        }
    )*};
}

needs_span! {
    RangeRequest: Read, 1;
    DeleteRangeRequest: Write, units_of_write(0);
    WatchRequest: Read, 1;
}

impl Protected for QueryRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        // A query that does not parse, or whose conditions leave no key, reads nothing.
        let query = rangedb_query::Query::parse(&self.sql, &self.parameters).ok();
        let Some(span) = query.and_then(|query| query.span()) else { return Ok(()) };
        caller.may_in_span(Action::Read, &span.start, End::from_wire(&span.end))
    }
}

impl Protected for BatchGetRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        check_keys(caller, Action::Read, &self.keys)
    }

    fn units(&self) -> u32 {
        request_units(self.keys.len(), 0, false)
    }
}

impl Protected for BatchRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        check_writes(caller, &self.writes)
    }

    fn units(&self) -> u32 {
        units_of_writes(&self.writes)
    }
}

impl Protected for ConditionalRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        // The answer has the values of all conditions.
        self.conditions.iter().try_for_each(|it| caller.may(Action::Read, &it.key))?;
        // Also of the branch that is not executed: otherwise the refusal would tell which one it is.
        self.then.iter().chain(&self.otherwise).try_for_each(|it| match &it.operation {
            Some(Operation::Write(write)) => caller.may(Action::Write, &write.key),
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
        let may = |span: &ReadSpan| {
            caller.may_in_span(Action::Read, &span.start, End::from_wire(&span.end))
        };
        reads.spans.iter().try_for_each(may)
    }

    fn units(&self) -> u32 {
        units_of_writes(&self.writes)
    }
}

impl Protected for AcquireRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        // A lock without a write needs the same permission, because it stops other writers.
        check_writes(caller, &self.writes)
    }

    fn units(&self) -> u32 {
        units_of_writes(&self.writes)
    }
}

impl Protected for CommitStatusRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        // Its answer tells about the write, and it can prevent one.
        caller.may_even_if_closed(Action::Write, &self.key)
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

/// Requests that every recognised caller may make. Those with a token belong to its owner.
macro_rules! needs_identity {
    ($($message:ident),* $(,)?) => {$(
        impl Protected for $message {
            fn check(&self, _caller: &Caller) -> Result<(), Failure> {
                Ok(())
            }

            fn units(&self) -> u32 {
                0
            }
        }
    )*};
}

needs_identity!(BeginRequest, TakeSnapshotRequest, RenewRequest, WhoAmIRequest);

// They name an export. `ExportCall` checks the permission to read its prefix, before and after each read.
needs_identity!(
    DescribeExportRequest,
    HoldExportRequest,
    ReadExportPagesRequest,
    ReadExportChangesRequest
);

/// Requests about users: everybody may make them for themselves, administrators for everybody.
macro_rules! needs_user {
    ($($message:ident: $user:expr;)*) => {$(
        impl Protected for $message {
            fn check(&self, caller: &Caller) -> Result<(), Failure> {
                let user: fn(&Self) -> Option<&str> = $user;
                let own = caller.session().identity();
                match user(self).map(|user| (user, user.parse::<Identity>())) {
                    Some(("", _)) => Ok(()),
                    Some((_, Ok(identity))) if identity == *own => Ok(()),
                    _ => caller.may_administer(),
                }
            }
        }
    )*};
}

needs_user! {
    CheckPermissionRequest: |check| Some(&check.identity);
    RevokeTokensRequest: |revoke| Some(revoke.username.as_str()).filter(|name| !name.contains(':'));
    // Their own password, and nothing else.
    PutUserRequest: |put| {
        let only_password = !put.create && !put.set_roles && put.rate_limit.is_none();
        Some(put.name.as_str()).filter(|name| only_password && rangedb_auth::is_valid_name(name))
    };
}

/// Requests that change the cluster, or show how it works inside.
macro_rules! needs_admin {
    ($($message:ident),* $(,)?) => {$(
        impl Protected for $message {
            fn check(&self, caller: &Caller) -> Result<(), Failure> {
                caller.may_administer()
            }
        }
    )*};
}

needs_admin!(
    ClusterStatusRequest,
    ListProcessesRequest,
    InspectProcessRequest,
    ListNodesRequest,
    ListRangesRequest,
    VerifyRangeRequest,
    GetRangeRequest,
    SplitRangeRequest,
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
    RewindRequest,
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
    SetKeyspaceRequest,
    SetKeyspaceTierRequest,
    ListKeyspacesRequest,
    RemoveKeyspaceRequest,
    CreateIndexRequest,
    ListIndexesRequest,
    DropIndexRequest,
    CreateEtcdStoreRequest,
    ListEtcdStoresRequest,
    RemoveEtcdStoreRequest,
    ListPlacementRequest,
    AddPlacementRequest,
    RemovePlacementRequest,
    GetUpgradeRequest,
    FinaliseUpgradeRequest,
    DeleteUserRequest,
    ListUsersRequest,
    PutRoleRequest,
    DeleteRoleRequest,
    ListRolesRequest,
    CreateApiKeyRequest,
    DeleteApiKeyRequest,
    ListApiKeysRequest,
);

impl Protected for ReclaimRequest {
    fn check(&self, caller: &Caller) -> Result<(), Failure> {
        let span = rangedb_types::Span::of_prefix(&self.prefix);
        caller.may_in_span(Action::Admin, &span.start, End::from_wire(&span.end))
    }
}
