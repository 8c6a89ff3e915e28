//! Every method of every public gRPC service, for every kind of caller.
//!
//! The permission that each method needs is written down here a second time, apart from the gateway's own rules. The
//! methods come from the descriptors, so a new one fails this test until it has a row.

use super::users::Needs::{self, Admin, Identity, Nothing, Read, Write};
use super::users::{Column, VAULT_KEY};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use prost::Message;
use prost_types::FileDescriptorSet;
use rangedb_client::proto::conditional_operation::Operation;
use rangedb_client::proto::error_detail::Kind;
use rangedb_client::proto::not_authenticated::Reason;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::*;
use rangedb_proto::error::detail_of;
use rangedb_tests::secured::Caller;
use tonic::{Code, Status};

/// A message that cannot be decoded.
const MALFORMED: &[u8] = &[0xff; 9];

/// What an empty message needs: often less than one that names keys, and never less than an identity.
const METHODS: &[(&str, Needs)] = &[
    ("KeyValue/Get", Read),
    ("KeyValue/BatchGet", Identity),
    ("KeyValue/Put", Write),
    ("KeyValue/Delete", Write),
    ("KeyValue/Increment", Write),
    ("KeyValue/DeleteRange", Write),
    ("KeyValue/Batch", Identity),
    ("KeyValue/Conditional", Identity),
    ("KeyValue/Range", Read),
    ("KeyValue/Watch", Read),
    ("KeyValue/CommitStatus", Write),
    ("KeyValue/Share", Identity),
    ("KeyValue/Pipeline", Identity),
    ("Locations/Locate", Identity),
    ("Queries/Query", Identity),
    ("Queries/Execute", Identity),
    ("Transactions/Begin", Identity),
    ("Transactions/BeginAgain", Identity),
    ("Transactions/Commit", Identity),
    ("Transactions/Rollback", Identity),
    ("Transactions/Acquire", Identity),
    ("Transactions/TakeSnapshot", Identity),
    ("Transactions/Renew", Identity),
    ("Backups/CreateBackup", Admin),
    ("Backups/ScheduleBackups", Admin),
    ("Backups/VerifyBackups", Admin),
    ("Backups/Restore", Admin),
    ("Backups/Rewind", Admin),
    ("Backups/CancelBackupJob", Admin),
    ("Backups/GetBackupStatus", Admin),
    ("Backups/ListBackups", Admin),
    ("Backups/DeleteBackup", Admin),
    ("Replication/AllowReplication", Admin),
    ("Replication/CreateLink", Admin),
    ("Replication/GetReplicationStatus", Admin),
    ("Replication/PauseLink", Admin),
    ("Replication/ResumeLink", Admin),
    ("Replication/ResyncLink", Admin),
    ("Replication/PromoteLink", Admin),
    ("Replication/RemoveReplication", Admin),
    ("Replication/FreezeExport", Admin),
    ("Replication/ThawExport", Admin),
    ("Replication/VerifyLink", Admin),
    ("ReplicationSource/ChecksumExport", Identity),
    ("ReplicationSource/DescribeExport", Identity),
    ("ReplicationSource/HoldExport", Identity),
    ("ReplicationSource/ReadExportPages", Identity),
    ("ReplicationSource/ReadExportChanges", Identity),
    ("Diagnostics/ListProcesses", Admin),
    ("Diagnostics/InspectProcess", Admin),
    ("Diagnostics/ListContendedKeys", Admin),
    ("Admin/ClusterStatus", Admin),
    ("Admin/ListNodes", Admin),
    ("Admin/ListCallCosts", Admin),
    ("Admin/ListRanges", Admin),
    ("Admin/VerifyRange", Admin),
    ("Admin/GetRange", Admin),
    ("Admin/SplitRange", Admin),
    ("Admin/MergeRange", Admin),
    ("Admin/MoveReplica", Admin),
    ("Admin/TransferLeader", Admin),
    ("Admin/ScatterRanges", Admin),
    ("Admin/SplitAtKeys", Admin),
    ("Admin/DrainNode", Admin),
    ("Admin/UndrainNode", Admin),
    ("Admin/RemoveNode", Admin),
    ("Admin/Recover", Admin),
    ("Admin/GetRecovery", Admin),
    ("Admin/GetConfig", Admin),
    ("Admin/SetConfig", Admin),
    ("Admin/ListConfig", Admin),
    ("Admin/GetMeta", Admin),
    ("Admin/ListMeta", Admin),
    ("Admin/WatchMeta", Admin),
    ("Admin/HoldVersion", Admin),
    ("Admin/ReleaseVersion", Admin),
    ("Admin/ListHolds", Admin),
    ("Admin/Reclaim", Admin),
    ("Admin/SetKeyspace", Admin),
    ("Admin/SetKeyspaceTier", Admin),
    ("Admin/ListKeyspaces", Admin),
    ("Admin/RemoveKeyspace", Admin),
    ("Admin/CreateIndex", Admin),
    ("Admin/ListIndexes", Admin),
    ("Admin/DropIndex", Admin),
    ("Admin/CreateEtcdStore", Admin),
    ("Admin/ListEtcdStores", Admin),
    ("Admin/RemoveEtcdStore", Admin),
    ("Admin/ListPlacement", Admin),
    ("Admin/AddPlacement", Admin),
    ("Admin/RemovePlacement", Admin),
    ("Admin/GrowPlacement", Admin),
    ("Admin/RemoveServer", Admin),
    ("Admin/GetUpgrade", Admin),
    ("Admin/FinaliseUpgrade", Admin),
    ("Auth/Login", Nothing),
    ("Auth/WhoAmI", Identity),
    ("Auth/CheckPermission", Identity),
    ("Auth/RevokeTokens", Identity),
    ("Auth/LogOut", Identity),
    ("Auth/PutUser", Admin),
    ("Auth/DeleteUser", Admin),
    ("Auth/ListUsers", Admin),
    ("Auth/PutRole", Admin),
    ("Auth/DeleteRole", Admin),
    ("Auth/ListRoles", Admin),
    ("Auth/CreateApiKey", Admin),
    ("Auth/DeleteApiKey", Admin),
    ("Auth/ListApiKeys", Admin),
];

/// A call and what it needs.
struct Case {
    method: String,
    what: &'static str,
    needs: Needs,
    message: Bytes,
}

/// Compares the answers to every caller with the table.
pub async fn check(columns: &[Column]) -> Result<()> {
    let mut wrong = Vec::new();
    let methods = methods()?;
    for column in columns {
        // Tokens are valid, so that nothing but the permission can be wrong with a message.
        let owner = if column.has_identity() { column } else { columns.last().context("admin")? };
        let mut cases = messages(&owner.caller).await.context(column.name)?;
        let texts: [(&'static str, &'static [u8]); 2] = [("empty", b""), ("malformed", MALFORMED)];
        for (what, text) in texts.into_iter().take(if column.has_identity() { 1 } else { 2 }) {
            cases.extend(methods.iter().map(|(method, needs)| {
                let (method, message) = (method.clone(), Bytes::from_static(text));
                Case { method, what, needs: *needs, message }
            }));
        }
        for case in cases.iter().filter(|case| case.needs != Nothing) {
            let method = format!("rangedb.v1.{}", case.method);
            let result = column.caller.attempt(&method, case.message.clone()).await;
            if let Err(problem) = check_answer(column, case.needs, result.as_ref().err()) {
                let Case { method, what, .. } = case;
                wrong.push(format!("{} calls {method} ({what}): {problem}", column.name));
            }
        }
    }
    ensure!(wrong.is_empty(), "{} wrong answers:\n  {}", wrong.len(), wrong.join("\n  "));
    Ok(())
}

/// The methods of the descriptors with their rows.
fn methods() -> Result<Vec<(String, Needs)>> {
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)?.file;
    let services = files.iter().flat_map(|file| &file.service);
    let methods = services.flat_map(|service| {
        service.method.iter().map(move |method| format!("{}/{}", service.name(), method.name()))
    });
    let found: Vec<_> = methods
        .map(|method| {
            let row = METHODS.iter().find(|(known, _)| *known == method);
            let needs = row.map(|(_, needs)| *needs).with_context(|| {
                format!(
                    "{method} has no row in tests/faults/security/matrix.rs: add what an empty message needs to METHODS, and \
                     a message that names {VAULT_KEY} to `messages` if it can name keys"
                )
            })?;
            Ok((method, needs))
        })
        .collect::<Result<_>>()?;
    ensure!(found.len() == METHODS.len(), "METHODS has rows for methods that do not exist");
    Ok(found)
}

/// Compares an answer with what the caller may do. Other errors than refusals are right for permitted calls.
fn check_answer(column: &Column, needs: Needs, error: Option<&Status>) -> Result<()> {
    let code = error.map_or(Code::Ok, Status::code);
    let kind = error.and_then(detail_of).and_then(|detail| detail.kind);
    let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
    if column.may.contains(&needs) {
        ensure!(!is_refused, "the call is permitted, but the answer is {error:?}");
    } else if column.has_identity() {
        let is_right =
            code == Code::PermissionDenied && matches!(kind, Some(Kind::PermissionDenied(_)));
        ensure!(is_right, "it needs {needs:?}, but the answer is {error:?}");
    } else {
        let Some(Kind::NotAuthenticated(detail)) = kind else {
            anyhow::bail!("there is no identity, but the answer is {error:?}");
        };
        let reason = if column.name == "nobody" { Reason::Missing } else { Reason::Expired };
        ensure!(code == Code::Unauthenticated && detail.reason() == reason, "{error:?}");
    }
    Ok(())
}

/// Messages that name [`VAULT_KEY`] or another user, with transactions that this caller has begun.
async fn messages(caller: &Caller) -> Result<Vec<Case>> {
    let begin = async |pessimistic| {
        let message = BeginRequest { pessimistic, ..BeginRequest::default() };
        let begun = caller.transactions().begin(caller.request(message)).await?.into_inner();
        anyhow::Ok(begun.token)
    };
    let mut cases = key_value_messages();
    cases.extend(transaction_messages(begin(false).await?, begin(true).await?));
    cases.extend(auth_messages());
    Ok(cases)
}

fn named(method: &str, needs: Needs, message: &impl Message) -> Case {
    let (method, message) = (method.to_owned(), message.encode_to_vec().into());
    Case { method, what: "with something of others", needs, message }
}

fn vault_key() -> Bytes {
    Bytes::from_static(VAULT_KEY.as_bytes())
}

fn writes() -> Vec<TransactionWrite> {
    vec![TransactionWrite {
        key: vault_key(),
        write_op: Some(WriteOp::Put("value".into())),
        ttl_ms: 0,
    }]
}

fn key_value_messages() -> Vec<Case> {
    let (key, context) = (vault_key(), None);
    let (start, end) = (Bytes::from_static(b"vault/"), Bytes::from_static(b"vault0"));
    let get = GetRequest { key: key.clone(), context: None };
    let batch_get = BatchGetRequest { keys: vec![key.clone()], context: None };
    let put = PutRequest { key: key.clone(), ..PutRequest::default() };
    let delete = DeleteRequest { key: key.clone(), ..DeleteRequest::default() };
    let increment = IncrementRequest { key: key.clone(), ..IncrementRequest::default() };
    let range = RangeRequest { start: start.clone(), end: end.clone(), ..RangeRequest::default() };
    let watch = WatchRequest { start: start.clone(), end: end.clone(), ..WatchRequest::default() };
    let condition = KeyCondition { key: key.clone(), predicate: None };
    let condition =
        ConditionalRequest { conditions: vec![condition], ..ConditionalRequest::default() };
    let read = ConditionalOperation { operation: Some(Operation::Get(key.clone())) };
    let read = ConditionalRequest { otherwise: vec![read], ..ConditionalRequest::default() };
    let sql = "SELECT count(*) FROM 'vault/'".to_owned();
    let query = rangedb_proto::v1::QueryRequest { sql, ..Default::default() };
    let execute = rangedb_proto::v1::ExecuteRequest { query: Some(query.clone()), cursor: None };
    let status = CommitStatusRequest { key, ..CommitStatusRequest::default() };
    vec![
        named("KeyValue/Get", Read, &get),
        named("KeyValue/BatchGet", Read, &batch_get),
        named("KeyValue/Put", Write, &put),
        named("KeyValue/Delete", Write, &delete),
        named("KeyValue/Increment", Write, &increment),
        named("KeyValue/Range", Read, &range),
        named("KeyValue/Watch", Read, &watch),
        named("Queries/Query", Read, &query),
        named("Queries/Execute", Read, &execute),
        named(
            "KeyValue/DeleteRange",
            Write,
            &DeleteRangeRequest { start, end, context, ..Default::default() },
        ),
        named("KeyValue/Batch", Write, &BatchRequest { writes: writes() }),
        named("KeyValue/Conditional", Read, &condition),
        named("KeyValue/Conditional", Read, &read),
        named("KeyValue/CommitStatus", Write, &status),
    ]
}

fn transaction_messages(optimistic: Bytes, pessimistic: Bytes) -> Vec<Case> {
    let reads = Some(TransactionReads { keys: vec![vault_key()], spans: Vec::new() });
    let read = CommitRequest { token: optimistic.clone(), reads, ..CommitRequest::default() };
    let write = CommitRequest { writes: writes(), ..read.clone() };
    let rollback = RollbackRequest { token: optimistic, key: vault_key() };
    let token = pessimistic;
    let acquire = AcquireRequest { token: token.clone(), writes: writes(), read: true };
    vec![
        named("Transactions/Commit", Read, &read),
        named("Transactions/Commit", Write, &write),
        named("Transactions/Rollback", Write, &rollback),
        named("Transactions/Acquire", Write, &acquire),
        named("Transactions/TakeSnapshot", Identity, &TakeSnapshotRequest { token: token.clone() }),
        named("Transactions/Renew", Identity, &RenewRequest { token }),
    ]
}

fn auth_messages() -> Vec<Case> {
    let nobody = || "nobody".to_owned();
    let (action, key) = ("read".to_owned(), Bytes::new());
    let check = CheckPermissionRequest { identity: nobody(), action, key };
    let password = "a new password".to_owned();
    let change = PutUserRequest { name: nobody(), password, ..PutUserRequest::default() };
    vec![
        named("Auth/CheckPermission", Admin, &check),
        named("Auth/RevokeTokens", Admin, &RevokeTokensRequest { username: nobody() }),
        named("Auth/PutUser", Admin, &change),
    ]
}
