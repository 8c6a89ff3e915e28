//! How much disk space the Raft logs may use for followers that are away, so that these need no snapshot when they
//! return.
//!
//! Chooses the ranges whose logs are truncated although a follower still needs them. Pure.
//! Invariant: entries retained for absent followers are the first to be dropped.

use crate::store::settings::StoreSettings;
use rangedb_types::{DiskState, RangeId};
use std::collections::BTreeSet;

/// The log files may exceed twice the budget for absent followers by this much before nothing is retained for those
/// followers. The margin covers entries that are needed in any case, and files that are not deleted yet.
const FILES_BYTES_MIN: u64 = 256 << 20;

/// A purge is postponed only if it could rewrite more than this many bytes.
const POSTPONING_BYTES_MIN: u64 = 16 << 20;

/// True if freeing the oldest log files should wait, because it would copy some of the `live_bytes` that a follower or
/// an apply thread still needs. A purge of raft-engine spares only about the newest quarter of the files.
///
/// So while there is space, a large log is copied only after three times as much was written beside it.
pub(crate) fn postpones_purge(
    settings: &StoreSettings,
    disk: DiskState,
    files_bytes: u64,
    live_bytes: u64,
) -> bool {
    let growth_max = retained_bytes_max(settings, disk, files_bytes);
    live_bytes > POSTPONING_BYTES_MIN.max(files_bytes / 4)
        && files_bytes.saturating_sub(settings.log_purge_bytes) < growth_max
}

/// How many bytes of log may now be retained for absent followers. After a restart the replicas do not know how much
/// their logs retain, so the total size of the files is checked too.
pub(crate) fn retained_bytes_max(
    settings: &StoreSettings,
    disk: DiskState,
    files_bytes: u64,
) -> u64 {
    let total = settings.retain_total_bytes;
    let is_over = files_bytes > FILES_BYTES_MIN.saturating_add(total.saturating_mul(2));
    if disk >= DiskState::Low || is_over { 0 } else { total }
}

/// The ranges that stop retaining entries for absent followers: those that retain the most, until the rest is within
/// `allowed`. The amounts are bytes or entries.
pub(crate) fn ranges_to_truncate(mut kept: Vec<(u64, RangeId)>, allowed: u64) -> BTreeSet<RangeId> {
    let mut total: u64 = kept.iter().map(|(bytes, _)| bytes).sum();
    kept.sort_unstable();
    let mut cut = BTreeSet::new();
    while total > allowed
        && let Some((bytes, range_id)) = kept.pop()
    {
        total -= bytes;
        cut.insert(range_id);
    }
    cut
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranges_that_retain_the_most_are_truncated_first() {
        let kept = || [(5, 1), (90, 2), (7, 3), (30, 4)].map(|(bytes, id)| (bytes, RangeId(id)));
        let cut =
            |allowed| ranges_to_truncate(kept().to_vec(), allowed).into_iter().map(RangeId::get);
        assert_eq!(cut(132).count(), 0);
        assert_eq!(cut(131).collect::<Vec<_>>(), [2]);
        assert_eq!(cut(20).collect::<Vec<_>>(), [2, 4]);
        assert_eq!(cut(0).count(), 4);
    }

    #[test]
    fn after_a_restart_the_size_of_the_files_counts() {
        let settings = StoreSettings { retain_total_bytes: 1 << 30, ..StoreSettings::default() };
        assert_eq!(retained_bytes_max(&settings, DiskState::Normal, 2 << 30), 1 << 30);
        assert_eq!(retained_bytes_max(&settings, DiskState::Normal, 3 << 30), 0);
    }

    #[test]
    fn a_purge_waits_for_live_entries_only_while_there_is_space() {
        let settings = StoreSettings { retain_total_bytes: 1 << 30, ..StoreSettings::default() };
        let waits =
            |disk, files: u64, live: u64| postpones_purge(&settings, disk, files << 20, live << 20);
        assert!(waits(DiskState::Normal, 128, 60));
        assert!(!waits(DiskState::Normal, 256, 60), "they are in the newest files");
        assert!(waits(DiskState::Normal, 1000, 900), "a kept log is not copied");
        assert!(!waits(DiskState::Normal, 96 + 1024, 900) && !waits(DiskState::Low, 128, 60));
    }

    #[test]
    fn nothing_is_retained_on_a_disk_that_is_low() {
        let settings = StoreSettings { retain_total_bytes: 1 << 30, ..StoreSettings::default() };
        assert_eq!(retained_bytes_max(&settings, DiskState::Low, 0), 0);
    }
}
