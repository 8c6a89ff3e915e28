//! The work of a large Txn, counted in steps and in records that are read.

use super::tests::{call, txn};
use crate::call::{Access, Call, Caller};
use crate::error::Error;
use crate::fake::{self, Fake};
use crate::keys::KeySpan;
use crate::records::Envelope;
use crate::store::Store;
use crate::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::request_op::Request;
use crate::wire::response_op::Response;
use crate::wire::*;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Makes the operation with this number, for a store with so many keys.
type Shape = fn(usize, usize) -> Request;

fn key(number: usize) -> Bytes {
    format!("k{number:06}").into()
}

fn store_with(keys: usize) -> (Store, Arc<Fake>) {
    let (store, fake) = fake::store();
    let value = Envelope { version: 1, ..Envelope::default() }.encode();
    fake.data.lock().write((0..keys).map(|it| (store.keys.key(&key(it)), Some(value.clone()))));
    (store, fake)
}

/// A Txn with these operations, in lists of at most 20.
fn nested(operations: Vec<Request>) -> TxnRequest {
    if operations.len() <= 20 {
        return txn(Vec::new(), operations, Vec::new());
    }
    let parts = operations.chunks(20).map(|part| txn(Vec::new(), part.to_vec(), Vec::new()));
    nested(parts.map(Request::RequestTxn).collect())
}

fn put(key: Bytes) -> Request {
    Request::RequestPut(PutRequest { key, ..PutRequest::default() })
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn first_of(key: Bytes) -> RangeRequest {
    RangeRequest { key, range_end: "l".into(), limit: 1, ..RangeRequest::default() }
}

fn compare(key: Bytes, result: CompareResult, version: i64) -> Request {
    let compare = Compare {
        result: result.into(),
        target: CompareTarget::Version.into(),
        key,
        range_end: "l".into(),
        target_union: Some(TargetUnion::Version(version)),
    };
    Request::RequestTxn(txn(vec![compare], Vec::new(), Vec::new()))
}

const SHAPES: [(&str, Shape); 9] = [
    ("deletions of one span", |_, _| delete("k".into(), "l".into())),
    ("deletions of growing spans", |it, _| delete("k".into(), key(it + 1))),
    ("deletions of shrinking spans", |it, _| delete(key(it), "l".into())),
    ("comparisons of one span", |_, _| compare("k".into(), CompareResult::Equal, 1)),
    ("different comparisons", |it, _| compare(key(it), CompareResult::NotEqual, 2 + it as i64)),
    ("pages of overlapping spans", |it, _| Request::RequestRange(first_of(key(it)))),
    ("counts between puts", |it, _| match it % 2 {
        0 => put(key(it)),
        _ => Request::RequestRange(RangeRequest { count_only: true, ..first_of("k".into()) }),
    }),
    ("pages between deletions", |it, _| match it % 2 {
        0 => delete(key(it), Bytes::new()),
        _ => Request::RequestRange(first_of("k".into())),
    }),
    ("puts beside deletions", |it, keys| match it % 2 {
        0 => delete(key(it), key(it + 1)),
        _ => put(key(keys + it)),
    }),
];

/// The steps of a Txn with `size` operations on as many keys, with the records that it reads and has checked.
async fn work(shape: Shape, size: usize) -> Result<u64, Error> {
    let ((store, fake), call) = (store_with(size), call());
    store.txn(&call, nested((0..size).map(|it| shape(it, size)).collect())).await?;
    let records = fake.data.lock().records_read;
    Ok(call.steps.count() + records)
}

#[tokio::test]
async fn the_work_of_a_txn_is_linear_in_its_size() {
    let mut wrong = Vec::new();
    for (name, shape) in SHAPES {
        let (small, large) = (work(shape, 400).await, work(shape, 1600).await);
        if !matches!((&small, &large), (Ok(small), Ok(large)) if *large <= 6 * small) {
            wrong.push(format!("{name}: {small:?}, and {large:?} for four times as many"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn reads_of_single_keys_share_one_request() {
    let (store, fake) = store_with(400);
    let read = |it| Request::RequestRange(RangeRequest { key: key(it), ..Default::default() });
    store.revisions(&call()).await.unwrap();
    fake.take_calls();
    store.txn(&call(), nested((0..400).map(read).collect())).await.unwrap();
    assert_eq!(fake.take_calls(), ["timestamp", "get"]);
}

#[tokio::test]
async fn a_large_txn_stops_at_its_deadline() {
    let (store, fake) = store_with(4000);
    let late = Call::new(None, Instant::now());
    let deletions = nested(vec![delete("k".into(), "l".into()); 4000]);
    assert_eq!(store.txn(&late, deletions).await.err(), Some(Error::Timeout));
    assert!(late.steps.count() < 4000 && !fake.take_calls().contains(&"commit"));
}

/// Waits for another task whenever it is asked for a permission.
struct WaitsForTask;

impl Caller for WaitsForTask {
    fn renew(&self) -> Result<(), Error> {
        Ok(())
    }

    fn may(&self, _: Access, _: &KeySpan) -> Result<(), Error> {
        let (done, awaited) = std::sync::mpsc::channel();
        tokio::spawn(async move { done.send(()) });
        awaited.recv_timeout(Duration::from_secs(30)).map_err(|_| Error::Timeout)
    }

    fn may_some(&self, _: Access, _: &KeySpan) -> Result<(), Error> {
        Ok(())
    }

    fn writes_some(&self, _: &KeySpan) -> bool {
        true
    }

    fn first_unwritable(&self, _: &KeySpan) -> Option<bytes::Bytes> {
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_large_txn_computes() {
    let call = Call::new(Some(Arc::new(WaitsForTask)), call().deadline);
    let mut operations = vec![Request::RequestTxn(TxnRequest::default()); 4000];
    operations.push(put(key(0)));
    let txn = async move { store_with(0).0.txn(&call, nested(operations)).await };
    assert!(tokio::spawn(txn).await.unwrap().unwrap().succeeded);
}

fn flatten(response: TxnResponse, answers: &mut Vec<Response>) {
    for response in response.responses.into_iter().filter_map(|it| it.response) {
        match response {
            Response::ResponseTxn(nested) => flatten(nested, answers),
            response => answers.push(response),
        }
    }
}

/// What does not depend on revisions.
fn summary(response: &Response) -> (Vec<Bytes>, i64, bool) {
    match response {
        Response::ResponseRange(it) => {
            (it.kvs.iter().map(|kv| kv.key.clone()).collect(), it.count, it.more)
        }
        Response::ResponseDeleteRange(it) => (Vec::new(), it.deleted, false),
        _ => Default::default(),
    }
}

#[tokio::test]
async fn a_large_txn_answers_as_its_operations_do_one_by_one() {
    use rangedb_types::{Random as _, SeededRandom};
    for seed in 0..10 {
        let mut random = SeededRandom::new(seed);
        let mut below = |limit: usize| random.below(limit as u64) as usize;
        // Even keys may be put, and odd ones deleted. The first operations only read.
        let operations = (0..600).map(|it| match (it >= 200).then(|| below(8)) {
            Some(0) => put(key(2 * (it - 200))),
            Some(1) => delete(key(2 * below(200) + 1), Bytes::new()),
            _ => Request::RequestRange(RangeRequest {
                key: key(below(200)),
                range_end: if below(9) == 0 { Bytes::new() } else { key(below(900)) },
                limit: below(4) as i64,
                sort_order: below(3) as i32,
                sort_target: below(2) as i32,
                count_only: below(5) == 0,
                ..RangeRequest::default()
            }),
        });
        let operations: Vec<Request> = operations.collect();
        let (mut together, mut apart) = (Vec::new(), Vec::new());
        let (first, second) = (store_with(300).0, store_with(300).0);
        flatten(first.txn(&call(), nested(operations.clone())).await.unwrap(), &mut together);
        for operation in operations {
            flatten(second.txn(&call(), nested(vec![operation])).await.unwrap(), &mut apart);
        }
        assert!(together.iter().map(summary).eq(apart.iter().map(summary)), "seed {seed}");
    }
}
