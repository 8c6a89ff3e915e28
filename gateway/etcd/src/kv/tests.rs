//! What the comparison with etcd cannot show: conflicts, lost answers, permissions, and the work of a call.

use crate::call::{Access, Call, Caller};
use crate::error::Error;
use crate::fake::{self, Fault};
use crate::keys::{KeySpan, LeaseId};
use crate::records::{Envelope, LeaseRecord};
use crate::store::Store;
use crate::wire::compare::{CompareTarget, TargetUnion};
use crate::wire::request_op::Request;
use crate::wire::response_op::Response;
use crate::wire::*;
use bytes::Bytes;
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) fn call() -> Call {
    Call::new(None, Instant::now() + Duration::from_secs(60))
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() }
}

fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
}

fn unchanged(key: &'static str, range_end: &'static str, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Mod.into(),
        key: key.into(),
        range_end: range_end.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

pub(super) fn txn(
    compare: Vec<Compare>,
    success: Vec<Request>,
    failure: Vec<Request>,
) -> TxnRequest {
    let branch = |all: Vec<Request>| -> Vec<RequestOp> {
        all.into_iter().map(|it| RequestOp { request: Some(it) }).collect()
    };
    TxnRequest { compare, success: branch(success), failure: branch(failure) }
}

async fn write(store: &Store, request: PutRequest) -> i64 {
    store.put(&call(), request).await.unwrap().header.unwrap().revision
}

async fn read(store: &Store, request: RangeRequest) -> RangeResponse {
    store.range(&call(), request).await.unwrap()
}

fn first_put_of(store: &Store, key: &[u8]) -> Fault {
    Fault::Overtaken(store.keys.key(key), Envelope { version: 1, ..Envelope::default() }.encode())
}

#[tokio::test]
async fn calls_of_kubernetes_take_one_read_and_at_most_one_commit() {
    let (store, fake) = fake::store();
    fake.data.lock().lacks_conditional_writes = true;
    let revision = write(&store, put("a")).await;
    let (then, otherwise) = (Request::RequestPut(put("a")), Request::RequestRange(range("a", "")));
    let update = txn(vec![unchanged("a", "", revision)], vec![then], vec![otherwise]);
    fake.take_calls();
    assert!(store.txn(&call(), update.clone()).await.unwrap().succeeded);
    assert_eq!(fake.take_calls(), ["timestamp", "get", "commit"]);
    assert!(!store.txn(&call(), update).await.unwrap().succeeded);
    assert_eq!(fake.take_calls(), ["timestamp", "get"]);
    assert_eq!(read(&store, range("a", "")).await.kvs[0].version, 2);
    assert_eq!(fake.take_calls(), ["timestamp", "get"]);
}

#[tokio::test]
async fn a_txn_of_one_key_takes_a_timestamp_only_if_it_does_not_write() {
    let (store, fake) = fake::store();
    store.revisions(&call()).await.unwrap();
    let run = async |revision, then: &Request, succeeds: bool, calls: &[&str]| {
        let otherwise = vec![Request::RequestRange(range("a", ""))];
        let request = txn(vec![unchanged("a", "", revision)], vec![then.clone()], otherwise);
        fake.take_calls();
        let response = store.txn(&call(), request).await.unwrap();
        assert_eq!((response.succeeded, &fake.take_calls()[..]), (succeeds, calls));
        response.header.unwrap().revision
    };
    let update = Request::RequestPut(put("a"));
    let created = run(0, &update, true, &["write_if"]).await;
    let updated = run(created, &update, true, &["get", "write_if"]).await;
    let other = write(&store, put("b")).await;
    assert_eq!(fake.take_calls(), ["write_if"]);
    assert_eq!(run(0, &update, false, &["write_if", "timestamp", "get"]).await, other);
    assert_eq!(run(created, &update, false, &["get", "timestamp", "get"]).await, other);
    let stored = read(&store, range("a", "")).await.kvs.remove(0);
    assert_eq!(
        (stored.create_revision, stored.mod_revision, stored.version),
        (created, updated, 2)
    );
    let delete = DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() };
    run(updated, &Request::RequestDeleteRange(delete), true, &["get", "write_if"]).await;
    assert_eq!(read(&store, range("a", "")).await.count, 0);
}

#[tokio::test]
async fn a_put_is_a_transaction_if_it_is_overtaken_or_changes_the_lease() {
    let (store, fake) = fake::store();
    let lease = LeaseRecord { ttl_seconds: 9, revoking: false }.encode();
    fake.data.lock().write([(store.keys.lease(LeaseId(7)), Some(lease))]);
    fake.data.lock().faults.push_back(first_put_of(&store, b"a"));
    write(&store, put("a")).await;
    assert!(fake.take_calls().ends_with(&["write_if", "timestamp", "get", "commit"]));
    write(&store, PutRequest { lease: 7, ..put("a") }).await;
    assert_eq!(fake.take_calls(), ["get", "write_if", "timestamp", "get", "commit"]);
    write(&store, put("a")).await;
    assert_eq!(fake.take_calls(), ["write_if", "timestamp", "get", "commit"]);
    assert_eq!(read(&store, range("a", "")).await.kvs[0].version, 4);
}

#[tokio::test(start_paused = true)]
async fn a_put_is_chained_unless_it_changes_the_lease_or_the_lease_is_ending() {
    let (store, fake) = fake::store();
    let write_lease = |revoking| {
        let record = LeaseRecord { ttl_seconds: 9, revoking }.encode();
        fake.data.lock().write([(store.keys.lease(LeaseId(7)), Some(record))]);
    };
    write_lease(false);
    let run = async |lease, prev_kv, calls: &[&str]| {
        let before = read(&store, range("a", "")).await.kvs.pop().filter(|_| prev_kv);
        fake.take_calls();
        let response = store.put(&call(), PutRequest { lease, prev_kv, ..put("a") }).await.unwrap();
        assert_eq!((response.prev_kv, &fake.take_calls()[..]), (before, calls));
    };
    for prev_kv in [false, true] {
        write(&store, put("a")).await;
        let delete = DeleteRangeRequest { key: "a".into(), prev_kv, ..Default::default() };
        for deleted in [1, 0] {
            let mut before = read(&store, range("a", "")).await.kvs;
            before.retain(|_| prev_kv);
            let response = store.delete_range(&call(), delete.clone()).await.unwrap();
            assert_eq!((response.deleted, response.prev_kvs), (deleted, before));
        }
    }
    run(0, true, &["write_if", "get"]).await;
    run(0, false, &["write_if"]).await;
    run(7, false, &["get", "write_if", "timestamp", "get", "commit"]).await;
    run(7, true, &["get", "write_if", "get"]).await;

    write(&store, PutRequest { lease: 7, ..put("z") }).await;
    let writer: Arc<dyn Caller> = Arc::new(Writer(store.keys.span(b"a", b"b")));
    let (restricted, leased) =
        (Call::new(Some(writer), call().deadline), PutRequest { lease: 7, ..put("a") });
    assert_eq!(store.put(&restricted, leased.clone()).await, Err(Error::PermissionDenied));
    write_lease(true);
    assert_eq!(store.put(&call(), leased).await, Err(Error::Timeout));
    assert_eq!(read(&store, range("a", "")).await.kvs[0].version, 4);
}

#[tokio::test]
async fn a_paged_list_counts_once_and_stays_at_its_revision() {
    let (store, fake) = fake::store();
    for key in ["a", "b", "c", "d", "e"] {
        write(&store, put(key)).await;
    }
    fake.take_calls();
    let (mut request, mut pages) = (RangeRequest { limit: 2, ..range("a", "z") }, Vec::new());
    for added in ["x", "y", "ya"] {
        let page = read(&store, request.clone()).await;
        if request.revision == 0 {
            request.revision = page.header.unwrap().revision;
        }
        request.key = next_key(&page.kvs.last().unwrap().key).into();
        pages.push((page.kvs.len(), page.count, page.more));
        write(&store, put(added)).await;
    }
    assert_eq!(pages, [(2, 5, true), (2, 3, true), (1, 1, false)]);
    assert_eq!(fake.take_calls().into_iter().filter(|name| *name == "count").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_txn_is_evaluated_again_if_something_that_it_has_read_changes() {
    for (key, range_end) in [("m", ""), ("k", "p")] {
        let (store, fake) = fake::store();
        fake.data.lock().faults.push_back(first_put_of(&store, b"m"));
        let then = vec![Request::RequestPut(put("a"))];
        let request = txn(vec![unchanged(key, range_end, 0)], then, Vec::new());
        assert!(!store.txn(&call(), request).await.unwrap().succeeded);
        assert_eq!(read(&store, range("a", "")).await.count, 0);
    }

    let (store, fake) = fake::store();
    write(&store, put("a")).await;
    fake.data.lock().faults.push_back(first_put_of(&store, b"m"));
    let all = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    assert_eq!(store.delete_range(&call(), all).await.unwrap().deleted, 2);
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_not_repeated() {
    for is_transaction in [false, true] {
        let (store, fake) = fake::store();
        fake.data.lock().lacks_conditional_writes = is_transaction;
        fake.data.lock().faults.push_back(Fault::AnswerLost);
        assert_eq!(store.put(&call(), put("a")).await, Err(Error::Timeout));
        assert_eq!(read(&store, range("a", "")).await.kvs[0].version, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn no_key_is_attached_after_a_revocation_has_begun() {
    let (store, fake) = fake::store();
    let lease = store.keys.lease(LeaseId(7));
    let record = |revoking| LeaseRecord { ttl_seconds: 9, revoking }.encode();
    fake.data.lock().write([(lease.clone(), Some(record(false)))]);
    write(&store, PutRequest { lease: 7, ..put("a") }).await;
    fake.data.lock().faults.push_back(Fault::Overtaken(lease.clone(), record(true)));
    let late = async || store.put(&call(), PutRequest { lease: 7, ..put("b") }).await;
    // The lease is reported as missing only when its keys are gone.
    assert_eq!(late().await, Err(Error::Timeout));
    let mark = store.record(&call(), lease, Timestamp::ZERO).await.unwrap().unwrap();
    let ends = tokio::join!(late(), store.expire_lease(LeaseId(7), mark.version));
    assert_eq!(ends, (Err(Error::LeaseNotFound), Ok(())));
    let everything = KeySpan { start: fake::PREFIX, end: "q".into() };
    let left = fake.data.lock().read(&everything, Timestamp::ZERO);
    assert_eq!(left.into_iter().map(|it| it.key).collect::<Vec<_>>(), [store.keys.metadata()]);
}

#[tokio::test]
async fn a_txn_reads_its_own_writes_at_the_revision_of_its_commit() {
    let (store, _) = fake::store();
    let get = || Request::RequestRange(range("a", "z"));
    let request = txn(Vec::new(), vec![get(), Request::RequestPut(put("a")), get()], Vec::new());
    let response = store.txn(&call(), request).await.unwrap();
    let revision = response.header.unwrap().revision;
    let seen = |index: usize| match &response.responses[index].response {
        Some(Response::ResponseRange(it)) => (it.header.unwrap().revision, it.kvs.clone()),
        other => panic!("{other:?}"),
    };
    let stored = read(&store, range("a", "")).await.kvs;
    assert_eq!((stored[0].create_revision, stored[0].mod_revision), (revision, revision));
    assert_eq!([seen(0), seen(2)], [(revision - 1, Vec::new()), (revision, stored)]);
}

#[tokio::test]
async fn only_serializable_reads_are_served_without_placement() {
    let (store, fake) = fake::store();
    write(&store, put("a")).await;
    fake.data.lock().is_placement_down = true;
    assert_eq!(store.range(&call(), range("a", "")).await, Err(Error::NoLeader));
    assert_eq!(read(&store, RangeRequest { serializable: true, ..range("a", "") }).await.count, 1);
}

/// May read all keys, and write those of this span.
struct Writer(KeySpan);

impl Caller for Writer {
    fn renew(&self) -> Result<(), Error> {
        Ok(())
    }

    fn may(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        let is_allowed = access == Access::Read || self.writes_all(span);
        if is_allowed { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn may_some(&self, _: Access, _: &KeySpan) -> Result<(), Error> {
        Ok(())
    }

    fn writes_some(&self, span: &KeySpan) -> bool {
        self.0.start < span.end && span.start < self.0.end
    }

    fn first_unwritable(&self, span: &KeySpan) -> Option<Bytes> {
        let first = if self.0.contains(&span.start) { &self.0.end } else { &span.start };
        span.contains(first).then(|| first.clone())
    }
}

#[tokio::test]
async fn a_txn_needs_the_permissions_of_branches_that_it_does_not_take() {
    let (store, fake) = fake::store();
    let writer: Arc<dyn Caller> = Arc::new(Writer(store.keys.span(b"a", b"b")));
    let call = Call::new(Some(writer), call().deadline);
    let request = |key| {
        let nested = txn(Vec::new(), Vec::new(), vec![Request::RequestPut(put(key))]);
        let then = vec![Request::RequestPut(put("a"))];
        txn(vec![unchanged("z", "", 0)], then, vec![Request::RequestTxn(nested)])
    };
    assert_eq!(store.txn(&call, request("b")).await, Err(Error::PermissionDenied));
    assert!(fake.take_calls().is_empty());
    assert!(store.txn(&call, request("a2")).await.unwrap().succeeded);
}

#[tokio::test]
async fn a_key_that_is_too_long_is_refused_and_reads_as_absent() {
    let (store, _) = fake::store();
    let bytes_max = store.keys.key_bytes_max();
    let key = Bytes::from(vec![b'k'; bytes_max + 1]);
    write(&store, PutRequest { key: key.slice(1..), ..put("") }).await;
    let refused = store.put(&call(), PutRequest { key: key.clone(), ..put("") }).await;
    assert_eq!(refused, Err(Error::KeyTooLong { bytes: bytes_max + 1, bytes_max }));
    assert_eq!(read(&store, RangeRequest { key: key.clone(), ..range("", "") }).await.count, 0);
    assert_eq!(read(&store, RangeRequest { range_end: key, ..range("a", "") }).await.count, 1);
}
