//! Appends that outlive openraft's timeout, which is one heartbeat interval.
//!
//! After that timeout openraft repeats the append. A member behind a long link or with a slow disk would never answer in
//! time, so the first call goes on, and its answer serves the repetition.
//!
//! Invariant: an answer serves only an append with the same vote and entries, and no other append of its kind was made
//! between the two. It describes the member's log, and not a moment: so nothing may call openraft's `ensure_linearizable`.

use super::types::{LogId, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;
use rangedb_host::boxed;
use rangedb_types::bandwidth::transfer_time;
use rangedb_types::slow_disk::STALL_MAX;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// Limits the open calls to a member, which gets one in each heartbeat interval.
const CALL_TIMEOUT: Duration = STALL_MAX;
/// Entries without an answer are sent again after this time, because their connection may have been replaced.
const RESEND_AFTER: Duration = Duration::from_secs(1);

type Append = AppendEntriesRequest<TypeConfig>;

/// The open calls for one append and its repetitions. Dropping it cancels them.
pub(super) struct RepeatedAppend<Answer> {
    /// The vote, the entry before the append, and its last one.
    content: Option<(Vote, Option<LogId>, Option<LogId>)>,
    /// When the entries are sent again.
    resend_at: Option<Instant>,
    calls: JoinSet<Option<Answer>>,
}

impl<Answer: Send + 'static> RepeatedAppend<Answer> {
    pub(super) fn new() -> Self {
        Self { content: None, resend_at: None, calls: JoinSet::new() }
    }

    /// The last entry of an append that has got no answer.
    pub(super) fn unanswered(&self) -> Option<LogId> {
        self.content?.2
    }

    /// Makes a call, and returns the first answer to it or to an earlier one for the same append. `None` if all time out.
    pub(super) async fn send<Call: Future<Output = Answer> + Send + 'static>(
        &mut self,
        mut append: Append,
        call: impl FnOnce(Append) -> Call,
    ) -> Option<Answer> {
        let last = append.entries.last().map(|entry| entry.log_id);
        let content = Some((append.vote, append.prev_log_id, last));
        if self.content != content {
            *self = Self { content, ..Self::new() };
        }
        // While the entries are under way, the call only shows the member that its leader is alive.
        let is_whole = last.is_none() || self.resend_at.is_none_or(|at| Instant::now() >= at);
        let mut transfer = Duration::ZERO;
        if is_whole {
            transfer = transfer_time(serde_json::to_vec(&append.entries).map_or(0, |it| it.len()));
            self.resend_at = Some(Instant::now() + RESEND_AFTER + transfer);
        } else {
            append.entries.clear();
        }
        let call = timeout(CALL_TIMEOUT + transfer, call(append));
        self.calls.spawn(boxed(async move { call.await.ok().filter(|_| is_whole) }));
        let mut answer = None;
        while answer.is_none() {
            answer = self.calls.join_next().await?.ok().flatten();
        }
        // Otherwise the answers that follow a stall would serve heartbeats long after the member has failed.
        while let Some(later) = self.calls.try_join_next() {
            answer = later.ok().flatten().or(answer);
        }
        if last.is_some() {
            *self = Self::new();
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::testing::blank_ent;
    use rangedb_types::PlacementId;
    use tokio::time::sleep;

    /// One attempt of openraft. The member answers after this delay, with the number of entries that it has received.
    async fn attempt(
        calls: &mut RepeatedAppend<usize>,
        count: u64,
        delay_ms: u64,
    ) -> Option<usize> {
        let append = Append {
            vote: Vote::new_committed(1, PlacementId(1)),
            prev_log_id: None,
            entries: (0..count).map(|at| blank_ent::<TypeConfig>(1, PlacementId(1), at)).collect(),
            leader_commit: None,
        };
        let call = |append: Append| async move {
            // tidy: the delay of a link, on a paused clock.
            sleep(Duration::from_millis(delay_ms)).await;
            append.entries.len()
        };
        timeout(Duration::from_millis(150), calls.send(append, call)).await.ok().flatten()
    }

    #[tokio::test(start_paused = true)]
    async fn a_repetition_gets_the_answer_of_the_call_that_had_its_entries() {
        let calls = &mut RepeatedAppend::new();
        assert_eq!(attempt(calls, 2, 400).await, None);
        assert_eq!(attempt(calls, 2, 1).await, None, "this call has no entries");
        assert_eq!(attempt(calls, 2, 400).await, Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_append_has_time_to_cross_a_narrow_link_and_is_sent_once() {
        let calls = &mut RepeatedAppend::new();
        assert_eq!(attempt(calls, 10_000, 3_350).await, None);
        for _ in 0..21 {
            assert_eq!(attempt(calls, 10_000, 1).await, None, "this call has no entries");
        }
        assert_eq!(attempt(calls, 10_000, 1).await, Some(10_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_serves_no_other_append() {
        let calls = &mut RepeatedAppend::new();
        assert_eq!(attempt(calls, 2, 200).await, None);
        assert_eq!(attempt(calls, 3, 100).await, Some(3));
    }
}
