//! Random runs, after which the cluster must settle.

use super::clients::{KEYS, key};
use super::seeds::run_seeds;
use super::{Plan, Result, SimCluster, Violation};
use crate::sim::invariants::no_gap;
use rangedb_types::{RangeDescriptor, RangeId};
use std::collections::BTreeMap;

/// Maximum number of rounds without faults until the cluster must have settled.
const ROUNDS_MAX: u32 = 1500;
const HEALS: &str = "the cluster heals";

impl SimCluster {
    /// Executes the random steps, ends all faults, and checks that the cluster settles and every key is readable.
    pub(super) fn run(&mut self) -> Result {
        for _ in 0..self.plan.steps {
            self.step()?;
        }
        match self.heal() {
            Ok(()) => self.read_all(),
            Err(Violation { invariant: HEALS, .. }) if self.only_waits_for_recovery() => {
                self.recover_all();
                Ok(())
            }
            Err(violation) => Err(violation),
        }
    }

    /// Ends all faults and runs the cluster until it has settled.
    fn heal(&mut self) -> Result {
        self.mend_connections();
        self.placement.ranges_to_merge.clear();
        for node in &self.nodes {
            if node.running.is_some() {
                node.power.switch(true);
            }
        }
        for at in 0..self.nodes.len() {
            if self.nodes[at].running.is_none() {
                self.start(at)?;
            }
        }
        self.update_unreachable();
        let mut why = String::new();
        for _ in 0..ROUNDS_MAX {
            self.healing_round()?;
            match self.why_unsettled() {
                Some(why_unsettled) => why = why_unsettled,
                None => return Ok(()),
            }
        }
        Err(Violation { invariant: HEALS, text: format!("{why}\n{}", self.describe()) })
    }

    /// One line per replica, initialised or not, for debugging.
    fn describe(&self) -> String {
        let mut lines = Vec::new();
        for node in &self.nodes {
            let Some(running) = &node.running else { continue };
            for (range_id, core) in running.store.cores() {
                let range = core.descriptor();
                let members = range.replicas.iter();
                let members = members.map(|it| (it.replica_id.get(), it.node_id.get(), it.role));
                lines.push(format!(
                    "range {range_id} node {} replica {} {:?} {:?} {:?} leads {} rejoining {} \
                     blocked {} term {} applied {} last {} frozen {:?}",
                    node.id,
                    core.replica_id,
                    [&range.span.start, &range.span.end].map(|it| String::from_utf8_lossy(it)),
                    (range.epoch.version, range.epoch.conf_version),
                    members.collect::<Vec<_>>(),
                    core.is_leader(),
                    core.is_rejoining(),
                    core.is_apply_blocked(),
                    core.term(),
                    core.applied().index,
                    core.last_index(),
                    running.store.handle(range_id).and_then(|handle| handle.frozen()),
                ));
            }
        }
        lines.sort();
        lines.join("\n")
    }

    fn healing_round(&mut self) -> Result {
        self.healthy_round()?;
        self.collect_results()?;
        self.end_merges();
        self.check_remainders();
        for (at, handle) in self.leaders() {
            if handle.descriptor().is_joint() {
                self.advance_replica_changes(at, &handle.status());
            }
        }
        Ok(())
    }

    /// A round without faults: all messages arrive and all nodes run.
    pub(super) fn healthy_round(&mut self) -> Result {
        self.advance_time(50)?;
        for _ in 0..4 {
            for packet in std::mem::take(&mut self.packets) {
                self.deliver(packet);
            }
            self.deliver_all_frames(None);
            for transfer in std::mem::take(&mut self.transfers) {
                self.deliver_transfer(transfer, true, true);
            }
            for at in 0..self.nodes.len() {
                self.run_node(at, true)?;
            }
        }
        Ok(())
    }

    /// The newest known descriptor of each range.
    fn newest(&self) -> Vec<RangeDescriptor> {
        let mut ranges: BTreeMap<RangeId, RangeDescriptor> = BTreeMap::new();
        for (_, handle) in self.handles() {
            let range = handle.descriptor();
            let known = ranges.entry(range.range_id).or_insert_with(|| (*range).clone());
            let age = |range: &RangeDescriptor| (range.epoch.version, range.epoch.conf_version);
            if age(&range) > age(known) {
                *known = (*range).clone();
            }
        }
        let mut ranges: Vec<_> = ranges.into_values().collect();
        ranges.sort_by(|a, b| a.span.start.cmp(&b.span.start));
        // Nodes may still have replicas of ranges that were merged away; these have an older version.
        let all = ranges.clone();
        ranges.retain(|range| {
            !all.iter().any(|other| {
                other.span.overlaps(&range.span) && other.epoch.version > range.epoch.version
            })
        });
        ranges
    }

    /// Why the cluster has not settled yet.
    fn why_unsettled(&self) -> Option<String> {
        let ranges = self.newest();
        if let Err(why) = no_gap::check_exact(&ranges) {
            return Some(why);
        }
        for range in &ranges {
            if let Some(why) = self.unsettled_reason(range) {
                return Some(format!("{why}: {range:?}"));
            }
        }
        let remainder = (0..self.nodes.len()).find_map(|at| self.remainders(at).pop());
        remainder.map(|it| format!("a remainder stays: {:?}", it.range))
    }

    /// True if each unsettled range needs a recovery, or is frozen for a neighbour that does.
    fn only_waits_for_recovery(&self) -> bool {
        let ranges = self.newest();
        let is_frozen = |range: &RangeDescriptor| {
            self.handles()
                .iter()
                .any(|(_, it)| it.range_id() == range.range_id && it.frozen().is_some())
        };
        let mut waits = false;
        no_gap::check_exact(&ranges).is_ok()
            && ranges.iter().all(|range| {
                waits = self.needs_recovery(range) || (waits && is_frozen(range));
                waits || self.unsettled_reason(range).is_none()
            })
    }

    fn unsettled_reason(&self, range: &RangeDescriptor) -> Option<&'static str> {
        let mut led = false;
        let mut indexes = Vec::new();
        for member in &range.replicas {
            let at = self.nodes.iter().position(|node| node.id == member.node_id)?;
            let Some(handle) = self.handle(at, range.range_id) else {
                return Some("a member has no replica");
            };
            if handle.replica_id() != member.replica_id || *handle.descriptor() != *range {
                return Some("a member is behind");
            }
            if handle.frozen().is_some() {
                return Some("a member is frozen");
            }
            led |= handle.leadership().is_some();
            indexes.push(handle.applied_index());
        }
        if range.is_joint() {
            return Some("it is in a joint configuration");
        }
        if !led {
            return Some("it has no leader");
        }
        indexes.dedup();
        (indexes.len() > 1).then_some("its members have not applied the same")
    }

    /// Reads every key and checks its value.
    fn read_all(&mut self) -> Result {
        let mut rounds = 0..ROUNDS_MAX;
        for number in 0..KEYS {
            // The reads use ReadIndex, because a leader has no lease for the rest of a term in which it began a
            // transfer.
            self.drop_reads();
            let before = self.checker.registers.reads;
            while self.checker.registers.reads == before {
                if rounds.next().is_none() {
                    let text = format!("{number} of {KEYS} keys can be read\n{}", self.describe());
                    return Err(Violation { invariant: HEALS, text });
                }
                // A read fails if its leader transfers leadership; then it is repeated.
                self.begin_read(key(number));
                self.healing_round()?;
                self.end_reads()?;
            }
        }
        Ok(())
    }
}

/// Runs one seed.
fn run(seed: u64, plan: Plan) -> Result<SimCluster> {
    let mut cluster = SimCluster::new(seed, plan);
    cluster.run()?;
    Ok(cluster)
}

#[test]
fn many_ranges_survive_random_faults() {
    let mut quiescent = 0;
    run_seeds(|seed| {
        let plan = Plan { batch_delay_ms: seed % 5 * 10, ..Plan::of_seed(seed) };
        let cluster = run(seed, plan)?;
        let checker = &cluster.checker;
        quiescent += checker.quiescent;
        Ok(format!(
            "{} ranges made, {} merges, {} snapshots, {} crashes, {} removals, {} writes, {} \
             reads, quiescent {} times",
            cluster.placement.ranges_made(),
            checker.merges,
            checker.snapshots,
            checker.crashes,
            checker.removals,
            checker.registers.acknowledged,
            checker.registers.reads,
            checker.quiescent,
        ))
    });
    assert!(quiescent > 0, "idle ranges become quiescent");
}

/// A run depends only on its seed.
#[test]
fn one_seed_replays_exactly() {
    let traces = [7, 7, 8].map(|seed| {
        let plan = Plan { steps: 3000, ..Plan::of_seed(7) };
        run(seed, plan).expect("no invariant is violated").checker.trace()
    });
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}
