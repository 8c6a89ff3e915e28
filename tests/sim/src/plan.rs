//! What the seed chooses before a run. Each run has only some workloads and kinds of faults, so that no kind always hides
//! what another would find (swarm testing).

use clap::ValueEnum;
use rangedb_sim_world::random;
use rangedb_types::SupportedLevels;
use std::fmt;
use std::time::Duration;
use strum::{EnumIter, IntoEnumIterator as _, IntoStaticStr};

pub const NEWEST_LEVEL: u16 = SupportedLevels::THIS_RELEASE.max.0 as u16;

/// Every run has one of these, because they make many operations.
const BASIC_WORKLOADS: [Workload; 4] =
    [Workload::Keys, Workload::Increments, Workload::Transactions, Workload::Watches];
/// Every run has one of these, because they are possible in any state of a cluster.
const BASIC_FAULTS: [FaultKind; 5] =
    [FaultKind::Crash, FaultKind::PowerCut, FaultKind::Pause, FaultKind::Cut, FaultKind::OneWay];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, IntoStaticStr, EnumIter)]
#[strum(serialize_all = "kebab-case")]
pub enum Workload {
    Keys,
    Increments,
    Transactions,
    Watches,
    Expiry,
    Locks,
    Indexes,
    Backups,
    Links,
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, IntoStaticStr, EnumIter)]
#[strum(serialize_all = "kebab-case")]
pub enum FaultKind {
    Crash,
    Restart,
    PowerCut,
    Pause,
    Suspension,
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
    /// End the faults with some that last, which one seed in four does by itself
    #[arg(long, conflicts_with = "no_faults")]
    pub lasting: bool,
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
}

/// How many servers a cluster has at its start.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub members: u64,
    pub nodes: u64,
    pub gateways: u64,
}

/// Values for the servers' settings of the same names. Most are small, so that little data reaches them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub node_dead_after: Duration,
    pub range_merge_size: u64,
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
    /// Each member shares its process and its disk with a node and a gateway. Only scenarios have that.
    pub has_whole_servers: bool,
    pub limits: Limits,
    pub workloads: Vec<Workload>,
    pub faults: Vec<FaultKind>,
    pub fault_time: Duration,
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
}

impl Plan {
    /// An override does not change the other choices.
    pub fn choose(overrides: &Overrides) -> Self {
        let workloads = unless_given(&overrides.work, choose_workloads());
        let faults = unless_given(&overrides.faults, choose_faults());
        let (members, nodes) = if random::one_in(6) {
            (random::number(1..=5), random::number(5..=9))
        } else {
            (*random::pick(&[1, 3, 3]), random::number(3..=5))
        };
        let is_upgraded = random::one_in(4) && !overrides.no_administrator;
        Self {
            shape: Shape {
                members: overrides.members.unwrap_or(members),
                nodes: overrides.nodes.unwrap_or(nodes),
                gateways: random::number(2..=3),
            },
            has_whole_servers: false,
            limits: Limits::choose(),
            workloads,
            faults: if overrides.no_faults { Vec::new() } else { faults },
            fault_time: Duration::from_secs(overrides.seconds.unwrap_or(random::number(55..=65))),
            has_lasting_faults: overrides.lasting
                || (!overrides.no_faults && random::apart(|| random::one_in(4))),
            has_administrator: !overrides.no_administrator,
            is_whole: *overrides == Overrides::default(),
            retention: Duration::from_secs(*random::pick(&[10, 15, 30])),
            first_level: NEWEST_LEVEL - u16::from(is_upgraded),
            regions: *random::pick(&[0, 0, 0, 0, 0, 0, 2, 3, 4]),
        }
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
            range_merge_size: *random::pick(&[0, 2 << 10, 256 << 10]),
            raft_retain_entries: *random::pick(&[1, 8, 32, 1000]),
            raft_threads: *random::pick(&[1, 1, 2]),
            entries_per_snapshot: *random::pick(&[4, 16, 100]),
            page_bytes: *random::pick(&[256, 4 << 10, 1 << 20]),
            links_per_node: *random::pick(&[1, 1, 2]),
        }
    }
}

fn unless_given<T: Clone>(given: &[T], chosen: Vec<T>) -> Vec<T> {
    if given.is_empty() { chosen } else { given.to_vec() }
}

fn choose_workloads() -> Vec<Workload> {
    let basic = *random::pick(&BASIC_WORKLOADS);
    let mut others: Vec<_> = Workload::iter().filter(|kind| *kind != basic).collect();
    let chosen = (0..random::number(1..=3)).map(|_| others.remove(random::below(others.len())));
    std::iter::once(basic).chain(chosen).collect()
}

fn choose_faults() -> Vec<FaultKind> {
    let (basic, odds) = (*random::pick(&BASIC_FAULTS), *random::pick(&[2, 2, 3, 6]));
    FaultKind::iter().filter(|kind| *kind == basic || random::one_in(odds)).collect()
}

fn names<T: Copy + Into<&'static str>>(kinds: &[T]) -> String {
    let names: Vec<&str> = kinds.iter().map(|kind| (*kind).into()).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(",") }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shape, limits, first_level, retention, fault_time, regions, .. } = self;
        let Shape { members, nodes, gateways } = shape;
        writeln!(
            formatter,
            "servers: members {members}, nodes {nodes}, gateways {gateways}, regions {regions}"
        )?;
        writeln!(formatter, "settings: level {first_level}, retention {retention:?}, {limits:?}")?;
        writeln!(formatter, "workloads: {}", names(&self.workloads))?;
        let lasting = if self.has_lasting_faults { ", then lasting ones" } else { "" };
        write!(formatter, "faults for {fault_time:?}: {}{lasting}", names(&self.faults))
    }
}
