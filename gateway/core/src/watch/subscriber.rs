//! The changes that wait for one watch, and the set of all watches of a feed.

use super::history::{change_bytes, order_changes};
use crate::metrics;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_proto::internal::v1::NodeChange;
use rangedb_proto::internal::v1::node_change::Kind;
use rangedb_types::{Span, Timestamp, Touching, is_before_end, merge_spans, reaches};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum size of the changes that are queued for one watch.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// The lower limit of a watch's queue while all queues together exceed their memory budget.
const QUEUE_BYTES_SHORT: usize = 64 << 10;
/// While the memory budget is exceeded, a large queue that its watch has not read for this long is dropped.
const UNREAD_TIME: Duration = Duration::from_secs(3);
/// A feed copies each change for every watched span that contains it. This many copies are allowed for one read of the
/// feed, however little memory is free.
const COPIES_MIN: usize = 16 << 10;
/// Maximum number of spans whose changes a feed requests from storage nodes. If its watches have more, neighbouring
/// spans are merged.
const FILTER_SPANS_MAX: usize = 64;

/// The memory of all changes that wait in one gateway.
#[derive(Clone)]
pub(super) struct QueueMemory {
    pub used: Arc<AtomicU64>,
    pub bytes_max: u64,
}

impl QueueMemory {
    fn is_short(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.bytes_max
    }

    /// True if no further large batch may be queued.
    fn is_full(&self) -> bool {
        self.used.load(Ordering::Relaxed) > 2 * self.bytes_max
    }

    /// How many copies a feed may make when it distributes `changes` changes to its watches' spans. A copy shares the
    /// key and the value with the original.
    fn copies_max(&self, changes: usize) -> usize {
        let free_bytes = self.bytes_max.saturating_sub(self.used.load(Ordering::Relaxed));
        let free = usize::try_from(free_bytes).unwrap_or(usize::MAX) / size_of::<NodeChange>();
        free.max(2 * changes).max(COPIES_MIN)
    }
}

/// Changes of one round of a feed, shared by all watches of the same span.
pub(super) struct Batch {
    pub changes: Vec<NodeChange>,
    pub bytes: usize,
    memory: QueueMemory,
}

impl Batch {
    fn new(changes: Vec<NodeChange>, memory: &QueueMemory) -> Self {
        let bytes = changes.iter().map(change_bytes).sum::<u64>() as usize;
        memory.used.fetch_add(bytes as u64, Ordering::Relaxed);
        metrics::WATCH_QUEUE_BYTES.add(bytes as i64);
        Self { changes, bytes, memory: memory.clone() }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes as u64, Ordering::Relaxed);
        metrics::WATCH_QUEUE_BYTES.sub(self.bytes as i64);
    }
}

/// A watch is woken even without changes once its feed is this far ahead. If the feed ends, the watch resumes from the
/// version that it last took, which must still be above the safe point.
const UNTAKEN_PROGRESS_MAX: Duration = Duration::from_secs(1);

/// Why a watch gets no more changes from a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The watch took its changes too slowly, so its queue was dropped.
    Lagging,
    /// The feed has ended, or had no room for the watch's changes. The watch must subscribe again.
    Ended,
}

struct Queue {
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    /// All changes up to this version are in the queue or were taken.
    reached: Timestamp,
    /// The version up to which the watch has taken its changes out of this queue.
    taken: Timestamp,
    /// The watch is woken when `reached` gets to this version; `Timestamp::MAX` if it waits for none.
    waits_for: Timestamp,
    interruption: Option<Interruption>,
    taken_at: Instant,
}

impl Queue {
    fn interrupt(&mut self, interruption: Interruption) {
        self.interruption.get_or_insert(interruption);
        self.batches = VecDeque::new();
        self.bytes = 0;
    }
}

/// The connection between a feed and one watch. The watch ends it by dropping its reference.
pub(super) struct Subscriber {
    previous_values: bool,
    queue: Mutex<Queue>,
    wake: Arc<Notify>,
}

impl Subscriber {
    pub(super) fn new(reached: Timestamp, previous_values: bool, wake: Arc<Notify>) -> Arc<Self> {
        let queue = Queue {
            batches: VecDeque::new(),
            bytes: 0,
            reached,
            taken: reached,
            waits_for: Timestamp::MAX,
            interruption: None,
            taken_at: Instant::now(),
        };
        Arc::new(Self { previous_values, queue: Mutex::new(queue), wake })
    }

    /// The waiting changes, and the version up to which they are complete.
    pub(super) fn take(&self) -> Result<(VecDeque<Arc<Batch>>, Timestamp), Interruption> {
        let mut queue = self.queue.lock();
        if let Some(interruption) = queue.interruption {
            return Err(interruption);
        }
        queue.bytes = 0;
        (queue.taken, queue.taken_at) = (queue.reached, Instant::now());
        Ok((std::mem::take(&mut queue.batches), queue.reached))
    }

    /// Wakes the watch as soon as this version is reached.
    pub(super) fn wait_for(&self, version: Timestamp) {
        let mut queue = self.queue.lock();
        if queue.reached >= version || queue.interruption.is_some() {
            drop(queue);
            self.wake.notify_one();
        } else {
            queue.waits_for = version;
        }
    }

    /// Queues changes that are complete up to `reached`. The changes and the version are set under one lock, so that
    /// the watch never sees one without the other. A full queue is interrupted with `overflow`.
    fn add(&self, batch: Option<&Arc<Batch>>, reached: Timestamp, overflow: Interruption) {
        let mut queue = self.queue.lock();
        if queue.interruption.is_some() {
            return;
        }
        if let Some(batch) = batch {
            let bytes_max =
                if batch.memory.is_short() { QUEUE_BYTES_SHORT } else { QUEUE_BYTES_MAX };
            // An empty queue accepts a batch of any size.
            if queue.bytes > 0 && queue.bytes + batch.bytes > bytes_max {
                queue.interrupt(overflow);
            } else {
                queue.bytes += batch.bytes;
                queue.batches.push_back(Arc::clone(batch));
            }
        }
        // The queue's version must not go back: a new watch may start above the version that its feed has reached.
        queue.reached = queue.reached.max(reached);
        let was_awaited = queue.waits_for <= queue.reached;
        if was_awaited {
            queue.waits_for = Timestamp::MAX;
        }
        let is_behind = queue.reached.since(queue.taken) >= UNTAKEN_PROGRESS_MAX;
        drop(queue);
        if batch.is_some() || was_awaited || is_behind {
            self.wake.notify_one();
        }
    }

    /// Drops the queue of a watch whose client does not read, if the memory for queues is short.
    fn relieve(&self, memory: &QueueMemory) {
        let mut queue = self.queue.lock();
        let is_unread = queue.bytes > QUEUE_BYTES_SHORT && queue.taken_at.elapsed() > UNREAD_TIME;
        if is_unread && memory.is_short() {
            queue.interrupt(Interruption::Lagging);
            drop(queue);
            self.wake.notify_one();
        }
    }

    fn end(&self) {
        self.queue.lock().interrupt(Interruption::Ended);
        self.wake.notify_one();
    }
}

/// All watches of the same span.
struct Group {
    span: Span,
    members: Vec<Arc<Subscriber>>,
}

/// All watches of a feed.
pub(super) struct Subscribers {
    /// Ordered by the start of the span, then by the bytes of its end.
    groups: Vec<Group>,
    /// False while `ends` and `filter` are outdated. They are computed when needed, because that visits all groups, and
    /// thousands of watches may begin at once.
    is_indexed: bool,
    /// For each group, the greatest span end up to and including that group. Tells the search for overlapping groups
    /// where to stop.
    ends: Vec<Vec<u8>>,
    filter: Vec<Span>,
    /// True while the feed delivers a large version, or changes that an unavailable range has held back. A watch whose
    /// queue overflows in this burst subscribes again, instead of failing as too slow.
    pub has_backlog: bool,
    memory: QueueMemory,
}

impl Subscribers {
    pub(super) const fn new(memory: QueueMemory) -> Self {
        Self {
            groups: Vec::new(),
            is_indexed: true,
            ends: Vec::new(),
            filter: Vec::new(),
            has_backlog: false,
            memory,
        }
    }

    pub(super) fn add(&mut self, span: Span, subscriber: Arc<Subscriber>) {
        match self.groups.binary_search_by(|group| group.span.cmp(&span)) {
            Ok(at) => self.groups[at].members.push(subscriber),
            Err(at) => {
                self.groups.insert(at, Group { span, members: vec![subscriber] });
                self.is_indexed = false;
            }
        }
    }

    /// Removes watches that have ended.
    pub(super) fn prune(&mut self) {
        for group in &mut self.groups {
            group.members.retain(|member| Arc::strong_count(member) > 1);
            if self.memory.is_short() {
                group.members.iter().for_each(|member| member.relieve(&self.memory));
            }
        }
        let before = self.groups.len();
        self.groups.retain(|group| !group.members.is_empty());
        self.is_indexed &= self.groups.len() == before;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// True if one of the watches asks for the values before the changes.
    pub(super) fn need_previous_values(&self) -> bool {
        self.members().any(|member| member.previous_values)
    }

    fn members(&self) -> impl Iterator<Item = &Arc<Subscriber>> {
        self.groups.iter().flat_map(|group| &group.members)
    }

    /// The greatest start and the smallest end of the watches' spans.
    pub(super) fn inner_bounds(&self) -> Option<(&[u8], &[u8])> {
        let ends = self.groups.iter().map(|group| group.span.end.as_slice());
        let end = ends.filter(|end| !end.is_empty()).min().unwrap_or_default();
        Some((&self.groups.last()?.span.start, end))
    }

    /// Spans that contain those of all watches: disjoint, in key order, and not too many.
    pub(super) fn filter(&mut self) -> &[Span] {
        self.index();
        &self.filter
    }

    fn index(&mut self) {
        if std::mem::replace(&mut self.is_indexed, true) {
            return;
        }
        self.ends.clear();
        for Group { span, .. } in &self.groups {
            let greatest = self.ends.last().filter(|end| reaches(end, &span.end));
            self.ends.push(greatest.unwrap_or(&span.end).clone());
        }
        self.filter = combine(self.groups.iter().map(|group| &group.span), FILTER_SPANS_MAX);
    }

    /// The groups whose spans overlap a span.
    fn overlapping(&self, span: &Span) -> Vec<usize> {
        let beyond = self.groups.partition_point(|it| is_before_end(&it.span.start, &span.end));
        let candidates =
            (0..beyond).rev().take_while(|at| is_before_end(&span.start, &self.ends[*at]));
        candidates.filter(|at| self.groups[*at].span.overlaps(span)).collect()
    }

    /// Gives all watches their changes, which are complete up to `reached` and may begin the next version.
    pub(super) fn publish(&mut self, changes: Vec<NodeChange>, reached: Timestamp) {
        self.index();
        self.has_backlog |= changes.last().is_some_and(|last| last.version > reached.0);
        let is_full = self.memory.is_full();
        let overflow = if self.has_backlog { Interruption::Ended } else { Interruption::Lagging };
        // The changes of each group. `None`: they were dropped because overlapping spans need too many copies, and the
        // group's watches read the history instead.
        let mut parts = vec![Some(Vec::new()); self.groups.len()];
        let (mut copies, copies_max) = (0, self.memory.copies_max(changes.len()));
        for change in changes {
            let is_deletion = change.kind() == Kind::DeleteRange;
            let span = if is_deletion {
                Span { start: change.key.to_vec(), end: change.end.to_vec() }
            } else {
                Span::of_key(&change.key)
            };
            for at in self.overlapping(&span) {
                let Some(copied) = &mut parts[at] else { continue };
                let mut change = change.clone();
                if is_deletion && let Some(part) = self.groups[at].span.intersect(&span) {
                    (change.key, change.end) = (Bytes::from(part.start), Bytes::from(part.end));
                }
                copied.push(change);
                copies += 1;
                if copies > copies_max {
                    let largest = parts.iter_mut().max_by_key(|part| part.as_ref().map(Vec::len));
                    copies -= largest.and_then(Option::take).map_or(0, |part| part.len());
                }
            }
        }
        for (group, changes) in self.groups.iter().zip(parts) {
            let batch = changes.map(|mut changes| {
                order_changes(&mut changes);
                (!changes.is_empty()).then(|| Arc::new(Batch::new(changes, &self.memory)))
            });
            let is_large = |batch: &Arc<Batch>| batch.bytes > QUEUE_BYTES_SHORT;
            let Some(batch) = batch.filter(|it| !(is_full && it.as_ref().is_some_and(is_large)))
            else {
                group.members.iter().for_each(|member| member.end());
                continue;
            };
            group.members.iter().for_each(|member| member.add(batch.as_ref(), reached, overflow));
        }
    }

    /// Ends all subscriptions.
    pub(super) fn end(&self) {
        self.members().for_each(|member| member.end());
    }
}

/// Adds the spans `more` to those of `filter`. The result covers both, and is merged into at most [`FILTER_SPANS_MAX`]
/// disjoint spans.
pub(super) fn widen<'a>(filter: &'a [Span], more: impl Iterator<Item = &'a Span>) -> Vec<Span> {
    combine(filter.iter().chain(more), FILTER_SPANS_MAX)
}

/// Combines spans until they are disjoint and at most `count`.
fn combine<'a>(spans: impl Iterator<Item = &'a Span>, count: usize) -> Vec<Span> {
    let disjoint: Vec<Span> = merge_spans(spans.cloned().collect(), Touching::Join);
    let neighbours = disjoint.len().div_ceil(count).max(1);
    disjoint.chunks(neighbours).filter_map(|run| run.iter().cloned().reduce(Span::hull)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    fn memory() -> QueueMemory {
        QueueMemory { used: Arc::default(), bytes_max: 1 << 20 }
    }

    fn put(version: u64, key: &'static str, bytes: usize) -> NodeChange {
        NodeChange { key: key.into(), version, value: vec![0; bytes].into(), ..Default::default() }
    }

    fn keys(subscriber: &Subscriber) -> Vec<String> {
        let (batches, _) = subscriber.take().unwrap();
        let changes = batches.iter().flat_map(|batch| &batch.changes);
        changes.map(|change| String::from_utf8_lossy(&change.key).into_owned()).collect()
    }

    #[test]
    fn watches_that_begin_and_end_between_rounds_get_their_changes() {
        let mut subscribers = Subscribers::new(memory());
        let add = |subscribers: &mut Subscribers, start, end| {
            let subscriber = Subscriber::new(Timestamp(1), false, Arc::default());
            subscribers.add(span(start, end), Arc::clone(&subscriber));
            subscriber
        };
        let first = add(&mut subscribers, "a", "b");
        assert_eq!(subscribers.filter(), [span("a", "b")]);
        let later = ["m", "", "d", "m"].map(|end| add(&mut subscribers, "c", end));
        assert_eq!(subscribers.groups.len(), 4);
        subscribers.prune();
        assert_eq!(subscribers.filter(), [span("a", "b"), span("c", "")]);
        drop(first);
        subscribers.prune();
        subscribers.publish(vec![put(2, "c", 1), put(3, "e", 1), put(4, "z", 1)], Timestamp(4));
        assert_eq!(later.map(|it| keys(&it).concat()), ["ce", "cez", "c", "ce"]);
    }

    #[test]
    fn a_quiet_watch_is_woken_for_a_second_of_progress() {
        let wake = Arc::new(Notify::new());
        let subscriber = Subscriber::new(Timestamp(1), false, Arc::clone(&wake));
        let is_woken_at = |ms| {
            subscriber.add(None, Timestamp::new(ms, 0), Interruption::Lagging);
            futures::FutureExt::now_or_never(wake.notified()).is_some()
        };
        assert!(!is_woken_at(500) && is_woken_at(1_500));
        subscriber.take().unwrap();
        assert!(!is_woken_at(2_000));
    }

    #[test]
    fn every_watch_gets_the_changes_of_its_span() {
        let mut subscribers = Subscribers::new(memory());
        let wake = Arc::new(Notify::new());
        let mut add = |start, end| {
            let subscriber = Subscriber::new(Timestamp(1), false, Arc::clone(&wake));
            subscribers.add(span(start, end), Arc::clone(&subscriber));
            subscriber
        };
        let (all, middle, again, last) = (add("", ""), add("c", "m"), add("c", "m"), add("x", "y"));
        subscribers.publish(vec![put(5, "a", 1), put(6, "d", 1), put(6, "m", 1)], Timestamp(7));
        assert_eq!(keys(&all), ["a", "d", "m"]);
        assert_eq!((keys(&middle), keys(&again)), (vec!["d".to_owned()], vec!["d".to_owned()]));
        assert_eq!((keys(&last).len(), last.take().unwrap().1), (0, Timestamp(7)));
        let (kind, version) = (Kind::DeleteRange.into(), 9);
        let deletion = NodeChange { kind, key: "d".into(), version, ..NodeChange::default() };
        subscribers.publish(vec![deletion], Timestamp(9));
        let (batches, _) = middle.take().unwrap();
        assert_eq!(
            (&batches[0].changes[0].key[..], &batches[0].changes[0].end[..]),
            (&b"d"[..], &b"m"[..])
        );
        assert_eq!(keys(&last), ["x"]);
        drop((all, middle));
        subscribers.prune();
        assert_eq!(subscribers.filter(), [span("c", "m"), span("x", "y")]);
    }

    #[test]
    fn a_watch_that_is_not_read_holds_little_and_stops_nobody() {
        let memory = memory();
        let mut subscribers = Subscribers::new(memory.clone());
        let wake = Arc::new(Notify::new());
        let [slow, fast] =
            [(), ()].map(|()| Subscriber::new(Timestamp(1), false, Arc::clone(&wake)));
        subscribers.add(Span::all(), Arc::clone(&slow));
        subscribers.add(Span::all(), Arc::clone(&fast));
        for version in 2..100 {
            subscribers.publish(vec![put(version, "k", 1 << 20)], Timestamp(version));
            assert_eq!(keys(&fast).len(), 1);
        }
        assert_eq!(slow.take().err(), Some(Interruption::Lagging));
        assert_eq!(memory.used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn watches_of_different_keys_queue_a_limited_amount_together() {
        let memory = memory();
        let mut subscribers = Subscribers::new(memory.clone());
        let watches = ["a", "b", "c", "d"].map(|key| {
            let watch = Subscriber::new(Timestamp(1), false, Arc::default());
            subscribers.add(Span::of_key(key.as_bytes()), Arc::clone(&watch));
            subscribers.publish(vec![put(2, key, 1 << 20)], Timestamp(2));
            watch
        });
        assert!(memory.used.load(Ordering::Relaxed) < 3 << 20);
        let ended = Some(Interruption::Ended);
        assert_eq!(watches.map(|it| it.take().err()), [None, None, ended, ended]);
    }

    #[test]
    fn a_backlog_that_overflows_a_queue_makes_the_watch_read_the_past() {
        let mut subscribers = Subscribers::new(memory());
        let watch = Subscriber::new(Timestamp(1), false, Arc::default());
        subscribers.add(Span::all(), Arc::clone(&watch));
        subscribers.has_backlog = true;
        for version in 2..5 {
            subscribers.publish(vec![put(version, "k", 4 << 20)], Timestamp(version));
        }
        assert_eq!(watch.take().err(), Some(Interruption::Ended));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_is_not_read_frees_its_memory_if_others_need_it() {
        let memory = memory();
        let mut subscribers = Subscribers::new(memory.clone());
        let slow = Subscriber::new(Timestamp(1), false, Arc::default());
        subscribers.add(Span::all(), Arc::clone(&slow));
        subscribers.publish(vec![put(5, "k", 2 << 20)], Timestamp(5));
        subscribers.prune();
        assert!(memory.is_short(), "it may still be read");
        tokio::time::advance(2 * UNREAD_TIME).await;
        subscribers.prune();
        assert_eq!(memory.used.load(Ordering::Relaxed), 0);
        assert_eq!(slow.take().err(), Some(Interruption::Lagging));
    }

    #[test]
    fn overlapping_spans_do_not_multiply_the_changes_without_limit() {
        let mut subscribers = Subscribers::new(memory());
        let mut add = |span| {
            let subscriber = Subscriber::new(Timestamp(1), false, Arc::default());
            subscribers.add(span, Arc::clone(&subscriber));
            subscriber
        };
        let wide: Vec<_> = (0..100).map(|number| add(span(&format!("a{number}"), "x"))).collect();
        let other = add(span("x", "z"));
        let mut changes = vec![put(5, "k", 1); COPIES_MIN / 4];
        changes.push(put(6, "y", 1));
        subscribers.publish(changes, Timestamp(7));
        assert_eq!(keys(&other), ["y"]);
        let taken =
            wide.iter().map(|watch| watch.take().map(|(batches, _)| batches[0].changes.len()));
        let (served, ended): (Vec<_>, Vec<_>) = taken.partition(Result::is_ok);
        assert!(
            served.len() <= 4 && served.iter().all(|it| *it == Ok(COPIES_MIN / 4)),
            "{served:?}"
        );
        assert!(ended.iter().all(|it| *it == Err(Interruption::Ended)));
    }

    #[test]
    fn a_watch_that_begins_ahead_of_its_feed_does_not_go_back() {
        let mut subscribers = Subscribers::new(memory());
        let ahead = Subscriber::new(Timestamp(9), false, Arc::default());
        subscribers.add(Span::all(), Arc::clone(&ahead));
        subscribers.publish(Vec::new(), Timestamp(7));
        assert_eq!(ahead.take().unwrap().1, Timestamp(9));
    }

    #[test]
    fn many_spans_are_combined() {
        let spans: Vec<_> = (0..100_u8).map(|at| Span::of_prefix(&[b'k', at])).collect();
        let combined = combine(spans.iter(), 64);
        // Neighbours touch, so that they are one span.
        assert_eq!(combined, [Span { start: vec![b'k', 0], end: vec![b'k', 100] }]);
        let apart: Vec<_> = (0..100_u8).map(|at| Span::of_key(&[b'k', at])).collect();
        let combined = combine(apart.iter(), 64);
        assert_eq!(combined.len(), 50);
        assert!(apart.iter().all(|span| combined.iter().any(|it| it.covers(span))));
    }
}
