//! External events in the simulated cluster: failures, new nodes, changes of load and size.

use super::execution::majority;
use super::world::{DELAY_ROUNDS, DISK_BYTES, DOWN_ROUNDS, World};
use rangedb_types::{NodeId, Random as _};

/// With this many ranges, they stop growing.
const RANGES_ENOUGH: usize = 80;
/// The minimum number of nodes that stay alive.
const NODES_MIN: usize = 3;
/// After so many rounds no command planned before is still in flight.
const DYING_ROUNDS: u64 = DELAY_ROUNDS + 2;

impl World {
    fn any_node(&mut self) -> NodeId {
        let nodes: Vec<_> = self.nodes.keys().copied().collect();
        nodes[self.random.below(nodes.len() as u64) as usize]
    }

    /// Injects one random event, or none.
    pub fn inject_faults(&mut self) {
        let node_id = self.any_node();
        match self.random.below(40) {
            0 => self.kill(node_id),
            1..4 => self.take_offline(node_id),
            4 => self.toggle_drain(node_id),
            5 => {
                let zones: Vec<_> =
                    self.nodes.values().map(|node| node.view.zone.clone()).collect();
                let zone = self.random.below(zones.len() as u64) as usize;
                if zones.len() < 12 {
                    self.add_node(&zones[zone]);
                }
            }
            6 => {
                let node = self.nodes.get_mut(&node_id).expect("it was chosen among them");
                node.other_bytes = if node.other_bytes == 0 { DISK_BYTES / 10 * 9 } else { 0 };
            }
            7 => self.policy.replication_factor = [3, 3, 5, 1, 4][self.random.below(5) as usize],
            8..11 => self.change_load(),
            11..14 => self.change_sizes(),
            _ => {}
        }
        self.kill_due_nodes();
        self.return_some_nodes();
    }

    /// Takes a node offline; it dies for good once every command planned before has been executed or lost. No plan
    /// can protect against the loss of a majority between a plan and its execution.
    fn kill(&mut self, node_id: NodeId) {
        self.take_offline(node_id);
        self.nodes.get_mut(&node_id).expect("the caller chose a node there is").dying = true;
    }

    /// Marks a node as dead and detected as such.
    pub fn kill_now(&mut self, node_id: NodeId) {
        let since = self.round.saturating_sub(DOWN_ROUNDS);
        let node = self.nodes.get_mut(&node_id).expect("the caller chose a node there is");
        (node.dead, node.offline_since) = (true, Some(since));
    }

    /// Dying nodes die, unless some range would lose its majority, or too few nodes would remain.
    fn kill_due_nodes(&mut self) {
        let round = self.round;
        let due: Vec<_> = self
            .nodes
            .values()
            .filter(|node| node.dying)
            .filter(|node| node.offline_since.is_some_and(|since| since + DYING_ROUNDS <= round))
            .map(|node| node.view.node_id)
            .collect();
        for node_id in due {
            let left = self.nodes.values().filter(|node| !node.dead).count();
            let dies = left > NODES_MIN && self.can_lose(node_id);
            let node = self.nodes.get_mut(&node_id).expect("it was found among them");
            (node.dying, node.dead) = (false, dies);
        }
    }

    pub fn can_lose(&self, node_id: NodeId) -> bool {
        self.ranges.iter().all(|range| {
            majority(range, |replica| {
                replica.node_id != node_id
                    && !self.is_dead(replica.node_id)
                    && range.filled.contains(&replica.replica_id)
            })
        })
    }

    pub fn take_offline(&mut self, node_id: NodeId) {
        let round = self.round;
        let node = self.nodes.get_mut(&node_id).expect("the caller chose a node there is");
        node.offline_since.get_or_insert(round);
    }

    fn return_some_nodes(&mut self) {
        let away: Vec<_> = self
            .nodes
            .values()
            .filter(|node| node.offline_since.is_some() && !node.dead && !node.dying)
            .map(|node| node.view.node_id)
            .collect();
        for node_id in away {
            if self.one_in(12) {
                self.bring_online(node_id);
            }
        }
    }

    pub fn bring_online(&mut self, node_id: NodeId) {
        let round = self.round;
        let node = self.nodes.get_mut(&node_id).expect("the caller chose a node there is");
        node.offline_since = None;
        node.dying = false;
        node.online_since = round;
    }

    fn toggle_drain(&mut self, node_id: NodeId) {
        let refused = rangedb_planner::can_drain(&self.view(), &self.policy, node_id).is_err();
        let node =
            &mut self.nodes.get_mut(&node_id).expect("the caller chose a node there is").view;
        if node.draining {
            node.draining = false;
            node.accepts_replicas = true;
        } else if !refused {
            node.draining = true;
            node.accepts_replicas = false;
        }
    }

    fn change_load(&mut self) {
        let hot = self.random.below(self.ranges.len() as u64) as usize;
        let (reads, quiet) = (self.random.below(8_000), self.random.below(200));
        for (index, range) in self.ranges.iter_mut().enumerate() {
            range.reads = if index == hot { reads } else { quiet };
            range.writes = range.reads / 2;
        }
    }

    fn change_sizes(&mut self) {
        let most = if self.ranges.len() < RANGES_ENOUGH { 700 << 20 } else { 200 << 20 };
        for index in 0..self.ranges.len() {
            if self.one_in(3) {
                self.ranges[index].size_bytes = self.random.below(most);
            }
        }
    }

    /// Adds so much other data to a disk that about half of the replicas there have to move.
    pub fn fill_disk(&mut self, node_id: NodeId) {
        let used = self.used_bytes()[&node_id];
        let node = self.nodes.get_mut(&node_id).expect("the caller chose a node there is");
        node.other_bytes = self.disk_bytes / 100 * 96 - (used - node.other_bytes) / 2;
    }

    /// Ends all faults: nodes that are not dead come back, no message is lost, disks have space again.
    pub fn heal(&mut self) {
        self.faulty = false;
        let away: Vec<_> = self
            .nodes
            .values()
            .filter(|node| node.offline_since.is_some() && !node.dead)
            .map(|node| node.view.node_id)
            .collect();
        for node_id in away {
            self.bring_online(node_id);
        }
        for node in self.nodes.values_mut() {
            node.other_bytes = 0;
        }
    }
}
