//! Reads the wall clocks of the other members. Which clock is right is decided in `oracle`.

use super::core::Core;
use super::handle::Consensus;
use rangedb_host::join_few;
use rangedb_types::PlacementId;
use std::time::Duration;
use tokio::time::Instant;

/// How long a member may take to answer. The error of a reading is up to half of that time.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Consensus {
    /// The wall clocks of the other voters that answered, in milliseconds, as of the moment of return. `None` if they
    /// and this member are not a majority, or if the quorum is not formed yet.
    pub(crate) async fn other_clocks(&self) -> Option<Vec<u64>> {
        let core = &*self.core;
        let voters = core.voters();
        let others = voters.iter().filter(|id| **id != core.own.id);
        let answers = join_few(others.map(|id| read(core, *id))).await;
        let now_ms = |(clock_ms, read_at): (u64, Instant)| {
            clock_ms
                .saturating_add(u64::try_from(read_at.elapsed().as_millis()).unwrap_or(u64::MAX))
        };
        let clocks: Vec<u64> = answers.into_iter().flatten().map(now_ms).collect();
        (!voters.is_empty() && 2 * (clocks.len() + 1) > voters.len()).then_some(clocks)
    }
}

/// The clock of a member, and when it was read.
async fn read(core: &Core, id: PlacementId) -> Option<(u64, Instant)> {
    let sent = Instant::now();
    let (_, answer) = core.probe_member(id, TIMEOUT).await?;
    let took = sent.elapsed();
    // If this process was paused, a late answer does not count as a timeout.
    (took <= TIMEOUT).then_some((answer.clock_ms, sent + took / 2))
}
