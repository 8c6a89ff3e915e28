//! Faults: power failures, also in the middle of a write, broken connections, truncated logs.

use super::{Result, SimCluster, Violation};
use rangedb_types::Random as _;

/// Maximum number of writes before a planned power failure.
const WRITES_MAX: u64 = 12;
/// At most every `DOWN_PART`-th node, rounded up, is down at the same time.
const DOWN_PART: usize = 3;

impl SimCluster {
    pub(super) fn inject_fault(&mut self) -> Result {
        let at = self.random_node();
        match self.random.below(18) {
            0..2 => self.fail_power(at),
            2 => {
                let gently = self.random.below(2) == 0;
                self.crash_if_allowed(at, gently);
            }
            3..8 => return self.start_one(),
            8..10 => {
                let (one, other) = (self.nodes[at].id, self.random_node());
                let other = self.nodes[other].id;
                if one != other {
                    self.cut.insert((one.min(other), one.max(other)));
                }
            }
            10 => {
                self.cut_off(at);
            }
            11..14 => self.mend_connections(),
            14..16 => {
                let other = self.random_node();
                let connection = (self.nodes[at].id, self.nodes[other].id);
                if self.random.below(2) == 0 {
                    self.streams.one_way_cuts.insert(connection);
                } else {
                    self.streams.open.remove(&connection);
                }
            }
            _ => self.truncate_logs(at)?,
        }
        self.update_unreachable();
        Ok(())
    }

    pub(super) fn mend_connections(&mut self) {
        self.cut.clear();
        self.streams.one_way_cuts.clear();
    }

    /// Disconnects a node from all others.
    pub(super) fn cut_off(&mut self, at: usize) {
        let one = self.nodes[at].id;
        let others = self.nodes.iter().map(|node| node.id).filter(|other| *other != one);
        self.cut.extend(others.map(|other| (one.min(other), one.max(other))));
    }

    /// Plans a power failure at one of the node's next writes.
    fn fail_power(&mut self, at: usize) {
        if self.may_go_down(at) {
            let (writes, made) = (self.random.below(WRITES_MAX), self.random.below(2) == 0);
            self.nodes[at].power.fail_after(writes, made);
        }
    }

    fn may_go_down(&self, at: usize) -> bool {
        let down = self.nodes.iter().filter(|node| node.running.is_none()).count();
        self.nodes[at].running.is_some() && down < self.nodes.len().div_ceil(DOWN_PART)
    }

    fn crash_if_allowed(&mut self, at: usize, gently: bool) {
        if self.may_go_down(at) {
            self.crash(at, gently);
        }
    }

    pub(super) fn crash(&mut self, at: usize, gently: bool) {
        let gently = gently || !self.record_power_failure(at);
        self.nodes[at].crash(gently, &mut self.random);
        self.streams.close_all_of(self.nodes[at].id);
        self.checker.crashes += 1;
        self.checker.clear_node(self.nodes[at].id);
        self.update_unreachable();
    }

    pub(super) fn start_one(&mut self) -> Result {
        let down: Vec<_> =
            (0..self.nodes.len()).filter(|at| self.nodes[*at].running.is_none()).collect();
        if down.is_empty() {
            return Ok(());
        }
        let at = down[self.random.below(down.len() as u64) as usize];
        if self.random.below(8) == 0 {
            // The power fails again during the start, or soon after it.
            let (writes, made) = (self.random.below(WRITES_MAX / 2), self.random.below(2) == 0);
            self.nodes[at].power.fail_after(writes, made);
        }
        self.start(at)
    }

    pub(super) fn start(&mut self, at: usize) -> Result {
        self.checker.check_disk(&self.nodes[at])?;
        self.streams.close_all_of(self.nodes[at].id);
        let started = self.nodes[at].start();
        self.collect(at)?;
        if self.nodes[at].power.is_off() {
            self.crash(at, false);
            return Ok(());
        }
        let id = self.nodes[at].id;
        let failed = |why| Violation::of("every store starts")(format!("node {id}: {why}"));
        started.map_err(failed)?;
        self.update_unreachable();
        self.checker.check_node(&self.nodes[at])
    }

    /// Truncates the logs of a node as far as allowed, so that followers that are behind need a snapshot.
    pub(super) fn truncate_logs(&mut self, at: usize) -> Result {
        let node = &mut self.nodes[at];
        let Some(running) = &mut node.running else { return Ok(()) };
        for handle in running.store.handles() {
            if self.random.below(2) == 0 {
                node.log.request_purge(handle.replica_id());
            }
        }
        let result = running.store.compact_logs();
        if node.power.is_off() {
            self.crash(at, false);
            return Ok(());
        }
        result.map_err(Violation::of("no store fails"))
    }

    /// Updates which nodes the transports report as unreachable.
    pub(super) fn update_unreachable(&self) {
        for node in &self.nodes {
            let Some(running) = &node.running else { continue };
            let gone = self
                .nodes
                .iter()
                .filter(|other| other.running.is_none() || !self.is_connected(node.id, other.id));
            *running.transport.unreachable.lock() = gone.map(|other| other.id).collect();
        }
    }
}
