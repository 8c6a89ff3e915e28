//! Key spaces: how much of each the leaders of ranges hold, and the rounds in which nodes receive rules and allowances.
//!
//! Invariant: allowances are computed only from reports that were measured after the previous round had arrived, and
//! that cover the key space exactly once.

use super::allowances::divide;
use super::{ReportedNode, SessionId, View};
use crate::state::{Keyspace, State};
use rangedb_planner::Liveness;
use rangedb_proto::coverage::coverage;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{MonotonicTime, Span};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// Time between two rounds while neither rules nor nodes change, and while writes wait for an allowance.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const ROUND_INTERVAL_WAITING: Duration = Duration::from_millis(50);

/// How much of a key space is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceUse {
    /// Keys and present values.
    pub live_bytes: u64,
    /// With all versions.
    pub disk_bytes: u64,
}

pub(super) fn reported_uses(heartbeat: &wire::Heartbeat) -> HashMap<Vec<u8>, wire::KeyspaceUse> {
    heartbeat.keyspaces.iter().map(|it| (it.prefix.to_vec(), it.clone())).collect()
}

/// One round: the rules of all key spaces, and what each node may add to them.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceShares {
    /// Ordered by prefix.
    keyspaces: Vec<Keyspace>,
    /// The streams of the nodes, in ascending order.
    sessions: Vec<SessionId>,
    /// The allowances of each stream, in the order of the key spaces. They refer to a counter of the node's process, so
    /// they are valid for one stream only.
    allowances: Vec<Vec<Option<wire::KeyspaceAllowance>>>,
    /// Every node has confirmed an earlier round with the same rules.
    is_confirmed: bool,
    round: u64,
    computed_at: MonotonicTime,
}

impl KeyspaceShares {
    /// Every key space with the allowance of the node that has this stream; `None` if the node was not up.
    pub fn of_session(
        &self,
        session: SessionId,
    ) -> Option<Vec<(&Keyspace, Option<wire::KeyspaceAllowance>)>> {
        let allowances = &self.allowances[self.sessions.binary_search(&session).ok()?];
        Some(self.keyspaces.iter().zip(allowances.iter().copied()).collect())
    }

    pub const fn round(&self) -> u64 {
        self.round
    }

    /// True if every node that is up follows the rules that `state` has for the prefix.
    pub fn is_in_force(&self, state: &State, prefix: &[u8]) -> bool {
        let published = self.keyspaces.iter().find(|keyspace| keyspace.prefix.0 == prefix);
        self.is_confirmed && published == state.keyspace(prefix)
    }
}

impl View {
    /// How much of a key space is stored. While a leadership moves, two nodes report its range or none does; then this is
    /// the last complete figure, if there is one.
    pub fn keyspace_use(&self, prefix: &[u8]) -> KeyspaceUse {
        self.complete_uses.get(prefix).copied().unwrap_or_else(|| self.reported_use(prefix).0)
    }

    /// The sum of what the connected nodes last reported, and whether it counts every range exactly once.
    fn reported_use(&self, prefix: &[u8]) -> (KeyspaceUse, bool) {
        let connected = self.nodes.values().filter(|node| node.session.is_some());
        let (mut sum, mut covered) = (KeyspaceUse::default(), 0_u64);
        for one in connected.filter_map(|node| node.keyspaces.get(prefix)) {
            sum.live_bytes = sum.live_bytes.saturating_add(one.live_bytes);
            sum.disk_bytes = sum.disk_bytes.saturating_add(one.disk_bytes);
            covered = covered.wrapping_add(one.coverage);
        }
        (sum, covered == coverage(&Span::of_prefix(prefix)))
    }

    /// Called after each report. Drops key spaces that no connected node reports.
    pub(super) fn update_complete_uses(&mut self) {
        let before = std::mem::take(&mut self.complete_uses);
        let mut seen = BTreeSet::new();
        for node in self.nodes.values().filter(|node| node.session.is_some()) {
            for prefix in node.keyspaces.keys() {
                if !seen.insert(prefix.as_slice()) {
                    continue;
                }
                let (sum, is_complete) = self.reported_use(prefix);
                if let Some(known) = is_complete.then_some(sum).or(before.get(prefix).copied()) {
                    self.complete_uses.insert(prefix.clone(), known);
                }
            }
        }
    }

    /// The round after `last`; `None` if it is not due, or while a node that is up has not reported to this leader of
    /// placement. Nodes keep their allowances until then.
    pub fn next_keyspace_shares(
        &self,
        state: &State,
        last: &KeyspaceShares,
        now: MonotonicTime,
    ) -> Option<KeyspaceShares> {
        let (sessions, reporting) = self.reporting_nodes(state, now)?;
        let is_unchanged = sessions == last.sessions && state.keyspaces().eq(&last.keyspaces);
        if is_unchanged && !is_due(last, &reporting, now) {
            return None;
        }
        let keyspaces: Vec<_> = state.keyspaces().cloned().collect();
        let mut of_nodes = vec![Vec::new(); sessions.len()];
        for keyspace in &keyspaces {
            let divided = is_unchanged.then(|| allowances(keyspace, &reporting)).flatten();
            for (at, of_node) in of_nodes.iter_mut().enumerate() {
                of_node.push(divided.as_ref().map(|divided| divided[at]));
            }
        }
        // The clock distinguishes it from a round of an earlier leader, which a node may still confirm.
        let round = (last.round + 1).max(now.0.as_nanos() as u64);
        Some(KeyspaceShares {
            keyspaces,
            sessions,
            allowances: of_nodes,
            is_confirmed: is_unchanged,
            round,
            computed_at: now,
        })
    }

    /// The nodes that are up, and their streams in ascending order; `None` if one of them has not reported yet. A node
    /// that has lost its stream is left out at once: other nodes take over its ranges, and report them.
    fn reporting_nodes(
        &self,
        state: &State,
        now: MonotonicTime,
    ) -> Option<(Vec<SessionId>, Vec<&ReportedNode>)> {
        let dead_after = state.node_dead_after();
        let (mut sessions, mut reporting) = (Vec::new(), Vec::new());
        for node_id in state.present_nodes().map(|node| node.node_id) {
            if self.liveness(node_id, now, dead_after) != Liveness::Up {
                continue;
            }
            match self.nodes.get(&node_id) {
                Some(node) if node.session.is_none() => {}
                Some(node) if node.full_report_received => {
                    let session = node.session?;
                    let at = sessions.partition_point(|other| *other < session);
                    sessions.insert(at, session);
                    reporting.insert(at, node);
                }
                _ => return None,
            }
        }
        Some((sessions, reporting))
    }
}

/// True if all nodes have confirmed the last round, and the next one is needed.
fn is_due(last: &KeyspaceShares, reporting: &[&ReportedNode], now: MonotonicTime) -> bool {
    if reporting.iter().any(|node| node.keyspaces_round != last.round) {
        return false;
    }
    let has_limit = last.keyspaces.iter().any(|keyspace| keyspace.bytes_max > 0);
    let has_waiting =
        reporting.iter().any(|node| node.keyspaces.values().any(|it| it.wanted_bytes > 0));
    let interval = if has_waiting { ROUND_INTERVAL_WAITING } else { ROUND_INTERVAL };
    !last.is_confirmed || (has_limit && now.since(last.computed_at) >= interval)
}

/// `None` if the key space has no limit, or its size is not known: a range has no leader, or was not measured yet, or
/// was reported by two nodes.
fn allowances(
    keyspace: &Keyspace,
    reporting: &[&ReportedNode],
) -> Option<Vec<wire::KeyspaceAllowance>> {
    let prefix = &keyspace.prefix.0;
    let mut uses = Vec::new();
    for node in reporting {
        uses.push(node.keyspaces.get(prefix)?);
    }
    let covered = uses.iter().map(|it| it.coverage).fold(0, u64::wrapping_add);
    let is_known = keyspace.bytes_max > 0 && covered == coverage(&Span::of_prefix(prefix));
    is_known.then(|| divide(keyspace.bytes_max, &uses))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Eviction, Locality, StoreId, StoredKey};
    use rangedb_types::{
        Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, SupportedLevels,
    };

    const MIB: u64 = 1 << 20;

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    /// Registered nodes 1 to `count`, and the key space `c/`.
    fn state(count: u128) -> State {
        let mut state = State::default();
        for store in 1..=count {
            state.apply(&Command::RegisterNode {
                node_id: None,
                store_id: StoreId(store),
                address: format!("127.0.0.1:{store}"),
                locality: Locality::default(),
                software_version: String::new(),
                levels: SupportedLevels::THIS_RELEASE,
            });
        }
        state.apply(&Command::SetKeyspace(Keyspace {
            prefix: StoredKey(b"c/".to_vec()),
            bytes_max: 100 * MIB,
            eviction: Eviction::Lru,
            ttl_default_ms: 0,
            tier: None,
            history: None,
        }));
        assert_eq!(state.keyspaces().count(), 1);
        state
    }

    /// Confirms a round, and reports one range with 20 MiB.
    fn report(view: &mut View, node: u64, round: &KeyspaceShares, (start, end): (&str, &str)) {
        let keyspaces = vec![wire::KeyspaceUse {
            prefix: "c/".into(),
            live_bytes: 20 * MIB,
            ranges: 1,
            coverage: coverage(&Span { start: start.into(), end: end.into() }),
            ..wire::KeyspaceUse::default()
        }];
        let heartbeat =
            wire::Heartbeat { keyspaces, keyspaces_round: round.round, ..Default::default() };
        view.heartbeat(NodeId(node), SessionId(node), &heartbeat, round.computed_at).unwrap();
    }

    fn free_bytes(round: &KeyspaceShares) -> Option<u64> {
        Some(round.of_session(SessionId(1))?[0].1?.free_bytes)
    }

    #[test]
    fn allowances_need_the_confirmation_of_every_node_and_every_range_once() {
        let (state, mut view) = (state(2), View::new(at(0)));
        let (left, right, whole) = (("c/", "c/m"), ("c/m", "c0"), ("c/", "c0"));
        for node in [1, 2] {
            view.connected(NodeId(node), SessionId(node), at(0));
        }
        let mut last = KeyspaceShares::default();
        let steps = [
            (right, None, "the rules are new"),
            (right, Some(55 * MIB), "all is known"),
            (whole, None, "a range is reported twice"),
            (("c/x", "c0"), None, "a range is missing"),
        ];
        for (second, (span, free, why)) in (1..).zip(steps) {
            assert_eq!(last.is_in_force(&state, b"c/"), second > 2);
            report(&mut view, 1, &last, left);
            assert!(view.next_keyspace_shares(&state, &last, at(second)).is_none(), "{why}");
            report(&mut view, 2, &last, span);
            last = view.next_keyspace_shares(&state, &last, at(second)).unwrap();
            assert_eq!(free_bytes(&last), free, "{why}");
        }
        assert_eq!(view.keyspace_use(b"c/").live_bytes, 40 * MIB);

        // Node 1 takes over the range of node 2.
        view.disconnected(NodeId(2), SessionId(2));
        for free in [None, Some(75 * MIB)] {
            last = view.next_keyspace_shares(&state, &last, at(4)).unwrap();
            assert_eq!(free_bytes(&last), free);
            report(&mut view, 1, &last, whole);
        }
        assert!(view.next_keyspace_shares(&state, &last, at(4)).is_none(), "one round a second");
    }

    #[test]
    fn a_range_whose_leader_moves_is_not_counted_twice() {
        let (mut view, round) = (View::new(at(0)), KeyspaceShares::default());
        for node in [1, 2] {
            view.connected(NodeId(node), SessionId(node), at(0));
            report(&mut view, node, &round, ("c/", "c0"));
            assert_eq!(view.keyspace_use(b"c/").live_bytes, 20 * MIB);
        }
    }

    #[test]
    fn ranges_begin_where_a_key_space_with_a_limit_begins_and_ends() {
        let mut state = state(1);
        let part = |id: u64, start: &str, end: &str| RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: vec![Replica {
                replica_id: ReplicaId(id),
                node_id: NodeId(1),
                role: ReplicaRole::Voter,
            }],
        };
        let ranges = vec![part(1, "", "c/"), part(2, "c/", "c/m"), part(3, "c/m", "")];
        state.apply(&Command::ReportRanges(ranges));
        let cluster = View::new(at(0)).cluster_view_of(&state, &rangedb_types::Span::all(), at(0));
        let bounds: Vec<_> = cluster
            .ranges
            .iter()
            .map(|range| (range.required_split.as_deref(), range.start_pinned))
            .collect();
        assert_eq!(bounds, [(None, false), (None, true), (Some(&b"c0"[..]), false)]);
    }
}
