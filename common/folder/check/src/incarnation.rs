//! Incarnations, and the lineage of a data folder. Pure.
//!
//! A folder ran as incarnation 1 until its counter was 40, and was copied. The original then runs as incarnation 2:
//!
//! ```text
//! original  [(1, id a, 40), (2, id b, 7)]    contains (1, a, 40) and (2, b, 5)
//! copy      [(1, id a, 40)]                  contains (1, a, 40), but not (2, b, 5)
//! ```

use rangedb_proto::internal::v1 as wire;
use serde::{Deserialize, Serialize};

/// The number of incarnations that a folder remembers.
const LINEAGE_MAX: usize = 32;
/// Maximum length of the names of folders and of addresses in messages.
const TEXT_BYTES_MAX: usize = 512;

/// One run of a process on a folder, up to a value of its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incarnation {
    pub number: u64,
    /// Random, so that two copies of a folder never begin the same incarnation.
    pub id: u64,
    pub counter: u64,
}

/// The latest incarnations of a folder, oldest first. Invariant: their numbers increase.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage(Vec<Incarnation>);

impl Lineage {
    /// A lineage that contains every incarnation with a lower number.
    pub fn beginning_at(number: u64) -> Self {
        Self(vec![Incarnation { number, id: 0, counter: 0 }])
    }

    pub fn last(&self) -> Option<Incarnation> {
        self.0.last().copied()
    }

    pub fn last_mut(&mut self) -> Option<&mut Incarnation> {
        self.0.last_mut()
    }

    pub fn next_number(&self) -> u64 {
        self.last().map_or(1, |last| last.number.saturating_add(1))
    }

    /// This lineage, followed by a new incarnation.
    pub fn followed_by(&self, id: u64) -> Self {
        let kept = &self.0[self.0.len().saturating_sub(LINEAGE_MAX - 1)..];
        Self([kept, &[Incarnation { number: self.next_number(), id, counter: 0 }]].concat())
    }

    /// This lineage, with the next counter of its last incarnation.
    pub fn advanced(&self) -> Self {
        let mut next = self.clone();
        if let Some(last) = next.0.last_mut() {
            last.counter = last.counter.saturating_add(1);
        }
        next
    }

    /// True if the folder has gone through this state. One from before the remembered lineage counts as contained.
    pub fn contains(&self, seen: Incarnation) -> bool {
        self.0.first().is_some_and(|first| seen.number < first.number)
            || self.0.iter().any(|own| own.id == seen.id && own.counter >= seen.counter)
    }
}

/// A process, as it presents itself to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FolderProcess {
    /// Empty if the folder belongs to no cluster yet.
    pub cluster_id: String,
    /// The kind of the process, `/`, and the store id.
    pub folder: String,
    pub address: String,
    pub incarnation_id: u64,
    pub lineage: Lineage,
}

impl FolderProcess {
    /// Its incarnation; `None` while it is starting.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.lineage.last().filter(|last| last.id == self.incarnation_id)
    }

    pub fn kind(&self) -> &str {
        kind_of(&self.folder)
    }

    /// `None` if the message is missing or exceeds a limit.
    pub fn decode(process: Option<wire::FolderProcess>) -> Option<Self> {
        let wire::FolderProcess { cluster_id, folder, address, incarnation_id, lineage } = process?;
        let is_valid = lineage.len() <= LINEAGE_MAX && is_name(&folder) && is_name(&address);
        let lineage = Lineage(lineage.into_iter().map(Into::into).collect());
        is_valid.then_some(Self { cluster_id, folder, address, incarnation_id, lineage })
    }
}

/// The kind of process that a folder belongs to.
pub(crate) fn kind_of(folder: &str) -> &str {
    folder.split_once('/').map_or("", |(kind, _)| kind)
}

fn is_name(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// The newest incarnation of a folder that a process has seen, and where it ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenIncarnation {
    pub folder: String,
    pub incarnation: Incarnation,
    pub address: String,
}

impl SeenIncarnation {
    /// `None` if the message is missing or exceeds a limit.
    pub fn decode(seen: Option<wire::SeenIncarnation>) -> Option<Self> {
        let wire::SeenIncarnation { folder, incarnation, address } = seen?;
        let incarnation = incarnation?.into();
        is_name(&address).then_some(Self { folder, incarnation, address })
    }
}

impl From<wire::Incarnation> for Incarnation {
    fn from(wire::Incarnation { number, id, counter }: wire::Incarnation) -> Self {
        Self { number, id, counter }
    }
}

impl From<Incarnation> for wire::Incarnation {
    fn from(Incarnation { number, id, counter }: Incarnation) -> Self {
        Self { number, id, counter }
    }
}

impl From<FolderProcess> for wire::FolderProcess {
    fn from(process: FolderProcess) -> Self {
        let FolderProcess { cluster_id, folder, address, incarnation_id, lineage } = process;
        let lineage = lineage.0.into_iter().map(Into::into).collect();
        Self { cluster_id, folder, address, incarnation_id, lineage }
    }
}

impl From<SeenIncarnation> for wire::SeenIncarnation {
    fn from(SeenIncarnation { folder, incarnation, address }: SeenIncarnation) -> Self {
        Self { folder, incarnation: Some(incarnation.into()), address }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lineage_contains_its_past_and_nothing_that_a_copy_did_since() {
        let copied = Lineage::default().followed_by(10).advanced();
        let ran_on = copied.advanced();
        let restarted = copied.followed_by(11);
        for later in [&ran_on, &restarted] {
            assert!(later.contains(copied.last().unwrap()));
            assert!(!copied.contains(later.last().unwrap()));
            assert!(!copied.followed_by(12).followed_by(13).contains(later.last().unwrap()));
        }
        assert!(!Lineage::default().contains(copied.last().unwrap()), "copied before an upgrade");
    }

    #[test]
    fn a_peer_that_missed_more_restarts_than_are_remembered_does_not_object() {
        let first = Lineage::default().followed_by(1);
        let latest = (2..100).fold(first.clone(), |lineage, id| lineage.followed_by(id));
        assert_eq!(latest.0.len(), LINEAGE_MAX);
        assert!(latest.contains(first.last().unwrap()));
    }
}
