//! Compares the replicas of a range.
//!
//! It starts the check at the leader, and collects the checksums of all replicas.

use super::call_leader;
use crate::dispatch::{Dispatcher, Execution};
use crate::errors::Failure;
use crate::nodes::NodeChannel;
use futures::future::BoxFuture;
use rangedb_host::{SystemRandom, join_few};
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{ReplicaChecksumRequest, StartConsistencyCheckRequest};
use rangedb_proto::v1::{ReplicaChecksum, VerifyRangeResponse};
use rangedb_types::{Random, RangeDescriptor, RangeId, Replica};
use tokio::time::{Instant, timeout_at};

/// Compares the checksums of all replicas at the same log index.
/// A replica that does not answer is reported in its own entry.
pub fn verify_range(
    dispatcher: &Dispatcher,
    range: RangeId,
    deadline: Instant,
) -> BoxFuture<'_, Result<VerifyRangeResponse, Failure>> {
    Box::pin(async move {
        let (descriptor, (check_id, index)) = start(dispatcher, range, deadline).await?;
        let check = ConsistencyCheck { dispatcher, range, check_id, index, deadline };
        let asked = descriptor.replicas.iter().map(|replica| check.checksum(*replica));
        let replicas = join_few(asked).await;
        let consistent = replicas.iter().all(|replica| {
            replica.error.is_empty()
                && replica.checksum == replicas[0].checksum
                && replica.applied_index == replicas[0].applied_index
        });
        Ok(VerifyRangeResponse { consistent: consistent && !replicas.is_empty(), replicas })
    })
}

/// A consistency check that the leader has started, and whose checksums remain to be collected.
struct ConsistencyCheck<'a> {
    dispatcher: &'a Dispatcher,
    range: RangeId,
    check_id: u64,
    /// The log index of the check; 0 if it is not known.
    index: u64,
    deadline: Instant,
}

/// Starts a check at the leader. Returns the range as it is at the check's log index, the check's id, and that index.
async fn start(
    dispatcher: &Dispatcher,
    range: RangeId,
    deadline: Instant,
) -> Result<(RangeDescriptor, (u64, u64)), Failure> {
    let mut execution = Execution::new(Instant::now(), deadline, false);
    loop {
        let found = dispatcher.routes.find_range(range, deadline).await;
        let route = found
            .map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?
            .ok_or_else(|| Failure::NotFound(format!("there is no range {range}")))?;
        // A lost attempt may be in the log too, and replicas find a checksum by its id alone.
        let check_id = SystemRandom.next_u64();
        let call = |mut rpc: NodeClient<NodeChannel>| async move {
            let request = StartConsistencyCheckRequest { range_id: range.get(), check_id };
            let response = rpc.start_consistency_check(request).await?.into_inner();
            Ok((response.error, response.range, (check_id, response.index)))
        };
        let limit = deadline.min(Instant::now() + dispatcher.attempt_timeout);
        let first = (&route, &route.descriptor.span.start[..]);
        if let Some(begun) = call_leader(dispatcher, first, &mut execution, limit, call).await? {
            return Ok(begun);
        }
    }
}

impl ConsistencyCheck<'_> {
    /// Fetches the checksum of one replica. A failure is reported in the `error` field of the result.
    async fn checksum(&self, replica: Replica) -> ReplicaChecksum {
        let row = ReplicaChecksum {
            node_id: replica.node_id.get(),
            replica_id: replica.replica_id.get(),
            ..ReplicaChecksum::default()
        };
        let failed = |error: String| ReplicaChecksum { error, ..row.clone() };
        let Some(node) = self.dispatcher.nodes.get(replica.node_id) else {
            return failed("placement does not list the node".to_owned());
        };
        let left = self.deadline.saturating_duration_since(Instant::now());
        let request = ReplicaChecksumRequest {
            range_id: self.range.get(),
            check_id: self.check_id,
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
            index: self.index,
        };
        let mut rpc = NodeClient::new(node.channel());
        match timeout_at(self.deadline, rpc.replica_checksum(request)).await {
            Ok(Ok(response)) => {
                let found = response.into_inner();
                if found.replica_id != replica.replica_id.get() {
                    return failed(format!("the node holds replica {} instead", found.replica_id));
                }
                ReplicaChecksum {
                    applied_index: found.applied_index,
                    checksum: found.checksum,
                    entries: found.entries,
                    ..row
                }
            }
            Ok(Err(status)) => failed(status.message().to_owned()),
            Err(_) => failed("no response in time".to_owned()),
        }
    }
}
