//! Random runs with nodes that sync on an interval, alone and beside others. One of them at a time loses power, so no
//! acknowledged write may be lost. See docs/durability.md.

use super::random::number;
use super::settings::{InjectedBugs, Plan};
use super::{Node, SimCluster, Violation};
use rangedb_engine::Engine as _;
use rangedb_mvcc::state::{RangeRecord as _, RejoiningReplica};

/// Number of seeds in a normal test run.
const SEEDS: u64 = 6;
const STEPS: u64 = 40_000;

impl SimCluster {
    /// False if only the process may crash, because another node has not rejoined yet. Two such nodes could need a
    /// recovery, which the simulated placement does not begin.
    pub(super) fn record_power_failure(&mut self, at: usize) -> bool {
        if !self.nodes[at].defers_syncs() || self.plan.bugs.no_rejoining {
            return true;
        }
        let id = self.nodes[at].id;
        if self.nodes.iter().any(|node| node.id != id && is_rejoining(node)) {
            return false;
        }
        self.nodes[at].may_have_lost_entries = true;
        self.checker.rejoins += 1;
        true
    }
}

fn is_rejoining(node: &Node) -> bool {
    let marks = RejoiningReplica::load_all(&*node.engine.snapshot()).expect("it is in memory");
    node.may_have_lost_entries || !marks.is_empty()
}

fn plan(seed: u64) -> Plan {
    let plan = Plan::of_seed(seed);
    let deferring_nodes = plan.nodes - seed % 2;
    Plan { steps: STEPS, deferring_nodes, batch_delay_ms: seed % 5 * 10, ..plan }
}

#[test]
fn deferred_syncs_lose_nothing_while_one_node_at_a_time_loses_power() {
    let seeds = match number("RANGEDB_SIM_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("RANGEDB_SIM_SEEDS").unwrap_or(SEEDS),
    };
    let (mut rejoins, mut violations) = (0, Vec::new());
    for seed in seeds {
        let mut cluster = SimCluster::new(seed, plan(seed));
        if let Err(Violation { invariant, text }) = cluster.run() {
            violations.push(format!("RANGEDB_SIM_SEED={seed}: {invariant}: {text}"));
        }
        let (checker, writes) = (&cluster.checker, cluster.checker.registers.acknowledged);
        eprintln!("RANGEDB_SIM_SEED={seed}: {} power failures, {writes} writes", checker.rejoins);
        rejoins += checker.rejoins;
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(rejoins > 0, "nodes lose power");
}

#[test]
fn a_power_failure_that_a_node_does_not_notice_is_detected() {
    let bugs = InjectedBugs { no_rejoining: true, ..InjectedBugs::default() };
    let violation = |seed| SimCluster::new(seed, Plan { bugs, ..plan(seed) }).run().err();
    let violation = (1..=SEEDS).find_map(violation).expect("an invariant is violated");
    eprintln!("{violation:?}");
}
