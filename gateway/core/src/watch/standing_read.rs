//! Has a distant leader send a feed's changes with its notifications, which saves the round trip of reading them.
//!
//! Invariant: pushed changes are used only if they were read for the feed's present keys, in all of its ranges, and
//! leave no gap. Otherwise the feed reads by itself, as after any notification.

use super::history::{FEW_PARTS, HistoryReader};
use super::hub::Hub;
use rangedb_proto::internal::v1::{self as wire, NodeChange, PushedChanges};
use rangedb_types::{NodeId, RangeDescriptor, Span, planted};

/// The read that a feed has left with the leader of its ranges, if any.
#[derive(Default)]
pub(super) struct StandingRead {
    subject: Option<ReadSubject>,
    /// Rises with each change of the subject.
    generation: u64,
    /// True if the feed has read by itself since the registration, so the node may have ended the read.
    pub is_outdated: bool,
}

/// What a standing read asks for, and where.
#[derive(PartialEq)]
pub(super) struct ReadSubject {
    pub leader: NodeId,
    pub ranges: Vec<RangeDescriptor>,
    pub spans: Vec<Span>,
    pub previous_values: bool,
}

/// The ranges of a feed with their leader, if they are few and one distant node leads them all. Several nodes could not
/// close the same version without a round trip.
pub(super) fn distant_ranges(
    hub: &Hub,
    reader: &HistoryReader,
    span: &Span,
) -> Option<(NodeId, Vec<RangeDescriptor>)> {
    let routes = (reader.parts() <= FEW_PARTS).then(|| hub.dispatcher.routes.cached_in(span))?;
    let leader = routes.first()?.leader().filter(|it| hub.dispatcher.nodes.is_distant(*it))?;
    (routes.len() <= FEW_PARTS && routes.iter().all(|it| it.leader() == Some(leader)))
        .then(|| (leader, routes.iter().map(|it| it.descriptor.clone()).collect()))
}

impl StandingRead {
    /// Tells the node if the subject has changed, or the read is outdated.
    pub(super) fn register(
        &mut self,
        hub: &Hub,
        id: u64,
        reader: &HistoryReader,
        subject: Option<ReadSubject>,
    ) {
        let is_outdated = std::mem::take(&mut self.is_outdated) && subject.is_some();
        if subject != self.subject {
            self.generation += 1;
            self.subject = subject;
        } else if !is_outdated {
            return;
        }
        let read = self.subject.as_ref().map(|it| {
            let request = |range| reader.next_request(range, &it.spans, it.previous_values);
            let histories = it.ranges.iter().map(request).collect();
            (it.leader, wire::StandingRead { id, generation: self.generation, histories })
        });
        hub.notifier.set_standing_read(id, read);
    }

    /// Advances the reader by pushed changes, and returns the new ones. `None` if they cannot be used.
    pub(super) fn accept(
        &self,
        reader: &mut HistoryReader,
        pushed: PushedChanges,
    ) -> Option<Vec<NodeChange>> {
        let is_current =
            pushed.generation == self.generation || planted!("watch-takes-push-of-old-keys");
        let subject = self.subject.as_ref().filter(|_| is_current)?;
        reader.advance_by(pushed, &subject.ranges)
    }
}
