//! Clients, what their requests cost the nodes, and what the nodes report of that: late, and with noise.
//!
//! The costs have another form than the planner's predictions: a price for each request, and one for each batch.

use rangedb_planner::{ClusterView, NodeLoad, NodeView, RangeLoad, RangeView, SplitKey};
use rangedb_types::{NodeId, Random as _, RangeId, SeededRandom};
use std::collections::BTreeMap;

/// Work is in microseconds a second.
const CAPACITY: f64 = 160_000.0;
const IDLE_WORK: f64 = 20_000.0;
/// On both ends of a copy.
const COPY_WORK: f64 = 15_000.0;
const CROWDED_SHARE: f64 = 0.3;
const GATEWAY_MICROS: f64 = 60.0;
/// The oracle's work for each node.
const ORACLE_WORK: f64 = 300.0;
/// Rounds between two measurements. Each is reported when the next is taken.
const MEASURE_ROUNDS: u64 = 10;
const COOLDOWN_ROUNDS: u64 = 20;
const KEYS: f64 = 1e8;
const HOT_KEY: f64 = 0.4;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Operation {
    Get,
    /// A read that costs its leader far more than its gateway.
    Scan,
    Put,
    NearTransfer,
    AnyTransfer,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Keys {
    Uniform,
    /// Half of the requests go to an eighth of the keys.
    Skewed,
    /// One key has this share of the requests.
    Hot(f64),
    Ascending,
    /// A twentieth of the keys, and another one every 90 s.
    Moving,
}

#[derive(Default)]
struct Measurement {
    nodes: BTreeMap<NodeId, u32>,
    /// With the requests a second. Valid for one version and leader of the range.
    ranges: BTreeMap<(RangeId, u64, Option<NodeId>), (u64, RangeLoad)>,
}

pub struct Traffic {
    pub operation: Operation,
    pub keys: Keys,
    /// Clients send this many operations a second, or as many as the fullest node serves.
    pub rate_max: f64,
    pub rate: f64,
    /// The share of requests that go to the gateway beside their leader.
    pub following: f64,
    /// The nodes run on so many machines, in turn.
    pub machines: u64,
    /// All nodes wait for processors.
    pub is_contended: bool,
    /// Other processes leave this node only [`CROWDED_SHARE`] of its capacity.
    pub crowded: Option<NodeId>,
    pub has_cache_pressure: bool,
    random: SeededRandom,
    round: u64,
    /// The leader of each range, and the round in which its cooldown ends.
    leaders: BTreeMap<RangeId, (Option<NodeId>, u64)>,
    reported: Measurement,
    latest: Measurement,
}

/// The key at a position between 0 and 1.
pub fn key(position: f64) -> Vec<u8> {
    format!("{:08}", ((position * KEYS) as u64).min(KEYS as u64 - 1)).into_bytes()
}

pub fn position(key: &[u8]) -> Option<f64> {
    Some(std::str::from_utf8(key.get(..8)?).ok()?.parse::<f64>().ok()? / KEYS)
}

impl Traffic {
    pub fn new(seed: u64, operation: Operation, keys: Keys) -> Self {
        Self {
            operation,
            keys,
            rate_max: 2e5,
            rate: 0.0,
            following: 0.7,
            machines: 1,
            is_contended: false,
            crowded: None,
            has_cache_pressure: false,
            random: SeededRandom::new(seed),
            round: 0,
            leaders: BTreeMap::new(),
            reported: Measurement::default(),
            latest: Measurement::default(),
        }
    }

    pub fn run_round(&mut self, view: &ClusterView) {
        for range in &view.ranges {
            let known = self.leaders.entry(range.descriptor.range_id).or_insert((range.leader, 0));
            if known.0 != range.leader {
                *known = (range.leader, self.round + COOLDOWN_ROUNDS);
            }
        }
        if self.round.is_multiple_of(MEASURE_ROUNDS) {
            let measurement = self.measure(view);
            self.reported = std::mem::replace(&mut self.latest, measurement);
        }
        self.round += 1;
    }

    pub fn report(&self, view: &mut ClusterView) {
        for node in &mut view.nodes {
            node.load = self.reported.nodes.get(&node.node_id).map(|used| NodeLoad {
                used_permille: *used,
                capacity_micros: CAPACITY as u64,
                is_contended: self.is_contended
                    || (self.crowded == Some(node.node_id)
                        && f64::from(*used) > 700.0 * CROWDED_SHARE),
                machine_id: Some(node.node_id.get() % self.machines),
                has_cache_pressure: self.has_cache_pressure,
            });
        }
        for range in &mut view.ranges {
            let (requests, load) =
                self.reported.ranges.get(&identity(range)).cloned().unwrap_or_default();
            let is_read = matches!(self.operation, Operation::Get | Operation::Scan);
            let writes = if is_read { 0 } else { requests };
            (range.reads_per_second, range.writes_per_second) = (requests - writes, writes);
            range.load = load;
            range.is_recently_written = !is_read && self.rate > 0.0;
            let leader = self.leaders.get(&range.descriptor.range_id);
            range.leader_cooldown = leader.is_some_and(|(_, until)| self.round < *until);
        }
    }

    /// The share of the requests before a position.
    fn before(&self, at: f64) -> f64 {
        let within = |start: f64, width: f64| ((at - start) / width).clamp(0.0, 1.0);
        match self.keys {
            Keys::Uniform => at,
            Keys::Skewed => at.cbrt(),
            Keys::Hot(share) => at * (1.0 - share) + if at > HOT_KEY { share } else { 0.0 },
            Keys::Ascending => within(self.round as f64 / 1e4, MEASURE_ROUNDS as f64 / 1e4),
            Keys::Moving => within((self.round / 180 * 7 % 20) as f64 / 20.0, 0.05),
        }
    }

    /// The shares of the requests before and in a range.
    fn shares(&self, range: &RangeView) -> (f64, f64) {
        let span = &range.descriptor.span;
        let start = self.before(position(&span.start).unwrap_or(0.0));
        (start, self.before(position(&span.end).unwrap_or(1.0)) - start)
    }

    /// The work of the leader and of a follower, and the share of it for transactions over several ranges.
    fn costs(&self, share: f64, rate: f64) -> [f64; 3] {
        let crossing = if self.operation == Operation::AnyTransfer { 1.0 - share } else { 0.0 };
        let (reads, proposals) = match self.operation {
            Operation::Get => (1.0, 0.0),
            Operation::Scan => (30.0, 0.0),
            Operation::Put => (0.0, 1.0),
            Operation::NearTransfer | Operation::AnyTransfer => (2.0, 1.0 + 4.0 * crossing),
        };
        let cost =
            |count: f64, each: f64, batch: f64| count * (each + batch / (1.0 + count / 300.0));
        let writing = cost(proposals * share * rate, 45.0, 160.0);
        let reading = cost(reads * share * rate, 25.0, 15.0);
        [reading + writing, 0.45 * writing, 5.0 * crossing / (1.0 + 4.0 * crossing)]
    }

    /// The work of each node, in the order of their ids, which begin at 1.
    fn work(&self, view: &ClusterView, shares: &[f64], rate: f64) -> Vec<f64> {
        let (count, gateways) = (view.nodes.len() as f64, rate * GATEWAY_MICROS);
        let at = |node_id: NodeId| node_id.get() as usize - 1;
        let mut work = vec![IDLE_WORK; view.nodes.len()];
        for node in &view.nodes {
            work[at(node.node_id)] += gateways * (1.0 - self.following) / count;
            work[at(node.node_id)] += f64::from(node.is_beside_placement) * ORACLE_WORK * count;
        }
        for (range, share) in view.ranges.iter().zip(shares) {
            let Some(leader) = range.leader else { continue };
            let [leading, following, _] = self.costs(*share, rate);
            work[at(leader)] += gateways * self.following * share;
            for replica in &range.descriptor.replicas {
                work[at(replica.node_id)] +=
                    if replica.node_id == leader { leading } else { following };
                if replica.role == rangedb_types::ReplicaRole::Learner {
                    work[at(replica.node_id)] += COPY_WORK;
                    work[at(leader)] += COPY_WORK;
                }
            }
        }
        work
    }

    /// A factor between 0.9 and 1.1.
    fn noise(&mut self) -> f64 {
        0.9 + self.random.below(201) as f64 / 1e3
    }

    fn measure(&mut self, view: &ClusterView) -> Measurement {
        let shares: Vec<_> = view.ranges.iter().map(|range| self.shares(range).1).collect();
        let limit = |node: &NodeView| {
            0.95 * CAPACITY * if self.crowded == Some(node.node_id) { CROWDED_SHARE } else { 1.0 }
        };
        let fits = |rate| {
            self.work(view, &shares, rate)
                .iter()
                .zip(&view.nodes)
                .all(|(work, it)| *work <= limit(it))
        };
        self.rate = greatest(0.0, self.rate_max, fits);
        let mut measurement = Measurement::default();
        for (node, work) in view.nodes.iter().zip(self.work(view, &shares, self.rate)) {
            let used = (1e3 * work / CAPACITY * self.noise()).min(1e3);
            measurement.nodes.insert(node.node_id, used as u32);
        }
        for (range, share) in view.ranges.iter().zip(shares) {
            let ([leader, follower, spanning], noise) =
                (self.costs(share, self.rate), self.noise());
            let load = RangeLoad {
                leader_micros: (leader * noise) as u64,
                follower_micros: (follower * noise) as u64,
                spanning_permille: (1e3 * spanning) as u32,
                split_keys: if leader > 0.03 * CAPACITY {
                    self.split_keys(range)
                } else {
                    Vec::new()
                },
            };
            measurement.ranges.insert(identity(range), ((share * self.rate * noise) as u64, load));
        }
        measurement
    }

    /// Each key is off by up to 2 % of the range's load, as one from a sample is.
    fn split_keys(&mut self, range: &RangeView) -> Vec<SplitKey> {
        let ((start, share), span) = (self.shares(range), &range.descriptor.span);
        let (low, high) =
            (position(&span.start).unwrap_or(0.0), position(&span.end).unwrap_or(1.0));
        let mut keys = Vec::new();
        for step in 1..18 {
            let error = (self.noise() - 1.0) / 5.0;
            let wanted = start + share * (f64::from(step) / 18.0 + error);
            let at = greatest(low, high, |at| self.before(at) <= wanted);
            let left = (self.before(at) - start) / share - error;
            let cut = f64::from(self.operation == Operation::AnyTransfer)
                * 2.0
                * left
                * (1.0 - left)
                * share;
            keys.push(SplitKey {
                key: key(at),
                left_permille: (1e3 * left) as u32,
                cut_permille: (1e3 * cut) as u32,
            });
        }
        keys.dedup_by(|a, b| a.key == b.key);
        keys
    }
}

fn identity(range: &RangeView) -> (RangeId, u64, Option<NodeId>) {
    (range.descriptor.range_id, range.descriptor.epoch.version, range.leader)
}

/// The greatest value that fits, by bisection.
fn greatest(mut low: f64, mut high: f64, fits: impl Fn(f64) -> bool) -> f64 {
    for _ in 0..18 {
        let middle = low.midpoint(high);
        if fits(middle) { low = middle } else { high = middle }
    }
    low
}
