//! The token of a transaction in the hands of somebody else, who may write the same keys.

use super::users::{ensure_denied, limited};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{
    AcquireRequest, BatchGetRequest, BeginAgainRequest, BeginRequest, CommitRequest,
    CommitStatusRequest, GetRequest, RangeRequest, ReadSpan, RenewRequest, RequestContext,
    RollbackRequest, TakeSnapshotRequest, TransactionReads, TransactionWrite,
};
use rangedb_tests::ProcessCluster;
use rangedb_tests::secured::Caller;
use tonic::{Code, Status};

const LOCKED: &str = "shared/locked";
const WRITTEN: &str = "shared/written";

fn write(key: &'static str) -> TransactionWrite {
    TransactionWrite {
        key: key.into(),
        write_op: Some(WriteOp::Put("by its owner".into())),
        ttl_ms: 0,
    }
}

fn commit(token: Bytes, writes: Vec<TransactionWrite>) -> CommitRequest {
    let reads = Some(TransactionReads::default());
    CommitRequest { token, writes, reads, first_attempt: true }
}

async fn begin(caller: &Caller, pessimistic: bool) -> Result<Bytes> {
    let message = BeginRequest { pessimistic, ..BeginRequest::default() };
    Ok(caller.transactions().begin(caller.request(message)).await?.into_inner().token)
}

/// Fails unless the token was refused because of its owner.
fn ensure_not_owner<T>(what: &str, result: Result<T, Status>) -> Result<()> {
    let status = result.err().with_context(|| format!("{what}: it was permitted"))?;
    let is_right = status.code() == Code::PermissionDenied
        || (status.code() == Code::InvalidArgument && status.message().contains("another caller"));
    ensure!(is_right, "{what}: {status:?}");
    Ok(())
}

/// Uses the tokens of another user in every call that takes one. Each call must be refused, and leave the transaction
/// undisturbed.
pub async fn check(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    let owner = limited(&admin, "owner", &[("write", b"shared/")]).await?;
    let thief = limited(&admin, "thief", &[("write", b"shared/")]).await?;
    let (optimistic, pessimistic) = (begin(&owner, false).await?, begin(&owner, true).await?);
    let acquire = AcquireRequest { token: pessimistic, writes: vec![write(LOCKED)], read: true };
    let acquired = owner.transactions().acquire(owner.request(acquire)).await?.into_inner();
    let locked = acquired.token;

    for (what, token) in [("optimistic", &optimistic), ("pessimistic", &locked)] {
        steal(&thief, token).await.with_context(|| format!("an {what} transaction"))?;
    }
    // Administrators have no right to the transactions of others either: the token is a secret of its owner.
    let renew = RenewRequest { token: locked.clone() };
    let renewed = admin.transactions().renew(admin.request(renew)).await;
    ensure_not_owner("Renew by an administrator", renewed)?;

    let foreign = CommitStatusRequest { key: "private/1".into(), ..CommitStatusRequest::default() };
    let status = thief.key_value().commit_status(thief.request(foreign)).await;
    ensure_denied("CommitStatus of a foreign key", status)?;

    for (token, writes, key) in
        [(optimistic, vec![write(WRITTEN)], WRITTEN), (locked, Vec::new(), LOCKED)]
    {
        let messages = stream::iter([commit(token, writes)]);
        owner.transactions().commit(owner.request(messages)).await.context("its owner commits")?;
        let get = GetRequest { key: key.into(), context: None };
        let found = owner.key_value().get(owner.request(get)).await?.into_inner();
        ensure!(found.value == "by its owner", "{key}: {found:?}");
    }
    Ok(())
}

/// Asks for the outcome of transactions that never existed. An id in the future must be refused, and committed values
/// must remain.
pub async fn invented_ids(cluster: &ProcessCluster) -> Result<()> {
    let caller = cluster.caller(0).await?;
    let messages = stream::iter([commit(begin(&caller, false).await?, vec![write(WRITTEN)])]);
    let version =
        caller.transactions().commit(caller.request(messages)).await?.into_inner().version;
    let ask = async |transaction_id| {
        let key = WRITTEN.into();
        let request = CommitStatusRequest { key, transaction_id, ..CommitStatusRequest::default() };
        caller.key_value().commit_status(caller.request(request)).await
    };
    let future = ask(u64::MAX - 1).await;
    ensure!(future.as_ref().is_err_and(|it| it.code() == Code::InvalidArgument), "{future:?}");
    ensure!(!ask(version).await?.into_inner().committed, "a version is no transaction");
    let get = GetRequest { key: WRITTEN.into(), context: None };
    let found = caller.key_value().get(caller.request(get)).await?.into_inner();
    ensure!(found.version == version, "the write of version {version} is gone: {found:?}");
    Ok(())
}

/// Asks for reservations. A span has one at a time, so each grant also shows that the one before was released. A
/// reservation must require the permission to write its keys, and end with its transaction.
pub async fn reservations(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    let user = limited(&admin, "reserver", &[("write", b"own/"), ("read", b"seen/")]).await?;
    let reserve = async |start: &'static str, end: &'static str| {
        let reserve = vec![ReadSpan { start: start.into(), end: end.into() }];
        let request = BeginAgainRequest { lost_attempts: 3, reserve, ..Default::default() };
        let begun = user.transactions().begin_again(user.request(request)).await?.into_inner();
        anyhow::Ok(begun.reserved.then_some(begun.token))
    };
    for (start, end) in [("seen/", "seen0"), ("private/", "private0"), ("own/", ""), ("z", "a")] {
        ensure!(reserve(start, end).await?.is_none(), "{start} to {end} was reserved");
    }
    let mut token = reserve("own/", "own0").await?.context("its own keys are not reserved")?;
    for writes in [Some(vec![write("own/1")]), None, Some(Vec::new())] {
        if let Some(writes) = writes {
            user.transactions().commit(user.request(stream::iter([commit(token, writes)]))).await?;
        } else {
            user.transactions()
                .rollback(user.request(RollbackRequest { token, key: Bytes::new() }))
                .await?;
        }
        token = reserve("own/", "own0").await?.context("the last reservation is still held")?;
    }
    user.transactions()
        .rollback(user.request(RollbackRequest { token, key: Bytes::new() }))
        .await?;
    Ok(())
}

async fn steal(thief: &Caller, token: &Bytes) -> Result<()> {
    let (mut rpc, token) = (thief.transactions(), token.clone());
    let renew = RenewRequest { token: token.clone() };
    ensure_not_owner("Renew", rpc.renew(thief.request(renew)).await)?;
    let snapshot = TakeSnapshotRequest { token: token.clone() };
    ensure_not_owner("TakeSnapshot", rpc.take_snapshot(thief.request(snapshot)).await)?;
    let writes = vec![write("shared/stolen")];
    let acquire = AcquireRequest { token: token.clone(), writes: writes.clone(), read: true };
    ensure_not_owner("Acquire", rpc.acquire(thief.request(acquire)).await)?;
    let messages = stream::iter([commit(token.clone(), writes)]);
    ensure_not_owner("Commit", rpc.commit(thief.request(messages)).await)?;
    let rollback = RollbackRequest { token: token.clone(), key: LOCKED.into() };
    ensure_not_owner("Rollback", rpc.rollback(thief.request(rollback)).await)?;

    let mut rpc = thief.key_value();
    let context = Some(RequestContext { transaction: token, ..RequestContext::default() });
    let get = GetRequest { key: LOCKED.into(), context: context.clone() };
    ensure_not_owner("Get", rpc.get(thief.request(get)).await)?;
    let keys = vec![Bytes::from_static(LOCKED.as_bytes())];
    let batch_get = BatchGetRequest { keys, context: context.clone() };
    ensure_not_owner("BatchGet", rpc.batch_get(thief.request(batch_get)).await)?;
    let (start, end) = ("shared/".into(), "shared0".into());
    let range = RangeRequest { start, end, context, ..RangeRequest::default() };
    let read = async {
        let mut pages = rpc.range(thief.request(range)).await?.into_inner();
        pages.message().await
    };
    ensure_not_owner("Range", read.await)
}
