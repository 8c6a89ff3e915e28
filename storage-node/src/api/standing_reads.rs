//! Reads the history that a distant gateway would ask for after a notification, and sends it with that notification.
//!
//! Invariant: pushed changes are the complete answer of an ordinary read of the history. After any other result the
//! standing read ends, and the gateway reads by itself.

use super::decode::history_options;
use super::{RequestDispatcher, encode};
use crate::execution::read::{HistoryOptions, LogCursor, ReadAt, ReadSource};
use futures::future::join_all;
use rangedb_mvcc::history::Position;
use rangedb_proto::internal::v1::{self as wire, PushedChanges};
use rangedb_types::{RangeId, Span, Timestamp, planted};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// Standing reads of one stream, and those that are executed for one message. Others only get their notifications.
const READS_MAX: usize = 1024;
const MESSAGE_READS_MAX: usize = 16;
/// The size of the changes that one read pushes, which needs no reservation of memory.
const PUSHED_BYTES_MAX: usize = 16 << 10;
/// How long reads may delay a notification.
const TIMEOUT: Duration = Duration::from_millis(25);

/// The standing reads of one stream, by their ids.
#[derive(Default)]
pub(super) struct StandingReads(BTreeMap<u64, RepeatedRead>);

struct RepeatedRead {
    generation: u64,
    after: Timestamp,
    /// Each range, and what is read there. The index of a cursor is zero while none is known.
    ranges: Vec<(LogCursor, HistoryOptions)>,
}

impl StandingReads {
    /// Adds, replaces or ends a read.
    pub(super) fn update(&mut self, read: &wire::StandingRead) {
        self.0.remove(&read.id);
        if self.0.len() < READS_MAX {
            self.0.extend(RepeatedRead::decode(read).map(|it| (read.id, it)));
        }
    }

    /// Executes the reads that the changes concern.
    pub(super) async fn execute(
        &mut self,
        dispatcher: &RequestDispatcher,
        changed: &[(RangeId, Span, Timestamp)],
    ) -> Vec<PushedChanges> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let changed: HashMap<_, _> =
            changed.iter().map(|(id, keys, at)| (*id, (keys, *at))).collect();
        let mut reads = Vec::new();
        for (id, read) in &mut self.0 {
            if let Some(version) = read.changed_at(&changed)
                && reads.len() < MESSAGE_READS_MAX
            {
                reads.push(async move { read.execute(dispatcher, *id, version).await.ok_or(*id) });
            }
        }
        let (results, mut pushed) = (join_all(reads).await, Vec::new());
        for result in results {
            match result {
                Ok(changes) => pushed.push(changes),
                Err(id) => drop(self.0.remove(&id)),
            }
        }
        pushed
    }
}

impl RepeatedRead {
    fn decode(read: &wire::StandingRead) -> Option<Self> {
        let after = Timestamp(read.histories.first()?.after_version);
        let range = |history: &wire::NodeHistory| {
            let (range_id, index) = (RangeId(history.log_range_id), history.log_index);
            let cursor = LogCursor { range_id, bounds_version: history.log_epoch_version, index };
            Some((cursor, history_options(history).ok()?))
        };
        let ranges = read.histories.iter().map(range).collect::<Option<_>>()?;
        Some(Self { generation: read.generation, after, ranges })
    }

    /// The version up to which the spans may have changes that were not pushed yet.
    fn changed_at(&self, changed: &HashMap<RangeId, (&Span, Timestamp)>) -> Option<Timestamp> {
        let versions = self.ranges.iter().filter_map(|(cursor, options)| {
            let (keys, version) = changed.get(&cursor.range_id)?;
            options.spans.iter().any(|span| span.overlaps(keys)).then_some(*version)
        });
        versions.max().filter(|version| *version > self.after)
    }

    /// Reads all ranges up to `version`, from where the next execution then continues.
    async fn execute(
        &mut self,
        dispatcher: &RequestDispatcher,
        id: u64,
        version: Timestamp,
    ) -> Option<PushedChanges> {
        let (deadline, mut pages) = (Instant::now() + TIMEOUT, Vec::new());
        for (cursor, options) in &mut self.ranges {
            let target = dispatcher.led_range(cursor.range_id, cursor.bounds_version)?;
            let read = HistoryOptions {
                position: Position::after(self.after),
                bytes_max: PUSHED_BYTES_MAX,
                log: (cursor.index > 0).then_some(*cursor),
                ..options.clone()
            };
            let at = ReadAt { version, is_past: true, ..ReadAt::default() };
            let source = ReadSource::Leader(target);
            let page = match dispatcher.reader.history(&source, read, at, deadline).await {
                Err(_) if planted!("push-hides-failed-read") => wire::NodeHistoryResult::default(),
                read => encode::history_page(read.ok()?),
            };
            let spans = &options.spans;
            let guards = &dispatcher.states.write_guards;
            guards.check_read(|closed| spans.iter().any(|it| it.overlaps(closed))).ok()?;
            if page.resume.is_some() || page.searched_end.is_some() {
                return None;
            }
            cursor.index = page.log_index;
            pages.push(page);
        }
        let after_version = std::mem::replace(&mut self.after, version).0;
        let (generation, version) = (self.generation, version.0);
        let pushed = PushedChanges { id, generation, after_version, version, pages };
        (prost::Message::encoded_len(&pushed) <= PUSHED_BYTES_MAX).then_some(pushed)
    }
}
