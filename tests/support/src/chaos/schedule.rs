//! The schedule of faults: a pure function of a seed, a length and the sizes of a cluster.

use super::Fault;
use crate::processes::{Kind, Process};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use std::fmt;
use std::time::Duration;

/// Length of a fault. The longest exceed an election and the timeouts of gateways.
const SHORTEST: Duration = Duration::from_millis(500);
const LONGEST: Duration = Duration::from_secs(5);
/// Longest time during which two of three processes are paused.
const OUTAGE_LONGEST: Duration = Duration::from_secs(1);
/// Share of pauses that hit two processes at once.
const OUTAGE: f64 = 0.15;
/// Time between two faults of a group.
const GAP: std::ops::Range<Duration> = Duration::from_millis(200)..Duration::from_millis(600);

/// Indices of keys are drawn below this; [`super::inject`] takes them modulo the number of its keys.
const KEYS: usize = 10_000;

/// The direction in which links are cut, seen from the isolated process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Its messages do not arrive.
    Out,
    /// It receives no messages.
    In,
    Both,
}

/// The target of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultTarget {
    Processes(Vec<Process>),
    Links {
        of: Process,
        with: Vec<Process>,
        direction: Direction,
    },
    /// The range that contains a key: an index into the keys given to [`super::inject`].
    Key(usize),
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Since the start of the run.
    pub at: Duration,
    pub length: Duration,
    pub fault: Fault,
    pub target: FaultTarget,
}

/// All faults of a run. Groups run concurrently, the faults of a group one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub groups: Vec<Vec<Event>>,
}

/// The number of processes of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    pub placement: usize,
    pub nodes: usize,
    pub gateways: usize,
}

impl Schedule {
    /// Every fault ends within `length`.
    pub fn new(seed: u64, length: Duration, sizes: Sizes) -> Self {
        let groups = (0_u64..).zip(Fault::GROUPS).map(|(group, kinds)| {
            let random = StdRng::seed_from_u64(seed.wrapping_add(group));
            Generator { random, sizes, longest: (length / 6).clamp(SHORTEST, LONGEST) }
                .group(kinds, length)
        });
        Self { groups: groups.collect() }
    }
}

struct Generator {
    random: StdRng,
    sizes: Sizes,
    longest: Duration,
}

impl Generator {
    /// Every kind occurs once before any occurs again.
    fn group(mut self, kinds: &[Fault], length: Duration) -> Vec<Event> {
        let (mut events, mut remaining_kinds) = (Vec::new(), Vec::new());
        let mut at = self.random.random_range(GAP);
        loop {
            if remaining_kinds.is_empty() {
                remaining_kinds = kinds.to_vec();
                remaining_kinds.shuffle(&mut self.random);
            }
            let Some(fault) = remaining_kinds.pop() else { return events };
            let event = self.event(at, fault);
            at += event.length + self.random.random_range(GAP);
            if event.at + event.length > length {
                return events;
            }
            events.push(event);
        }
    }

    /// Log-uniform, so that short faults are as frequent as long ones.
    fn length(&mut self) -> Duration {
        let ratio = self.longest.as_secs_f64() / SHORTEST.as_secs_f64();
        SHORTEST.mul_f64(ratio.powf(self.random.random_range(0.0..=1.0)))
    }

    fn event(&mut self, at: Duration, fault: Fault) -> Event {
        let mut length = self.length();
        let target = match fault {
            Fault::PauseNode | Fault::PausePlacement => {
                let kind = if fault == Fault::PauseNode { Kind::Node } else { Kind::Placement };
                let outage = self.random.random_bool(OUTAGE);
                if outage {
                    length = length.min(OUTAGE_LONGEST);
                }
                FaultTarget::Processes(self.some(kind, if outage { 2 } else { 1 }))
            }
            Fault::PauseGateway => FaultTarget::Processes(self.some(Kind::Gateway, 1)),
            Fault::KillNode | Fault::KillPlacement | Fault::KillGateway => {
                // Half of them restart at once.
                length = if self.random.random_bool(0.5) { Duration::ZERO } else { length / 2 };
                FaultTarget::Processes(self.some(killed(fault), 1))
            }
            Fault::SlowDisk => FaultTarget::Processes(self.some(Kind::Node, 1)),
            Fault::CutNodes => {
                let mut nodes = self.some(Kind::Node, self.sizes.nodes);
                let of = nodes.pop().expect("a cluster has nodes");
                if self.random.random_bool(0.5) {
                    nodes.truncate(1);
                }
                self.links(of, nodes)
            }
            Fault::CutGatewayFromNode => {
                let (of, with) = (self.one(Kind::Gateway), self.some(Kind::Node, 1));
                self.links(of, with)
            }
            Fault::CutNodeFromPlacement | Fault::CutGatewayFromPlacement => {
                let node = fault == Fault::CutNodeFromPlacement;
                let of = self.one(if node { Kind::Node } else { Kind::Gateway });
                self.links(of, all(Kind::Placement, self.sizes.placement))
            }
            Fault::TransferLeader | Fault::Split | Fault::Merge | Fault::Move => {
                length = Duration::ZERO;
                FaultTarget::Key(self.random.random_range(0..KEYS))
            }
        };
        Event { at, length, fault, target }
    }

    fn one(&mut self, kind: Kind) -> Process {
        self.some(kind, 1).pop().expect("a cluster has one of each kind")
    }

    fn some(&mut self, kind: Kind, count: usize) -> Vec<Process> {
        let all = all(kind, self.sizes.of(kind));
        all.sample(&mut self.random, count).copied().collect()
    }

    fn links(&mut self, of: Process, with: Vec<Process>) -> FaultTarget {
        let direction = match self.random.random_range(0..4) {
            0 => Direction::Out,
            1 => Direction::In,
            _ => Direction::Both,
        };
        FaultTarget::Links { of, with, direction }
    }
}

impl Sizes {
    const fn of(self, kind: Kind) -> usize {
        match kind {
            Kind::Placement => self.placement,
            Kind::Node => self.nodes,
            Kind::Gateway => self.gateways,
        }
    }
}

const fn killed(fault: Fault) -> Kind {
    match fault {
        Fault::KillPlacement => Kind::Placement,
        Fault::KillGateway => Kind::Gateway,
        _ => Kind::Node,
    }
}

fn all(kind: Kind, count: usize) -> Vec<Process> {
    (1..=count).map(|number| Process { kind, number }).collect()
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, fault) = (self.at.as_secs_f64(), self.fault.name());
        write!(f, "{at:6.1} s: {fault}: {}", self.target)?;
        if self.length.is_zero() {
            return Ok(());
        }
        write!(f, ", for {:.1} s", self.length.as_secs_f64())
    }
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names =
            |all: &[Process]| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
        match self {
            Self::Processes(all) => write!(f, "{}", names(all)),
            Self::Links { of, with, direction } => {
                let arrow = match direction {
                    Direction::Out => "-x->",
                    Direction::In => "<-x-",
                    Direction::Both => "<-x->",
                };
                write!(f, "{of} {arrow} {}", names(with))
            }
            Self::Key(number) => write!(f, "the range of key {number}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const SIZES: Sizes = Sizes { placement: 3, nodes: 4, gateways: 4 };

    fn events(seed: u64, seconds: u64) -> Vec<Event> {
        Schedule::new(seed, Duration::from_secs(seconds), SIZES).groups.concat()
    }

    #[test]
    fn a_seed_determines_the_schedule() {
        assert_eq!(events(7, 60), events(7, 60));
        assert_ne!(events(7, 60), events(8, 60));
    }

    #[test]
    fn every_kind_occurs_in_short_runs_and_often_in_long_ones() {
        for seed in 0..300 {
            let kinds: BTreeSet<Fault> = events(seed, 15).iter().map(|event| event.fault).collect();
            assert_eq!(kinds.len(), 15, "seed {seed}: {kinds:?}");
        }
        for kind in Fault::GROUPS.into_iter().flatten() {
            let count = events(1, 450).iter().filter(|event| event.fault == *kind).count();
            assert!(count >= 30, "{kind:?}: {count}");
        }
    }

    #[test]
    fn a_quorum_is_down_for_a_second_at_most() {
        let events: Vec<Event> = (0..50).flat_map(|seed| events(seed, 100)).collect();
        let outages = events
            .iter()
            .filter(|event| matches!(&event.target, FaultTarget::Processes(all) if all.len() > 1));
        assert!(outages.clone().count() > 10);
        for outage in outages {
            assert!(outage.length <= OUTAGE_LONGEST, "{outage}");
        }
        for group in Schedule::new(3, Duration::from_secs(100), SIZES).groups {
            assert!(group.windows(2).all(|pair| pair[0].at + pair[0].length < pair[1].at));
        }
    }
}
