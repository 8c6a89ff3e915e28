//! Snapshots that their sender withdraws, and reading from the middle.

use super::*;
use crate::snapshot::SentRange;
use crate::snapshot::chunk::{ChunkStart, read_range_from};
use std::sync::atomic::{AtomicU64, Ordering};

/// A range that is outdated after so many checks.
#[derive(Clone)]
struct ChangingRange {
    checks_left: Arc<AtomicU64>,
    bytes_max: u64,
    reported_bytes: Arc<AtomicU64>,
}

impl ChangingRange {
    fn new(checks: u64, bytes_max: u64) -> Self {
        Self { checks_left: Arc::new(checks.into()), bytes_max, reported_bytes: Arc::default() }
    }

    fn send(&self, pair: &Pair) -> oneshot::Receiver<bool> {
        let (reply, answer) = oneshot::channel();
        let job = SendJob { range: Some(Box::new(self.clone())), ..job(pair.source.as_ref()) };
        // A transfer that hangs ends after its test.
        pair.sender.send(job, Box::new(move |installed| reply.send(installed).unwrap_or_default()));
        answer
    }
}

impl SentRange for ChangingRange {
    fn is_outdated(&self) -> bool {
        self.checks_left.update(Ordering::SeqCst, Ordering::SeqCst, |it| it.saturating_sub(1)) == 0
    }

    fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    fn report_excess(&self, bytes: u64) {
        self.reported_bytes.store(bytes, Ordering::SeqCst);
    }
}

async fn assert_withdrawn(pair: &Pair, answer: oneshot::Receiver<bool>) {
    assert!(!timeout(LIMIT, answer).await.expect("in time").expect("answered"));
    assert_eq!(pair.sender.attempts().report()[0].failure, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_ends_in_flight_when_its_range_is_cut() {
    let pair = Pair::start(settings(), false).await;
    assert_withdrawn(&pair, ChangingRange::new(3, u64::MAX).send(&pair)).await;
    assert_eq!(pair.staged(), 0, "nothing is kept for a resumption");
    assert!(pair.send().await);
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_leaves_the_queue_when_its_range_is_cut() {
    // Without a slot, it waits for ever.
    let pair = Pair::start(SnapshotSettings { sends_max: 0, ..settings() }, false).await;
    assert_withdrawn(&pair, ChangingRange::new(2, u64::MAX).send(&pair)).await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_turns_out_large_reports_its_size() {
    let (pair, range) =
        (Pair::start(settings(), false).await, ChangingRange::new(u64::MAX, 1 << 20));
    assert_withdrawn(&pair, range.send(&pair)).await;
    let totals = read_range(pair.source.snapshot().as_ref(), &descriptor(), |_| true);
    assert_eq!(range.reported_bytes.load(Ordering::SeqCst), totals.expect("read").bytes);
    pair.stop().await;
}

#[test]
fn reading_resumes_at_any_chunk() {
    let dir = tempfile::tempdir().expect("a folder");
    let source = engine(dir.path());
    fill(source.as_ref());
    let read = |from: &ChunkStart| {
        let (mut chunks, mut starts) = (Vec::new(), Vec::new());
        let totals = read_range_from(&*source.snapshot(), &descriptor(), from, |chunk, start| {
            chunks.push(chunk);
            starts.push(start);
            true
        });
        (chunks, starts, totals.expect("read"))
    };
    let (chunks, starts, totals) = read(&ChunkStart::default());
    assert!(chunks.len() > 5);
    for (first, start) in starts.iter().enumerate() {
        let (rest, _, resumed_totals) = read(start);
        assert!(rest == chunks[first..] && resumed_totals == totals, "from chunk {first}");
    }
}
