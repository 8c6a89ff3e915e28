//! The history of writes and watches, which can be checked while it grows.

use crate::journal;
use anyhow::Result;
use rangedb_checkers::watch_history::{
    self, History, Operation, Outcome, StreamRecord, Summary, Violation, ViolationKind,
    WatchRecord, Write,
};
use rangedb_client::proto::{WatchRequest, WatchResponse};
use std::cell::{Cell, RefCell};

/// Its first watch must be one of all keys and kinds that never goes back.
#[derive(Default)]
pub struct Recorder {
    history: RefCell<History>,
    /// The version of the last write, once it is made. Every watch must reach it.
    pub last_version: Cell<Option<u64>>,
}

impl Recorder {
    /// Returns the number of the write. Its outcome is unknown until [`Self::end_write`].
    pub fn begin_write(&self, operations: Vec<Operation>) -> usize {
        let writes = &mut self.history.borrow_mut().writes;
        writes.push(Write { operations, outcome: Outcome::Unknown });
        writes.len() - 1
    }

    pub fn end_write(&self, number: usize, outcome: Outcome) {
        let write = &mut self.history.borrow_mut().writes[number];
        write.outcome = outcome;
        journal::checked(u64::from(matches!(outcome, Outcome::Committed(_))));
        for operation in &write.operations {
            let (key, event) = match operation {
                Operation::Put { key, value, ttl_ms } => {
                    (&key[..], format!("put {} for {ttl_ms} ms", value.trim_ascii().escape_ascii()))
                }
                Operation::Delete { key } => (&key[..], "delete".to_owned()),
                Operation::DeleteRange(span) => (&span.start[..], format!("delete {span:?}")),
            };
            journal::record(key, format_args!("{event}: {outcome:?}"));
        }
    }

    /// Returns the number of the watch.
    pub fn add_watch(&self, watch: WatchRecord) -> usize {
        let watches = &mut self.history.borrow_mut().watches;
        watches.push(watch);
        watches.len() - 1
    }

    /// Begins the next stream of a watch, and returns its request.
    pub fn add_stream(&self, watch: usize, after_version: u64) -> WatchRequest {
        let watch = &mut self.history.borrow_mut().watches[watch];
        watch.streams.push(StreamRecord { after_version, responses: Vec::new() });
        WatchRequest {
            start: watch.span.start.clone().into(),
            end: watch.span.end.clone().into(),
            after_version,
            previous_values: watch.previous_values,
            kinds: watch.kinds.iter().map(|kind| (*kind).into()).collect(),
            keys_only: watch.keys_only,
        }
    }

    pub fn add_response(&self, watch: usize, response: WatchResponse) {
        for change in &response.changes {
            let (kind, version) = (change.kind(), change.version);
            journal::record(&change.key, format_args!("watch {watch}: {kind:?} at {version}"));
        }
        let streams = &mut self.history.borrow_mut().watches[watch].streams;
        let responses = &mut streams.last_mut().expect("a stream has begun").responses;
        journal::checked(u64::from(responses.is_empty()));
        responses.push(response);
    }

    /// Ends the run if the history so far has a violation.
    pub fn check(&self) -> Summary {
        self.check_history(false).unwrap_or_else(|violation| fail(&violation))
    }

    /// Fails if the first watch has passed the expiry of a key, and has not received its removal yet.
    pub fn check_removals(&self) -> Result<()> {
        match self.check_history(true) {
            Err(violation) if violation.violation_kind != ViolationKind::NotExpired => {
                fail(&violation)
            }
            violation => Ok(violation.map(drop)?),
        }
    }

    pub fn conclude(&self) {
        let Summary { resolved, expired, delivered, .. } = self.check();
        // The first gap is the time before the watches, and the last one the future.
        journal::count(
            "watches: gaps in the watch of all keys",
            self.history.borrow().gaps.len() as u64 - 2,
        );
        journal::count("watches: changes delivered", delivered as u64);
        journal::count("watches: expiries delivered", expired as u64);
        journal::count("watches: writes of unknown outcome delivered", resolved as u64);
    }

    fn check_history(&self, expects_removals: bool) -> Result<Summary, Violation> {
        let mut history = self.history.borrow_mut();
        let (mut gaps, mut position) = (Vec::new(), 0);
        for stream in &history.watches[0].streams {
            let Some(first) = stream.responses.first() else { continue };
            gaps.push(position + 1..=first.version);
            position = position.max(stream.complete_version());
        }
        gaps.push(position + 1..=u64::MAX);
        gaps.retain(|gap| !gap.is_empty());
        history.gaps = gaps;
        history.expired_by = if expects_removals { position } else { 0 };
        watch_history::check(&history)
    }
}

fn fail(violation: &Violation) -> ! {
    journal::fail("watches", &[&violation.key], violation)
}
