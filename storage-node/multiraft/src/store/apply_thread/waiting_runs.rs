//! Lets the entries of other ranges overtake the sorted runs of an import or a restore.
//!
//! A run takes as long to apply as thousands of puts, and a dozen may be committed at a time. The apply thread sets them
//! aside and applies one in each pass, so a put to another range waits for one run at most.
//!
//! Invariant: the entries of one range keep their order. Those of different ranges have none, as with several threads.

use crate::store::apply_task::ApplyTask;
use rangedb_engine::RUN_BYTES_MIN;
use rangedb_replica::apply::CommittedEntry;
use rangedb_types::RangeId;
use std::collections::VecDeque;

/// True if the engine may ingest the entry as a table file.
pub(super) fn may_be_run(committed: &CommittedEntry) -> bool {
    committed.entry.data.len() >= RUN_BYTES_MIN
}

/// The ranges with a run to apply, each with all its waiting entries. The entries still count in the `ApplyBudget`.
#[derive(Default)]
pub(super) struct WaitingRuns(VecDeque<(RangeId, Vec<CommittedEntry>)>);

impl WaitingRuns {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps a task whose entries contain a run, or whose range already has a waiting run. Returns any other task.
    pub(super) fn set_aside(&mut self, task: ApplyTask) -> Option<ApplyTask> {
        let ApplyTask::Entries { range_id, entries } = task else { return Some(task) };
        match self.0.iter_mut().find(|(id, _)| *id == range_id) {
            Some((_, waiting)) => waiting.extend(entries),
            None if entries.iter().any(may_be_run) => self.0.push_back((range_id, entries)),
            None => return Some(ApplyTask::Entries { range_id, entries }),
        }
        None
    }

    /// Takes the next run, with the small entries before and after it. The ranges are served round-robin.
    pub(super) fn take_one(&mut self) -> Option<ApplyTask> {
        let (range_id, mut entries) = self.0.pop_front()?;
        let second_run = (0..entries.len()).filter(|at| may_be_run(&entries[*at])).nth(1);
        self.0.extend(second_run.map(|at| (range_id, entries.split_off(at))));
        Some(ApplyTask::Entries { range_id, entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Entry;

    /// Entries whose index is even are runs.
    fn entries(range: u64, indexes: &[u64]) -> ApplyTask {
        let entry = |&index: &u64| {
            let data = vec![0; if index % 2 == 0 { RUN_BYTES_MIN } else { 1 }].into();
            CommittedEntry { entry: Entry { index, data, ..Entry::default() }, replies: Vec::new() }
        };
        ApplyTask::Entries {
            range_id: RangeId(range),
            entries: indexes.iter().map(entry).collect(),
        }
    }

    #[test]
    fn only_entries_of_other_ranges_overtake_a_run() {
        let mut runs = WaitingRuns::default();
        for task in [entries(1, &[1, 2, 3, 4]), entries(2, &[20]), entries(1, &[5])] {
            assert!(runs.set_aside(task).is_none());
        }
        assert!(runs.set_aside(entries(3, &[31])).is_some());
        let mut applied: Vec<Vec<u64>> = Vec::new();
        while let Some(ApplyTask::Entries { entries, .. }) = runs.take_one() {
            applied.push(entries.iter().map(|it| it.entry.index).collect());
        }
        assert_eq!(applied, [vec![1, 2, 3], vec![20], vec![4, 5]]);
        assert!(runs.set_aside(entries(1, &[7])).is_some());
    }
}
