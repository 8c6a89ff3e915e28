//! The watch of one client.
//!
//! A watch subscribes to a feed, which delivers the changes above some version. If the client starts at an older
//! version, the watch first catches up by reading the history in between. The same happens when a feed ends and the
//! watch subscribes to another one.

use super::delivered::Delivered;
use super::feed::FeedHandle;
use super::history::{HistoryFilter, HistoryReader};
use super::hub::Hub;
use super::progress::WatchProgress;
use super::subscriber::{Batch, Interruption, Subscriber};
use crate::admission::Requester;
use crate::backoff::Backoff;
use crate::dispatch::ReadPolicy;
use crate::errors::Failure;
use crate::metrics;
use crate::reads::ttl_ms;
use futures::future::BoxFuture;
use prost::Message as _;
use rangedb_proto::internal::v1::NodeChange;
use rangedb_proto::internal::v1::node_change::Kind;
use rangedb_proto::v1::{Change, ChangeKind, PreviousValue, WatchResponse};
use rangedb_service::budget::halfway;
use rangedb_service::calls::{CALL_BYTES, CallReservation};
use rangedb_types::{RangeId, Span, Timestamp};
use std::collections::VecDeque;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// A response has at most this size, unless a single change is larger.
const RESPONSE_BYTES: usize = 1 << 20;
/// Maximum size of the changes that one range returns at a time while the watch catches up.
const PAGE_BYTES: u64 = 1 << 20;
/// Without changes, the client gets an empty response with the current version at this interval, provided that the
/// version has advanced.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Time limit of one attempt of a running watch to subscribe to a feed again.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// A watch that catches up gives its turn to another watch if a page takes longer than this. A range that does not
/// answer must not hold up the watches of other ranges.
const TURN_MAX: Duration = Duration::from_secs(1);
/// How long a watch waits for memory. Clients that do not read are cancelled meanwhile.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// The changes that a client has asked for.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    pub span: Span,
    /// The watch delivers the changes above this version; zero: from now on.
    pub after: Timestamp,
    /// The id of the cluster that returned `after`, if the client knows it.
    pub cluster_id: Option<String>,
    pub previous_values: bool,
    /// The kinds of changes to deliver; empty: all kinds.
    pub kinds: Vec<ChangeKind>,
    pub keys_only: bool,
}

impl WatchOptions {
    fn wants(&self, kind: Kind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&public_kind(kind))
    }
}

/// The watch of one client.
pub struct Watcher {
    hub: Arc<Hub>,
    options: WatchOptions,
    /// All changes up to this version were sent to the client, or are in `responses`.
    version: Timestamp,
    /// What was taken of a version that was incomplete. It may be read again.
    taken: Delivered,
    responses: VecDeque<WatchResponse>,
    /// The last response so far of an incomplete version, with its memory. It waits for further changes or for its version.
    unfinished: (Vec<Change>, CallReservation),
    /// True if the last response has ended within a version.
    is_continued: bool,
    /// The version of the last response.
    sent: u64,
    sent_at: Instant,
    feed: Arc<FeedHandle>,
    subscriber: Arc<Subscriber>,
    catch_up: Option<(HistoryReader, Timestamp)>,
    /// For the reads that catch up, most of which follow the call that has begun the watch.
    requester: Requester,
    /// The memory of `responses`, without the keys and values that other watches share.
    memory: CallReservation,
    /// Those keys and values, which count as queued until they are sent.
    batches: VecDeque<Arc<Batch>>,
    /// True once the watch has caught up and taken changes from its present subscription. Only then does a queue
    /// overflow mean that the client is too slow.
    is_live: bool,
    /// True if the gauge of open watches includes this watch, and must be decremented when it is dropped.
    is_counted: bool,
    progress: WatchProgress,
}

impl Watcher {
    /// Begins a watch. The first response comes at once.
    /// Fails for a version that is in the future or no longer kept.
    pub fn start(
        hub: &Arc<Hub>,
        options: WatchOptions,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Self, Failure>> {
        Box::pin(async move {
            let now = hub.dispatcher.timestamp(deadline).await?;
            check_same_cluster(hub, &options, now)?;
            let version = if options.after.is_zero() { now } else { options.after };
            if version > now {
                let message = "the version is in the future; use one that was returned";
                return Err(Failure::invalid("after_version", message));
            }
            let progress = WatchProgress::default();
            let (feed, (subscriber, reached)) = hub
                .subscribe(
                    &options.span,
                    options.after,
                    options.previous_values,
                    &progress.wake,
                    Some(now),
                    deadline,
                )
                .await?;
            let mut watcher = Self {
                hub: Arc::clone(hub),
                options,
                version,
                taken: Delivered::default(),
                responses: VecDeque::new(),
                unfinished: Default::default(),
                is_continued: false,
                batches: VecDeque::new(),
                sent: 0,
                sent_at: Instant::now(),
                feed,
                subscriber,
                catch_up: None,
                requester: Requester::current(),
                memory: CallReservation::default(),
                is_live: false,
                is_counted: false,
                progress,
            };
            watcher.catch_up_to(reached);
            watcher.read_past(deadline).await?;
            watcher.read_other_ranges(version, deadline).await?;
            // The first response has only the start version, so that the client can resume even if the stream breaks before
            // any change.
            let first = WatchResponse { changes: Vec::new(), version: version.0 };
            watcher.responses.push_front(first);
            metrics::WATCHES.inc();
            watcher.is_counted = true;
            Ok(watcher)
        })
    }

    /// The handle that asks this watch for progress while [`Self::next`] waits.
    pub fn progress(&self) -> WatchProgress {
        self.progress.clone()
    }

    /// Subscribes to a feed again. The changes that the feed has already passed are read from the history.
    async fn subscribe(&mut self, deadline: Instant) -> Result<(), Failure> {
        let Self { hub, options, progress: WatchProgress { wake, .. }, .. } = self;
        let (feed, (subscriber, reached)) = hub
            .subscribe(&options.span, options.after, options.previous_values, wake, None, deadline)
            .await?;
        (self.feed, self.subscriber, self.is_live) = (feed, subscriber, false);
        self.catch_up_to(reached);
        Ok(())
    }

    fn catch_up_to(&mut self, until: Timestamp) {
        self.catch_up = (until > self.version).then(|| {
            let (dispatcher, span) = (Arc::clone(&self.hub.dispatcher), self.options.span.clone());
            let reader = HistoryReader::new(dispatcher, span, self.version, PAGE_BYTES, false);
            (reader.of_watch().accepting_erased(self.options.wants(Kind::DeleteRange)), until)
        });
    }

    /// Reads the first page of the history, so that a version that is too old is refused at once.
    async fn read_past(&mut self, deadline: Instant) -> Result<(), Failure> {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        while self.catch_up.is_some() {
            let read = timeout_at(deadline, self.read_page()).await;
            let read = read.unwrap_or_else(|_| {
                let why = "its changes cannot be read at present".to_owned();
                Err(Failure::RangeUnavailable { range_id: RangeId(0), why })
            });
            match read {
                Err(failure) if !is_temporary(&failure) => return Err(failure),
                Err(failure) => {
                    let pause = backoff.pause();
                    if Instant::now() + pause >= deadline {
                        return Err(failure);
                    }
                    tokio::time::sleep(pause).await;
                }
                Ok(()) => return Ok(()),
            }
        }
        Ok(())
    }

    /// Keeps reading until every range has confirmed that it still keeps the start version, because the first page
    /// checks only one range. If a range is too slow, its `VersionTooOld` arrives after the first response instead.
    async fn read_other_ranges(
        &mut self,
        first: Timestamp,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let end = halfway(deadline).min(Instant::now() + TURN_MAX);
        while self.version == first
            && self.responses.is_empty()
            && let Some(until) = self.catch_up.as_ref().map(|(_, until)| *until)
        {
            match timeout_at(end, self.read_page()).await {
                Ok(Ok(())) => {}
                Ok(Err(failure)) if is_temporary(&failure) => break,
                Ok(Err(failure)) => return Err(failure),
                Err(_) => {
                    // The timeout has cancelled the reader in mid-read, which loses its position, so create a new one.
                    self.catch_up_to(until);
                    break;
                }
            }
        }
        Ok(())
    }

    /// The next response, and the memory that is reserved for it so far. Waits until there is one.
    /// Fails with `WatchTooSlow`, or with `VersionTooOld` after a very long interruption.
    #[expect(clippy::should_implement_trait, reason = "it returns a future")]
    pub fn next(&mut self) -> BoxFuture<'_, Result<(WatchResponse, CallReservation), Failure>> {
        Box::pin(async move {
            let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
            loop {
                if let Some(response) = self.responses.pop_front() {
                    self.sent = self.sent.max(response.version);
                    (self.sent_at, self.is_continued) = (Instant::now(), response.version == 0);
                    metrics::WATCH_CHANGES.inc_by(response.changes.len() as u64);
                    // Each response takes its share of the reservation, and the last one takes the rest. So a watch holds
                    // no memory when it next waits for some.
                    let rest = self.memory.bytes().saturating_sub(response.encoded_len() as u64);
                    let memory =
                        self.memory.split_surplus(if self.responses.is_empty() { 0 } else { rest });
                    return Ok((response, memory));
                }
                self.batches.clear();
                let step = if self.catch_up.is_some() {
                    self.read_page().await
                } else {
                    self.take_changes().await
                };
                match step {
                    Ok(()) => backoff.reset(),
                    Err(failure) if is_temporary(&failure) => {
                        tracing::debug!(%failure, "a watch waits for a range");
                        tokio::time::sleep(backoff.pause()).await;
                    }
                    Err(failure) => return Err(failure),
                }
            }
        })
    }

    /// Reads one page of the history while the watch catches up, and queues the responses for it.
    async fn read_page(&mut self) -> Result<(), Failure> {
        let Some((reader, until)) = &mut self.catch_up else { return Ok(()) };
        // The result of `acquire` needs no check, because the semaphore is never closed.
        let hub = Arc::clone(&self.hub);
        let mut turn = Some(hub.catch_ups.acquire().await);
        let filter = HistoryFilter {
            spans: std::slice::from_ref(&self.options.span),
            previous_values: self.options.previous_values,
            policy: ReadPolicy::Leader,
        };
        let page = {
            let mut read = pin!(self.requester.scope(reader.advance(*until, filter)));
            loop {
                match timeout(TURN_MAX, &mut read).await {
                    Ok(page) => break page?,
                    // Further pages would only take the memory that earlier ones need for their responses.
                    Err(_) if hub.dispatcher.memory.is_short() => {}
                    Err(_) => drop(turn.take()),
                }
            }
        };
        let reached = reader.reached();
        if reached >= *until {
            self.catch_up = None;
        }
        self.memory = page.memory;
        self.deliver(page.changes, reached);
        Ok(())
    }

    /// Waits for the memory of `responses`.
    async fn reserve(&mut self, bytes: usize) -> Result<(), Failure> {
        let memory = &self.hub.dispatcher.memory;
        // A queue of very many short changes may exceed the whole budget.
        let bytes = (bytes as u64).min(memory.large_bytes_max() / 4);
        if bytes <= CALL_BYTES {
            return Ok(());
        }
        let deadline = Instant::now() + MEMORY_TIMEOUT;
        memory.grow(&mut self.memory, bytes, deadline).await.map_err(|_| Failure::WatchTooSlow)
    }

    /// Takes what the feed has delivered, or waits for more.
    async fn take_changes(&mut self) -> Result<(), Failure> {
        let (batches, reached) = match self.subscriber.take() {
            Ok(taken) => taken,
            Err(Interruption::Lagging) if self.is_live => {
                metrics::WATCHES_TOO_SLOW.inc();
                return Err(Failure::WatchTooSlow);
            }
            // The feed has ended, or the queue overflowed while the watch was catching up. Subscribe again, and read
            // the missing changes from the history.
            Err(_) => return self.subscribe(Instant::now() + SUBSCRIBE_TIMEOUT).await,
        };
        self.is_live = true;
        let count: usize = batches.iter().map(|batch| batch.changes.len()).sum();
        self.reserve(count * size_of::<Change>()).await?;
        self.deliver(batches.iter().flat_map(|batch| &batch.changes).cloned().collect(), reached);
        if !self.responses.is_empty() {
            self.batches = batches;
            return Ok(());
        }
        drop(batches);
        let requested = self.progress.requested();
        let is_requested = self.sent < requested.0 && requested <= self.version;
        if is_requested || self.sent_at.elapsed() >= PROGRESS_INTERVAL {
            self.sent_at = Instant::now();
            if self.version.0 > self.sent && !self.is_continued {
                let version = self.version.0;
                self.responses.push_back(WatchResponse { changes: Vec::new(), version });
                return Ok(());
            }
        }
        self.wait().await;
        Ok(())
    }

    /// Sleeps until the watch is woken or a progress response is due. If progress to a newer version was requested,
    /// first asks the feed to read up to that version.
    async fn wait(&self) {
        let requested = self.progress.requested();
        if requested > self.version {
            self.feed.want(requested);
            self.subscriber.wait_for(requested);
        }
        let progress_at = self.sent_at + PROGRESS_INTERVAL;
        tokio::select! {
            () = self.progress.wake.notified() => {}
            () = sleep_until(progress_at) => {}
        }
    }

    /// Makes the responses for changes that are complete up to `reached`, and may begin the next version. `responses`
    /// is empty, and `memory` is that of the changes.
    fn deliver(&mut self, mut changes: Vec<NodeChange>, reached: Timestamp) {
        // Skip the changes that were already delivered, or that precede the start of the watch.
        let continued = self.taken.version;
        changes.retain(|it| it.version > self.version.0);
        self.taken.keep_new(&mut changes, reached);
        let ends_version = self.is_continued && reached > self.version;
        self.version = self.version.max(reached);
        let (mut all, earlier_memory) = take(&mut self.unfinished);
        let wanted = changes.into_iter().filter(|change| self.options.wants(change.kind()));
        all.extend(wanted.map(|change| to_public(change, &self.options)));
        let begun = all.split_off(all.partition_point(|change| change.version <= self.version.0));
        if ends_version && all.first().is_none_or(|next| next.version > continued) {
            let version = all.first().map_or(reached.0, |next| next.version - 1);
            self.responses.push_back(WatchResponse { changes: Vec::new(), version });
        }
        self.responses.extend(responses(all, self.version));
        let mut begun = responses(begun, Timestamp::ZERO);
        if let Some(last) = begun.last() {
            // Its changes keep their whole page in memory. If that is not spare, the response is sent at once.
            let bytes = last.encoded_len() as u64 + self.memory.bytes();
            let (memory, (kept, reserved)) = (&self.hub.dispatcher.memory, &mut self.unfinished);
            if bytes <= CALL_BYTES
                || (memory.has_spare() && memory.try_grow(reserved, bytes).is_ok())
            {
                *kept = begun.pop().unwrap_or_default().changes;
            }
        }
        self.responses.extend(begun);
        self.memory.merge(earlier_memory);
        if self.responses.is_empty() {
            self.memory = CallReservation::default();
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if self.is_counted {
            metrics::WATCHES.dec();
        }
    }
}

/// Refuses a start version that may come from another cluster. The client's state at that version, with this cluster's
/// later changes, would not match the keys here.
fn check_same_cluster(hub: &Hub, options: &WatchOptions, now: Timestamp) -> Result<(), Failure> {
    match options.cluster_id.as_ref().zip(hub.dispatcher.routes.cluster_id()) {
        Some((named, own)) if *named == own.to_string() || options.after.is_zero() => Ok(()),
        Some(_) => Err(Failure::VersionTooOld { oldest: now }),
        None => hub.dispatcher.cluster.history_start.check(options.after),
    }
}

/// True if the same read may succeed later.
pub const fn is_temporary(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::RangeUnavailable { .. }
            | Failure::PlacementUnavailable { .. }
            | Failure::KeyLocked { .. }
            | Failure::Overloaded
    )
}

const fn public_kind(kind: Kind) -> ChangeKind {
    match kind {
        Kind::Put => ChangeKind::Put,
        Kind::Delete => ChangeKind::Delete,
        Kind::Expire => ChangeKind::Expire,
        Kind::DeleteRange => ChangeKind::DeleteRange,
    }
}

fn to_public(change: NodeChange, options: &WatchOptions) -> Change {
    let kind = public_kind(change.kind()).into();
    let previous = change.previous.filter(|previous| previous.found && options.previous_values);
    Change {
        kind,
        // The stored expiry is rounded up by one millisecond, which is subtracted to get the original time to live.
        ttl_ms: ttl_ms(change.expiry_version, || Timestamp(change.version)).saturating_sub(1),
        key: change.key,
        value: if options.keys_only { bytes::Bytes::new() } else { change.value },
        version: change.version,
        end: change.end,
        previous: previous.map(|it| PreviousValue { value: it.value, version: it.version }),
    }
}

/// Divides changes into responses. A response ends between two versions, unless the changes of a single version exceed
/// its size. A response that ends within a version has the version 0.
fn responses(changes: Vec<Change>, reached: Timestamp) -> Vec<WatchResponse> {
    let (mut responses, mut current, mut bytes) = (Vec::new(), Vec::<Change>::new(), 0);
    for change in changes {
        let size = change.encoded_len();
        if bytes + size > RESPONSE_BYTES && !current.is_empty() {
            // If the limit falls within a version, move that whole version to the next response, unless it is the only
            // version in this one.
            let last = current.last().map_or(0, |last| last.version);
            let is_divided = last == change.version;
            let complete = if is_divided {
                current.partition_point(|change| change.version < last)
            } else {
                current.len()
            };
            let rest = if complete > 0 { current.split_off(complete) } else { Vec::new() };
            let version = if complete > 0 { current.last().map_or(0, |it| it.version) } else { 0 };
            responses
                .push(WatchResponse { changes: std::mem::replace(&mut current, rest), version });
            bytes = current.iter().map(Change::encoded_len).sum();
        }
        bytes += size;
        current.push(change);
    }
    if !current.is_empty() {
        responses.push(WatchResponse { changes: current, version: reached.0 });
    }
    responses
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(version: u64, kib: usize) -> Change {
        let value = vec![0; kib << 10].into();
        Change { version, value, key: "k".into(), ..Change::default() }
    }

    fn shape(changes: Vec<Change>) -> Vec<(usize, u64)> {
        let responses = responses(changes, Timestamp(99));
        responses.iter().map(|response| (response.changes.len(), response.version)).collect()
    }

    #[test]
    fn a_response_ends_with_a_complete_version() {
        assert_eq!(shape(vec![]), []);
        assert_eq!(shape(vec![change(5, 1), change(6, 1)]), [(2, 99)]);
        assert_eq!(shape(vec![change(5, 900), change(6, 900)]), [(1, 5), (1, 99)]);
        // The first change of version 6 moves to the response with the second one.
        assert_eq!(shape(vec![change(5, 500), change(6, 400), change(6, 300)]), [(1, 5), (2, 99)]);
        // One version that does not fit into a response is continued by the next one.
        let large = vec![change(6, 900), change(6, 900), change(7, 1)];
        assert_eq!(shape(large), [(1, 0), (2, 99)]);
    }
}
