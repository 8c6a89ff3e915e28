mod aligned;
mod cached_conditions;
mod copies;
mod guards;
mod held_keys;
mod increments;
mod latest_reads;

use super::*;
use crate::execution::read::{Get, ReadAt, ReadSource};
use crate::execution::{LocalReplica as _, RequestError, Target, resolve_target};
use crate::testing::{BEGINNING, RANGE, TestNode, until};
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_mvcc::Condition;
use rangedb_mvcc::fence::{Fence, fence_at_key};
use rangedb_types::{RequestId, Span, Timestamp};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

const SOON: Duration = Duration::from_secs(10);

fn put(key: &str, value: &str, condition: Condition) -> WriteOperation {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    WriteOperation::Put { key: bytes(key), value: Some(bytes(value)), ttl_ms: 0, condition }
}

fn first(request_id: u128, seen_version: Timestamp) -> WriteIdentity {
    WriteIdentity::first(RequestId(request_id), seen_version)
}

fn again(identity: WriteIdentity) -> WriteIdentity {
    WriteIdentity { retry: true, ..identity }
}

impl TestNode {
    fn target(&self) -> Target {
        let epoch = self.replica.descriptor().epoch;
        resolve_target(&self.replicas, &self.states, RANGE, epoch, Span::all).unwrap()
    }

    fn work(
        &self,
        operation: WriteOperation,
        identity: WriteIdentity,
        timeout: Duration,
    ) -> WriteRequest {
        let mut target = self.target();
        if let WriteOperation::Put { key, value: None, .. } = &operation {
            let (table, range) = (&self.states.keyspaces, target.led_range());
            target.keyspaces = table.admit(range, false, &[], |it| it.renew(key, &mut 0)).unwrap();
        }
        let deadline = Instant::now() + timeout;
        WriteRequest::Write(Write { target, operation, identity, deadline })
    }

    async fn run(&self, work: Vec<WriteRequest>) -> Vec<WriteResult> {
        let results = Arc::new(Mutex::new(vec![None; work.len()]));
        let sink = Arc::clone(&results);
        let batch = Batch::new(&self.writer, work.into_iter().enumerate().collect());
        batch
            .run(move |answers| {
                for (at, result) in answers {
                    assert!(sink.lock()[at].replace(result).is_none(), "answered twice");
                }
            })
            .await;
        let results = results.lock().clone();
        results.into_iter().map(|result| result.expect("answered")).collect()
    }

    async fn write(
        &self,
        operation: WriteOperation,
        identity: WriteIdentity,
    ) -> Result<Timestamp, RequestError> {
        let result = self.run(vec![self.work(operation, identity, SOON)]).await.remove(0);
        result.map(|version| version.expect("a version"))
    }

    async fn put(&self, key: &str, value: &str) -> Timestamp {
        let seen_version = self.oracle.now();
        self.write(put(key, value, Condition::None), first(seen_version.0.into(), seen_version))
            .await
            .unwrap()
    }

    async fn status(&self, key: &str, identity: WriteIdentity) -> WriteResult {
        let query = CommitStatusQuery {
            target: self.target(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            identity,
            deadline: Instant::now() + SOON,
        };
        self.run(vec![WriteRequest::CommitStatus(query)]).await.remove(0)
    }

    async fn read(&self, key: &str, read_version: Timestamp) -> Option<(Bytes, Timestamp)> {
        let target = self.target();
        let keys = vec![Bytes::copy_from_slice(key.as_bytes())];
        let at = ReadAt { version: read_version, ..ReadAt::default() };
        let (source, deadline) = (ReadSource::Leader(target), Instant::now() + SOON);
        let values = self.reader.get_at(&source, keys, usize::MAX, at, deadline).await.unwrap();
        values[0].clone().map(|value| (value.bytes, value.version))
    }

    async fn value(&self, key: &str) -> Option<String> {
        let found = self.read(key, self.oracle.now()).await;
        found.map(|(value, _)| String::from_utf8(value.to_vec()).unwrap())
    }
}

#[tokio::test]
async fn writes_of_one_message_share_a_timestamp_unless_they_share_a_key() {
    let node = TestNode::start();
    node.put("c", "warm").await;
    let seen_version = node.oracle.now();
    let work = ["c", "d", "c", "e"].iter().enumerate().map(|(at, key)| {
        node.work(
            put(key, &at.to_string(), Condition::None),
            first(100 + at as u128, seen_version),
            SOON,
        )
    });
    let versions: Vec<_> = node.run(work.collect()).await;
    let version = |at: usize| versions[at].clone().unwrap().unwrap();
    assert_eq!(version(0), version(1));
    assert_eq!(version(1), version(3));
    assert!(version(2) > version(0));
    assert_eq!(node.value("c").await.as_deref(), Some("2"));
    assert_eq!(node.value("e").await.as_deref(), Some("3"));
}

#[tokio::test]
async fn unconditional_writes_of_a_key_run_concurrently_and_a_retry_waits_for_them() {
    let node = Arc::new(TestNode::start());
    node.put("k", "0").await;
    let seen_version = node.oracle.now();
    let go = |value: &'static str, identity: WriteIdentity| {
        let node = Arc::clone(&node);
        tokio::spawn(async move { node.write(put("k", value, Condition::None), identity).await })
    };
    node.replica.hold_proposals();
    let one = go("1", first(1, seen_version));
    until("one is in flight", || node.state().timestamp_gate.in_flight() == 1).await;
    let two = go("2", first(2, seen_version));
    until("two are in flight", || node.state().timestamp_gate.in_flight() == 2).await;
    let retry = go("1", again(first(1, seen_version)));
    until("the retry waits", || node.state().latches.len() == 3).await;
    let late = go("3", first(3, seen_version));
    until("the later write waits, too", || node.state().latches.len() == 4).await;
    assert_eq!(node.state().timestamp_gate.in_flight(), 2);
    node.replica.release_proposals();
    let one = one.await.unwrap().unwrap();
    let two = two.await.unwrap().unwrap();
    assert!(one < two);
    assert_eq!(retry.await.unwrap(), Ok(one), "the retry finds the first attempt");
    assert!(two < late.await.unwrap().unwrap());
    assert_eq!(node.value("k").await.as_deref(), Some("3"));
}

#[tokio::test]
async fn failed_conditions_return_the_current_value() {
    let node = TestNode::start();
    let seen_version = node.oracle.now();
    let version = node
        .write(put("k", "1", Condition::Absent), first(1, seen_version))
        .await
        .expect("was absent");
    let failed = node.write(put("k", "2", Condition::Absent), first(2, seen_version)).await;
    let current = Some((Bytes::from_static(b"1"), version));
    assert_eq!(failed, Err(RequestError::ConditionFailed { current }));
    let holds = Condition::VersionIs(version);
    assert!(node.write(put("k", "3", holds), first(3, seen_version)).await.is_ok());
    assert!(node.write(put("k", "4", holds), first(4, seen_version)).await.is_err());
    assert_eq!(node.value("k").await.as_deref(), Some("3"));
}

#[tokio::test]
async fn a_failed_condition_is_returned_only_by_a_confirmed_leader() {
    let node = TestNode::start();
    node.put("k", "1").await;
    node.replica.set_lease(false);
    let seen_version = node.oracle.now();
    let failed = node.write(put("k", "2", Condition::Absent), first(2, seen_version)).await;
    assert!(matches!(failed, Err(RequestError::ConditionFailed { .. })));
    assert!(node.replica.read_index_rounds.load(Ordering::SeqCst) > 0);
    node.replica.set_read_index_succeeds(false);
    let failed = node.write(put("k", "2", Condition::Absent), first(3, seen_version)).await;
    assert!(matches!(failed, Err(RequestError::NotLeader { .. })));
}

#[tokio::test]
async fn a_retry_gets_the_first_attempts_answer() {
    let node = TestNode::start();
    let identity = first(9, node.oracle.now());
    let version = node.write(put("k", "1", Condition::None), identity).await.unwrap();
    node.put("k", "2").await;
    let retried = node.write(put("k", "1", Condition::None), again(identity)).await;
    assert_eq!(retried, Ok(version));
    assert_eq!(node.value("k").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn a_first_attempt_that_arrives_after_its_retry_is_not_applied_again() {
    let node = TestNode::start();
    node.put("k", "0").await;
    let identity = first(9, node.oracle.now());
    let version = node.write(put("k", "1", Condition::None), again(identity)).await.unwrap();
    node.put("k", "2").await;
    assert_eq!(node.write(put("k", "1", Condition::None), identity).await, Ok(version));
    assert_eq!(node.value("k").await.as_deref(), Some("2"));
    // The same after a change of term: the new leadership has no lookup floor.
    node.replica.next_term();
    assert_eq!(node.write(put("k", "1", Condition::None), identity).await, Ok(version));
    assert_eq!(node.value("k").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn a_late_first_attempt_with_a_newer_seen_version_is_not_applied_again() {
    let node = TestNode::start();
    node.put("k", "0").await;
    let retry = again(first(9, node.oracle.now()));
    let late = first(9, node.oracle.now());
    let version = node.write(put("k", "1", Condition::None), retry).await.unwrap();
    node.put("k", "2").await;
    assert_eq!(node.write(put("k", "1", Condition::None), late).await, Ok(version));
    assert_eq!(node.value("k").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn a_first_attempt_that_arrives_after_a_merge_is_not_applied_again() {
    let node = TestNode::start();
    node.put("k", "0").await;
    let identity = first(9, node.oracle.now());
    // The retry was applied by the leader of the range that has since been merged into this one.
    let version = node.oracle.now();
    let mutations = put("k", "1", Condition::None).mutations(version, identity.request_id);
    let write = crate::execution::write_path::command(mutations, version);
    node.replica.propose(node.target().leadership, write).await.unwrap();
    node.replica.change_bounds();
    node.put("k", "2").await;
    assert_eq!(node.write(put("k", "1", Condition::None), identity).await, Ok(version));
    assert_eq!(node.value("k").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn first_attempts_that_are_looked_up_run_concurrently() {
    let node = Arc::new(TestNode::start());
    let seen_version = node.oracle.now();
    node.write(put("k", "0", Condition::None), again(first(1, seen_version))).await.unwrap();
    node.replica.hold_proposals();
    let writes = [2, 3].map(|id| {
        let node = Arc::clone(&node);
        let write = async move {
            node.write(put("k", "1", Condition::None), first(id, seen_version)).await
        };
        tokio::spawn(write)
    });
    until("both are in flight", || node.state().timestamp_gate.in_flight() == 2).await;
    node.replica.release_proposals();
    for write in writes {
        write.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_seen_version_from_the_future_is_refused() {
    let node = TestNode::start();
    for identity in [first(1, Timestamp::MAX), again(first(2, Timestamp::MAX))] {
        let refused = node.write(put("k", "1", Condition::None), identity).await;
        assert!(matches!(refused, Err(RequestError::Invalid(_))), "{refused:?}");
    }
    assert_eq!(node.value("k").await, None);
}

#[tokio::test]
async fn a_retry_whose_condition_fails_fences_off_the_first_attempt() {
    let node = TestNode::start();
    let theirs = node.put("k", "theirs").await;
    let identity = first(9, node.oracle.now());
    let failed = || {
        let current = Some((Bytes::from_static(b"theirs"), theirs));
        Err(RequestError::ConditionFailed { current })
    };
    // The second retry finds the request fenced off, as if the answer to the first one had been lost.
    for _ in 0..2 {
        let retried = node.write(put("k", "mine", Condition::Absent), again(identity)).await;
        assert_eq!(retried, failed());
    }
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), 2, "a put and a fence");
    let delete =
        WriteOperation::Delete { key: Bytes::from_static(b"k"), condition: Condition::None };
    node.write(delete, first(10, node.oracle.now())).await.unwrap();
    for late in [identity, again(identity)] {
        let late = node.write(put("k", "mine", Condition::Absent), late).await;
        assert_eq!(late, Err(RequestError::Fenced));
    }
    assert_eq!(node.value("k").await, None);
}

#[tokio::test]
async fn a_request_id_that_is_fenced_for_two_keys_stays_with_both() {
    let node = TestNode::start();
    let identity = first(9, node.oracle.now());
    let fenced = vec![fence_at_key(RANGE, identity.request_id, node.oracle.now(), b"a")];
    let fenced = crate::execution::write_path::command(fenced, Timestamp::ZERO);
    node.replica.propose(node.replica.leadership().unwrap(), fenced).await.unwrap();
    for (key, follows_z) in [("a", false), ("z", true)] {
        assert_eq!(node.status(key, identity).await, Ok(None));
        let stored = Fence::load(&*node.engine.snapshot(), RANGE, identity.request_id);
        let stored = stored.unwrap().unwrap();
        assert_eq!((stored.follows(b"a"), stored.follows(b"z")), (true, follows_z));
    }
}

#[tokio::test]
async fn a_replaced_leader_answers_no_write_without_a_proposal() {
    let node = TestNode::start();
    let [done, fenced, old] = [1, 2, 3].map(|id| first(id, node.oracle.now()));
    node.write(put("k", "1", Condition::None), done).await.unwrap();
    assert_eq!(node.status("k", fenced).await, Ok(None));
    node.replica.set_lease(false);
    node.replica.set_read_index_succeeds(false);
    for identity in [done, fenced] {
        let retried = node.write(put("k", "1", Condition::None), again(identity)).await;
        assert!(matches!(retried, Err(RequestError::NotLeader { .. })), "{retried:?}");
        let answer = node.status("k", identity).await;
        assert!(matches!(answer, Err(RequestError::NotLeader { .. })), "{answer:?}");
    }
    // The next leader may have applied the write, which is too old for a fence.
    node.oracle.jump_to(Timestamp::new(BEGINNING.physical_ms() + 11 * 60_000, 0));
    let answer = node.status("k", old).await;
    assert!(matches!(answer, Err(RequestError::NotLeader { .. })), "{answer:?}");
    node.replica.set_read_index_succeeds(true);
    assert_eq!(node.status("k", old).await, Ok(None));
}

#[tokio::test]
async fn the_answer_of_commit_status_is_final() {
    let node = TestNode::start();
    let done = first(1, node.oracle.now());
    let version = node.write(put("k", "1", Condition::None), done).await.unwrap();
    assert_eq!(node.status("k", done).await, Ok(Some(version)));
    let late = first(2, node.oracle.now());
    assert_eq!(node.status("k", late).await, Ok(None));
    assert_eq!(node.status("k", late).await, Ok(None));
    for attempt in [late, again(late)] {
        let refused = node.write(put("k", "2", Condition::None), attempt).await;
        assert_eq!(refused, Err(RequestError::Fenced));
    }
    assert_eq!(node.value("k").await.as_deref(), Some("1"));
    assert_eq!(node.put("k", "3").await, node.read("k", node.oracle.now()).await.unwrap().1);
}

#[tokio::test]
async fn commit_status_waits_for_an_attempt_in_flight() {
    let node = Arc::new(TestNode::start());
    node.put("k", "0").await;
    let identity = first(1, node.oracle.now());
    node.replica.hold_proposals();
    let writing = {
        let node = Arc::clone(&node);
        tokio::spawn(async move { node.write(put("k", "1", Condition::None), identity).await })
    };
    until("the write is in flight", || node.state().timestamp_gate.in_flight() == 1).await;
    let asking = {
        let node = Arc::clone(&node);
        tokio::spawn(async move { node.status("k", identity).await })
    };
    until("the status query waits", || node.state().latches.len() == 2).await;
    node.replica.release_proposals();
    let version = writing.await.unwrap().unwrap();
    assert_eq!(asking.await.unwrap(), Ok(Some(version)));
}

#[tokio::test]
async fn expired_fences_are_removed() {
    let node = TestNode::start();
    let old = first(1, node.oracle.now());
    assert_eq!(node.status("k", old).await, Ok(None));
    node.oracle.jump_to(Timestamp::new(BEGINNING.physical_ms() + 11 * 60_000, 0));
    let new = first(2, node.oracle.now());
    assert_eq!(node.status("k", new).await, Ok(None));
    let generation = node.replica.metadata_generation();
    node.put("k", "warm").await;
    let metadata = node.state().metadata.get(generation).expect("just used");
    assert_eq!(metadata.fences.get(RequestId(1)), None);
    assert!(metadata.fences.get(RequestId(2)).is_some());
    let refused = node.write(put("k", "1", Condition::None), old).await;
    assert_eq!(refused, Err(RequestError::Fenced), "refused by its age, without a fence");
    let refused = node.write(put("k", "1", Condition::None), again(old)).await;
    assert!(matches!(refused, Err(RequestError::OutcomeUnknown(_))));
}

#[tokio::test]
async fn a_timed_out_write_still_blocks_reads_and_writes() {
    let node = Arc::new(TestNode::start());
    node.put("k", "0").await;
    node.replica.hold_proposals();
    let seen_version = node.oracle.now();
    let work = node.work(
        put("k", "1", Condition::None),
        first(1, seen_version),
        Duration::from_millis(50),
    );
    let (answers, mut answered) = tokio::sync::mpsc::unbounded_channel();
    let batch = Batch::new(&node.writer, vec![(0, work)]);
    let running = tokio::spawn(batch.run(move |results| {
        let _ = answers.send(results);
    }));
    let results = answered.recv().await.unwrap();
    assert!(matches!(results[..], [(0, Err(RequestError::OutcomeUnknown(_)))]));
    assert!(!running.is_finished());
    assert_eq!((node.state().latches.len(), node.state().timestamp_gate.in_flight()), (1, 1));
    let at = node.oracle.now();
    let reading = {
        let node = Arc::clone(&node);
        tokio::spawn(async move { node.read("k", at).await })
    };
    until("the read waits", || Arc::strong_count(&node) == 2).await;
    tokio::task::yield_now().await;
    assert!(!reading.is_finished());
    node.replica.release_proposals();
    let (value, version) = reading.await.unwrap().unwrap();
    assert!(value == "1" && version < at);
    running.await.unwrap();
    assert!(node.state().latches.is_empty() && node.state().timestamp_gate.in_flight() == 0);
}

#[tokio::test]
async fn a_write_below_a_served_read_gets_a_newer_timestamp() {
    let node = TestNode::start();
    node.put("k", "0").await;
    let early = node.oracle.now();
    let seen_version = node.oracle.now();
    let at = node.oracle.now();
    assert_eq!(node.read("k", at).await.unwrap().0, "0");
    // The write's timestamp was allocated before that of the read and arrives after it.
    node.oracle.next.lock().push(early);
    let version = node.write(put("k", "1", Condition::None), first(1, seen_version)).await.unwrap();
    assert!(version > at);
    assert_eq!(node.read("k", at).await.unwrap().0, "0", "a page at this version stays the same");
}

#[tokio::test]
async fn a_range_delete_hides_older_versions_and_is_applied_once() {
    let node = TestNode::start();
    for key in ["c", "d", "m"] {
        node.put(key, "1").await;
    }
    let span = Span { start: b"c".to_vec(), end: b"e".to_vec() };
    let identity = first(50, node.oracle.now());
    let delete = WriteOperation::DeleteRange { span };
    let version = node.write(delete.clone(), identity).await.unwrap();
    assert_eq!(node.value("c").await, None);
    assert_eq!(node.value("m").await.as_deref(), Some("1"));
    node.put("d", "2").await;
    assert_eq!(node.write(delete, again(identity)).await, Ok(version));
    assert_eq!(node.value("d").await.as_deref(), Some("2"));
    assert_eq!(node.status("c", identity).await, Ok(Some(version)));
    let key = WriteOperation::Delete { key: Bytes::from_static(b"d"), condition: Condition::None };
    node.write(key, first(51, node.oracle.now())).await.unwrap();
    assert_eq!(node.value("d").await, None);
}

#[tokio::test]
async fn a_retried_range_delete_applies_only_the_rest_after_a_merge() {
    let node = TestNode::start();
    for key in ["c", "d", "f"] {
        node.put(key, "1").await;
    }
    let identity = first(50, node.oracle.now());
    let delete = |start: &str, end: &str| WriteOperation::DeleteRange {
        span: Span { start: start.into(), end: end.into() },
    };
    let part = node.write(delete("c", "e"), identity).await.unwrap();
    node.put("d", "2").await;
    let version = node.write(delete("c", "g"), again(identity)).await.unwrap();
    assert!(version > part);
    assert_eq!(node.value("d").await.as_deref(), Some("2"), "no part is applied twice");
    assert_eq!(node.value("f").await, None);
    assert_eq!(node.write(delete("c", "g"), again(identity)).await, Ok(version));
}

#[tokio::test]
async fn without_an_oracle_writes_fail_with_no_timestamp() {
    let node = TestNode::start();
    node.put("k", "0").await;
    let seen_version = node.oracle.now();
    node.oracle.set_unavailable(true);
    let short = Duration::from_millis(30);
    let plain = node.work(put("k", "1", Condition::None), first(1, seen_version), short);
    let slow = node.work(put("m", "1", Condition::Absent), first(2, seen_version), short);
    for result in node.run(vec![plain, slow]).await {
        assert!(matches!(result, Err(RequestError::NoTimestamp(_))), "{result:?}");
    }
    node.oracle.set_unavailable(false);
    assert_eq!(node.value("k").await.as_deref(), Some("0"));
    assert!(node.state().latches.is_empty());
}

#[tokio::test]
async fn a_write_is_unknown_only_if_leadership_was_lost_after_its_proposal() {
    let node = Arc::new(TestNode::start());
    node.put("k", "0").await;
    node.replica.hold_proposals();
    let seen_version = node.oracle.now();
    let writing = {
        let node = Arc::clone(&node);
        tokio::spawn(async move {
            node.write(put("k", "1", Condition::None), first(1, seen_version)).await
        })
    };
    until("the write is in flight", || node.state().timestamp_gate.in_flight() == 1).await;
    let stale = node.work(put("m", "1", Condition::None), first(2, seen_version), SOON);
    node.replica.next_term();
    assert!(matches!(writing.await.unwrap(), Err(RequestError::OutcomeUnknown(_))));
    let refused = node.run(vec![stale]).await.remove(0);
    assert!(
        refused.is_ok() || matches!(refused, Err(RequestError::NotLeader { .. })),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_write_that_exceeds_a_log_entry_is_refused_with_the_limit() {
    let node = TestNode::start();
    let value = Bytes::from(vec![0; 16 << 20]);
    let (key, condition) = (Bytes::from_static(b"k"), Condition::None);
    let operation = WriteOperation::Put { key, value: Some(value), ttl_ms: 0, condition };
    let Err(RequestError::Invalid(message)) =
        node.write(operation, first(1, node.oracle.now())).await
    else {
        panic!("it does not fit")
    };
    assert!(message.contains("a write may have"), "{message}");
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn plain_writes_of_a_message_share_a_proposal_and_keep_their_versions() {
    let node = TestNode::start();
    let seen = node.put("c", "first").await;
    let before = node.replica.proposals.load(Ordering::SeqCst);
    let writes = [(1, "d", "1"), (2, "e", "2"), (3, "d", "3"), (4, "f", "4")];
    let work = writes
        .map(|(id, key, value)| node.work(put(key, value, Condition::None), first(id, seen), SOON));
    let results = node.run(work.into()).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(node.replica.proposals.load(Ordering::SeqCst), before + 1);
    assert!(results[0].as_ref().unwrap() < results[2].as_ref().unwrap());
    assert_eq!(results[2], Ok(Some(node.replica.largest_commit())));
    for (key, value) in [("d", "3"), ("e", "2"), ("f", "4")] {
        assert_eq!(node.value(key).await.as_deref(), Some(value));
    }
}

#[tokio::test]
async fn renewals_in_a_cache_wait_for_disk_space() {
    use crate::execution::keyspaces::{Eviction, KeyspaceRule};
    let node = TestNode::start();
    node.put("cache/k", &"x".repeat(100)).await;
    let (prefix, eviction) = ("cache/".into(), Eviction::Lru);
    let rule = KeyspaceRule { prefix, bytes_max: 1 << 20, eviction, ttl_default_ms: 0 };
    node.states.keyspaces.update(1, vec![(rule, None)]);
    node.states.keyspaces.all()[0].limit_write_rate(Some(50), false);
    let key = Bytes::from("cache/k");
    let renew =
        WriteOperation::Put { key, value: None, ttl_ms: 60_000, condition: Condition::None };
    let identity = first(1, node.oracle.now());
    let version = node.write(renew.clone(), identity).await.unwrap();
    let second = node.write(renew.clone(), first(2, version)).await;
    assert!(matches!(second, Err(RequestError::NotReady(_))), "{second:?}");
    assert_eq!(node.write(renew, again(identity)).await, Ok(version));
}

#[tokio::test]
async fn a_proposal_keeps_its_latch_and_timestamp_when_its_caller_is_dropped() {
    for operation in [
        put("d", "1", Condition::None),
        WriteOperation::DeleteRange { span: Span::of_prefix(b"d") },
    ] {
        let node = TestNode::start();
        let (seen, state) = (node.put("c", "first").await, Arc::clone(node.target().state()));
        node.replica.hold_proposals();
        tokio::select! {
            biased;
            () = node.replica.proposed.notified() => {}
            result = node.write(operation, first(1, seen)) => panic!("answered early: {result:?}"),
        }
        assert_eq!((state.latches.len(), state.timestamp_gate.in_flight()), (1, 1));
        node.replica.release_proposals();
        until("the latch is released", || state.latches.is_empty()).await;
        assert_eq!(state.timestamp_gate.in_flight(), 0);
    }
}
