//! Reads the changes of an export in rounds, and divides them into messages.

use super::ExportCall;
use crate::links::error::LinkError;
use rangedb_gateway_core::dispatch::ReadPolicy;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::watch::{HistoryFilter, HistoryPage, HistoryReader};
use rangedb_jobs::links::Link;
use rangedb_proto::internal::v1::{NodeChange, node_change};
use rangedb_proto::v1::exported_change::Kind;
use rangedb_proto::v1::{ExportChanges, ExportedChange};
use rangedb_service::calls::CallReservation;
use rangedb_types::{Span, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The time from one round to the next. Each round asks the leaders of all ranges of the prefix.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// After a round without changes the pause is so many times its duration, which grows with the number of ranges.
const IDLE_PAUSE_FACTOR: u32 = 4;
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A new reader has to scan every range, so this one outlasts failures for so long.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
/// Size of the changes that all ranges together return at a time.
const HISTORY_PAGE_BYTES: u64 = 8 << 20;
/// A message ends with the change that exceeds this size.
const MESSAGE_BYTES: usize = 1 << 20;

pub(super) struct ChangeReader {
    call: ExportCall,
    two_way: bool,
    history: HistoryReader,
    /// The rest of the last page, and the memory of that page.
    unsent: VecDeque<ExportedChange>,
    memory: CallReservation,
    /// The last version of the present round.
    until: Timestamp,
    next_read: Instant,
    failing_since: Option<Instant>,
}

impl ChangeReader {
    pub(super) fn new(mut call: ExportCall, after: Timestamp, two_way: bool) -> Self {
        let opened = call.reverse_links().map(Link::sends_after).max();
        call.received = call.received.max(call.export.implied_received(after, opened));
        let dispatcher = Arc::clone(&call.cluster.dispatcher);
        let span = Span::of_prefix(&call.export.prefix);
        let history = HistoryReader::new(dispatcher, span, after, HISTORY_PAGE_BYTES, true)
            .accepting_erased(!two_way);
        let (unsent, memory, next_read) =
            (VecDeque::new(), CallReservation::default(), Instant::now());
        Self {
            call,
            two_way,
            history,
            unsent,
            memory,
            until: after,
            next_read,
            failing_since: None,
        }
    }

    pub(super) async fn next_message(&mut self) -> Result<ExportChanges, LinkError> {
        if self.unsent.is_empty() {
            self.memory = CallReservation::default();
            let HistoryPage { changes, memory } = loop {
                if let Some(page) = self.read().await? {
                    break page;
                }
            };
            self.memory = memory;
            self.call.check_and_record(self.history.reached()).await?;
            // Known only now: the prefix may have been opened for applications during the read.
            let sent_after = self.call.reverse_links().map(Link::sends_after).min();
            let two_way = self.two_way.then(|| sent_after.unwrap_or_default());
            let span = Span::of_prefix(&self.call.export.prefix);
            self.unsent.extend(changes.into_iter().filter_map(|it| exported(it, &span, two_way)));
        }
        Ok(take_message(&mut self.unsent, self.history.reached()))
    }

    /// The next changes; `None` after a failure that may pass. Then the reader may be ahead of what it has returned.
    async fn read(&mut self) -> Result<Option<HistoryPage>, LinkError> {
        sleep_until(self.next_read).await;
        let began = Instant::now();
        if self.history.reached() >= self.until {
            self.until = self.call.cluster.now().await?;
        }
        let spans = &self.call.stored.replicated_spans(&self.call.export.prefix, b"");
        let filter = HistoryFilter { spans, previous_values: false, policy: ReadPolicy::Leader };
        let page = match self.history.advance(self.until, filter).await {
            Ok(page) => page,
            Err(failure) => {
                let has_lasted = self.failing_since.get_or_insert(began).elapsed() >= OUTAGE_MAX;
                if has_lasted || matches!(failure, Failure::VersionTooOld { .. }) {
                    // A recovered range refuses the version too, but only the export tells that writes were lost.
                    self.call.check_again().await?;
                    return Err(failure.into());
                }
                self.next_read = Instant::now() + ROUND_INTERVAL;
                return Ok(None);
            }
        };
        self.failing_since = None;
        if self.history.reached() >= self.until {
            let idle = if page.changes.is_empty() {
                began.elapsed() * IDLE_PAUSE_FACTOR
            } else {
                Duration::ZERO
            };
            self.next_read = began + idle.clamp(ROUND_INTERVAL, IDLE_PAUSE_MAX);
        }
        Ok(Some(page))
    }
}

/// A change as the target gets it, if at all. A two-way link gets only what applications have written here, which they
/// could above the version `two_way`.
fn exported(change: NodeChange, span: &Span, two_way: Option<Timestamp>) -> Option<ExportedChange> {
    let is_expiry = change.kind() == node_change::Kind::Expire;
    let is_own = |opened: Timestamp| change.origin_version == 0 && change.version > opened.0;
    if two_way.is_some_and(|opened| is_expiry || !is_own(opened)) {
        return None;
    }
    let kind = change.kind();
    let NodeChange { key, value, version, end, expiry_version, .. } = change;
    let other = ExportedChange { key, version, ..ExportedChange::default() };
    Some(match kind {
        node_change::Kind::Put => ExportedChange { value, expiry_version, ..other },
        node_change::Kind::Delete | node_change::Kind::Expire => {
            ExportedChange { kind: Kind::Delete.into(), ..other }
        }
        node_change::Kind::DeleteRange => {
            let deleted = Span { start: other.key.to_vec(), end: end.to_vec() }.intersect(span)?;
            let (key, end) = (deleted.start.into(), deleted.end.into());
            ExportedChange { kind: Kind::DeleteRange.into(), key, end, ..other }
        }
    })
}

/// `unsent` has all changes up to `reached`, and may begin the next version.
fn take_message(unsent: &mut VecDeque<ExportedChange>, reached: Timestamp) -> ExportChanges {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    while bytes < MESSAGE_BYTES
        && let Some(change) = unsent.pop_front()
    {
        bytes += prost::Message::encoded_len(&change);
        changes.push(change);
    }
    let complete = unsent.front().map_or(reached, |next| Timestamp(next.version).prev());
    ExportChanges { changes, complete_version: complete.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_two_way_link_gets_only_what_applications_have_written() {
        let kind_of = |kind: node_change::Kind, version, origin_version, two_way: Option<u64>| {
            let (kind, key) = (kind.into(), "a/1".into());
            let change = NodeChange { kind, key, version, origin_version, ..Default::default() };
            exported(change, &Span::of_prefix(b"a/"), two_way.map(Timestamp)).map(|it| it.kind())
        };
        use node_change::Kind::{Delete, DeleteRange, Expire, Put};
        assert_eq!(kind_of(Put, 9, 3, None), Some(Kind::Put));
        assert_eq!(kind_of(Expire, 9, 0, None), Some(Kind::Delete));
        assert_eq!(kind_of(Delete, 9, 0, Some(8)), Some(Kind::Delete));
        assert_eq!(kind_of(Delete, 9, 3, Some(8)), None);
        assert_eq!(kind_of(Expire, 9, 0, Some(8)), None);
        assert_eq!(kind_of(DeleteRange, 8, 0, Some(8)), None, "the link has applied it");
    }

    #[test]
    fn a_deletion_is_cut_to_the_prefix() {
        let change =
            NodeChange { kind: node_change::Kind::DeleteRange.into(), ..Default::default() };
        let sent = exported(change, &Span::of_prefix(b"a/"), None).unwrap();
        assert_eq!((&sent.key[..], &sent.end[..]), (&b"a/"[..], &b"a0"[..]));
    }

    #[test]
    fn a_version_in_several_messages_is_complete_with_the_last() {
        let value = bytes::Bytes::from(vec![0; MESSAGE_BYTES]);
        let put = |version| ExportedChange { version, value: value.clone(), ..Default::default() };
        let mut unsent = VecDeque::from([put(5), put(5), put(8)]);
        let complete = [(); 3].map(|()| take_message(&mut unsent, Timestamp(9)).complete_version);
        assert_eq!(complete, [4, 7, 9]);
    }
}
