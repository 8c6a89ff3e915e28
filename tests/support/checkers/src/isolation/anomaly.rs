//! The anomalies, and the isolation level that forbids each.

use std::fmt;

/// Isolation levels, weakest first. Each level has the guarantees of all before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    ReadCommitted,
    Snapshot,
    Serializable,
}

/// The kinds of anomalies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Anomaly {
    /// Two transactions wrote several keys in different orders.
    G0,
    /// A write of an aborted transaction was read.
    G1a,
    /// A value that its own transaction overwrote was read by another transaction.
    G1b,
    /// Two transactions each depend on the other's writes.
    G1c,
    /// A committed write is based on a write of an aborted transaction.
    DirtyUpdate,
    /// An element is in a list twice.
    Duplicate,
    /// Two lists have the same element after different prefixes.
    IncompatibleOrder,
    /// A value was read that was never written.
    Unwritten,
    /// A transaction does not see its own writes.
    Internal,
    /// A read misses a version that was acknowledged, or read by another transaction, before its transaction began.
    StaleRead,
    /// A transaction sees two states of a key or span.
    NonRepeatableRead,
    /// Two transactions wrote a key, both based on the same earlier version.
    LostUpdate,
    /// A cycle with one anti-dependency: some writes of another transaction were seen, others not.
    GSingle,
    /// A cycle with several anti-dependencies, none of them adjacent.
    GNonadjacent,
    /// A cycle with adjacent anti-dependencies, on keys that existed.
    G2Item,
    /// The same with a key that a span read should have returned: a phantom.
    G2,
}

/// The order that an anomaly violates, besides the dependencies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// None.
    Plain,
    /// The order of the transactions of one client.
    Session,
    /// The real-time order of transactions that do not overlap.
    RealTime,
}

impl Anomaly {
    /// The weakest level that forbids the anomaly. Snapshots are taken at Begin and all versions come from one
    /// timestamp oracle, so each level also forbids anomalies that only the time order reveals.
    pub const fn forbidden_from(self) -> Level {
        match self {
            Self::G0
            | Self::G1a
            | Self::G1b
            | Self::G1c
            | Self::DirtyUpdate
            | Self::Duplicate
            | Self::IncompatibleOrder
            | Self::Unwritten
            | Self::Internal
            | Self::StaleRead => Level::ReadCommitted,
            Self::NonRepeatableRead | Self::LostUpdate | Self::GSingle | Self::GNonadjacent => {
                Level::Snapshot
            }
            Self::G2Item | Self::G2 => Level::Serializable,
        }
    }

    /// True if a history at this level must not contain the anomaly.
    pub fn is_forbidden_at(self, level: Level) -> bool {
        self.forbidden_from() <= level
    }

    const fn name(self) -> &'static str {
        match self {
            Self::G0 => "G0 (dirty write)",
            Self::G1a => "G1a (aborted read)",
            Self::G1b => "G1b (intermediate read)",
            Self::G1c => "G1c (circular information flow)",
            Self::DirtyUpdate => "dirty update",
            Self::Duplicate => "duplicate element",
            Self::IncompatibleOrder => "incompatible order",
            Self::Unwritten => "unwritten value",
            Self::Internal => "internal inconsistency",
            Self::StaleRead => "stale read",
            Self::NonRepeatableRead => "non-repeatable read",
            Self::LostUpdate => "lost update",
            Self::GSingle => "G-single (read skew)",
            Self::GNonadjacent => "G-nonadjacent",
            Self::G2Item => "G2-item (write skew)",
            Self::G2 => "G2 (phantom)",
        }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "",
            Self::Session => " against the order of a client",
            Self::RealTime => " against real time",
        })
    }
}
