//! The wait-for graph of all nodes, and the cycles in it.
//!
//! Invariants: an edge belongs to the node that reported it and is removed with it; adding an edge finds every cycle
//! that it closes, because there was none before; the edges of a victim are removed at once, so that every cycle is
//! resolved once.

use rangedb_types::{NodeId, Timestamp};
use std::collections::{BTreeMap, btree_map};

/// Edges between transactions, which are identified by their start timestamps.
#[derive(Debug, Default)]
pub struct WaitForGraph {
    /// For each pair of a waiter and a holder that it waits for, the node that reported the edge.
    edges: BTreeMap<(Timestamp, Timestamp), NodeId>,
}

/// A cycle, and the transaction that must be aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deadlock {
    pub victim: Timestamp,
    /// The nodes on which the victim waits.
    pub nodes: Vec<NodeId>,
    /// Each transaction waits for the next, and the last for the first. Begins with the victim.
    pub cycle: Vec<Timestamp>,
}

/// Maximum number of edges. Further ones are ignored, and lock timeouts resolve their deadlocks.
pub const EDGES_MAX: usize = 100_000;

impl WaitForGraph {
    /// Adds an edge and returns the deadlocks that it closes: several, if several paths lead back. The youngest
    /// transaction of a cycle becomes the victim: it has done the least work, and an old transaction is not aborted
    /// again and again for younger ones.
    pub fn add(&mut self, node: NodeId, waiter: Timestamp, holder: Timestamp) -> Vec<Deadlock> {
        if self.edges.len() >= EDGES_MAX || waiter == holder {
            return Vec::new();
        }
        self.edges.insert((waiter, holder), node);
        let mut found = Vec::new();
        while let Some(cycle) = self.cycle(waiter, holder) {
            found.push(self.resolve_cycle(cycle));
        }
        found
    }

    /// The cycle that an edge closes, if the edge still exists.
    fn cycle(&self, waiter: Timestamp, holder: Timestamp) -> Option<Vec<Timestamp>> {
        self.edges.get(&(waiter, holder))?;
        self.path(holder, waiter)
    }

    fn resolve_cycle(&mut self, mut cycle: Vec<Timestamp>) -> Deadlock {
        let youngest = cycle.iter().enumerate().max_by_key(|(_, id)| **id);
        let youngest = youngest.map_or(0, |(at, _)| at);
        cycle.rotate_left(youngest);
        let (victim, mut nodes) = (cycle[0], Vec::new());
        while let Some((&edge, &node)) = self.edges_of(victim).next() {
            self.edges.remove(&edge);
            nodes.push(node);
        }
        nodes.sort_unstable();
        nodes.dedup();
        Deadlock { victim, nodes, cycle }
    }

    fn edges_of(&self, waiter: Timestamp) -> btree_map::Range<'_, (Timestamp, Timestamp), NodeId> {
        self.edges.range((waiter, Timestamp::ZERO)..=(waiter, Timestamp::MAX))
    }

    /// Removes an edge, unless a node other than `node` has reported it last.
    pub fn remove(&mut self, node: NodeId, waiter: Timestamp, holder: Timestamp) {
        if self.edges.get(&(waiter, holder)) == Some(&node) {
            self.edges.remove(&(waiter, holder));
        }
    }

    /// Removes all edges of a node.
    pub fn remove_node(&mut self, node: NodeId) {
        self.edges.retain(|_, of| *of != node);
    }

    pub fn edges(&self) -> usize {
        self.edges.len()
    }

    /// A path along the edges, including both ends. Depth first, visits every transaction once.
    fn path(&self, from: Timestamp, to: Timestamp) -> Option<Vec<Timestamp>> {
        let mut came_from: BTreeMap<Timestamp, Timestamp> = BTreeMap::new();
        let mut open = vec![from];
        while let Some(at) = open.pop() {
            if at == to {
                let mut path = vec![to];
                let mut last = to;
                while last != from {
                    last = came_from[&last];
                    path.push(last);
                }
                path.reverse();
                // `from` holds a lock for which `to` waits, so that edge closes this path to a cycle.
                return Some(path);
            }
            for ((_, holder), _) in self.edges_of(at) {
                if *holder != from && !came_from.contains_key(holder) {
                    came_from.insert(*holder, at);
                    open.push(*holder);
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Random as _, SeededRandom};

    const HERE: NodeId = NodeId(1);
    const THERE: NodeId = NodeId(2);

    fn at(id: u64) -> Timestamp {
        Timestamp(id)
    }

    #[test]
    fn the_younger_of_two_deadlocked_transactions_is_the_victim() {
        let mut graph = WaitForGraph::default();
        assert_eq!(graph.add(HERE, at(5), at(9)), []);
        let found = graph.add(THERE, at(9), at(5)).remove(0);
        assert_eq!((found.victim, found.cycle), (at(9), vec![at(9), at(5)]));
        assert_eq!(found.nodes, [THERE]);
        assert_eq!(graph.edges(), 1, "the edges of the victim are removed");
        assert_eq!(graph.add(HERE, at(7), at(5)), []);
    }

    #[test]
    fn one_edge_may_close_two_cycles() {
        let mut graph = WaitForGraph::default();
        for (waiter, holder) in [(2, 3), (2, 4), (3, 1), (4, 1)] {
            assert_eq!(graph.add(HERE, at(waiter), at(holder)), []);
        }
        let found = graph.add(HERE, at(1), at(2));
        let mut victims: Vec<_> = found.iter().map(|deadlock| deadlock.victim).collect();
        victims.sort();
        assert_eq!(victims, [at(3), at(4)]);
    }

    #[test]
    fn a_cycle_over_two_nodes_is_found() {
        let mut graph = WaitForGraph::default();
        assert_eq!(graph.add(HERE, at(3), at(1)), []);
        assert_eq!(graph.add(THERE, at(2), at(3)), []);
        let found = graph.add(HERE, at(1), at(2)).remove(0);
        assert_eq!((found.victim, found.cycle), (at(3), vec![at(3), at(1), at(2)]));
    }

    #[test]
    fn removed_edges_make_no_cycle() {
        let mut graph = WaitForGraph::default();
        graph.add(HERE, at(1), at(2));
        graph.remove(THERE, at(1), at(2));
        assert_eq!(graph.edges(), 1, "another node's edge");
        graph.remove(HERE, at(1), at(2));
        assert_eq!(graph.add(HERE, at(2), at(1)), []);
        graph.remove_node(HERE);
        assert_eq!(graph.edges(), 0);
    }

    /// Random edges against the definition: after every operation no transaction can reach itself.
    #[test]
    fn every_cycle_is_resolved() {
        for seed in 0..50 {
            println!("seed {seed}");
            let (mut random, mut graph) = (SeededRandom::new(seed), WaitForGraph::default());
            let mut found = 0;
            for _ in 0..300 {
                let (a, b) = (at(random.below(12) + 1), at(random.below(12) + 1));
                if random.below(4) == 0 {
                    graph.remove(HERE, a, b);
                } else {
                    for deadlock in graph.add(HERE, a, b) {
                        found += 1;
                        assert!(deadlock.cycle.iter().all(|id| *id <= deadlock.victim));
                    }
                }
                for id in 1..=12 {
                    for ((_, holder), _) in graph.edges_of(at(id)) {
                        assert_eq!(graph.path(*holder, at(id)), None, "a cycle is left");
                    }
                }
            }
            assert!(found > 0);
        }
    }
}
