//! Where the history of the cluster begins, and from which prefixes it was reclaimed. Both belong to feature level 2.
//!
//! Versions are times, so a cluster cannot tell its own from those of a cluster that it replaces. Its history therefore
//! starts with its first timestamp, and starts again when all its keys are restored from another cluster.

use super::meta::{Change, put};
use super::{SAFE_POINT_FLOOR, State, StoredKey};
use rangedb_jobs::backup::{Job, Task};
use rangedb_jobs::claims::overlaps;
use rangedb_types::{FeatureLevel, Timestamp};
use serde::{Deserialize, Serialize};

/// The version at which the history starts.
pub const HISTORY_START: &str = "_/cluster/history_start";
const RECLAIMED: &str = "_/cluster/reclaimed/";
/// Maximum number of reclaimed prefixes. Beyond it the oldest reclaim counts as one of all keys.
const RECLAIMED_MAX: usize = 1_000;
/// How far the oracle's first window is ahead of its time, and below feature level 4 any window at most.
pub const WINDOW_MS: u64 = 3_000;
/// The oracle rounds the end of its window up by at most this time.
const WINDOW_ROUNDING_MS: u64 = 2;

/// Keys with the prefix may have lost their versions below this one.
#[derive(Serialize, Deserialize)]
struct Reclaimed {
    prefix: StoredKey,
    version: Timestamp,
    /// They had no version left, and appear as deleted. Feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_erased: bool,
}

fn key_of(prefix: &[u8]) -> String {
    format!("{RECLAIMED}{}", prefix.escape_ascii())
}

impl State {
    /// Versions below this one may be those of another cluster. Zero if the cluster was founded at level 1.
    pub fn history_start(&self) -> Timestamp {
        self.record(HISTORY_START).unwrap_or_default()
    }

    /// Starts the history if this is the first window of the oracle.
    pub(super) fn history_start_of_window(&self, until: Timestamp) -> Option<Change> {
        let is_first =
            self.timestamps_until.is_zero() && self.levels.active >= FeatureLevel::SECOND;
        let first_ms = until.physical_ms().saturating_sub(WINDOW_MS + WINDOW_ROUNDING_MS);
        is_first.then(|| put(HISTORY_START, &Timestamp::new(first_ms, 0)))
    }

    /// Starts the history again if this change of a job opens all keys after their restore from another cluster.
    pub(super) fn history_start_of_job(&self, job: &Job, now: Timestamp) -> Option<Change> {
        let Task::Restore(restore) = &job.task else { return None };
        let is_opened = self.backup_job(job.id)?.progress.closed && !job.progress.closed;
        let is_foreign = restore.location.cluster != self.cluster_id?.to_string();
        let is_replaced = is_foreign && restore.into.is_empty() && job.progress.has_written;
        (is_opened && is_replaced && self.levels.active >= FeatureLevel::SECOND)
            .then(|| put(HISTORY_START, &now.max(self.history_start())))
    }

    /// The version below which some key with this prefix may have lost its history by a reclaim of a prefix.
    pub fn reclaimed_version(&self, prefix: &[u8]) -> Timestamp {
        let overlapping = self.reclaimed().filter(|it| overlaps(&it.prefix.0, prefix));
        overlapping.map(|it| it.version).max().unwrap_or_default()
    }

    /// The same for a rewind, which leaves erased prefixes deleted. A rewind of nothing but erased keys is refused, because
    /// it could bring nothing back.
    pub(super) fn reclaimed_version_for_rewind(&self, prefix: &[u8]) -> Timestamp {
        let overlapping = self.reclaimed().filter(|it| overlaps(&it.prefix.0, prefix));
        let refusing = overlapping.filter(|it| !it.is_erased || prefix.starts_with(&it.prefix.0));
        refusing.map(|it| it.version).max().unwrap_or_default()
    }

    /// True if a prefix without versions may appear as deleted. The clients of an etcd store expect a compaction instead,
    /// and a two-way link cannot carry the deletion of a span.
    pub fn may_erase(&self, prefix: &[u8]) -> bool {
        self.levels.active >= FeatureLevel::SIXTH
            && !prefix.is_empty()
            && !self.etcd_stores().iter().any(|it| overlaps(&it.prefix.0, prefix))
            && !self.links().iter().any(|it| it.is_two_way() && overlaps(&it.prefix, prefix))
    }

    /// Marks the reclaims of this prefix, and of longer ones.
    pub(super) fn erase_prefix(&self, prefix: &[u8]) -> Vec<Change> {
        let inside = self.reclaimed().filter(|it| it.prefix.0.starts_with(prefix));
        inside.map(|it| put(key_of(&it.prefix.0), &Reclaimed { is_erased: true, ..it })).collect()
    }

    /// Records a reclaim, and drops the records of versions that no key keeps.
    pub(super) fn reclaim_prefix(&self, prefix: &StoredKey, now: Timestamp) -> Vec<Change> {
        let (mut version, mut others) = (self.unheld_version(now), Vec::new());
        for earlier in self.reclaimed() {
            if earlier.prefix == *prefix {
                version = version.max(earlier.version);
            } else {
                others.push(earlier);
            }
        }
        let mut changes = vec![put(
            key_of(&prefix.0),
            &Reclaimed { prefix: prefix.clone(), version, is_erased: false },
        )];
        others.sort_by_key(|it| it.version);
        let of_histories = self.history_safe_points(now).map(|(_, version)| version);
        let oldest_kept = of_histories.fold(self.oldest_kept_version(now), Ord::min);
        let obsolete = others.partition_point(|it| it.version <= oldest_kept);
        let dropped = &others[..obsolete.max((others.len() + 1).saturating_sub(RECLAIMED_MAX))];
        changes.extend(dropped.iter().map(|it| (key_of(&it.prefix.0), None)));
        let newest = dropped.last().filter(|it| it.version > self.safe_point_floor);
        changes.extend(newest.map(|it| put(SAFE_POINT_FLOOR, &it.version)));
        changes
    }

    fn reclaimed(&self) -> impl Iterator<Item = Reclaimed> {
        self.meta_list(RECLAIMED, "").filter_map(|entry| serde_json::from_str(&entry.value).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Hold, Response};

    const fn at(millis: u64) -> Timestamp {
        Timestamp::new(millis, 0)
    }

    fn reclaim(state: &mut State, prefix: &str, now: u64) {
        state.apply(&Command::ReclaimPrefix { prefix: StoredKey(prefix.into()), now: at(now) });
    }

    fn hold(state: &mut State, version: u64, now: u64) -> Option<Timestamp> {
        let (version, expires) = (at(version), at(now + 1_000));
        let hold = Hold { hold_id: 0, version, expires, purpose: String::new() };
        match state.apply(&Command::PutHold { hold, now: at(now) }).0 {
            Response::Hold(hold) => Some(hold.version),
            _ => None,
        }
    }

    #[test]
    fn the_history_starts_with_the_first_window_of_level_2() {
        for (level, start) in [(FeatureLevel::FIRST, 0), (FeatureLevel::SECOND, 5_999)] {
            let mut state = State::default();
            state.apply(&Command::SetTargetLevel { level });
            state.apply(&Command::ActivateLevel { level });
            for until in [9_001, 12_000] {
                state.apply(&Command::ExtendTimestamps { until: at(until) });
            }
            assert_eq!(state.history_start(), at(start));
            assert_eq!(hold(&mut state, 5_000, 10_000).is_some(), start == 0);
        }
    }

    #[test]
    fn a_reclaim_concerns_its_prefix_and_a_hold_of_the_present_is_not_below_it() {
        let mut state = State::default();
        reclaim(&mut state, "logs/", 100_000);
        let versions = ["", "logs/a", "orders/"].map(|it| state.reclaimed_version(it.as_bytes()));
        assert_eq!(versions, [at(100_000), at(100_000), Timestamp::ZERO]);
        assert_eq!(hold(&mut state, 99_999, 99_999), Some(at(100_000)), "it was overtaken");
        assert_eq!(hold(&mut state, 90_000, 101_000), Some(at(90_000)));
        reclaim(&mut state, "logs/", 101_001);
        reclaim(&mut state, "tmp/", 101_002);
        assert_eq!(state.reclaimed_version(b"logs/"), at(100_000), "it never decreases");
        assert_eq!(state.reclaimed_version(b"tmp/"), at(90_000), "the hold keeps the rest");
        reclaim(&mut state, "later/", 900_000);
        assert_eq!(state.reclaimed().count(), 1);
    }

    #[test]
    fn an_erased_prefix_refuses_only_its_own_rewinds_until_it_is_reclaimed_again() {
        let mut state = State::default();
        assert!(!state.may_erase(b"t/a/"));
        state.levels.active = FeatureLevel::SIXTH;
        assert!(state.may_erase(b"t/a/") && !state.may_erase(b""));
        let oldest = |state: &State| {
            ["t/", "t/a/"].map(|it| state.reclaimed_version_for_rewind(it.as_bytes()))
        };
        reclaim(&mut state, "t/a/x", 90_000);
        reclaim(&mut state, "t/a/", 100_000);
        state.apply(&Command::ErasePrefix { prefix: StoredKey("t/a/".into()) });
        assert_eq!(oldest(&state), [Timestamp::ZERO, at(100_000)]);
        reclaim(&mut state, "t/a/", 110_000);
        assert_eq!(oldest(&state), [at(110_000); 2]);
    }

    #[test]
    fn the_oldest_of_too_many_reclaims_counts_for_all_keys() {
        let mut state = State::default();
        let records = (0..RECLAIMED_MAX as u64).map(|number| {
            let prefix = StoredKey(format!("{number}/").into());
            put(
                key_of(&prefix.0),
                &Reclaimed { prefix, version: at(100_000 + number), is_erased: false },
            )
        });
        state.meta.commit(records.collect());
        reclaim(&mut state, "one more/", 200_000);
        assert_eq!(state.reclaimed().count(), RECLAIMED_MAX);
        assert_eq!(state.oldest_holdable_version(at(200_000)), at(100_000));
    }
}
