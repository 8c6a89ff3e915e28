//! Sends the range map, its changes, and new leaders to gateways.
//!
//! Invariant: a slow gateway receives fewer and larger messages, and delays nothing else.

use super::feed::{Feed, next_change};
use super::lookup;
use crate::leader::LeaderState;
use crate::state::Compacted;
use rangedb_host::poll_pause;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::Span;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Status;

/// How long changes are collected for one message, so that many splits at once need only a few messages.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// How often new leaders are looked for. They are not stored, so they change no revision.
const LEADERS_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of routes in one message.
const ROUTES_MAX: usize = 1_000;

/// The watch of one gateway.
pub(super) struct RangeWatch {
    /// Changes up to this revision have been sent.
    sent_revision: u64,
    /// The position in the view's log of new leaders.
    sent_leaders: usize,
    /// The part of the map that is still to be sent as a whole.
    unsent_map: Option<Span>,
}

impl RangeWatch {
    /// Watches changes after a revision; 0 means the present one.
    /// Fails with `OutOfRange` if some of them are no longer kept.
    pub(super) fn new(
        leader: &LeaderState,
        request: &wire::WatchRangesRequest,
    ) -> Result<Self, Status> {
        let (now, leaders) =
            leader.with_state(|state, view, _| (state.revision(), view.new_leaders.end()));
        let is_new = request.after_revision == 0;
        let watch = Self {
            sent_revision: if is_new { now } else { request.after_revision },
            // A watch that resumes may have missed any of them.
            sent_leaders: if is_new { leaders } else { 0 },
            unsent_map: (is_new && request.whole_map).then(Span::all),
        };
        watch.changes(leader).map_err(compacted)?;
        Ok(watch)
    }

    /// Sends changes until the gateway disconnects or this member stops leading.
    pub(super) async fn serve(mut self, feed: Feed<wire::RangeChanges>) -> Result<(), Status> {
        let leader = &feed.leader;
        let mut revisions = leader.consensus.revisions();
        let mut first = true;
        loop {
            revisions.mark_unchanged();
            let mut changes = self.messages(leader, std::mem::take(&mut first))?.into_iter();
            while let Some(message) = changes.next().or_else(|| self.next_page(leader)) {
                feed.send(message).await?;
            }
            if next_change(&mut revisions, Some(poll_pause(LEADERS_INTERVAL).deadline())).await {
                sleep(BATCH_DELAY).await;
            }
        }
    }

    /// The changes that have not been sent, as messages. Without changes there is a message only if `always` is set.
    fn messages(
        &mut self,
        leader: &LeaderState,
        always: bool,
    ) -> Result<Vec<wire::RangeChanges>, Status> {
        let (mut routes, revision) = self.changes(leader).map_err(compacted)?;
        self.sent_revision = revision;
        let mut messages = Vec::new();
        while routes.len() > ROUTES_MAX {
            let rest = routes.split_off(ROUTES_MAX);
            // Revision 0, because the changes are incomplete: a watch that breaks here requests all of them again.
            messages.push(wire::RangeChanges { revision: 0, routes });
            routes = rest;
        }
        if always || !routes.is_empty() {
            messages.push(wire::RangeChanges { revision, routes });
        }
        Ok(messages)
    }

    /// The next routes of the whole map, and after those the routes with new leaders. The state is locked for one page.
    fn next_page(&mut self, leader: &LeaderState) -> Option<wire::RangeChanges> {
        leader.with_state(|state, view, now| {
            let unsent = self.unsent_map.take();
            let ranges = if let Some(span) = &unsent {
                let (page, next) = lookup::page(state, span, ROUTES_MAX);
                self.unsent_map =
                    next.map(|it| Span { start: it.span.start.clone(), end: Vec::new() });
                page
            } else if self.sent_leaders < view.new_leaders.end() {
                let changed = view.new_leaders.read(&mut self.sent_leaders, ROUTES_MAX);
                // A range that is not stored yet is sent with its revision.
                changed.iter().filter_map(|range_id| state.range(*range_id)).collect()
            } else {
                return None;
            };
            let routes = ranges.iter().map(|range| lookup::route(view, range, now)).collect();
            Some(wire::RangeChanges { revision: 0, routes })
        })
    }

    fn changes(&self, leader: &LeaderState) -> Result<(Vec<wire::Route>, u64), Compacted> {
        leader.with_state(|state, view, now| {
            let mut changed = BTreeSet::new();
            for range_id in state.ranges_changed_since(self.sent_revision + 1)? {
                changed.insert(range_id);
            }
            // A merged range no longer exists; the range that now has its keys has changed as well.
            let ranges = changed.iter().filter_map(|range_id| state.range(*range_id));
            Ok((ranges.map(|range| lookup::route(view, range, now)).collect(), state.revision()))
        })
    }
}

fn compacted(error: Compacted) -> Status {
    Status::out_of_range(format!("{error}; watch from revision 0 and look up the ranges again"))
}
