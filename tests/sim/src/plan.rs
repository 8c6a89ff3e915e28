//! What the seed chooses before a run. Each run has only some workloads and kinds of faults, so that no kind always hides
//! what another would find (swarm testing).

use crate::distances::Distances;
use clap::ValueEnum;
use rangedb_sim_world::random::{self, Generator};
use rangedb_types::SupportedLevels;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;
use strum::{EnumIter, IntoEnumIterator as _, IntoStaticStr};

pub const NEWEST_LEVEL: u16 = SupportedLevels::THIS_RELEASE.max.0 as u16;

/// Most runs are short and busy. One in so many is long, because some steps wait for a retention or for a dead node.
const LONG_RUN_ODDS: u64 = 12;
const LONG_RUN_LOAD: u64 = 3;
/// One in so many runs has no faults.
const FAULTLESS_RUN_ODDS: u64 = 16;
/// The retention covers so many round trips, and thus every timeout: a later retry could not find the outcome of its write.
const RETENTION_ROUND_TRIPS: u32 = 100;

/// Every run has one of these, because they make many operations. Keys have the most kinds of reads and writes.
const BASIC_WORKLOADS: [Workload; 5] = [
    Workload::Keys,
    Workload::Keys,
    Workload::Increments,
    Workload::Transactions,
    Workload::Watches,
];
/// Every run has one of these, because they are possible in any state of a cluster.
const BASIC_FAULTS: [FaultKind; 6] = [
    FaultKind::Stall,
    FaultKind::Crash,
    FaultKind::PowerCut,
    FaultKind::Pause,
    FaultKind::Cut,
    FaultKind::OneWay,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, IntoStaticStr, EnumIter)]
#[strum(serialize_all = "kebab-case")]
pub enum Workload {
    Keys,
    Pipelines,
    Increments,
    Transactions,
    Watches,
    Expiry,
    Locks,
    Indexes,
    Backups,
    Links,
    Etcd,
    Overload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, IntoStaticStr, EnumIter)]
#[strum(serialize_all = "kebab-case")]
pub enum FaultKind {
    Crash,
    Restart,
    PowerCut,
    Pause,
    Suspension,
    Stall,
    Cut,
    OneWay,
    Delay,
    Reconnect,
    StaleName,
    ClockDrift,
    ClockJump,
    SlowDisk,
    FullDisk,
    LostFolder,
    MovedFolder,
    CopiedFolder,
    StalledElection,
    StoppedClocks,
}

/// Flags that replace choices of the seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Overrides {
    /// Run these workloads
    #[arg(long, value_delimiter = ',')]
    pub work: Vec<Workload>,
    /// Inject these kinds of faults
    #[arg(long, value_delimiter = ',')]
    pub faults: Vec<FaultKind>,
    /// Inject no faults
    #[arg(long, conflicts_with = "faults")]
    pub no_faults: bool,
    /// End the faults with some that last, which one seed in eight does by itself
    #[arg(long, conflicts_with = "no_faults")]
    pub lasting: bool,
    /// Send writes through a proxy that repeats them, which one seed in three does by itself
    #[arg(long)]
    pub proxy: bool,
    /// Run at least three whole servers, each with a member, a node and a gateway
    #[arg(long)]
    pub whole: bool,
    /// Set `lease_reads`, which one seed in four does by itself unless it stops clocks
    #[arg(long)]
    pub lease_reads: bool,
    /// Scale `range_piece_size` down and keep the other settings of ranges, as two seeds in five do by themselves
    #[arg(long)]
    pub pieces: bool,
    /// Request no changes of ranges, servers or the feature level
    #[arg(long)]
    pub no_administrator: bool,
    /// The number of storage nodes
    #[arg(long, value_parser = clap::value_parser!(u64).range(3..=9))]
    pub nodes: Option<u64>,
    /// The number of placement members
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=5))]
    pub members: Option<u64>,
    /// Simulated seconds with faults
    #[arg(long)]
    pub seconds: Option<u64>,
    /// How busy the clients are; at 1, a workload makes about 20 calls a second
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub load: Option<u64>,
    /// The replication factor. The cluster gets at least so many nodes
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=5))]
    pub replicas: Option<u64>,
}

/// How many servers a cluster has at its start.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub members: u64,
    pub nodes: u64,
    pub gateways: u64,
    /// The replication factor.
    pub replicas: u64,
}

/// Values for the servers' settings of the same names. Most are small, so that little data reaches them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub node_dead_after: Duration,
    pub comparison_interval: Duration,
    pub range_merge_size: u64,
    /// With it, the other settings of ranges keep their defaults.
    pub range_piece_size: Option<u64>,
    pub raft_retain_entries: u64,
    pub raft_threads: usize,
    pub entries_per_snapshot: u64,
    pub page_bytes: u64,
    pub links_per_node: usize,
}

#[derive(Clone, Debug)]
pub struct Plan {
    /// Of the first cluster.
    pub shape: Shape,
    /// Each member shares its process and its disk with a node and a gateway. Further nodes run alone.
    pub has_whole_servers: bool,
    pub distances: Distances,
    /// The servers ignore `limits` and `retention`. Only scenarios have that.
    pub has_default_settings: bool,
    pub limits: Limits,
    pub workloads: Vec<Workload>,
    pub faults: Vec<FaultKind>,
    pub fault_time: Duration,
    /// See [`crate::pace`].
    pub load: u64,
    /// After `fault_time`, a minority of the servers gets faults that last until the others have shown progress.
    pub has_lasting_faults: bool,
    pub has_administrator: bool,
    /// The seed has chosen everything.
    pub is_whole: bool,
    /// `gc_retention` and `transaction_lifetime_max`.
    pub retention: Duration,
    /// The feature level at the start: the newest one, or the one before.
    pub first_level: u16,
    /// The servers of each role are in so many regions in turn; 0: they have none.
    pub regions: u64,
    /// See [`crate::proxy`].
    pub has_proxy: bool,
    /// The cluster's setting of that name.
    pub lease_reads: bool,
}

impl Plan {
    /// The timeout that `docs/operate/regions.md` advises at these distances, unless the default will do.
    pub fn advised_timeout(&self) -> Option<Duration> {
        let is_far = self.distances.longest_round_trip() > Duration::from_millis(200);
        (is_far && !self.lease_reads).then_some(Duration::from_secs(15))
    }

    /// An override does not change the other choices.
    pub fn choose(overrides: &Overrides) -> Self {
        let workloads = unless_given(&overrides.work, choose_workloads());
        let faults = unless_given(&overrides.faults, choose_faults());
        let is_asked_for_faults = overrides.lasting || !overrides.faults.is_empty();
        let is_faultless =
            (random::one_in(FAULTLESS_RUN_ODDS) && !is_asked_for_faults) || overrides.no_faults;
        let (seconds, load) = if random::one_in(LONG_RUN_ODDS) {
            (random::number(40..=60), LONG_RUN_LOAD)
        } else {
            (random::number(10..=15), random::number(10..=30))
        };
        let chosen_replicas = *random::pick(&[1, 3, 3, 3, 3, 3, 3, 5]);
        let replicas =
            overrides.replicas.unwrap_or(chosen_replicas.min(overrides.nodes.unwrap_or(u64::MAX)));
        let (members, nodes) = if random::one_in(10) {
            (random::number(1..=5), random::number(5..=9))
        } else {
            (*random::pick(&[1, 3, 3]), *random::pick(&[3, 3, 4, 5]))
        };
        let is_upgraded =
            random::one_in(4) && !overrides.no_administrator && !overrides.lease_reads;
        Self {
            shape: Shape {
                members: overrides.members.unwrap_or(members),
                nodes: overrides.nodes.unwrap_or(nodes).max(replicas),
                replicas,
                gateways: random::number(2..=3),
            },
            has_whole_servers: false,
            distances: Distances::default(),
            has_default_settings: false,
            limits: Limits::choose(),
            workloads,
            faults: if is_faultless { Vec::new() } else { faults },
            fault_time: Duration::from_secs(overrides.seconds.unwrap_or(seconds)),
            load: overrides.load.unwrap_or(load),
            has_lasting_faults: (random::one_in(8) && !is_faultless) || overrides.lasting,
            has_administrator: !overrides.no_administrator,
            is_whole: *overrides == Overrides::default(),
            retention: Duration::from_secs(*random::pick(&[10, 10, 10, 15])),
            first_level: NEWEST_LEVEL - u16::from(is_upgraded),
            regions: *random::pick(&[0, 0, 0, 0, 0, 0, 2, 3, 4]),
            has_proxy: random::one_in(3) || overrides.proxy,
            lease_reads: overrides.lease_reads,
        }
    }

    /// Adds distance and whole servers, mostly both or neither: only then do gateways hand calls to each other. If the
    /// number of nodes is given, the seed adds neither, so that narrow plans stay fast.
    pub fn spread(mut self, overrides: &Overrides, given: &Distances) -> Self {
        let (is_distant, are_whole) = match random::below(10) {
            _ if overrides.nodes.is_some() => (false, false),
            0..3 => (true, true),
            3 => (true, false),
            4 => (false, true),
            _ => (false, false),
        };
        self.distances =
            given.or(if is_distant { Distances::choose() } else { Distances::default() });
        self.is_whole &= *given == Distances::default();
        let distance = RETENTION_ROUND_TRIPS * self.distances.longest_round_trip();
        self.retention = self.retention.max(Duration::from_secs(distance.as_secs()));
        let Shape { members, nodes, replicas, .. } = self.shape;
        if overrides.whole || (are_whole && replicas >= 3 && overrides.members.is_none()) {
            // The cluster must be able to do without one of them.
            let (members, replicas) = (members.max(3), replicas.max(3));
            self.shape = Shape { members, nodes: nodes.max(members), gateways: members, replicas };
            self.has_whole_servers = true;
        }
        self.limits.range_piece_size = choose_piece_size(overrides);
        self.choose_clocks(overrides)
    }

    /// Leases are only for clocks that count pauses, so the seed chooses at most one of the two.
    fn choose_clocks(mut self, overrides: &Overrides) -> Self {
        let may_stop = overrides.faults.is_empty() && !self.faults.is_empty() && !self.lease_reads;
        let may_lease =
            self.first_level == NEWEST_LEVEL && !self.faults.contains(&FaultKind::StoppedClocks);
        match random::below(4) {
            0 => self.lease_reads |= may_lease,
            1 if may_stop => self.faults.push(FaultKind::StoppedClocks),
            _ => {}
        }
        self
    }

    /// A random time, in percent of the time with faults.
    pub fn share_of_fault_time(&self, percent: RangeInclusive<u64>) -> Duration {
        self.fault_time * random::number(percent) as u32 / 100
    }

    /// The region of the server with this number.
    pub fn region_of(&self, number: u64) -> Option<String> {
        number.checked_rem(self.regions).map(|region| format!("region-{region}"))
    }
}

impl Limits {
    fn choose() -> Self {
        Self {
            node_dead_after: Duration::from_secs(*random::pick(&[4, 6, 15])),
            comparison_interval: Duration::from_secs(30),
            range_merge_size: *random::pick(&[0, 2 << 10, 256 << 10]),
            range_piece_size: None,
            raft_retain_entries: *random::pick(&[1, 8, 32, 1000]),
            raft_threads: *random::pick(&[1, 1, 2]),
            entries_per_snapshot: *random::pick(&[4, 16, 100]),
            page_bytes: *random::pick(&[256, 4 << 10, 1 << 20]),
            links_per_node: *random::pick(&[1, 1, 2]),
        }
    }

    /// One plan in four keeps logs for absent followers. The others send them snapshots.
    pub const fn raft_retain_total(&self) -> u64 {
        if self.raft_retain_entries == 32 { 256 << 10 } else { 0 }
    }
}

/// As with distance, the seed adds no pieces if the number of nodes is given. A generator of its own keeps the other
/// choices as they are.
fn choose_piece_size(overrides: &Overrides) -> Option<u64> {
    Generator::new("pieces").enter(|| {
        let is_chosen = random::below(5) < 2 && overrides.nodes.is_none();
        (is_chosen || overrides.pieces).then(|| *random::pick(&[4 << 10, 8 << 10, 32 << 10]))
    })
}

fn unless_given<T: Clone>(given: &[T], chosen: Vec<T>) -> Vec<T> {
    if given.is_empty() { chosen } else { given.to_vec() }
}

fn choose_workloads() -> Vec<Workload> {
    let basic = *random::pick(&BASIC_WORKLOADS);
    let mut others: Vec<_> =
        Workload::iter().filter(|kind| ![basic, Workload::Pipelines].contains(kind)).collect();
    // Pipelined calls cost little, so most runs have them.
    let pipelines = (!random::one_in(5)).then_some(Workload::Pipelines);
    let chosen =
        (0..*random::pick(&[1, 1, 2, 3])).map(|_| others.remove(random::below(others.len())));
    std::iter::once(basic).chain(chosen).chain(pipelines).collect()
}

fn choose_faults() -> Vec<FaultKind> {
    let (basic, odds) = (*random::pick(&BASIC_FAULTS), *random::pick(&[2, 2, 3, 6]));
    FaultKind::iter()
        .filter(|kind| *kind != FaultKind::StoppedClocks)
        .filter(|kind| *kind == basic || random::one_in(odds))
        .collect()
}

fn names<T: Copy + Into<&'static str>>(kinds: &[T]) -> String {
    let names: Vec<&str> = kinds.iter().map(|kind| (*kind).into()).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(",") }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shape, limits, first_level, retention, fault_time, regions, .. } = self;
        let Shape { members, nodes, gateways, replicas } = shape;
        writeln!(
            formatter,
            "servers: members {members}, nodes {nodes}, gateways {gateways}, regions {regions}, replicas {replicas}"
        )?;
        let layout = if self.has_whole_servers { "whole servers" } else { "separate services" };
        writeln!(formatter, "sites: {layout}, {}", self.distances)?;
        let leases = if self.lease_reads { ", lease reads" } else { "" };
        writeln!(
            formatter,
            "settings: level {first_level}{leases}, retention {retention:?}, {limits:?}"
        )?;
        let proxy = if self.has_proxy { ", behind a proxy" } else { "" };
        writeln!(formatter, "workloads at load {}{proxy}: {}", self.load, names(&self.workloads))?;
        let lasting = if self.has_lasting_faults { ", then lasting ones" } else { "" };
        write!(formatter, "faults for {fault_time:?}: {}{lasting}", names(&self.faults))
    }
}
