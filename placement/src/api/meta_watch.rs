//! Sends changes of the metadata from a revision on.

use super::feed::{Feed, next_change};
use crate::consensus::Consensus;
use crate::state::{Compacted, MetaEvent, is_secret};
use rangedb_proto::v1 as wire;
use tonic::Status;

/// The revision at which a watch begins; 0 means after the present one.
pub(super) fn first_revision(consensus: &Consensus, wanted: u64) -> Result<u64, Status> {
    consensus.read(|state| {
        if wanted == 0 {
            return Ok(state.revision() + 1);
        }
        state.meta_events("", wanted).map(|_| wanted).map_err(compacted)
    })
}

fn compacted(error: Compacted) -> Status {
    Status::out_of_range(format!("{error}; list again and watch from the revision of the list"))
}

/// Sends events until the watcher disconnects or this member stops leading.
pub(super) async fn serve(
    feed: Feed<wire::MetaEvent>,
    prefix: String,
    from: u64,
) -> Result<(), Status> {
    let consensus = &feed.services.consensus;
    let mut revisions = consensus.revisions();
    let mut next = from;
    loop {
        revisions.mark_unchanged();
        let (events, revision) = consensus
            .read(|state| state.meta_events(&prefix, next).map(|events| (events, state.revision())))
            .map_err(compacted)?;
        next = next.max(revision + 1);
        for event in events.into_iter().filter(|event| !is_secret(&event.key)) {
            feed.send(wire_event(event)).await?;
        }
        next_change(&mut revisions, None).await;
    }
}

fn wire_event(event: MetaEvent) -> wire::MetaEvent {
    let deleted = event.value.is_none();
    wire::MetaEvent {
        entry: Some(wire::MetaEntry {
            key: event.key,
            value: event.value.unwrap_or_default().into_bytes().into(),
            revision: event.revision,
        }),
        deleted,
    }
}
