//! Sends the records of access control to gateways.
//!
//! Invariant: a message that says that the records are up to date is sent only after leadership was confirmed, so a
//! gateway that is connected to a deposed leader notices it.

use super::feed::{Feed, next_change};
use crate::state::State;
use rangedb_auth::AUTH_PREFIX;
use rangedb_proto::internal::v1 as wire;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// How often a gateway learns that its records are up to date.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

/// Sends all records now and after every change, until the gateway disconnects or this member stops leading.
pub(super) async fn serve(feed: Feed<wire::AuthRecords>) -> Result<(), Status> {
    let services = &feed.services;
    let consensus = &services.consensus;
    let mut revisions = consensus.revisions();
    services.confirmed_leader_state().await?;
    let mut sent_revision = None;
    let mut confirm_at = Instant::now() + CONFIRM_INTERVAL;
    loop {
        revisions.mark_unchanged();
        let is_due = Instant::now() >= confirm_at;
        if is_due {
            services.confirmed_leader_state().await?;
            confirm_at = Instant::now() + CONFIRM_INTERVAL;
        }
        let message = consensus.read(|state| message(state, sent_revision));
        sent_revision = Some(message.revision);
        if message.complete || is_due {
            feed.send(message).await?;
        }
        next_change(&mut revisions, Some(confirm_at)).await;
    }
}

/// All records if one has changed since they were sent.
fn message(state: &State, sent_revision: Option<u64>) -> wire::AuthRecords {
    let has_changed = sent_revision.is_none_or(|sent| state.may_have_changed(AUTH_PREFIX, sent));
    let records = state.meta_list(AUTH_PREFIX, "").filter(|_| has_changed);
    wire::AuthRecords {
        revision: state.revision(),
        complete: has_changed,
        records: records
            .map(|entry| wire::AuthRecord { key: entry.key, value: entry.value })
            .collect(),
    }
}
