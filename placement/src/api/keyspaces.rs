//! Key spaces as administrators and storage nodes see them.

use crate::leader::LeaderState;
use crate::leader::view::{KeyspaceShares, KeyspaceUse, SessionId, View};
use crate::state::{Eviction, Keyspace, KeyspaceHistory, State, StoredKey};
use rangedb_proto::internal::v1 as internal;
use rangedb_proto::v1 as wire;
use rangedb_types::{Span, Tier};
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// How long a change of rules waits for the nodes. A silent node stops counting as up within this time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every node that is up follows the stored rules of the prefix.
pub(super) async fn wait_until_in_force(leader: &LeaderState, prefix: &[u8]) -> Result<(), Status> {
    let mut rounds = leader.keyspaces.subscribe();
    let deadline = tokio::time::Instant::now() + CONFIRMATION_TIMEOUT;
    while !leader.with_state(|state, _, _| rounds.borrow_and_update().is_in_force(state, prefix)) {
        let changed = tokio::time::timeout_at(deadline, rounds.changed());
        if !matches!(leader.ended.run_until_cancelled(changed).await, Some(Ok(Ok(())))) {
            return Err(Status::deadline_exceeded(
                "the rules are stored, but not every storage node has confirmed them; repeat the call",
            ));
        }
    }
    Ok(())
}

/// The rules of a request, with the stored history unless the request changes or removes it.
pub(super) fn rules(request: wire::SetKeyspaceRequest, state: &State) -> Result<Keyspace, Status> {
    let missing = || Status::invalid_argument("`keyspace` is missing");
    let wire::Keyspace { prefix, bytes_max, eviction, ttl_default_ms, history_ms } =
        request.keyspace.ok_or_else(missing)?;
    let eviction = match wire::Eviction::try_from(eviction) {
        Ok(wire::Eviction::None) => Eviction::None,
        Ok(wire::Eviction::Lru) => Eviction::Lru,
        Ok(wire::Eviction::Ttl) => Eviction::Ttl,
        Err(_) => return Err(Status::invalid_argument("`eviction` is none, lru or ttl")),
    };
    let kept =
        state.keyspace(&prefix).and_then(|it| it.history).filter(|_| !request.remove_history);
    Ok(Keyspace {
        prefix: StoredKey(prefix.into()),
        bytes_max,
        eviction,
        ttl_default_ms,
        tier: None,
        history: KeyspaceHistory::of_length(history_ms).or(kept),
    })
}

/// The tier of a request; `None` if the key space is not to be pinned.
pub(super) fn tier(name: &str) -> Result<Option<Tier>, Status> {
    match Tier::ALL.into_iter().find(|tier| tier.label() == name) {
        None if !name.is_empty() => Err(Status::invalid_argument("`tier` is hot, cold or empty")),
        tier => Ok(tier),
    }
}

pub(super) fn to_wire(keyspace: &Keyspace) -> wire::Keyspace {
    let eviction = match keyspace.eviction {
        Eviction::None => wire::Eviction::None,
        Eviction::Lru => wire::Eviction::Lru,
        Eviction::Ttl => wire::Eviction::Ttl,
    };
    wire::Keyspace {
        prefix: keyspace.prefix.0.clone().into(),
        bytes_max: keyspace.bytes_max,
        eviction: eviction.into(),
        ttl_default_ms: keyspace.ttl_default_ms,
        history_ms: keyspace.history.map_or(0, |history| history.length_ms),
    }
}

fn status(keyspace: &Keyspace, state: &State, view: &View) -> wire::KeyspaceStatus {
    let KeyspaceUse { live_bytes, mut disk_bytes } = view.keyspace_use(&keyspace.prefix.0);
    // Nodes measure only key spaces with a limit, but one with a history has ranges of its own.
    if keyspace.bytes_max == 0 && keyspace.history.is_some() {
        disk_bytes = size_of_ranges(state, view, &keyspace.prefix.0);
    }
    let tier = keyspace.tier.map(|tier| tier.to_string()).unwrap_or_default();
    wire::KeyspaceStatus { keyspace: Some(to_wire(keyspace)), live_bytes, disk_bytes, tier }
}

/// The size of the ranges that have keys with a prefix, on one replica.
pub(super) fn size_of_ranges(state: &State, view: &View, prefix: &[u8]) -> u64 {
    let span = Span::of_prefix(prefix);
    state.ranges_overlapping(&span).filter_map(|it| view.range(it.range_id)?.size_bytes).sum()
}

/// A key space that was set, and how much it holds.
pub(super) fn current(leader: &LeaderState, keyspace: &Keyspace) -> wire::KeyspaceStatus {
    leader.with_state(|state, view, _| {
        status(state.keyspace(&keyspace.prefix.0).unwrap_or(keyspace), state, view)
    })
}

/// All key spaces, ordered by prefix.
pub(super) fn list(leader: &LeaderState) -> Vec<wire::KeyspaceStatus> {
    leader.with_state(|state, view, _| {
        state.keyspaces().map(|keyspace| status(keyspace, state, view)).collect()
    })
}

/// The newest rules and shares for a node; `None` if it has none yet. It receives them after its next heartbeat.
pub(super) fn latest_of_node(
    changes: &mut watch::Receiver<KeyspaceShares>,
    session: SessionId,
) -> Option<internal::Keyspaces> {
    let published = changes.borrow_and_update();
    let shares = published.of_session(session)?;
    let share = |(keyspace, allowance)| internal::KeyspaceShare {
        keyspace: Some(to_wire(keyspace)),
        allowance,
    };
    Some(internal::Keyspaces {
        keyspaces: shares.into_iter().map(share).collect(),
        round: published.round(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use rangedb_types::FeatureLevel;

    #[test]
    fn a_client_that_does_not_know_histories_removes_none() {
        let mut state = State::default();
        state.apply(&Command::SetTargetLevel { level: FeatureLevel::SIXTH });
        state.apply(&Command::ActivateLevel { level: FeatureLevel::SIXTH });
        let mut set = |history_ms, remove_history| {
            let keyspace =
                Some(wire::Keyspace { prefix: "h/".into(), history_ms, ..Default::default() });
            let request = wire::SetKeyspaceRequest { keyspace, replace: true, remove_history };
            let keyspace = rules(request, &state).unwrap();
            state.apply(&Command::SetKeyspace(keyspace));
            to_wire(state.keyspace(b"h/").unwrap()).history_ms
        };
        assert_eq!([set(5_000, false), set(0, false), set(0, true)], [5_000, 5_000, 0]);
    }
}
