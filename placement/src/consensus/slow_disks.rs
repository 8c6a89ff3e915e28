//! What follows from the write times of all voters, and the tasks that keep these times current
//! (`docs/internals/slow-disks.md`).

use super::core::Core;
use super::handle::Consensus;
use super::store::Store;
use rangedb_host::poll_pause;
use rangedb_types::PlacementId;
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use rangedb_types::slow_disk::{SLOW_SYNC, time_of_fastest, tolerated_stall};
use std::sync::Arc;
use std::time::Duration;

/// A command waits for the leader's log, a follower's log and the state machine, and may find one write in progress.
const SYNCS_PER_COMMAND: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Core {
    /// The number of voters, and the longest recent writes of those others that answer.
    fn times_of_voters(&self) -> (usize, Vec<Duration>) {
        let voters = self.voters();
        let times = voters.iter().filter_map(|id| self.network.write_times.of(*id));
        (voters.len(), times.map(|times| times.longest).collect())
    }

    /// How long a sync takes on this member and on the fastest others that make a majority with it.
    pub(super) fn sync_time(&self) -> Duration {
        let (voters, others) = self.times_of_voters();
        let others = time_of_fastest(others, voters / 2).unwrap_or_default();
        others.max(self.network.write_times.longest_ended())
    }

    /// The time that slow disks add to a command or a quorum round.
    pub(super) fn disk_delay(&self) -> Duration {
        self.sync_time() * SYNCS_PER_COMMAND
    }

    /// The wait for its disk after which this member is clearly slower than a majority without it.
    pub(super) fn tolerated_stall(&self) -> Duration {
        let (voters, others) = self.times_of_voters();
        tolerated_stall(others, voters / 2 + 1)
    }

    /// True if the usual write of this member is clearly slower than those of a majority without it.
    pub(super) fn has_slowest_disk(&self) -> bool {
        self.network.write_times.own().usual >= self.tolerated_stall().max(SLOW_SYNC)
    }
}

impl Consensus {
    /// The time that slow disks add to a command.
    pub(crate) fn disk_delay(&self) -> Duration {
        self.core.disk_delay()
    }

    /// The usual time of a synced write on this member, or on another one that has answered it recently.
    pub(crate) fn usual_write_time(&self, id: PlacementId) -> Option<Duration> {
        let times = &self.core.network.write_times;
        Some(if id == self.id() { times.own() } else { times.of(id)? }.usual)
    }
}

/// Never returns.
pub(super) async fn run(core: Arc<Core>) {
    core.network.folder_check.admitted().await;
    tokio::join!(ask_while_waiting(&core), measure_without_leader(&core));
}

/// Probes the voters while this member waits for a disk. Members that wait for theirs answer nothing else.
async fn ask_while_waiting(core: &Core) {
    loop {
        poll_pause(CHECK_INTERVAL).await;
        let since_quorum = core.raft.metrics().borrow().millis_since_quorum_ack;
        let is_quorum_late = since_quorum
            .is_some_and(|ms| Duration::from_millis(ms) >= core.tuning.election_timeout_min);
        if is_quorum_late || core.network.watchdog.is_waiting() {
            core.probe_members(&core.voters(), ANSWER_TIMEOUT_MIN).await;
        }
    }
}

/// Makes one write when the leader falls silent. A leader writes an entry before its followers do, so without this
/// their disks would still seem fast when all disks have become slow.
async fn measure_without_leader(core: &Core) {
    let mut measured = None;
    loop {
        poll_pause(CHECK_INTERVAL).await;
        let since = core.no_leader_since();
        let is_due = since.elapsed() >= core.tuning.election_timeout_min
            && measured != Some(since)
            && core.network.write_times.own().longest < core.tuning.election_timeout_min
            && core.is_formed()
            && !core.leadership().is_leader;
        if !is_due {
            continue;
        }
        measured = Some(since);
        let Ok(store) = core.store() else { return };
        if let Err(error) = store.blocking(Store::rewrite_owner).await {
            return core.fail(super::error::Failure(error.to_string()));
        }
    }
}
