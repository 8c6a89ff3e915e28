//! Key spaces that keep their versions for longer than the cluster's retention. Feature level 6.
//!
//! Invariants:
//!
//! * No safe point of such a key space passes its history, or the version of a rewind that runs in it.
//! * Holds concern all keys, so a history lets no hold reach further back.

use super::hold::subtract;
use super::keyspace::meta_key;
use super::meta::{Change, put};
use super::{Eviction, Hold, Keyspace, Rejection, State};
use rangedb_jobs::backup::{Job, Rejection as JobRejection, Task};
use rangedb_jobs::claims::overlaps;
use rangedb_types::{FeatureLevel, Span, Timestamp};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::time::Duration;

const LENGTH_MS: RangeInclusive<u64> = 1_000..=30 * 86_400_000;
/// Maximum number of ended restores and rewinds whose records are kept for histories.
const REWRITES_MAX: usize = 200;

/// How long a key space keeps replaced versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceHistory {
    pub length_ms: u64,
    /// Older versions may have been removed before the history had this length, or by a reclaim of all keys.
    floor: Timestamp,
}

impl KeyspaceHistory {
    /// The history of a request; `None` for the length 0.
    pub fn of_length(length_ms: u64) -> Option<Self> {
        (length_ms > 0).then_some(Self { length_ms, floor: Timestamp::ZERO })
    }

    fn start(self, now: Timestamp) -> Timestamp {
        subtract(now, Duration::from_millis(self.length_ms))
    }
}

impl State {
    /// Call also before the rules are proposed: a member of the previous release would apply them without the history.
    pub fn check_history(&self, rules: &Keyspace) -> Result<(), Rejection> {
        let Some(history) = rules.history else { return Ok(()) };
        let why = if self.levels.active < FeatureLevel::SIXTH {
            "a history needs feature level 6; run `rangedb-cli admin upgrade finalise` first"
        } else if !LENGTH_MS.contains(&history.length_ms) {
            "the history of a key space is from 1 second to 30 days, or 0 for the cluster's gc_retention"
        } else if rules.eviction != Eviction::None {
            "a key space that evicts drops old versions to stay within its limit, so it cannot have a history"
        } else {
            return Ok(());
        };
        Err(Rejection::InvalidKeyspace { why: why.to_owned() })
    }

    /// The history to store for new rules.
    pub(super) fn history_to_store(&self, rules: &Keyspace) -> Option<KeyspaceHistory> {
        let (prefix, length_ms) = (&rules.prefix.0, rules.history?.length_ms);
        let known = self.keyspace(prefix).and_then(|it| it.history);
        // The oracle's time is below the end of its window.
        let floor = self.oldest_kept_version_of(prefix, self.timestamps_until);
        known.filter(|it| it.length_ms == length_ms).or(Some(KeyspaceHistory { length_ms, floor }))
    }

    /// Records a reclaim of all keys.
    pub(super) fn raise_history_floors(&self, floor: Timestamp) -> impl Iterator<Item = Change> {
        self.keyspaces().filter_map(move |keyspace| {
            let known = keyspace.history.filter(|it| it.floor < floor)?;
            let history = Some(KeyspaceHistory { floor, ..known });
            Some(put(meta_key(&keyspace.prefix.0), &Keyspace { history, ..keyspace.clone() }))
        })
    }

    /// True if some key with this prefix belongs to a key space with a history.
    pub fn has_history(&self, prefix: &[u8]) -> bool {
        self.keyspaces().any(|it| it.history.is_some() && overlaps(&it.prefix.0, prefix))
    }

    /// The oldest version that the retention, a hold or a history keeps of all keys with this prefix.
    pub(super) fn oldest_kept_version_of(&self, prefix: &[u8], now: Timestamp) -> Timestamp {
        let of_cluster = self.oldest_kept_version(now);
        let Some(history) = self.history_around(prefix) else { return of_cluster };
        history.start(now).max(history.floor).max(self.history_start()).min(of_cluster)
    }

    /// The prefix and the safe point of every key space with a history.
    pub fn history_safe_points(&self, now: Timestamp) -> impl Iterator<Item = (&[u8], Timestamp)> {
        let of_cluster = self.safe_point(now);
        self.keyspaces().filter_map(move |keyspace| {
            let (prefix, start) = (&keyspace.prefix.0[..], keyspace.history?.start(now));
            let rewound = self.holds_of_rewinds(prefix, now).into_iter().map(|hold| hold.version);
            Some((prefix, rewound.fold(start.min(of_cluster), Timestamp::min)))
        })
    }

    /// What protects the rewinds that overlap this prefix, and reach further back than a stored hold can. They last as
    /// long as their jobs.
    pub fn holds_of_rewinds(&self, prefix: &[u8], now: Timestamp) -> Vec<Hold> {
        let unheld = self.backup_jobs.iter().filter(|job| {
            job.is_running() && self.hold(job.id).is_none_or(|hold| hold.expires <= now)
        });
        let holds = unheld.filter_map(|job| {
            let Task::Rewind { prefix: rewound, to } = &job.task else { return None };
            (overlaps(rewound, prefix) && self.history_around(rewound).is_some()).then(|| Hold {
                hold_id: job.id,
                version: *to,
                expires: Timestamp::MAX,
                purpose: format!("job {} ({})", job.id, job.task.kind()),
            })
        });
        holds.collect()
    }

    /// True if a history has versions at which this job had written only a part of its target. Reads at those are refused
    /// only while the job's record exists.
    pub(super) fn is_within_history(&self, job: &Job, now: Timestamp) -> bool {
        let Some((target, opened)) = job.task.target().zip(job.opened) else { return false };
        self.history_safe_points(now).any(|(prefix, at)| at < opened && overlaps(prefix, target))
    }

    /// Refuses a new restore or rewind for whose record the histories have no room.
    pub(super) fn check_room_in_histories(
        &self,
        task: &Task,
        now: Timestamp,
    ) -> Result<(), JobRejection> {
        let kept = self.backup_jobs.iter().filter(|job| self.is_within_history(job, now));
        if task.target().is_some_and(|it| self.has_history(it)) && kept.count() >= REWRITES_MAX {
            return Err(JobRejection::TooManyInHistories { limit: REWRITES_MAX });
        }
        Ok(())
    }

    fn history_around(&self, prefix: &[u8]) -> Option<KeyspaceHistory> {
        self.keyspace_of(&Span::of_prefix(prefix))?.history
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{BACKUP_JOBS, Command, Response, StoredKey};
    use rangedb_jobs::backup::{Change as JobChange, JobState, Progress, StoredEncryptionKey};

    const HOUR_MS: u64 = 3_600_000;
    const DAY_MS: u64 = 24 * HOUR_MS;

    const fn minute(number: u64) -> Timestamp {
        Timestamp::new(number * 60_000, 0)
    }

    fn rules(length_ms: u64) -> Keyspace {
        let history = KeyspaceHistory::of_length(length_ms);
        Keyspace { history, ..Keyspace::new(StoredKey("h/".into())) }
    }

    fn set(state: &mut State, rules: Keyspace) -> String {
        match state.apply(&Command::SetKeyspace(rules)).0 {
            Response::Rejected(rejection) => rejection.to_string(),
            _ => String::new(),
        }
    }

    /// `h/` has got a history of an hour in minute 100.
    fn state() -> State {
        let mut state = State::default();
        (state.levels.active, state.timestamps_until) = (FeatureLevel::SIXTH, minute(100));
        assert_eq!(set(&mut state, rules(HOUR_MS)), "");
        state
    }

    fn safe_points(state: &State, now: u64) -> Vec<Timestamp> {
        state.history_safe_points(minute(now)).map(|(_, version)| version).collect()
    }

    #[test]
    fn a_history_needs_its_level_a_valid_length_and_no_eviction() {
        assert!(set(&mut State::default(), rules(DAY_MS)).contains("finalise"));
        let mut state = state();
        for length_ms in [999, 30 * DAY_MS + 1] {
            assert!(set(&mut state, rules(length_ms)).contains("30 days"));
        }
        let cache = Keyspace { bytes_max: 1 << 20, eviction: Eviction::Lru, ..rules(DAY_MS) };
        assert!(set(&mut state, cache).contains("evicts"));
        assert_eq!(state.keyspace_bounds(), [b"h/", b"h0"]);
        assert_eq!(set(&mut state, rules(0)), "");
        assert!(state.keyspace_bounds().is_empty() && safe_points(&state, 500).is_empty());
    }

    #[test]
    fn a_history_reaches_back_only_within_its_prefix_and_to_versions_that_were_kept() {
        let mut state = state();
        let oldest = |state: &State, now| {
            ["h/", "h/1/", "h", "i/"]
                .map(|it| state.oldest_kept_version_of(it.as_bytes(), minute(now)))
        };
        assert_eq!(oldest(&state, 120), [90, 90, 110, 110].map(minute));
        assert_eq!(oldest(&state, 500), [440, 440, 490, 490].map(minute));
        assert_eq!(safe_points(&state, 500), [minute(440)]);
        assert_eq!(state.safe_point(minute(500)), minute(490));

        state.timestamps_until = minute(500);
        set(&mut state, rules(DAY_MS));
        state.apply(&Command::ReclaimPrefix { prefix: StoredKey("i/".into()), now: minute(510) });
        state.apply(&Command::ReclaimPrefix { prefix: StoredKey("j/".into()), now: minute(590) });
        assert_eq!(oldest(&state, 600)[0], minute(440), "other prefixes were reclaimed");
        state.apply(&Command::RaiseSafePointFloor { version: minute(600) });
        assert_eq!(oldest(&state, 700)[0], minute(600), "all keys were reclaimed");
    }

    #[test]
    fn a_rewind_beyond_the_retention_keeps_the_versions_of_its_key_space_only() {
        let mut state = state();
        let task = Task::Rewind { prefix: "h/1/".into(), to: minute(445) };
        state.backup_jobs.push(Job { task, ..Job::awaiting_recovery(7, 1, minute(500)) });
        assert_eq!(safe_points(&state, 900), [minute(445)]);
        assert_eq!(state.safe_point(minute(900)), minute(890));
        let holds = ["", "h/1/a", "h/2/"]
            .map(|it| state.holds_of_rewinds(it.as_bytes(), minute(900)).len());
        assert_eq!(holds, [1, 1, 0]);
    }

    #[test]
    fn the_record_of_a_rewind_lasts_as_long_as_the_history_of_its_keys() {
        let mut state = state();
        let rewind = |prefix: &str, now| Task::Rewind { prefix: prefix.into(), to: minute(now) };
        for id in 1_000..1_000 + REWRITES_MAX as u64 {
            let job = Job {
                task: rewind("h/1/", 499),
                state: JobState::Succeeded,
                progress: Progress::default(),
                opened: Some(minute(501)),
                ..Job::awaiting_recovery(id, id, minute(500))
            };
            state.backup_jobs.push(job);
        }
        // Whether the job starts, and how many records it removes.
        let start = |prefix, now| {
            let (task, key) = (rewind(prefix, now), StoredEncryptionKey::default());
            let change = JobChange::Start { request: 1, task, bytes_per_second: 0, key };
            let (response, changes) = state.change_backup_job(&change, minute(now));
            let removed = changes
                .iter()
                .filter(|(key, value)| key.starts_with(BACKUP_JOBS) && value.is_none());
            (matches!(response, Response::BackupJob(_)), removed.count())
        };
        assert_eq!([start("i/", 550), start("h/", 550)], [(true, 0), (false, 0)]);
        assert_eq!(start("h/", 570), (true, REWRITES_MAX - 20));
    }

    #[test]
    fn a_rewind_of_an_erased_prefix_is_refused_for_the_whole_history() {
        let (mut state, erased) = (state(), StoredKey("h/1/".into()));
        state.apply(&Command::ReclaimPrefix { prefix: erased.clone(), now: minute(500) });
        state.apply(&Command::ErasePrefix { prefix: erased });
        state.apply(&Command::ReclaimPrefix { prefix: StoredKey("i/".into()), now: minute(550) });
        assert_eq!(state.reclaimed_version_for_rewind(b"h/1/"), minute(500));
    }
}
