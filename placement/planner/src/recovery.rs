//! Decides which keys have lost their majority, and from which replica each of them is recovered. See
//! docs/internals/recovery.md.
//!
//! The decision is made for keys, not for ranges, because survivors may have the bounds of different times.
//! Invariant: a replica is replaced only while all replicas of unavailable keys are sealed and have applied what is
//! committed, and one that is no source only after all keys are available again.

use rangedb_types::{
    NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span, Timestamp,
};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;

/// A replica on a node that is not lost.
#[derive(Clone, Debug)]
pub struct Survivor {
    pub node_id: NodeId,
    pub replica_id: ReplicaId,
    pub range: RangeDescriptor,
    /// Of its last log entry.
    pub last_term: u64,
    pub last_index: u64,
    pub leads: bool,
    pub sealed: bool,
    /// It does not vote, because a power failure may have cost it log entries (docs/internals/durability.md).
    pub rejoining: bool,
    /// Parts of its data are missing or wrong: it is a source only of keys that no other replica has.
    pub damaged: bool,
    /// Not a replica, but keys that an outdated one has left (docs/internals/ranges.md). It has no id, no members and no
    /// log, so it is never sealed or discarded, and only competes as a source.
    pub is_remainder: bool,
    pub all_applied: bool,
    /// No write at or below this version is missing; zero if it is not known.
    pub complete_version: Timestamp,
}

/// Keys that no working range has.
#[derive(Clone, Debug)]
pub struct UnavailableSpan<'a> {
    pub span: Span,
    /// The newest replica of these keys, if any survives.
    pub source: Option<&'a Survivor>,
}

/// What a recovery has to do next.
#[derive(Clone, Debug)]
pub enum RecoveryStep<'a> {
    /// This replica has committed entries to apply or to receive, which may change its bounds.
    WaitFor(&'a Survivor),
    Seal(Vec<&'a Survivor>),
    /// Create a range for each unavailable span.
    Replace,
    /// Remove sealed replicas that were no source.
    Discard(Vec<&'a Survivor>),
    Finish,
}

/// The result of comparing all surviving replicas.
#[derive(Clone, Debug)]
pub struct Assessment<'a> {
    /// In key order.
    pub unavailable: Vec<UnavailableSpan<'a>>,
    /// The replicas that have unavailable keys.
    pub affected: Vec<&'a Survivor>,
    /// The nodes that may have unavailable keys, according to any descriptor.
    pub affected_nodes: BTreeSet<NodeId>,
    /// A range that counts as unavailable, but most of whose voters survive and vote: it may yet elect a leader.
    pub electing: Option<RangeId>,
    /// The greatest `epoch.version` of any descriptor.
    pub version_max: u64,
    pub step: RecoveryStep<'a>,
}

impl Assessment<'_> {
    /// True if the sources have every synced write and no damage, provided that all affected nodes have answered.
    pub fn has_sound_sources(&self) -> bool {
        let damaged = self.affected.iter().filter(|it| it.damaged);
        let damaged: HashSet<_> = damaged.map(|it| it.replica_id).collect();
        let is_sound = |member: &Replica| !damaged.contains(&member.replica_id);
        self.unavailable
            .iter()
            .all(|span| span.source.is_some_and(|it| !it.damaged && !it.is_remainder))
            && self.affected.iter().all(|it| is_majority(&it.range, is_sound))
    }
}

/// All keys, cut at every bound of any descriptor.
struct Segments<'a> {
    /// Ascending; the first is empty.
    starts: Vec<&'a [u8]>,
}

impl<'a> Segments<'a> {
    fn new(ranges: impl Iterator<Item = &'a RangeDescriptor>) -> Self {
        let bounds =
            ranges.flat_map(|range| [range.span.start.as_slice(), range.span.end.as_slice()]);
        let mut starts: Vec<&[u8]> = bounds.chain([b"".as_slice()]).collect();
        starts.sort_unstable();
        starts.dedup();
        Self { starts }
    }

    fn of(&self, range: &RangeDescriptor) -> Range<usize> {
        let at = |key: &[u8]| self.starts.partition_point(|start| *start < key);
        let Span { start, end } = &range.span;
        at(start)..if end.is_empty() { self.starts.len() } else { at(end) }
    }

    fn span(&self, at: usize) -> Span {
        let end = self.starts.get(at + 1).copied().unwrap_or_default();
        Span { start: self.starts[at].to_vec(), end: end.to_vec() }
    }
}

/// Compares the replicas of all nodes that are not `lost`. `map` is placement's range map.
pub fn assess<'a>(
    survivors: &'a [Survivor],
    map: &[RangeDescriptor],
    lost: &BTreeSet<NodeId>,
) -> Assessment<'a> {
    let known = || survivors.iter().map(|it| &it.range).chain(map);
    let segments = Segments::new(known());
    let mut newest = vec![0; segments.starts.len()];
    for range in known() {
        segments.of(range).for_each(|at| newest[at] = range.epoch.version.max(newest[at]));
    }
    let sealed: Vec<_> = survivors.iter().filter(|it| it.sealed).collect();
    let sealed_ids: HashSet<_> = sealed.iter().map(|it| it.replica_id).collect();
    let may_work = |range: &RangeDescriptor| {
        is_majority(range, |member| !lost.contains(&member.node_id))
            && !range.replicas.iter().any(|it| sealed_ids.contains(&it.replica_id))
    };

    let (mut working, mut is_available) = (HashMap::new(), vec![false; newest.len()]);
    for range in survivors.iter().filter(|it| it.leads).map(|it| &it.range) {
        // A newer range with its first key shows that it was merged away.
        if may_work(range) && range.epoch.version == newest[segments.of(range).start] {
            working.insert(range.range_id, range);
            is_available[segments.of(range)].fill(true);
        }
    }
    let is_affected = |range: &RangeDescriptor| is_available[segments.of(range)].contains(&false);
    let mut affected: Vec<_> = survivors.iter().filter(|it| is_affected(&it.range)).collect();
    let members = known().filter(|range| is_affected(range)).flat_map(|range| &range.replicas);
    let affected_nodes = members.map(|member| member.node_id).collect();
    let unavailable = choose_sources(&segments, &is_available, &affected);
    affected.retain(|it| !it.is_remainder);

    // Sealing a follower of a working range could cost that range its majority.
    let follows = |it: &Survivor| {
        working.get(&it.range.range_id).is_some_and(|range| range.replica(it.replica_id).is_some())
    };
    let unsealed: Vec<_> = affected.iter().copied().filter(|it| !it.sealed).collect();
    // Rejoining replicas acknowledge the entries of a leader, but elect none.
    let rejoining: HashSet<_> =
        affected.iter().filter(|it| it.rejoining).map(|it| it.replica_id).collect();
    let votes = |it: &Replica| !lost.contains(&it.node_id) && !rejoining.contains(&it.replica_id);
    let may_elect = |range: &&RangeDescriptor| may_work(range) && is_majority(range, votes);
    let electing = unsealed.iter().map(|it| &it.range).find(may_elect).map(|it| it.range_id);
    // A range that is sealed in part may go on committing until the rest is sealed.
    let is_sealing = !sealed.is_empty() && !unsealed.is_empty();
    let step = match affected.iter().find(|it| follows(it) || !(it.all_applied || is_sealing)) {
        Some(behind) => RecoveryStep::WaitFor(behind),
        None if !unsealed.is_empty() => RecoveryStep::Seal(unsealed),
        None if !unavailable.is_empty() => RecoveryStep::Replace,
        None if !sealed.is_empty() => RecoveryStep::Discard(sealed),
        None => RecoveryStep::Finish,
    };
    let version_max = newest.into_iter().max().unwrap_or(0);
    Assessment { unavailable, affected, affected_nodes, electing, version_max, step }
}

/// True if most voters count; in a joint configuration, most of both sets.
pub fn is_majority(range: &RangeDescriptor, counts: impl Fn(&Replica) -> bool) -> bool {
    [ReplicaRole::IncomingVoter, ReplicaRole::DemotingVoter].into_iter().all(|role| {
        let voters = || range.with_role(ReplicaRole::Voter).chain(range.with_role(role));
        2 * voters().filter(|it| counts(it)).count() > voters().count()
    })
}

fn choose_sources<'a>(
    segments: &Segments<'_>,
    is_available: &[bool],
    affected: &[&'a Survivor],
) -> Vec<UnavailableSpan<'a>> {
    // Replicas with a common key and the same version belong to one range, so their logs can be compared.
    let rank = |it: &Survivor| {
        (
            !it.damaged,
            it.range.epoch.version,
            it.last_term,
            it.last_index,
            it.complete_version,
            it.replica_id,
        )
    };
    let mut sources: Vec<Option<&Survivor>> = vec![None; is_available.len()];
    for &survivor in affected {
        for source in &mut sources[segments.of(&survivor.range)] {
            if source.is_none_or(|other| rank(other) < rank(survivor)) {
                *source = Some(survivor);
            }
        }
    }
    let id = |source: Option<&Survivor>| source.map(std::ptr::from_ref);
    let mut spans: Vec<UnavailableSpan<'_>> = Vec::new();
    for at in (0..sources.len()).filter(|at| !is_available[*at]) {
        let (span, source) = (segments.span(at), sources[at]);
        match spans.last_mut() {
            Some(last) if last.span.end == span.start && id(last.source) == id(source) => {
                last.span.end = span.end
            }
            _ => spans.push(UnavailableSpan { span, source }),
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::Epoch;

    /// The replica on the first of `nodes`. Nodes 8 and 9 are lost.
    fn replica(range_id: u64, keys: &str, version: u64, nodes: &[u64]) -> Survivor {
        let (start, end) = keys.split_once('-').unwrap();
        let member = |node: &u64| Replica {
            replica_id: ReplicaId(range_id * 10 + node),
            node_id: NodeId(*node),
            role: ReplicaRole::Voter,
        };
        let range = RangeDescriptor {
            range_id: RangeId(range_id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version, conf_version: 1 },
            replicas: nodes.iter().map(member).collect(),
        };
        let Replica { node_id, replica_id, .. } = range.replicas[0];
        Survivor {
            node_id,
            replica_id,
            range,
            last_term: 1,
            last_index: 1,
            leads: false,
            sealed: false,
            rejoining: false,
            damaged: false,
            is_remainder: false,
            all_applied: true,
            complete_version: Timestamp(1),
        }
    }

    fn leader(range_id: u64, keys: &str, version: u64, nodes: &[u64]) -> Survivor {
        Survivor { leads: true, ..replica(range_id, keys, version, nodes) }
    }

    fn sealed(survivor: Survivor) -> Survivor {
        Survivor { sealed: true, ..survivor }
    }

    /// The unavailable spans with the ids of their sources, and the step.
    fn describe(survivors: &[Survivor], map: &[RangeDescriptor]) -> String {
        let found = assess(survivors, map, &[NodeId(8), NodeId(9)].into());
        let ids = |all: &[&Survivor]| all.iter().map(|it| it.replica_id.get()).collect::<Vec<_>>();
        let spans = found.unavailable.iter().map(|UnavailableSpan { span, source }| {
            let source = source.map_or(0, |it| it.replica_id.get());
            format!("{}-{}:{source}", span.start.escape_ascii(), span.end.escape_ascii())
        });
        let step = match &found.step {
            RecoveryStep::WaitFor(it) => format!("wait {}", it.replica_id),
            RecoveryStep::Seal(all) => format!("seal {:?}", ids(all)),
            RecoveryStep::Discard(all) => format!("discard {:?}", ids(all)),
            other => format!("{other:?}"),
        };
        let electing = found.electing.map(|id| format!("electing {id}"));
        spans.chain(electing).chain([step]).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_greatest_last_term_wins_then_the_longest_log_even_on_a_learner() {
        let long = Survivor { last_index: 90, ..replica(1, "-", 1, &[3, 8, 9]) };
        let short = Survivor { last_term: 2, ..replica(1, "-", 1, &[2, 8, 9]) };
        let mut learner =
            Survivor { last_term: 2, last_index: 5, ..replica(1, "-", 1, &[1, 8, 9]) };
        learner.range.replicas[0].role = ReplicaRole::Learner;
        assert_eq!(describe(&[long, learner, short], &[]), "-:11 seal [13, 11, 12]");
    }

    #[test]
    fn rejoining_replicas_keep_a_leader_and_elect_none() {
        let rejoining = |nodes| Survivor { rejoining: true, ..replica(1, "-", 1, nodes) };
        let (second, third) = (rejoining(&[2, 1, 3]), rejoining(&[3, 1, 2]));
        let first = Survivor { last_index: 2, ..replica(1, "-", 1, &[1, 2, 3]) };
        let led = [leader(1, "-", 1, &[1, 2, 3]), second.clone(), third.clone()];
        assert_eq!(describe(&led, &[]), "Finish");
        assert_eq!(
            describe(&[first.clone(), second.clone(), third], &[]),
            "-:11 seal [11, 12, 13]"
        );
        let minority = [first, second, replica(1, "-", 1, &[3, 1, 2])];
        assert_eq!(describe(&minority, &[]), "-:11 electing 1 seal [11, 12, 13]");
    }

    #[test]
    fn every_node_with_unavailable_keys_is_affected_and_most_voters_must_be_undamaged() {
        let damaged = |nodes| Survivor { damaged: true, ..replica(1, "-m", 1, nodes) };
        let mut all = vec![replica(1, "-m", 1, &[1, 2, 3]), damaged(&[2, 1, 3])];
        all.push(leader(2, "m-", 1, &[5, 6, 7]));
        let map = [replica(3, "c-m", 2, &[2, 3, 4]).range];
        let found = assess(&all, &map, &BTreeSet::new());
        assert_eq!(found.affected_nodes, [1, 2, 3, 4].map(NodeId).into());
        assert!(found.has_sound_sources());
        all.push(damaged(&[3, 1, 2]));
        assert!(!assess(&all, &map, &BTreeSet::new()).has_sound_sources());
    }

    #[test]
    fn a_damaged_replica_is_the_last_choice() {
        let damaged = Survivor { damaged: true, ..replica(1, "-", 2, &[2, 8, 9]) };
        assert_eq!(
            describe(&[damaged, replica(1, "-m", 1, &[1, 8, 9])], &[]),
            "-m:11 m-:12 seal [12, 11]"
        );
    }

    fn remainder(keys: &str, version: u64) -> Survivor {
        let mut survivor = replica(1, keys, version, &[1]);
        survivor.range.replicas.clear();
        Survivor { is_remainder: true, replica_id: ReplicaId(0), all_applied: false, ..survivor }
    }

    #[test]
    fn a_remainder_is_the_source_of_keys_without_a_newer_replica_and_is_never_sealed() {
        let (first, last) = (replica(1, "-f", 3, &[1, 8, 9]), replica(4, "t-", 3, &[2, 8, 9]));
        let mut all = [first, remainder("f-m", 2), remainder("m-", 1), last];
        assert_eq!(describe(&all, &[]), "-f:11 f-m:0 m-t:0 t-:42 seal [11, 42]");
        (all[0].sealed, all[3].sealed) = (true, true);
        let found = assess(&all, &[], &[NodeId(8), NodeId(9)].into());
        assert!(found.unavailable.iter().all(|span| span.source.is_some()));
        assert!(matches!(found.step, RecoveryStep::Replace) && !found.has_sound_sources());
        assert_eq!(describe(&[leader(2, "-", 3, &[1, 2, 9]), remainder("m-", 1)], &[]), "Finish");
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let mut joint = leader(1, "-", 1, &[1, 2, 8, 9]);
        joint.range.replicas[1].role = ReplicaRole::IncomingVoter;
        joint.range.replicas[2].role = ReplicaRole::DemotingVoter;
        assert_eq!(describe(&[joint], &[]), "-:11 seal [11]");
        assert_eq!(describe(&[leader(1, "-", 1, &[1, 2, 9])], &[]), "Finish");
    }

    #[test]
    fn a_survivor_that_missed_splits_provides_only_keys_without_a_newer_replica() {
        let stale = sealed(Survivor { last_term: 9, ..replica(1, "-x", 1, &[1, 8, 9]) });
        let all =
            [stale, leader(2, "c-f", 3, &[2, 3, 9]), sealed(replica(3, "k-p", 4, &[2, 8, 9]))];
        assert_eq!(describe(&all, &[]), "-c:11 f-k:11 k-p:32 p-x:11 x-:0 Replace");
    }

    #[test]
    fn a_range_that_was_merged_away_does_not_count_as_working() {
        let merged = replica(1, "-", 3, &[3, 8, 9]);
        let right = leader(2, "m-", 2, &[1, 2, 9]);
        assert_eq!(
            describe(&[merged.clone(), right.clone()], &[]),
            "-:13 electing 2 seal [13, 21]"
        );
        assert_eq!(describe(&[right], &[merged.range]), "-m:0 m-:21 electing 2 seal [21]");
    }

    #[test]
    fn a_follower_of_a_working_range_is_never_sealed() {
        let all = [leader(1, "-m", 2, &[1, 2, 9]), replica(1, "-", 1, &[2, 8, 9])];
        assert_eq!(describe(&all, &[]), "m-:12 wait 12");
    }

    #[test]
    fn a_range_with_a_sealed_member_is_sealed_completely() {
        let all = [leader(1, "-", 1, &[1, 2, 3]), sealed(replica(1, "-", 1, &[2, 1, 3]))];
        assert_eq!(describe(&all, &[]), "-:12 seal [11]");
    }

    #[test]
    fn older_replicas_are_kept_until_the_successor_works() {
        let older = sealed(replica(1, "-", 1, &[2, 8, 9]));
        assert_eq!(
            describe(&[older.clone(), replica(5, "-", 99, &[1])], &[]),
            "-:51 electing 5 seal [51]"
        );
        assert_eq!(describe(&[older, leader(5, "-", 99, &[1])], &[]), "discard [12]");
    }
}
