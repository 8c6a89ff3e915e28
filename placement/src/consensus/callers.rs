//! Which processes can call this member, and which voters more of them can call (`docs/internals/broken-links.md`).
//!
//! The answers to a member's own calls prove nothing about its address: a leader behind a closed port keeps its quorum.
//! So each member counts the calls that arrive. Nodes and gateways call all members, so the counts do not depend on
//! which member leads, and a leadership that follows them comes to rest.

use super::core::Core;
use super::handle::Consensus;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use rangedb_host::join_few;
use rangedb_proto::internal::v1::{CallerReport, ProbeResponse};
use rangedb_types::PlacementId;
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use rangedb_types::starvation::ProcessorShare;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Nodes and gateways call once a second, and count for this time.
const CALLER_KEPT: Duration = Duration::from_secs(2);
/// A leader calls its followers several times a second, and they probe it once a second.
pub(super) const MEMBER_KEPT: Duration = Duration::from_secs(5);
/// Further callers are not counted.
const CALLERS_MAX: usize = 20_000;
/// Longer lists and texts of a report are ignored.
const UNREACHED_MAX: usize = 1_024;
const ADDRESS_BYTES_MAX: usize = 512;
const COSTS_MAX: usize = 32;
const COST_TEXT_BYTES_MAX: usize = 512;
const PROBE_TIMEOUT: Duration = ANSWER_TIMEOUT_MIN;

/// A member, and its answer to a probe.
pub(super) type Probed = (PlacementId, ProbeResponse);

/// The members whose answers meet a condition.
pub(super) fn members_with(
    answers: &[Probed],
    holds: &dyn Fn(&ProbeResponse) -> bool,
) -> BTreeSet<PlacementId> {
    answers.iter().filter(|(_, answer)| holds(answer)).map(|(id, _)| *id).collect()
}

/// The calls that have recently arrived at this member.
#[derive(Default)]
pub(super) struct Callers {
    /// Ordered by the id of the process.
    reports: Mutex<Vec<(Instant, Arc<CallerReport>)>>,
    members: Mutex<Vec<(PlacementId, Instant)>>,
}

impl Callers {
    fn record(&self, mut report: CallerReport, now: Instant) {
        report.unreached_node_ids.truncate(UNREACHED_MAX);
        report.unreached_members.retain(|address| address.len() <= ADDRESS_BYTES_MAX);
        report.unreached_members.truncate(super::MEMBERS_MAX);
        if report.http_address.len() > ADDRESS_BYTES_MAX {
            report.http_address = String::new();
        }
        for costs in report.costs.iter_mut().flat_map(|it| [&mut it.callers, &mut it.prefixes]) {
            costs.truncate(COSTS_MAX);
            costs.retain(|it| {
                it.caller.len() + it.operation.len() + it.prefix.len() <= COST_TEXT_BYTES_MAX
            });
        }
        if report.address.len() > ADDRESS_BYTES_MAX {
            return;
        }
        let mut reports = self.reports.lock();
        match reports.binary_search_by_key(&report.process_id, |(_, it)| it.process_id) {
            Ok(at) => reports[at] = (now, Arc::new(report)),
            Err(at) if reports.len() < CALLERS_MAX => reports.insert(at, (now, Arc::new(report))),
            Err(_) => {}
        }
    }

    fn recent(&self, now: Instant) -> Vec<Arc<CallerReport>> {
        let mut reports = self.reports.lock();
        reports.retain(|(at, _)| now.duration_since(*at) < CALLER_KEPT);
        reports.iter().map(|(_, report)| Arc::clone(report)).collect()
    }

    /// The number of nodes and gateways that can call this member.
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.recent(Instant::now()).len()).unwrap_or(u32::MAX)
    }

    /// Records a call of another member that was meant for this one.
    pub(super) fn record_member(&self, id: PlacementId) {
        let (mut members, now) = (self.members.lock(), Instant::now());
        members.retain(|(known, at)| *known != id && now.duration_since(*at) < MEMBER_KEPT);
        if members.len() < CALLERS_MAX {
            members.push((id, now));
        }
    }

    /// The other members that have called this one within a time of at most [`MEMBER_KEPT`].
    pub(super) fn members(&self, within: Duration) -> BTreeSet<PlacementId> {
        let members = self.members.lock();
        members.iter().filter(|(_, at)| at.elapsed() < within).map(|(id, _)| *id).collect()
    }
}

impl Core {
    /// The answers of those of the other members that respond in time.
    pub(super) async fn probe_members(
        &self,
        ids: &BTreeSet<PlacementId>,
        timeout: Duration,
    ) -> Vec<Probed> {
        let others = ids.iter().copied().filter(|id| *id != self.own.id);
        let answers = join_few(others.map(|id| self.probe_member(id, timeout))).await;
        answers.into_iter().flatten().collect()
    }

    /// `None` unless the member that the quorum knows under this id answers in time.
    pub(super) async fn probe_member(&self, id: PlacementId, timeout: Duration) -> Option<Probed> {
        let answer = self.network.probe_member(id, &self.address_of(id)?, false, timeout).await?;
        self.is_member(id, &answer).then_some((id, answer))
    }

    /// Of the members that have answered, have more callers than this one and can be elected: those with the most.
    pub(super) async fn better_called(&self, answers: &[Probed]) -> BTreeSet<PlacementId> {
        let own = self.network.callers.count();
        let mut checks = Vec::new();
        for (id, answer) in answers {
            if answer.callers > Some(own) {
                checks.push(self.probe_if_electable(*id));
            }
        }
        let electable: Vec<_> = join_few(checks).await.into_iter().flatten().collect();
        let most = electable.iter().fold(0, |most, (_, answer)| answer.callers().max(most));
        members_with(&electable, &|answer| most > own && answer.callers() == most)
    }

    /// `None` unless the member answers in time, and can be elected.
    pub(super) async fn probe_if_electable(&self, id: PlacementId) -> Option<Probed> {
        let address = self.address_of(id)?;
        let answer = self.network.probe_member(id, &address, true, 2 * PROBE_TIMEOUT).await?;
        (answer.can_be_elected && self.is_member(id, &answer)).then_some((id, answer))
    }

    /// True if the calls of this member reach a majority of the voters, and its disk would not cost it the leadership
    /// again.
    pub(super) async fn can_be_elected(&self) -> bool {
        let voters = self.voters();
        let mut probes = FuturesUnordered::new();
        for id in voters.iter().filter(|id| **id != self.own.id) {
            probes.push(self.probe_member(*id, PROBE_TIMEOUT));
        }
        let mut reached = 1;
        while 2 * reached <= voters.len() {
            let Some(answer) = probes.next().await else { return false };
            reached += usize::from(answer.is_some());
        }
        !self.network.watchdog.is_stalled() && !self.has_slowest_disk()
    }
}

impl Consensus {
    /// Records the check of a node or gateway.
    pub(crate) fn record_caller(&self, report: CallerReport) {
        self.core.network.callers.record(report, Instant::now());
    }

    /// The newest report of each node and gateway that can call this member.
    pub(crate) fn callers(&self) -> Vec<Arc<CallerReport>> {
        self.core.network.callers.recent(Instant::now())
    }

    /// The other members that can call this one.
    pub(crate) fn calling_members(&self) -> BTreeSet<PlacementId> {
        self.core.network.callers.members(MEMBER_KEPT)
    }

    /// Those of the members that would serve more nodes and gateways as the leader than this one; of them, the best.
    pub(crate) async fn better_called(&self, ids: BTreeSet<PlacementId>) -> BTreeSet<PlacementId> {
        self.core.better_called(&self.core.probe_members(&ids, PROBE_TIMEOUT).await).await
    }

    /// Those of the other members that respond, have no fewer callers than this one, and are short of processor time
    /// only if this one is. A hand-over to any other member would be undone.
    pub(crate) async fn lasting_successors(
        &self,
        ids: BTreeSet<PlacementId>,
    ) -> BTreeSet<PlacementId> {
        let answers = self.core.probe_members(&ids, PROBE_TIMEOUT).await;
        let own = self.core.network.callers.count();
        let is_scarce = self.core.network.share.meter.share().is_scarce();
        members_with(&answers, &|answer| {
            answer.callers() >= own
                && (is_scarce || !ProcessorShare(answer.processor_share_micros).is_scarce())
        })
    }

    /// True if another member follows a leader, or is one.
    pub(crate) async fn others_have_a_leader(&self) -> bool {
        let answers = self.core.probe_members(&self.voters(), PROBE_TIMEOUT).await;
        answers.iter().any(|(_, answer)| answer.leader_alive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_counts_once_and_only_while_its_checks_arrive() {
        let (callers, start) = (Callers::default(), Instant::now());
        let report = |process_id| CallerReport { process_id, ..CallerReport::default() };
        let second = Duration::from_secs(1);
        callers.record(report(1), start);
        callers.record(report(2), start);
        callers.record(report(2), start + second);
        assert_eq!(callers.recent(start + second).len(), 2);
        assert_eq!(callers.recent(start + CALLER_KEPT), [Arc::new(report(2))]);
        assert!(callers.recent(start + CALLER_KEPT + second).is_empty());
    }
}
