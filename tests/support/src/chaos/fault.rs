//! The kinds of faults, and how often each must occur in a run.

use std::collections::BTreeMap;
use std::time::Duration;

/// A run of this length must have at least [`OCCURRENCES_MIN`] faults of each kind, a shorter one proportionally fewer.
const LONG: Duration = Duration::from_secs(450);
const OCCURRENCES_MIN: u64 = 20;

/// One kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// SIGSTOP, later SIGCONT: the process continues as if no time had passed.
    PauseNode,
    KillNode,
    /// Between one node and one or all of the others.
    CutNodes,
    /// Each sync of the Raft log is delayed.
    SlowDisk,
    PausePlacement,
    KillPlacement,
    /// Between a node and all of placement.
    CutNodeFromPlacement,
    PauseGateway,
    KillGateway,
    CutGatewayFromNode,
    /// Between a gateway and all of placement, so that its routes become stale.
    CutGatewayFromPlacement,
    TransferLeader,
    Split,
    Merge,
    Move,
}

impl Fault {
    /// All kinds of faults. Faults of one group never overlap, so at most one process of a kind is down at a time.
    pub const GROUPS: [&[Self]; 4] = [
        &[Self::PauseNode, Self::KillNode, Self::CutNodes, Self::SlowDisk],
        &[Self::PausePlacement, Self::KillPlacement, Self::CutNodeFromPlacement],
        &[
            Self::PauseGateway,
            Self::KillGateway,
            Self::CutGatewayFromNode,
            Self::CutGatewayFromPlacement,
        ],
        &[Self::TransferLeader, Self::Split, Self::Merge, Self::Move],
    ];

    /// Its name in a printed schedule.
    pub const fn name(self) -> &'static str {
        match self {
            Self::PauseNode | Self::PausePlacement | Self::PauseGateway => "pause",
            Self::KillNode | Self::KillPlacement | Self::KillGateway => "kill",
            Self::CutNodes
            | Self::CutNodeFromPlacement
            | Self::CutGatewayFromNode
            | Self::CutGatewayFromPlacement => "cut",
            Self::SlowDisk => "slow disk",
            Self::TransferLeader => "transfer the leader",
            Self::Split => "split",
            Self::Merge => "merge",
            Self::Move => "move a replica",
        }
    }
}

/// Occurrences of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<Fault, u64>);

impl Counts {
    pub fn add(&mut self, fault: Fault) {
        *self.0.entry(fault).or_default() += 1;
    }

    pub fn join(mut self, others: &Self) -> Self {
        for (fault, count) in &others.0 {
            *self.0.entry(*fault).or_default() += count;
        }
        self
    }

    pub fn of(&self, fault: Fault) -> u64 {
        self.0.get(&fault).copied().unwrap_or_default()
    }

    /// Kinds that occurred too rarely for a run of this length.
    pub fn too_few(&self, length: Duration) -> Vec<Fault> {
        let least = (length.as_secs() * OCCURRENCES_MIN / LONG.as_secs()).clamp(1, OCCURRENCES_MIN);
        let all = Fault::GROUPS.into_iter().flatten().copied();
        all.filter(|fault| self.of(*fault) < least).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_kinds_are_reported() {
        let mut counts = Counts::default();
        for fault in Fault::GROUPS.into_iter().flatten() {
            (0..OCCURRENCES_MIN).for_each(|_| counts.add(*fault));
        }
        assert!(counts.too_few(LONG * 2).is_empty());
        let mut few = Counts::default();
        few.add(Fault::Split);
        assert_eq!(few.too_few(LONG).len(), 15);
        assert_eq!(few.too_few(Duration::from_secs(15)).len(), 14);
        assert_eq!(counts.join(&few).of(Fault::Split), OCCURRENCES_MIN + 1);
    }
}
