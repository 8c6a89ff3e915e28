//! Holds on versions, and the safe point below which versions may be removed.
//!
//! Invariant: every safe point returned after a hold was granted respects the hold. A hold is granted only if all safe
//! points returned before lie at or below its version. The unheld version, which only key spaces that evict use, is an
//! exception: versions below it may still be held ([`crate::state::State::unheld_version`]). So is the version of a
//! reclaim, which only the keys of its prefix lose.

use super::status::leadership_status;
use super::{CALL_TIMEOUT, Services, unexpected};
use crate::state::{
    Command, HOLD_PURPOSE_BYTES_MAX, HOLD_TTL_MAX, Hold, Rejection, Response as CommandResponse,
    StoredKey,
};
use rangedb_proto::internal::v1 as internal;
use rangedb_proto::v1 as wire;
use rangedb_types::{Timestamp, invariant};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const TTL_MIN: Duration = Duration::from_secs(1);

/// The present safe point, and the version that would be it without a retention.
pub(super) async fn safe_point(services: &Services) -> Result<internal::SafePointResponse, Status> {
    // The timestamp comes first: a hold that is granted later is checked against a later timestamp.
    let now = now(services).await?;
    Ok(services.consensus.read(|state| {
        let (version, unheld_version) = (state.safe_point(now).0, state.unheld_version(now).0);
        let mut holds = state.holds().filter(|hold| hold.expires > now);
        invariant!(
            holds.all(|hold| version.max(unheld_version) <= hold.version.0),
            "no safe point passes a hold"
        );
        let prefixes = state.etcd_stores().into_iter().map(|store| internal::PrefixSafePoint {
            version: store.retention_start(now).0.min(version),
            prefix: store.prefix.0.into(),
        });
        let histories = state.history_safe_points(now).map(|(prefix, version)| {
            internal::PrefixSafePoint { prefix: prefix.to_vec().into(), version: version.0 }
        });
        let (prefixes, histories) = (prefixes.collect(), histories.collect());
        internal::SafePointResponse { version, unheld_version, prefixes, histories }
    }))
}

/// The newest version below which everything may be removed at once, and the holds that keep it below the present one.
pub(super) async fn reclaim_version(
    services: &Services,
    request: &internal::ReclaimVersionRequest,
) -> Result<internal::ReclaimVersionResponse, Status> {
    let prefix = &request.prefix[..];
    if request.is_erased {
        services.propose(Command::ErasePrefix { prefix: StoredKey(prefix.to_vec()) }).await?;
        return Ok(internal::ReclaimVersionResponse::default());
    }
    let now = now(services).await?;
    let is_prefix = !prefix.is_empty();
    let command = if is_prefix {
        Command::ReclaimPrefix { prefix: StoredKey(prefix.to_vec()), now }
    } else {
        Command::RaiseSafePointFloor { version: now }
    };
    // From here on nothing can rely on older versions of these keys. Holds that were granted before are read below.
    services.propose(command).await?;
    Ok(services.consensus.read(|state| {
        let holds = state.holds().filter(|hold| hold.expires > now && hold.version < now);
        let rewinds = state.holds_of_rewinds(prefix, now);
        let holds: Vec<_> = holds.chain(&rewinds).map(to_wire).collect();
        // A hold may have been released since the command was applied.
        let allowed = state.reclaimed_version(prefix);
        let newest = if is_prefix { allowed.min(now) } else { now };
        let version = holds.iter().map(|hold| hold.version).fold(newest.0, u64::min);
        let (has_history, may_erase) = (state.has_history(prefix), state.may_erase(prefix));
        internal::ReclaimVersionResponse { version, holds, has_history, may_erase }
    }))
}

pub(super) async fn now(services: &Services) -> Result<Timestamp, Status> {
    let allocated = services.timestamps.batch(1, Instant::now() + CALL_TIMEOUT).await;
    allocated.map_err(|error| leadership_status(&services.consensus, &error))
}

pub(super) async fn hold(
    services: &Services,
    request: wire::HoldVersionRequest,
) -> Result<wire::VersionHold, Status> {
    let ttl = Duration::from_millis(request.ttl_ms);
    if !(TTL_MIN..=HOLD_TTL_MAX).contains(&ttl) {
        return Err(Status::invalid_argument("`ttl_ms` must be from 1 s to 24 h"));
    }
    if request.purpose.len() > HOLD_PURPOSE_BYTES_MAX {
        let message = format!("`purpose` may have at most {HOLD_PURPOSE_BYTES_MAX} bytes");
        return Err(Status::invalid_argument(message));
    }
    let now = now(services).await?;
    let version = if request.version == 0 { now } else { Timestamp(request.version) };
    if version > now {
        return Err(Status::invalid_argument("`version` lies in the future"));
    }
    let expires = Timestamp::new(now.physical_ms().saturating_add(request.ttl_ms), 0);
    let hold = Hold { hold_id: request.hold_id, version, expires, purpose: request.purpose };
    let stored = match services.propose(Command::PutHold { hold, now }).await? {
        CommandResponse::Hold(stored) => stored,
        other => return Err(unexpected(&other)),
    };
    if request.hold_id == 0 {
        release_if_too_old(services, &stored).await?;
    }
    Ok(to_wire(&stored))
}

/// Releases the hold again if a safe point above it may have been returned while it was being stored.
async fn release_if_too_old(services: &Services, stored: &Hold) -> Result<(), Status> {
    let now = now(services).await?;
    let oldest = services.consensus.read(|state| state.oldest_holdable_version(now));
    if stored.version >= oldest {
        return Ok(());
    }
    services.propose(Command::ReleaseHold { hold_id: stored.hold_id }).await?;
    let refused = Rejection::TooOldToHold { version: stored.version, oldest };
    Err(super::status::rejection_status(&refused))
}

pub(super) fn to_wire(hold: &Hold) -> wire::VersionHold {
    wire::VersionHold {
        hold_id: hold.hold_id,
        version: hold.version.0,
        expires_ms: hold.expires.physical_ms(),
        purpose: hold.purpose.clone(),
    }
}
