//! The conflict rule of two-way replication: for each key, the write with the greater original version wins.
//!
//! The *original version* of a key is the origin of its newest put or delete, or the version of that record if it was
//! written in this cluster. Expire records have none: each cluster removes expired values by itself.
//!
//! Cluster A writes a key at version 10, and cluster B at version 12. On A the write of B beats 10, and is stored with
//! the origin 12. On B the write of A does not beat 12. Both clusters end with the value of B.

use crate::dead_runs::GapSkipper;
use crate::key::{split_version, versioned_key};
use crate::record::{WriteKind, WriteRecord};
use crate::{Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::Timestamp;

/// The link whose changes a transaction applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    pub id: u64,
    /// `None`: every write wins.
    pub two_way: Option<ConflictRule>,
}

/// How the writes of a two-way link compare with the original versions of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConflictRule {
    /// The other cluster has the greater id.
    pub wins_ties: bool,
    /// Versions at or below it always lose. They are never sent to the other cluster and would win only here, or they are
    /// older than the link, and their origins may be versions of a third cluster.
    pub sent_after: Timestamp,
}

/// True if a write of the other cluster replaces what the key has. The caller holds the versions above the origins that
/// may still arrive, so a key without a record has no original version that could win.
pub(super) fn beats_local(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    origin: Timestamp,
    rule: ConflictRule,
) -> Result<bool> {
    // Versions are in descending order, and the upper bound is exclusive.
    let (lower, upper) = (versioned_key(key, Timestamp::MAX), versioned_key(key, rule.sent_after));
    let mut iter = snapshot.iterator(Family::Write, &lower, &upper)?;
    let mut gaps = GapSkipper::new(snapshot, tombstones.dead_runs());
    let mut valid = iter.seek_to_first()?;
    while valid {
        let record = WriteRecord::decode(iter.value())?;
        if matches!(record.kind, WriteKind::Put | WriteKind::Delete) {
            if !record.origin.is_zero() {
                return Ok(origin >= record.origin);
            }
            let (_, version) = split_version(Family::Write, iter.key())?;
            return Ok(origin > version || (origin == version && rule.wins_ties));
        }
        valid = if record.kind.is_version() { iter.next()? } else { gaps.advance(&mut *iter)? };
    }
    Ok(true)
}
