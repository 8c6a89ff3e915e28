//! Renews the oracle's lease by overlapping rounds while the quorum is distant. Rounds that wait for a request, or for
//! each other, would end after the lease does.
//!
//! Invariant: it renews only in the term of a round that `confirm` has recorded, and starts only after that has renewed
//! the lease itself. So the feature level allows leases, and everything of earlier terms is applied.

use super::core::Core;
use super::leadership::Term;
use super::lease::Lease;
use super::metrics::ROUNDS;
use super::vote_check::{VoteCheck, VoteChecker};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rangedb_host::SystemClock;
use rangedb_types::MonotonicClock as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The time between the beginnings of two rounds. The lease has no gaps while it is longer than this and a round.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of rounds at a time.
const ROUNDS_MAX: usize = 3;

pub(super) struct LeaseKeeper {
    pub(super) core: Arc<Core>,
    pub(super) lease: Arc<Mutex<Lease>>,
    /// Notified when [`Lease::is_kept`] becomes true.
    pub(super) start: Arc<Notify>,
    pub(super) clock: SystemClock,
}

impl LeaseKeeper {
    pub(super) async fn run(self) {
        let (mut idle, mut rounds, mut next) =
            (Vec::new(), FuturesUnordered::new(), Instant::now());
        loop {
            let has_room = rounds.len() < ROUNDS_MAX;
            tokio::select! {
                biased;
                Some(checker) = rounds.next() => idle.push(checker),
                () = self.wait_until_due(next), if has_room => {
                    next = Instant::now() + ROUND_INTERVAL;
                    let checker = idle.pop().unwrap_or_else(|| VoteChecker::new(Arc::clone(&self.core)));
                    rounds.push(self.renew(checker));
                }
            }
        }
    }

    async fn wait_until_due(&self, not_before: Instant) {
        sleep_until(not_before).await;
        while !self.lease.lock().is_kept(self.clock.now()) {
            self.start.notified().await;
        }
    }

    /// Runs one round. Returns the checker, whose streams the next one uses.
    async fn renew(&self, mut checker: VoteChecker) -> VoteChecker {
        let (core, began) = (&self.core, self.clock.now());
        let Ok((vote, membership)) = core.leading_vote_and_membership().await else {
            self.lease.lock().stop_keeping();
            return checker;
        };
        ROUNDS.inc();
        let deadline = Instant::now() + core.tuning.heartbeat;
        if checker.check(&vote, membership.membership(), deadline).await == VoteCheck::Confirmed {
            self.lease.lock().renew(Term(vote.leader_id.term), began, self.clock.now());
        }
        checker
    }
}
