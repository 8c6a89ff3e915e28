//! A graph of transactions with several kinds of edges, and searches restricted to some kinds.

use super::history::Key;
use super::index::{Number, Version};

/// Why one transaction precedes another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// It wrote a version, and the other one wrote a later version.
    Ww,
    /// The other one read what it wrote.
    Wr,
    /// It read a version, and the other one wrote a later version.
    Rw,
    /// It read a span without a key that the other one wrote later.
    RwPredicate,
    /// The same client ran it before the other one.
    Session,
    /// It ended before the other one began.
    RealTime,
}

/// A set of kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kinds(u8);

impl Kinds {
    pub const NONE: Self = Self(0);
    pub const ANTI: Self = Self::of(&[Kind::Rw, Kind::RwPredicate]);

    pub const fn of(kinds: &[Kind]) -> Self {
        let (mut bits, mut at) = (0, 0);
        while at < kinds.len() {
            bits |= 1 << kinds[at] as u8;
            at += 1;
        }
        Self(bits)
    }

    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub const fn has(self, kind: Kind) -> bool {
        self.0 & (1 << kind as u8) != 0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Edge {
    pub from: Number,
    pub to: Number,
    pub kind: Kind,
    /// For dependencies: the key, the version that `from` wrote or read, and the one that `to` wrote.
    pub key: Option<Key>,
    pub before: Version,
    pub after: Version,
}

impl Edge {
    pub const fn in_time(from: Number, to: Number, kind: Kind) -> Self {
        Self { from, to, kind, key: None, before: None, after: None }
    }

    pub const fn of_key(
        from: Number,
        to: Number,
        kind: Kind,
        key: Key,
        before: Version,
        after: Version,
    ) -> Self {
        Self { from, to, kind, key: Some(key), before, after }
    }
}

/// Edges, grouped by source.
pub struct Graph {
    edges: Vec<Edge>,
    /// The index of each transaction's first edge, and the number of edges at the end.
    first: Vec<usize>,
}

impl Graph {
    /// Keeps one of several edges of the same kind between the same two transactions.
    pub fn new(size: usize, mut edges: Vec<Edge>) -> Self {
        edges.sort_unstable();
        edges.dedup_by_key(|edge| (edge.from, edge.to, edge.kind));
        let mut first = vec![0; size + 1];
        for edge in &edges {
            first[edge.from + 1] += 1;
        }
        for at in 0..size {
            first[at + 1] += first[at];
        }
        Self { edges, first }
    }

    pub fn edges(&self) -> &[Edge] {
        &self.edges
    }
}

/// A node of a search.
pub type State = usize;

/// The edges of some kinds. If `nonadjacent`, no anti-dependency may follow another one; then each transaction has
/// two states, depending on whether the search reached it by one.
#[derive(Clone, Copy)]
pub struct Subgraph<'a> {
    pub graph: &'a Graph,
    pub kinds: Kinds,
    pub nonadjacent: bool,
}

impl<'a> Subgraph<'a> {
    pub fn states(&self) -> usize {
        (self.graph.first.len() - 1) * if self.nonadjacent { 2 } else { 1 }
    }

    const fn number(&self, state: State) -> Number {
        if self.nonadjacent { state / 2 } else { state }
    }

    /// The edges of a state, as numbers for [`Self::step`].
    pub fn out(&self, state: State) -> std::ops::Range<usize> {
        let number = self.number(state);
        self.graph.first[number]..self.graph.first[number + 1]
    }

    /// The state that an edge leads to; `None` if it must not be followed from here.
    pub fn step(&self, state: State, edge: usize) -> Option<State> {
        let Edge { to, kind, .. } = self.graph.edges[edge];
        let anti = Kinds::ANTI.has(kind);
        if !self.kinds.has(kind) || (self.nonadjacent && anti && state % 2 == 1) {
            return None;
        }
        Some(if self.nonadjacent { to * 2 + usize::from(anti) } else { to })
    }

    /// The states from which an edge starts.
    pub fn sources(&self, edge: usize) -> impl Iterator<Item = State> + use<'a> {
        let from = self.graph.edges[edge].from;
        if self.nonadjacent { from * 2..from * 2 + 2 } else { from..from + 1 }
    }
}
