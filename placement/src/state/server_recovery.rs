//! What `admin recover server` adds to the first state of a generation: a recovery of ranges that needs no further
//! command, and the rewind that follows it. See docs/internals/recovery.md.
//!
//! The rewind is an ordinary job, which closes all keys from the start and which no gateway can claim before the recovery
//! has found its version. Invariant: the keys open only after that job has succeeded, or an administrator has cancelled it.

use super::backup::key_of;
use super::command::{Command, Rejection, Response};
use super::meta::{Change, put};
use super::recovery::{ALL_VERSIONS, Recovery, RecoveryChange};
use super::{BACKUP_JOBS, NEXT_ID, State};
use rangedb_jobs::backup::{Job, JobState, StoredEncryptionKey, Task};
use rangedb_jobs::links::Link;
use rangedb_types::{NodeId, Timestamp};
use std::collections::BTreeSet;

/// What an administrator has decided about the ranges of lost servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRecovery {
    pub lost: BTreeSet<NodeId>,
    /// False leaves the recovery planned, so that a lost node can still return.
    pub is_applied: bool,
    pub rewinds: bool,
}

impl State {
    /// Begins a recovery of ranges in the result of [`Self::next_generation`].
    pub fn begin_range_recovery(&mut self, wanted: &RangeRecovery) -> Result<(), Rejection> {
        // A plan that was never applied may name nodes that have returned since.
        self.apply(&Command::Recover(RecoveryChange::Cancel));
        if wanted.lost.is_empty() && self.unfinished_recovery().is_none() {
            return Ok(());
        }
        let plan = RecoveryChange::Plan { lost: wanted.lost.clone() };
        let apply = wanted.is_applied.then_some(RecoveryChange::Apply { create_empty: false });
        for change in std::iter::once(plan).chain(apply) {
            if let Response::Rejected(why) = self.apply(&Command::Recover(change)).0 {
                return Err(why);
            }
        }
        // The hold of the generation only bridges the time until a plan has its own.
        let own = self.recovery().map(|recovery| recovery.hold_id);
        let bridges =
            self.holds().filter(|it| it.version == ALL_VERSIONS && Some(it.hold_id) != own);
        for hold_id in bridges.map(|hold| hold.hold_id).collect::<Vec<_>>() {
            self.apply(&Command::ReleaseHold { hold_id });
        }
        let changes = match (wanted.rewinds, self.awaited_rewind()) {
            (true, None) => self.add_awaited_rewind(),
            (true, Some(_)) => Vec::new(),
            (false, _) => self.cancel_awaited_rewind(),
        };
        self.commit(changes);
        Ok(())
    }

    /// The rewind that waits for the end of the recovery.
    pub fn awaited_rewind(&self) -> Option<&Job> {
        self.backup_jobs.iter().find(|job| job.awaits_recovery())
    }

    /// The newest rewind of all keys that belongs to this recovery or followed it, unless it was cancelled.
    pub fn rewind_after(&self, recovery: &Recovery) -> Option<&Job> {
        let later = self.backup_jobs.iter().filter(|job| job.id > recovery.hold_id);
        let rewinds = later.filter(|job| job.task.is_rewind_of_all_keys());
        let mut counted = rewinds.filter(|job| job.is_active() || job.state == JobState::Succeeded);
        counted.next_back()
    }

    /// The links whose keys no rewind may write.
    pub fn unpromoted_links(&self) -> Vec<Link> {
        self.links().into_iter().filter(|link| !link.is_promoted()).collect()
    }

    /// False if all keys belong to links, or to key spaces that evict.
    pub fn has_keys_to_rewind(&self) -> bool {
        let linked = self.linked_spans();
        self.guarded_spans(&[]).into_iter().any(|span| !span.without(&linked).is_empty())
    }

    fn add_awaited_rewind(&self) -> Vec<Change> {
        let id = self.next_id;
        let job = Job::awaiting_recovery(id, self.generation().number, self.timestamps_until);
        vec![
            put_job(&job),
            put(key_of(id), &StoredEncryptionKey::default()),
            put(NEXT_ID, &(id + 1)),
        ]
    }

    pub(super) fn cancel_awaited_rewind(&self) -> Vec<Change> {
        let Some(mut job) = self.awaited_rewind().cloned() else { return Vec::new() };
        (job.state, job.progress.closed) = (JobState::Cancelled, false);
        vec![put_job(&job), (key_of(job.id), None)]
    }

    /// Lets gateways execute the awaited rewind, or ends it. `version` is that of [`super::rewind_version`], and `oldest`
    /// the greatest safe point of any range.
    pub(super) fn begin_awaited_rewind(
        &self,
        version: Option<Timestamp>,
        oldest: Timestamp,
    ) -> Vec<Change> {
        let Some(mut job) = self.awaited_rewind().cloned() else { return Vec::new() };
        job.lease.expires = Timestamp::ZERO;
        job.progress.message.clear();
        let mut changes = Vec::new();
        match version.filter(|_| self.has_keys_to_rewind()) {
            None => {
                (job.state, job.progress.closed) = (JobState::Succeeded, false);
                "there was nothing to rewind".clone_into(&mut job.progress.message);
            }
            Some(to) if to.is_zero() || to < oldest => {
                job.state = JobState::Failed;
                "no version is known, and still kept, at which all transactions are whole"
                    .clone_into(&mut job.progress.error);
            }
            Some(to) => {
                job.task = Task::Rewind { prefix: Vec::new(), to };
                // It completes the same rewind of an earlier recovery, which this one has interrupted.
                for mut earlier in self.backup_jobs() {
                    if earlier.task == job.task && std::mem::take(&mut earlier.progress.closed) {
                        changes.push(put_job(&earlier));
                    }
                }
            }
        }
        changes.push(put_job(&job));
        changes.extend((!job.is_running()).then(|| (key_of(job.id), None)));
        changes
    }
}

fn put_job(job: &Job) -> Change {
    put(format!("{BACKUP_JOBS}{}", job.id), job)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{RecoveredSpan, StoredKey};
    use rangedb_jobs::backup::Change as JobChange;
    use rangedb_jobs::links::{Change as LinkChange, Credentials, NewLink, Source, Start};
    use rangedb_types::RangeId;

    const NOW: Timestamp = Timestamp(100);

    fn lose(state: &State, node: u64, is_applied: bool) -> State {
        let mut next = state.next_generation(1).unwrap();
        let wanted = RangeRecovery { lost: [NodeId(node)].into(), is_applied, rewinds: true };
        next.begin_range_recovery(&wanted).unwrap();
        next
    }

    fn finish(state: &mut State, complete: u64, oldest: u64) {
        let lost = state.recovery().unwrap().lost;
        let source = Some((RangeId(complete), NodeId(1)));
        let (start, end) = (StoredKey(Vec::new()), StoredKey(Vec::new()));
        let span = RecoveredSpan { start, end, source, complete_version: Timestamp(complete) };
        state.apply(&Command::Recover(RecoveryChange::AddSpans(vec![span])));
        let oldest_version = Timestamp(oldest);
        state.apply(&Command::Recover(RecoveryChange::Finish { lost, oldest_version }));
    }

    fn closing_jobs(state: &State) -> Vec<Job> {
        state.backup_jobs().into_iter().filter(|job| job.closed_prefix() == Some(b"")).collect()
    }

    fn claim(state: &mut State) -> bool {
        let id = closing_jobs(state)[0].id;
        let change = JobChange::Claim { id, holder: 1, gateway: String::new() }.into();
        let (response, _) = state.apply(&Command::ChangeBackupJob { change, now: NOW });
        matches!(response, Response::BackupJob(_)) && state.backup_key(id).is_some()
    }

    fn rewind_to(version: u64) -> Task {
        Task::Rewind { prefix: Vec::new(), to: Timestamp(version) }
    }

    #[test]
    fn all_keys_are_closed_from_the_start_and_the_rewind_begins_with_the_end_of_the_recovery() {
        let mut state = lose(&State::default(), 2, true);
        assert!(!claim(&mut state));
        assert_eq!(state.holds().count(), 1);
        // A further loss, by either command.
        state.apply(&Command::Recover(RecoveryChange::Plan { lost: [NodeId(3)].into() }));
        state.apply(&Command::Recover(RecoveryChange::Apply { create_empty: false }));
        let mut state = lose(&state, 4, true);
        assert!(closing_jobs(&state).len() == 1 && !claim(&mut state));
        finish(&mut state, 10, 10);
        assert_eq!(closing_jobs(&state)[0].task, rewind_to(10));
        assert!(claim(&mut state));
    }

    #[test]
    fn a_second_recovery_completes_the_rewind_that_it_interrupts() {
        let mut state = lose(&State::default(), 2, true);
        finish(&mut state, 10, 0);
        let mut state = lose(&state, 3, true);
        finish(&mut state, 20, 0);
        let [job] = &closing_jobs(&state)[..] else { panic!("{:?}", state.backup_jobs()) };
        assert!(job.is_running() && job.task == rewind_to(10));
    }

    #[test]
    fn without_a_consistent_version_the_keys_stay_closed() {
        for (complete, oldest) in [(0, 0), (10, 11)] {
            let mut state = lose(&State::default(), 2, true);
            finish(&mut state, complete, oldest);
            assert_eq!(closing_jobs(&state)[0].state, JobState::Failed);
        }
    }

    #[test]
    fn cancelling_the_plan_opens_the_keys() {
        let mut state = lose(&State::default(), 2, false);
        assert_eq!((closing_jobs(&state).len(), state.node(NodeId(2))), (1, None));
        state.apply(&Command::Recover(RecoveryChange::Cancel));
        assert_eq!(closing_jobs(&state), []);
    }

    #[test]
    fn a_standby_is_rewound_only_if_it_has_keys_of_its_own() {
        for (prefix, closing) in [("", 0), ("a/", 1)] {
            let source = Source { cluster_id: "east".to_owned(), endpoints: Vec::new() };
            let (name, prefix, credentials) =
                ("l".to_owned(), prefix.into(), Credentials::default());
            let start = Some(Start::Empty);
            let link = NewLink { name, prefix, source, credentials, start, two_way: false };
            let (mut state, change) = (State::default(), LinkChange::Create(link).into());
            state.apply(&Command::ChangeReplication { change, now: NOW });
            let mut state = lose(&state, 2, true);
            finish(&mut state, 10, 0);
            assert_eq!(closing_jobs(&state).len(), closing);
        }
    }
}
