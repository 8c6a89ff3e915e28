//! Reads the wall clocks of the other members. Which clock is right is decided in `oracle`.

use super::core::Core;
use super::handle::Consensus;
use rangedb_host::join_few;
use rangedb_types::PlacementId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a member may take to answer. The error of a reading is up to half of that time.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Consensus {
    /// The wall clocks of the other voters that answered, in milliseconds, as of the moment of return. `None` if they
    /// and this member are not a majority, or if the quorum is not formed yet.
    pub(crate) async fn other_clocks(&self) -> Option<Vec<u64>> {
        let core = &*self.core;
        let voters: BTreeSet<PlacementId> = {
            let metrics = core.raft.server_metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().voter_ids().collect()
        };
        let others = voters.iter().filter(|id| **id != core.own.id);
        let answers = join_few(others.map(|id| read(core, *id))).await;
        let clocks: Vec<u64> = answers.into_iter().flatten().map(Reading::now_ms).collect();
        (!voters.is_empty() && 2 * (clocks.len() + 1) > voters.len()).then_some(clocks)
    }
}

struct Reading {
    clock_ms: u64,
    read_at: Instant,
}

impl Reading {
    fn now_ms(self) -> u64 {
        let passed = u64::try_from(self.read_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.clock_ms.saturating_add(passed)
    }
}

async fn read(core: &Core, id: PlacementId) -> Option<Reading> {
    let address = core.address_of(id)?;
    let sent = Instant::now();
    let answer = core.network.probe_member(id, &address, TIMEOUT).await?;
    let took = sent.elapsed();
    // If this process was paused, a late answer does not count as a timeout.
    let is_valid = took <= TIMEOUT && core.is_member(id, &answer);
    is_valid.then_some(Reading { clock_ms: answer.clock_ms, read_at: sent + took / 2 })
}
