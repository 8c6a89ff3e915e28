//! Reads of the latest state beside writes of the same keys.

use super::*;
use crate::execution::read::{GetResult, ReadSource, Scan};
use rangedb_mvcc::ScanOptions;
use tokio::task::JoinHandle;

const SHORT: Duration = Duration::from_millis(100);

impl TestNode {
    async fn get_latest(&self, keys: &[&'static str], timeout: Duration) -> GetResult {
        let (keys, deadline) =
            (keys.iter().copied().map(Bytes::from).collect(), Instant::now() + timeout);
        let get = Get {
            tag: 0,
            target: self.target(),
            keys,
            independent: false,
            bytes_max: usize::MAX,
            deadline,
        };
        let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
        self.reader.get_batch(vec![get], move |results| sender.send(results).unwrap());
        loop {
            if let Some((_, result)) = answers.recv().await.expect("an answer").pop() {
                return result;
            }
        }
    }

    async fn scan_latest_state(&self, timeout: Duration) -> Result<usize, RequestError> {
        let (target, at, deadline) = (self.target(), ReadAt::default(), Instant::now() + timeout);
        let source = ReadSource::Leader(target);
        let scan =
            Scan { source, span: Span::all(), options: ScanOptions::default(), at, deadline };
        Ok(self.reader.scan(scan).await?.0.entries.len())
    }

    fn spawn_put(self: &Arc<Self>, key: &'static str) -> JoinHandle<Timestamp> {
        let node = Arc::clone(self);
        tokio::spawn(async move { node.put(key, "new").await })
    }
}

fn found(result: GetResult) -> Vec<bool> {
    result.unwrap().iter().map(Option::is_some).collect()
}

#[tokio::test]
async fn a_lease_that_no_round_confirms_answers_only_reads_at_committed_versions() {
    let node = Arc::new(TestNode::start());
    let version = node.put("a", "old").await;
    node.replica.replace_unawares();
    assert!(node.get_latest(&["a"], SOON).await.is_err());
    assert!(node.scan_latest_state(SOON).await.is_err());
    let refused = node.write(put("a", "new", Condition::Absent), first(77, version)).await;
    assert!(matches!(refused, Err(RequestError::NotLeader { .. })), "{refused:?}");
    let source = ReadSource::Leader(node.target());
    for (version, is_answered) in [(version, true), (version.next(), false)] {
        let at = ReadAt { version, is_past: true, ..ReadAt::default() };
        let read = node.reader.get_at(&source, vec!["a".into()], 99, at, Instant::now() + SOON);
        assert_eq!(read.await.is_ok(), is_answered);
    }
}

/// Regression: the read missed a write whose version was below that of an acknowledged write in another range.
#[tokio::test]
async fn reads_wait_for_writes_of_their_keys_that_have_a_version() {
    let node = Arc::new(TestNode::start());
    node.put("b", "old").await;
    node.replica.hold_proposals();
    let write = node.spawn_put("a");
    until("the write is proposed", || node.replica.has_held_proposals()).await;
    assert_eq!(found(node.get_latest(&["b"], SOON).await), [true], "another key");
    assert!(node.get_latest(&["a"], SHORT).await.is_err());
    assert!(node.get_latest(&["a", "b"], SHORT).await.is_err());
    assert!(node.scan_latest_state(SHORT).await.is_err());
    node.oracle.set_unavailable(true);
    assert!(node.get_latest(&["a"], SHORT).await.is_err(), "also without the oracle");

    let release = async {
        assert!(node.get_latest(&["a"], SHORT).await.is_err());
        node.replica.release_proposals();
    };
    node.oracle.set_unavailable(false);
    let (one, two, scanned, ()) = tokio::join!(
        node.get_latest(&["a"], SOON),
        node.get_latest(&["a", "b"], SOON),
        node.scan_latest_state(SOON),
        release,
    );
    assert_eq!((found(one), found(two), scanned), (vec![true], vec![true, true], Ok(2)));
    write.await.unwrap();
}

#[tokio::test]
async fn a_get_at_a_version_waits_only_for_writes_of_its_keys() {
    let node = TestNode::start();
    node.put("b", "old").await;
    node.replica.hold_proposals();
    node.replica.commits_held.store(true, Ordering::SeqCst);
    let version = node.put("a", "new").await;
    let source = ReadSource::Leader(node.target());
    let get = |keys: [&'static str; 2], time: Duration| {
        let (keys, at) = (keys.map(Into::into).to_vec(), ReadAt { version, ..ReadAt::default() });
        node.reader.get_at(&source, keys, usize::MAX, at, Instant::now() + time)
    };
    assert_eq!(found(get(["b", "c"], SOON).await), [true, false]);
    assert!(get(["b", "a"], SHORT).await.is_err());
    node.replica.release_proposals();
    assert_eq!(found(get(["b", "a"], SOON).await), [true, true]);
}

#[tokio::test]
async fn a_scan_waits_only_for_writes_in_its_span_and_is_repeatable() {
    let node = TestNode::start();
    node.put("b", "old").await;
    node.replica.hold_proposals();
    node.replica.commits_held.store(true, Ordering::SeqCst);
    let written = node.put("a", "new").await;
    let scan = async |start: &str, version: Timestamp, time: Duration| {
        let scan = Scan {
            source: ReadSource::Leader(node.target()),
            span: Span { start: start.into(), end: "z".into() },
            options: ScanOptions::default(),
            at: ReadAt { version, ..ReadAt::default() },
            deadline: Instant::now() + time,
        };
        node.reader.scan(scan).await.map(|(page, version)| (page.entries.len(), version))
    };
    assert_eq!(scan("b", Timestamp::ZERO, SOON).await, Ok((1, written)));
    assert_eq!(scan("b", written, SOON).await, Ok((1, written)));
    assert!(scan("a", written, SHORT).await.is_err());
    let gate = &node.state().timestamp_gate;
    assert!(gate.begin_write(node.target().term(), written).is_err(), "the scan has closed it");
    assert!(!gate.close(node.target().term(), written), "followers must wait for the write");
    node.replica.release_proposals();
    assert_eq!(scan("a", written, SOON).await, Ok((2, written)));
    assert_eq!(scan("b", written, SOON).await, Ok((1, written)));
}

#[tokio::test]
async fn nothing_overtakes_a_write_that_is_acknowledged_and_not_applied() {
    let node = TestNode::start();
    node.put("b", "old").await;
    node.replica.hold_proposals();
    node.replica.commits_held.store(true, Ordering::SeqCst);
    let version = node.put("a", "new").await;
    assert_eq!((node.state().latches.len(), node.state().timestamp_gate.in_flight()), (1, 1));
    let other_keys = Scan {
        source: ReadSource::Leader(node.target()),
        span: Span::of_key(b"b"),
        options: ScanOptions::default(),
        at: ReadAt::default(),
        deadline: Instant::now() + SOON,
    };
    let release = async {
        assert!(node.get_latest(&["a"], SHORT).await.is_err());
        node.replica.release_proposals();
    };
    let (got, scanned, other, ()) = tokio::join!(
        node.get_latest(&["a"], SOON),
        node.scan_latest_state(SOON),
        node.reader.scan(other_keys),
        release,
    );
    assert_eq!((found(got), scanned, other.unwrap().1), (vec![true], Ok(2), version));
}

#[tokio::test]
async fn reads_do_not_wait_for_writes_that_cannot_reach_the_oracle() {
    let node = Arc::new(TestNode::start());
    node.put("b", "old").await;
    node.oracle.set_unavailable(true);
    let write = node.spawn_put("a");
    until("the write has its latch", || node.state().latches.len() == 1).await;
    assert_eq!(found(node.get_latest(&["a"], SOON / 2).await), [false]);
    assert_eq!(found(node.get_latest(&["a", "b"], SOON / 2).await), [false, true]);
    assert_eq!(node.scan_latest_state(SOON / 2).await, Ok(1));
    assert!(!write.is_finished());
}

/// Regression: only the first page was checked for values that expire, so later ones showed expired values.
#[tokio::test]
async fn a_scan_of_several_pages_reads_at_the_present_time() {
    let node = TestNode::start();
    node.put("a", "1").await;
    let written = node.put("b", "2").await;
    let version = async |limit| {
        let options = ScanOptions { limit, bytes_max: 1, ..ScanOptions::default() };
        let (target, at, deadline) = (node.target(), ReadAt::default(), Instant::now() + SOON);
        let source = ReadSource::Leader(target);
        let scan = Scan { source, span: Span::all(), options, at, deadline };
        node.reader.scan(scan).await.unwrap().1
    };
    assert_eq!(version(1).await, written, "there is no later page");
    assert!(version(0).await > written);
    node.oracle.set_unavailable(true);
    assert_eq!(version(0).await, written);
}

#[tokio::test]
async fn a_cached_get_passes_the_checks_of_other_reads() {
    let node = Arc::new(TestNode::start());
    node.put("a", "old").await;
    // `None` if the get needs a read thread.
    let at_once = |target: Target, bytes_max: usize| {
        let (keys, deadline) = (vec!["a".into(), "b".into()], Instant::now() + SOON);
        let get = Get { tag: 0, target, keys, independent: false, bytes_max, deadline };
        let mut results = node.reader.take_cached(&mut vec![get]);
        results.pop().map(|(_, result)| found(result))
    };
    assert_eq!(at_once(node.target(), usize::MAX), None, "nothing was read yet");
    for _ in 0..8 {
        assert_eq!(found(node.get_latest(&["a", "b"], SOON).await), [true, false]);
    }
    until("the keys are cached", || at_once(node.target(), usize::MAX).is_some()).await;
    assert_eq!(at_once(node.target(), 2), None, "the value does not fit");

    node.replica.hold_proposals();
    let write = node.spawn_put("b");
    until("the write is proposed", || node.replica.has_held_proposals()).await;
    assert_eq!(at_once(node.target(), usize::MAX), None, "a write holds a latch");
    node.replica.release_proposals();
    write.await.unwrap();
    until("the write has ended", || node.state().latches.is_empty()).await;
    assert_eq!(at_once(node.target(), usize::MAX), Some(vec![true, true]));

    node.replica.set_lease(false);
    assert_eq!(at_once(node.target(), usize::MAX), None, "there is no lease");
    node.replica.set_lease(true);
    let before = node.target();
    node.replica.change_bounds();
    assert_eq!(at_once(before, usize::MAX), None, "the bounds have changed");
}

#[tokio::test]
async fn a_cached_get_at_a_version_returns_no_newer_value() {
    let node = TestNode::start();
    let (old, new) = (node.put("a", "old").await, node.put("a", "new").await);
    for _ in 0..16 {
        assert_eq!(node.read("a", old).await, Some(("old".into(), old)));
        assert_eq!(node.read("a", new).await, Some(("new".into(), new)));
    }
    let (target, keys) = (node.target(), ["a".into()]);
    let cached = |version| {
        let at = ReadAt { version, ..ReadAt::default() };
        node.reader.get_cached_at(&target, &keys, usize::MAX, &at)
    };
    until("the key is cached", || cached(new).is_some()).await;
    assert_eq!(cached(old), None);
}
