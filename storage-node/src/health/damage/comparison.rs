//! Compares every checksum that a replica of this node computes with those of the range's voters.
//!
//! Each replica decides only about itself, so no message can order a node to discard data.

use crate::execution::concurrent::erased;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rangedb_host::join_few;
use rangedb_multiraft::store::consistency_checks::ComputedChecksum;
use rangedb_multiraft::transport::{AddressBook, NodeIdentity};
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{ReplicaChecksumRequest, StartConsistencyCheckRequest};
use rangedb_service::grpc::PeerChannel;
use rangedb_types::{NodeId, RangeId, Replica, ReplicaRole};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::timeout;

/// Maximum number of comparisons at a time.
const RUNNING_MAX: usize = 8;
/// How long another replica may take to compute the checksum of a slice, and the limit of the whole call.
const CHECKSUM_WAIT_MS: u32 = 30_000;
pub(super) const CALL_LIMIT: Duration = Duration::from_secs(35);

/// A checksum of this node, and that of each voter; `None` if it did not answer.
pub(super) type Compared = (ComputedChecksum, Vec<Option<u64>>);

pub(super) struct Comparer {
    identity: NodeIdentity,
    addresses: Arc<AddressBook>,
    /// By address; only while comparisons are running.
    channels: Mutex<HashMap<String, PeerChannel>>,
}

impl Comparer {
    pub(super) fn new(identity: NodeIdentity, addresses: Arc<AddressBook>) -> Self {
        Self { identity, addresses, channels: Mutex::default() }
    }

    pub(super) async fn run(
        self: Arc<Self>,
        mut checksums: broadcast::Receiver<ComputedChecksum>,
        results: mpsc::Sender<Compared>,
        compared_ids: broadcast::Sender<u64>,
    ) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                own = checksums.recv(), if running.len() < RUNNING_MAX => match own {
                    Ok(own) => running.push(erased(self.compare(own))),
                    Err(RecvError::Lagged(count)) => tracing::debug!(count, "skipped comparisons"),
                    Err(RecvError::Closed) => return,
                },
                Some(compared) = running.next() => {
                    let compared: Compared = compared.restore();
                    // The schedule listens only during a check; the send error is ignored.
                    let _ = compared_ids.send(compared.0.check_id);
                    // The monitor ends only when the node stops; the send error is ignored.
                    let _ = results.send(compared).await;
                }
            }
            if running.is_empty() {
                self.channels.lock().clear();
            }
        }
    }

    /// Asks the leader on another node for one check of its whole range. True if it has begun.
    pub(super) async fn request_check(
        &self,
        leader: NodeId,
        range_id: RangeId,
        check_id: u64,
    ) -> bool {
        let Some(channel) = self.channel(leader) else { return false };
        let range_id = range_id.get();
        let request =
            StartConsistencyCheckRequest { range_id, check_id, by_slices: false, keys: None };
        let mut rpc = NodeClient::with_interceptor(channel, self.identity.destination_of(leader));
        let answer = rpc.start_consistency_check(request).await;
        answer.is_ok_and(|answer| answer.get_ref().error.is_none())
    }

    async fn compare(&self, own: ComputedChecksum) -> Compared {
        let voters = own.range.replicas.iter().filter(|it| it.role != ReplicaRole::Learner);
        let calls: Vec<_> = voters.map(|voter| self.checksum_of(*voter, &own)).collect();
        let checksums = join_few(calls).await;
        (own, checksums)
    }

    async fn checksum_of(&self, voter: Replica, own: &ComputedChecksum) -> Option<u64> {
        if voter.replica_id == own.replica_id {
            return Some(own.result.checksum);
        }
        let request = ReplicaChecksumRequest {
            range_id: own.range.range_id.get(),
            check_id: own.check_id,
            timeout_ms: CHECKSUM_WAIT_MS,
            index: own.result.applied_index,
        };
        let destination = self.identity.destination_of(voter.node_id);
        let mut rpc = NodeClient::with_interceptor(self.channel(voter.node_id)?, destination);
        let answer =
            timeout(CALL_LIMIT, rpc.replica_checksum(request)).await.ok()?.ok()?.into_inner();
        let expected = (voter.replica_id.get(), own.result.applied_index);
        ((answer.replica_id, answer.applied_index) == expected).then_some(answer.checksum)
    }

    fn channel(&self, node_id: NodeId) -> Option<PeerChannel> {
        let address = self.addresses.get(node_id)?;
        let endpoint = self.addresses.endpoint(&address).ok()?;
        Some(
            self.channels
                .lock()
                .entry(address)
                .or_insert_with(|| PeerChannel::new(endpoint))
                .clone(),
        )
    }
}
