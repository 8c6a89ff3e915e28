//! Three sites, and the links between them. The servers of each role are at these sites in turn, and so are applications.

use rangedb_sim_world::{Machine, random, sites};
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

const LINKS: [(u64, u64); 3] = [(1, 2), (1, 3), (2, 3)];

/// The default is no distance at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Distances {
    /// The round trip between sites: one for all links, or those of 1-2, 1-3 and 2-3. Also for the scenarios distance and far
    #[arg(long, value_delimiter = ',')]
    pub rtt_ms: Vec<u64>,
    /// The bandwidth of each link between sites, in Mbit/s
    #[arg(long)]
    pub mbit: Option<NonZeroU64>,
}

impl Distances {
    /// Mostly tens of milliseconds, at which a run still makes many calls.
    pub fn choose() -> Self {
        let longest = *random::pick(&[10, 20, 40, 40, 40, 80, 160, 400]);
        let rtt_ms = if random::one_in(2) {
            vec![random::number(longest / 2..=longest)]
        } else {
            LINKS.iter().map(|_| random::number(1..=longest)).collect()
        };
        Self { rtt_ms, mbit: NonZeroU64::new(*random::pick(&[0, 1000, 100, 10])) }
    }

    /// Takes from `other` what is not given.
    pub fn or(&self, other: Self) -> Self {
        let rtt_ms = if self.rtt_ms.is_empty() { other.rtt_ms } else { self.rtt_ms.clone() };
        Self { rtt_ms, mbit: self.mbit.or(other.mbit) }
    }

    pub fn longest_round_trip(&self) -> Duration {
        Duration::from_millis(self.rtt_ms.iter().copied().max().unwrap_or_default())
    }

    pub fn apply(&self) {
        let mut round_trips = self.rtt_ms.iter().copied().cycle().map(Duration::from_millis);
        for (one, other) in LINKS {
            sites::join(one, other, round_trips.next().unwrap_or_default(), self.mbit);
        }
    }
}

/// Puts a machine at the site of the servers with this number, which counts from 1.
pub fn place(machine: Machine, number: u64) {
    sites::place(machine, (number - 1) % 3 + 1);
}

/// Adds a machine for clients.
pub fn new_application(name: impl fmt::Display) -> Machine {
    let machine = Machine::new(format!("app-{name}"));
    place(machine, Machine::all().count() as u64);
    machine
}

impl fmt::Display for Distances {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rtt_ms.is_empty() {
            formatter.write_str("no delay")?;
        } else {
            write!(formatter, "round trips of {:?} ms", self.rtt_ms)?;
        }
        self.mbit.map_or(Ok(()), |mbit| write!(formatter, ", {mbit} Mbit/s"))
    }
}
