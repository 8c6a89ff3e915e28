//! Once a second, a node or gateway calls every member of placement, not only the leader.
//!
//! The members count these calls, so that the one which most processes can call leads. The caller learns within seconds
//! that its connection to the leader is dead, which a keepalive would show only after ten. See
//! `docs/internals/broken-links.md`.

use crate::TimestampClient;
use crate::check_result::CheckResult;
use crate::client::{Leader, PlacementClient};
use crate::discovery::{claims_leadership, cluster_of};
use rangedb_host::{SystemRandom, call_interval, join_few};
use rangedb_proto::internal::v1::{CallerReport, HelloResponse};
use rangedb_types::{ClusterId, NodeId, Random as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The leader counts as reached for this time after its last answer. Two checks may end two seconds apart, because a
/// check waits a second for a silent member.
const CONTACT_KEPT: Duration = Duration::from_millis(2500);

impl PlacementClient {
    /// Checks the members for ever. `describe` returns the caller's address, and for a gateway the nodes that it cannot
    /// call; this function sets the other fields of the report.
    pub async fn check_members(self: Arc<Self>, describe: impl Fn() -> CallerReport + Send) {
        let process_id = SystemRandom.next_u64();
        let mut ticks = call_interval(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            let Some(cluster_id) = self.cluster_id() else { continue };
            let unreached_members = self.last_check.borrow().silent.clone();
            let report = CallerReport { process_id, unreached_members, ..describe() };
            self.check_once(cluster_id, report).await;
        }
    }

    async fn check_once(&self, cluster_id: ClusterId, report: CallerReport) {
        let leader = self.known_leader();
        // A process that has never reached the leader must be counted too, or that leader would not give way.
        let mut addresses = self.known_members();
        let leaders_address = leader.iter().map(|leader| leader.address.clone());
        addresses.extend(leaders_address);
        addresses.sort_unstable();
        addresses.dedup();
        let calls = addresses.into_iter();
        let calls = calls.map(|it| self.send_hello(it, Some(cluster_id), Some(report.clone())));
        let is_own = |hello: &HelloResponse| {
            cluster_of(hello) == Some(cluster_id) && hello.generation >= self.placement_generation()
        };
        let answers = join_few(calls).await;
        let leader_reached_at = self.last_check.borrow().leader_reached_at;
        let mut result = CheckResult { leader_reached_at, ..CheckResult::default() };
        for (address, answer) in answers {
            match answer.ok().map(|(_, hello)| hello).filter(is_own) {
                Some(hello) if claims_leadership(&address, &hello) => {
                    (result.has_leader, result.leader_reached_at) = (true, Some(Instant::now()));
                    let node_ids = hello.unreached_leader_node_ids.into_iter();
                    result.unreached_leaders = node_ids.map(NodeId).collect();
                }
                Some(_) => {}
                None => result.silent.push(address),
            }
        }
        if let Some(leader) = leader.filter(|leader| result.shows_replaced(&leader.address)) {
            self.invalidate(&leader, None);
        }
        self.last_check.send_replace(result);
    }

    /// Resolves when a check finds that this leader is silent and that another member leads. The streams to a member
    /// behind a broken link do not end when its term does, so their owners wait for this too.
    pub async fn leader_replaced(&self, leader: &Leader) {
        let mut checks = self.last_check.subscribe();
        loop {
            checks.changed().await.expect("this client is the sender");
            if checks.borrow().shows_replaced(&leader.address) {
                return;
            }
        }
    }

    /// True if the leader has recently answered a check or a request for timestamps. Timestamps count because they also
    /// arrive over a link that is too slow for checks.
    pub fn reaches_leader(&self, timestamps: &TimestampClient) -> bool {
        let reached_at = self.last_check.borrow().leader_reached_at;
        reached_at.is_some_and(|at| at.elapsed() < CONTACT_KEPT)
            || timestamps.newest().is_some_and(|(_, age)| age < CONTACT_KEPT)
    }

    /// For a gateway: the nodes that lead ranges and that it cannot call, while another gateway can call all of them.
    pub fn unreached_leaders(&self) -> Vec<NodeId> {
        self.last_check.borrow().unreached_leaders.clone()
    }
}
