//! The share of processor time of this member, and the members that would get clearly more as the leader
//! (`docs/internals/slow-disks.md`).

use super::callers::members_with;
use super::handle::Consensus;
use parking_lot::Mutex;
use rangedb_host::join_few;
use rangedb_host::load::ShareMeter;
use rangedb_types::PlacementId;
use rangedb_types::starvation::{ProcessorShare, STARVATION_KEPT};
use std::collections::BTreeSet;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct OwnShare {
    pub(super) meter: ShareMeter,
    /// The share for which this member last gave up the leadership, and when.
    kept: Mutex<Option<(ProcessorShare, Instant)>>,
}

impl OwnShare {
    /// What other members are told.
    pub(super) fn reported(&self) -> ProcessorShare {
        let kept = self.kept.lock().filter(|(_, at)| at.elapsed() < STARVATION_KEPT);
        kept.map_or_else(|| self.meter.share(), |(share, _)| share)
    }
}

impl Consensus {
    /// Those of the members beside which this one is starved, and which no fewer processes can call. `None` if no
    /// possible leader has answered: the calls of a starved member often time out.
    pub(crate) async fn with_more_processor_time(
        &self,
        ids: BTreeSet<PlacementId>,
    ) -> Option<BTreeSet<PlacementId>> {
        let core = &self.core;
        let own = core.network.share.meter.share();
        if !own.is_scarce() {
            return Some(BTreeSet::new());
        }
        let others = ids.into_iter().filter(|id| *id != core.own.id);
        let probes: Vec<_> = others.map(|id| core.probe_if_electable(id)).collect();
        let answers: Vec<_> = join_few(probes).await.into_iter().flatten().collect();
        if answers.is_empty() {
            return None;
        }
        let callers = core.network.callers.count();
        Some(members_with(&answers, &|answer| {
            answer.callers() >= callers
                && own.is_starved_beside(ProcessorShare(answer.processor_share_micros))
        }))
    }

    /// Makes this member report its present share for [`STARVATION_KEPT`], so that the leadership is not handed back.
    pub(crate) fn keep_processor_share(&self) {
        let own = &self.core.network.share;
        *own.kept.lock() = Some((own.meter.share(), Instant::now()));
    }
}
