//! The simulated cluster: its real state, and the view that the planner gets.

use super::invariants::sound_plans;
use super::traffic::Traffic;
use rangedb_planner::{
    ClusterView, Explanation, Liveness, NodeView, Operator, PendingMerge, Planner, Policy,
    RangeView, Step,
};
use rangedb_types::{
    Epoch, MonotonicTime, NodeId, Random as _, RangeDescriptor, RangeId, Replica, ReplicaId,
    ReplicaRole, SeededRandom, Span, Tier,
};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _};
use std::time::Duration;

/// Time between two plans.
pub const ROUND: Duration = Duration::from_millis(500);
/// Rounds without a heartbeat after which a node is shown as suspect.
const SUSPECT_ROUNDS: u64 = 4;
pub const DOWN_ROUNDS: u64 = 20;
/// Rounds that a node needs to catch up after it comes back.
const CATCH_UP_ROUNDS: u64 = 3;
/// A command is delayed by less than this many rounds.
pub const DELAY_ROUNDS: u64 = 4;
pub const DISK_BYTES: u64 = 1 << 40;

pub struct Node {
    pub view: NodeView,
    /// The round in which it went offline.
    pub offline_since: Option<u64>,
    pub online_since: u64,
    /// Dies once it has been offline long enough, if no majority is lost.
    pub dying: bool,
    /// Never comes back.
    pub dead: bool,
    /// Space used by other data on its disk.
    pub other_bytes: u64,
}

pub struct Range {
    pub descriptor: RangeDescriptor,
    pub leader: Option<NodeId>,
    /// Replicas that hold the data.
    pub filled: BTreeSet<ReplicaId>,
    pub size_bytes: u64,
    pub reads: u64,
    pub writes: u64,
    pub merging: Option<PendingMerge>,
    pub frozen_since: u64,
    /// Where a pin or its use puts it; `None` if placement has not decided.
    pub tier: Option<Tier>,
}

/// Bugs injected into the simulation, to prove that the invariants detect them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InjectedBug {
    #[default]
    None,
    /// Every learner is reported as caught up at once.
    EmptyLearnersCountAsCaughtUp,
    /// Commands are executed although the range has another epoch.
    EpochsAreIgnored,
    /// Every learner is removed as soon as it is added.
    LearnersVanish,
    /// All nodes report the same zone.
    ZonesAreHidden,
    /// All nodes report the hot tier.
    TiersAreHidden,
    /// Every copy is counted twice.
    MovesCountTwice,
    /// Replicas on the first node are missing from the view.
    FirstNodeLooksEmpty,
    /// All disks are reported as empty.
    DisksLookEmpty,
    /// New replicas always go to the first node, against the plan.
    LearnersGoToTheFirstNode,
}

pub struct World {
    pub nodes: BTreeMap<NodeId, Node>,
    /// Ordered by key.
    pub ranges: Vec<Range>,
    pub policy: Policy,
    pub random: SeededRandom,
    pub seed: u64,
    pub round: u64,
    pub next_id: u64,
    /// Commands in flight, with the round in which they arrive.
    pub in_flight: Vec<(u64, Operator)>,
    pub copies: usize,
    pub transfers: usize,
    pub splits: usize,
    pub merges: usize,
    /// The size of all snapshots, and of the largest.
    pub sent_bytes: u64,
    pub snapshot_bytes_max: u64,
    /// The size of every disk.
    pub disk_bytes: u64,
    /// The mean time of a copy, if it is not the usual one.
    pub copy_rounds: Option<u64>,
    /// Leaders find no key to cut at.
    pub cuts_fail: bool,
    /// Commands are lost, delayed and made from old views.
    pub faulty: bool,
    pub bug: InjectedBug,
    pub planner: Planner,
    /// Without it, nodes report only requests, as those of an older release do.
    pub traffic: Option<Traffic>,
    /// The first violation found in a plan.
    pub unsound: Option<String>,
    /// Hash of all planned steps.
    pub history: DefaultHasher,
    traced: bool,
    old_view: Option<ClusterView>,
}

impl World {
    pub fn new(seed: u64, policy: Policy) -> Self {
        Self {
            nodes: BTreeMap::new(),
            ranges: Vec::new(),
            policy,
            random: SeededRandom::new(seed),
            seed,
            round: 100,
            next_id: 1_000,
            in_flight: Vec::new(),
            copies: 0,
            transfers: 0,
            splits: 0,
            merges: 0,
            sent_bytes: 0,
            snapshot_bytes_max: 0,
            disk_bytes: DISK_BYTES,
            copy_rounds: None,
            cuts_fail: false,
            faulty: false,
            bug: InjectedBug::None,
            planner: Planner::default(),
            traffic: None,
            unsound: None,
            history: DefaultHasher::new(),
            traced: std::env::var_os("RANGEDB_SIM_TRACE").is_some(),
            old_view: None,
        }
    }

    pub fn add_node(&mut self, zone: &str) -> NodeId {
        let node_id = NodeId(self.nodes.len() as u64 + 1);
        let view = NodeView {
            zone: zone.to_owned(),
            capacity_bytes: self.disk_bytes,
            available_bytes: self.disk_bytes,
            ..NodeView::new(node_id)
        };
        let node = Node {
            view,
            offline_since: None,
            online_since: 0,
            dying: false,
            dead: false,
            other_bytes: 0,
        };
        self.nodes.insert(node_id, node);
        node_id
    }

    /// Adds ranges of 100 MiB, with voters on the nodes in turn.
    pub fn add_ranges(&mut self, count: usize, replicas: usize) {
        let nodes: Vec<_> = self.nodes.keys().copied().collect();
        for index in 0..count {
            let voters: Vec<_> = (0..replicas.min(nodes.len()))
                .map(|replica| self.replica(nodes[(index + replica) % nodes.len()]))
                .collect();
            let range_id = RangeId(self.new_id());
            let key = |index: usize| format!("{index:08}").into_bytes();
            let span = Span {
                start: if index == 0 { Vec::new() } else { key(index) },
                end: if index + 1 == count { Vec::new() } else { key(index + 1) },
            };
            self.ranges.push(Range {
                leader: Some(voters[0].node_id),
                filled: voters.iter().map(|voter| voter.replica_id).collect(),
                descriptor: RangeDescriptor {
                    range_id,
                    span,
                    epoch: Epoch { version: 1, conf_version: 1 },
                    replicas: voters,
                },
                size_bytes: 100 << 20,
                reads: 10,
                writes: 10,
                merging: None,
                frozen_since: 0,
                tier: Some(Tier::Hot),
            });
        }
    }

    fn replica(&mut self, node_id: NodeId) -> Replica {
        Replica { replica_id: ReplicaId(self.new_id()), node_id, role: ReplicaRole::Voter }
    }

    pub fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.random.below(n) == 0
    }

    pub fn is_online(&self, node_id: NodeId) -> bool {
        self.nodes.get(&node_id).is_some_and(|node| node.offline_since.is_none())
    }

    pub fn is_dead(&self, node_id: NodeId) -> bool {
        self.nodes.get(&node_id).is_none_or(|node| node.dead)
    }

    /// Used space of each node's disk.
    pub fn used_bytes(&self) -> BTreeMap<NodeId, u64> {
        let mut used: BTreeMap<_, _> =
            self.nodes.iter().map(|(node_id, node)| (*node_id, node.other_bytes)).collect();
        for range in &self.ranges {
            for replica in &range.descriptor.replicas {
                *used.entry(replica.node_id).or_default() += range.size_bytes;
            }
        }
        used
    }

    /// The view that placement would give to the planner.
    pub fn view(&self) -> ClusterView {
        let used = self.used_bytes();
        let nodes = self.nodes.values().map(|node| {
            let silent = node.offline_since.map_or(0, |since| self.round - since);
            let used = used[&node.view.node_id];
            let mut view = NodeView {
                liveness: match silent {
                    0..SUSPECT_ROUNDS => Liveness::Up,
                    SUSPECT_ROUNDS..DOWN_ROUNDS => Liveness::Suspect,
                    _ => Liveness::Down,
                },
                catching_up: self.round < node.online_since + CATCH_UP_ROUNDS,
                available_bytes: self.disk_bytes.saturating_sub(used),
                ..node.view.clone()
            };
            if self.bug == InjectedBug::ZonesAreHidden {
                view.zone.clear();
            }
            if self.bug == InjectedBug::TiersAreHidden {
                view.tier = Tier::Hot;
            }
            if self.bug == InjectedBug::DisksLookEmpty {
                view.available_bytes = view.capacity_bytes;
            }
            view
        });
        let mut ranges: Vec<_> = self.ranges.iter().map(|range| self.range_view(range)).collect();
        if self.bug == InjectedBug::FirstNodeLooksEmpty {
            ranges.retain(|range| range.descriptor.replica_on(NodeId(1)).is_none());
        }
        let mut view = ClusterView { nodes: nodes.collect(), ranges };
        if let Some(traffic) = &self.traffic {
            traffic.report(&mut view);
        }
        view
    }

    fn range_view(&self, range: &Range) -> RangeView {
        let is_current = |replica: &&Replica| {
            let node = &self.nodes[&replica.node_id];
            node.offline_since.is_none() && self.round >= node.online_since + CATCH_UP_ROUNDS
                || Some(replica.node_id) == range.leader
        };
        let replicas = || range.descriptor.replicas.iter();
        let all_caught_up = self.bug == InjectedBug::EmptyLearnersCountAsCaughtUp;
        RangeView {
            leader: range.leader.filter(|leader| self.is_online(*leader)),
            caught_up: replicas()
                .filter(is_current)
                .filter(|replica| all_caught_up || range.filled.contains(&replica.replica_id))
                .map(|replica| replica.replica_id)
                .collect(),
            down: replicas()
                .filter(|replica| !self.is_online(replica.node_id))
                .map(|replica| replica.replica_id)
                .collect(),
            needs_snapshot: replicas()
                .any(|it| self.is_online(it.node_id) && !range.filled.contains(&it.replica_id)),
            size_bytes: Some(range.size_bytes),
            reads_per_second: range.reads,
            writes_per_second: range.writes,
            bytes_written_per_second: range.writes * 100,
            load_splittable: true,
            tier: range.tier,
            merging: range.merging,
            frozen_for: range
                .merging
                .map_or(Duration::ZERO, |_| ROUND * (self.round - range.frozen_since) as u32),
            ..RangeView::new(range.descriptor.clone())
        }
    }

    /// Makes one plan, and sends its commands.
    pub fn plan(&mut self) -> (Vec<Operator>, Explanation) {
        let mut now = self.view();
        if let Some(traffic) = &mut self.traffic {
            traffic.run_round(&now);
            traffic.report(&mut now);
        }
        let time = MonotonicTime(ROUND * self.round as u32);
        let stale = if self.faulty && self.one_in(3) { self.old_view.take() } else { None };
        let view = stale.as_ref().unwrap_or(&now);
        let (mut operators, explanation) = self.planner.plan(view, &self.policy, self.seed, time);
        if self.bug == InjectedBug::LearnersGoToTheFirstNode {
            for operator in &mut operators {
                if let Step::AddLearner { node_id } = &mut operator.step {
                    *node_id = NodeId(1);
                }
            }
        }
        if self.unsound.is_none() {
            self.unsound = sound_plans::check(view, &self.policy, &operators).err();
        }
        self.record(&operators, &explanation);
        self.old_view = Some(now);
        self.send(&operators);
        (operators, explanation)
    }

    fn send(&mut self, operators: &[Operator]) {
        let sent: BTreeSet<_> = self.in_flight.iter().map(|(_, sent)| sent.range_id).collect();
        for operator in operators {
            if sent.contains(&operator.range_id) || (self.faulty && self.one_in(10)) {
                continue;
            }
            let delay = if self.faulty { self.random.below(DELAY_ROUNDS) } else { 0 };
            self.in_flight.push((self.round + delay, operator.clone()));
        }
    }

    /// Adds the plan to the history, and prints it if `RANGEDB_SIM_TRACE` is set.
    fn record(&mut self, operators: &[Operator], explanation: &Explanation) {
        for operator in operators {
            (self.round, operator.range_id, operator.epoch, &operator.step).hash(&mut self.history);
        }
        if !self.traced {
            return;
        }
        println!("round {}{}", self.round, if self.faulty { ", with faults" } else { "" });
        for Operator { range_id, epoch, leader, step, why } in operators {
            let (version, conf_version) = (epoch.version, epoch.conf_version);
            println!("  {range_id} ({version}, {conf_version}) on {leader}: {step}, for {why}");
        }
        for decision in self.planner.decisions() {
            println!("  load: {}", decision.text);
        }
        for why in explanation.pending() {
            println!("  waits: {why}");
        }
    }

    /// Runs one round: plan, execute the commands that arrive, advance time. Returns the number of operators
    /// planned.
    pub fn step(&mut self) -> usize {
        let (operators, _) = self.plan();
        let (due, later) =
            std::mem::take(&mut self.in_flight).into_iter().partition(|(at, _)| *at <= self.round);
        self.in_flight = later;
        let positions = self.positions();
        for (_, operator) in due {
            self.execute(&operator, &positions);
        }
        self.elect();
        self.thaw();
        self.fill();
        self.round += 1;
        operators.len()
    }

    /// A range thaws when its left neighbour is no longer the one of the merge.
    fn thaw(&mut self) {
        for index in 1..self.ranges.len() {
            let left = &self.ranges[index - 1].descriptor;
            let (left_id, version) = (left.range_id, left.epoch.version);
            let right = &mut self.ranges[index];
            right.merging = right
                .merging
                .filter(|intent| intent.left_range_id == left_id && intent.left_version == version);
        }
    }

    /// Replaces leaders that are offline or have lost their vote, if a majority is online.
    fn elect(&mut self) {
        for index in 0..self.ranges.len() {
            let range = &self.ranges[index];
            let votes = |leader| {
                let replica = range.descriptor.replica_on(leader);
                replica.is_some_and(|replica| replica.role != ReplicaRole::Learner)
            };
            if range.leader.is_some_and(|leader| self.is_online(leader) && votes(leader)) {
                continue;
            }
            let ready: Vec<_> = range
                .descriptor
                .replicas
                .iter()
                .filter(|replica| replica.role != ReplicaRole::Learner)
                .filter(|replica| {
                    self.is_online(replica.node_id) && range.filled.contains(&replica.replica_id)
                })
                .map(|replica| replica.node_id)
                .collect();
            let can = super::execution::has_quorum(self, index);
            let leader = ready.get(self.random.below(ready.len() as u64) as usize).copied();
            self.ranges[index].leader = leader.filter(|_| can);
        }
    }

    /// True if some copy is still in progress, so that the planner has more to do after it.
    pub fn is_filling(&self) -> bool {
        self.ranges.iter().any(|range| {
            range.leader.is_some_and(|leader| self.is_online(leader))
                && range.descriptor.replicas.iter().any(|replica| {
                    self.is_online(replica.node_id) && !range.filled.contains(&replica.replica_id)
                })
        })
    }

    /// Learners receive their data while both ends are online.
    fn fill(&mut self) {
        for index in 0..self.ranges.len() {
            let Some(leader) = self.ranges[index].leader.filter(|leader| self.is_online(*leader))
            else {
                continue;
            };
            let replicas = self.ranges[index].descriptor.replicas.clone();
            for replica in replicas {
                let empty = !self.ranges[index].filled.contains(&replica.replica_id);
                if empty && replica.node_id != leader && self.is_online(replica.node_id) {
                    // Busy nodes take seconds for a copy.
                    let n = if self.faulty || self.traffic.is_some() { 4 } else { 2 };
                    if self.one_in(self.copy_rounds.unwrap_or(n)) {
                        self.ranges[index].filled.insert(replica.replica_id);
                        let bytes = self.ranges[index].size_bytes;
                        self.sent_bytes += bytes;
                        self.snapshot_bytes_max = self.snapshot_bytes_max.max(bytes);
                    }
                }
            }
        }
    }
}
