//! Compares the replicas of a range, slice by slice.
//!
//! For each slice it starts a check at the leader, and collects the checksums of all replicas. Only the first check is
//! sent to the range by its id. The others follow the remaining keys, so a split or a merge leaves none out.

use super::call_leader;
use crate::dispatch::{Dispatcher, Execution};
use crate::errors::Failure;
use crate::nodes::NodeChannel;
use crate::routing::KeyPosition;
use futures::future::BoxFuture;
use rangedb_host::{SystemRandom, join_few};
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{
    ReplicaChecksumRequest, StartConsistencyCheckRequest, UncheckedKeys,
};
use rangedb_proto::v1::{ReplicaChecksum, VerifyRangeResponse};
use rangedb_types::{Random, RangeDescriptor, RangeId, Replica};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Time limit of each slice, however late the deadline of the whole call is. A node waits no longer for a checksum.
const SLICE_TIMEOUT: Duration = Duration::from_secs(60);
/// Combines the checksums of slices. It is odd, so the multiplication loses no bit.
const CHECKSUM_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
const TOO_LATE: &str = "no response in time";
const MOVED: &str = "the replica was added or removed during the verification; repeat it";

/// Compares the checksums of all replicas, for each slice at the same log index. A replica that does not answer is
/// reported in its own entry, and the others are compared to the end.
///
/// It continues after a slice that differs, because a replica starts its repair only after all slices were compared.
pub fn verify_range(
    dispatcher: &Dispatcher,
    range: RangeId,
    deadline: Instant,
) -> BoxFuture<'_, Result<VerifyRangeResponse, Failure>> {
    Box::pin(async move {
        let (mut replicas, mut keys) = (Vec::<ReplicaChecksum>::new(), None);
        let mut has_differed = false;
        loop {
            let limit = deadline.min(Instant::now() + SLICE_TIMEOUT);
            let check = start(dispatcher, range, keys.as_ref(), limit).await?;
            let has_failed = |replica: &Replica| {
                replicas
                    .iter()
                    .any(|it| it.node_id == replica.node_id.get() && !it.error.is_empty())
            };
            let asked = check.range.replicas.iter().filter(|replica| !has_failed(replica));
            let calls: Vec<_> = asked.map(|replica| check.checksum(*replica)).collect();
            let slice = join_few(calls).await;
            has_differed |= differ(&slice);
            replicas = if keys.is_none() { slice } else { with_slice(replicas, &slice) };
            keys = check.rest;
            if keys.is_some() && Instant::now() >= deadline {
                let answered = replicas.iter_mut().filter(|it| it.error.is_empty());
                answered.for_each(|row| *row = failed(row, TOO_LATE));
            }
            if keys.is_none() || replicas.iter().all(|it| !it.error.is_empty()) {
                let consistent = !has_differed
                    && !replicas.is_empty()
                    && replicas.iter().all(|it| it.error.is_empty());
                return Ok(VerifyRangeResponse { consistent, replicas });
            }
        }
    })
}

/// True if the replicas that have answered differ.
fn differ(slice: &[ReplicaChecksum]) -> bool {
    let answered = slice.iter().filter(|replica| replica.error.is_empty());
    let mut states = answered.map(|replica| (replica.applied_index, replica.checksum));
    let first = states.next();
    states.any(|state| Some(state) != first)
}

/// Adds a slice to the results of the earlier ones. Only a replica that has answered for all of them has a checksum.
/// Replicas are matched by node, because a split gives them new ids.
fn with_slice(mut rows: Vec<ReplicaChecksum>, slice: &[ReplicaChecksum]) -> Vec<ReplicaChecksum> {
    for row in rows.iter_mut().filter(|row| row.error.is_empty()) {
        match slice.iter().find(|next| next.node_id == row.node_id) {
            Some(next) if next.error.is_empty() => {
                row.applied_index = next.applied_index;
                row.checksum =
                    row.checksum.wrapping_mul(CHECKSUM_FACTOR).wrapping_add(next.checksum);
                row.entries += next.entries;
            }
            Some(next) => *row = failed(row, &next.error),
            None => *row = failed(row, MOVED),
        }
    }
    for next in slice {
        if rows.iter().all(|row| row.node_id != next.node_id) {
            rows.push(failed(next, MOVED));
        }
    }
    rows
}

fn failed(row: &ReplicaChecksum, error: &str) -> ReplicaChecksum {
    let (node_id, replica_id, error) = (row.node_id, row.replica_id, error.to_owned());
    ReplicaChecksum { node_id, replica_id, error, ..ReplicaChecksum::default() }
}

/// A consistency check that the leader has started, and whose checksums remain to be collected.
struct ConsistencyCheck<'a> {
    dispatcher: &'a Dispatcher,
    /// The range as it is at the check's log index.
    range: RangeDescriptor,
    check_id: u64,
    /// The log index of the check; 0 if it is not known.
    index: u64,
    /// The keys that are left for later checks.
    rest: Option<UncheckedKeys>,
    deadline: Instant,
}

/// Starts a check of the first slice of `keys` at their leader, or without them, of the first slice of `range`.
async fn start<'a>(
    dispatcher: &'a Dispatcher,
    range: RangeId,
    keys: Option<&UncheckedKeys>,
    deadline: Instant,
) -> Result<ConsistencyCheck<'a>, Failure> {
    let mut execution = Execution::new(Instant::now(), deadline, false);
    loop {
        let found = match keys {
            Some(keys) => dispatcher
                .routes
                .find(&KeyPosition::At(keys.start.clone()), deadline)
                .await
                .map(Some),
            None => dispatcher.routes.find_range(range, deadline).await,
        };
        let route = found
            .map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?
            .ok_or_else(|| Failure::NotFound(format!("there is no range {range}")))?;
        // A lost attempt may be in the log too, and replicas find a checksum by its id alone.
        let check_id = SystemRandom.next_u64();
        let range_id = route.descriptor.range_id.get();
        let request = StartConsistencyCheckRequest {
            range_id,
            check_id,
            by_slices: true,
            keys: keys.cloned(),
        };
        let call = |mut rpc: NodeClient<NodeChannel>| async move {
            let response = rpc.start_consistency_check(request).await?.into_inner();
            Ok((response.error, response.range, (response.index, response.rest)))
        };
        let limit = deadline.min(Instant::now() + dispatcher.attempt_timeout);
        let key = keys.map_or(&route.descriptor.span.start[..], |keys| &keys.start[..]);
        let begun = call_leader(dispatcher, (&route, key), &mut execution, limit, call).await?;
        if let Some((range, (index, rest))) = begun {
            return Ok(ConsistencyCheck { dispatcher, range, check_id, index, rest, deadline });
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
        let Some(node) = self.dispatcher.nodes.get(replica.node_id) else {
            return failed(&row, "placement does not list the node");
        };
        let left = self.deadline.saturating_duration_since(Instant::now());
        let request = ReplicaChecksumRequest {
            range_id: self.range.range_id.get(),
            check_id: self.check_id,
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
            index: self.index,
        };
        let mut rpc = NodeClient::new(node.channel());
        match timeout_at(self.deadline, rpc.replica_checksum(request)).await {
            Ok(Ok(response)) => {
                let found = response.into_inner();
                if found.replica_id != replica.replica_id.get() {
                    return failed(
                        &row,
                        &format!("the node holds replica {} instead", found.replica_id),
                    );
                }
                ReplicaChecksum {
                    applied_index: found.applied_index,
                    checksum: found.checksum,
                    entries: found.entries,
                    ..row
                }
            }
            Ok(Err(status)) => failed(&row, status.message()),
            Err(_) => failed(&row, TOO_LATE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(node_id: u64, checksum: u64) -> ReplicaChecksum {
        ReplicaChecksum { node_id, checksum, entries: 1, ..ReplicaChecksum::default() }
    }

    #[test]
    fn only_a_replica_that_answers_for_every_slice_has_a_checksum() {
        let first = vec![row(1, 5), row(2, 5), row(3, 5)];
        let second = [row(1, 6), failed(&row(2, 0), TOO_LATE), row(4, 6)];
        assert!(!differ(&second) && differ(&[row(1, 6), row(2, 7)]));
        let rows = with_slice(first, &second);
        let results: Vec<_> = rows.iter().map(|it| (it.node_id, it.entries, &*it.error)).collect();
        assert_eq!(results, [(1, 2, ""), (2, 0, TOO_LATE), (3, 0, MOVED), (4, 0, MOVED)]);
        assert!(rows[1..].iter().all(|it| it.checksum == 0));
    }

    #[test]
    fn replicas_that_are_wrong_in_different_slices_have_different_checksums() {
        let first = vec![row(1, 6), row(2, 5), row(3, 5), row(4, 5)];
        let rows = with_slice(first, &[row(1, 5), row(2, 6), row(3, 5), row(4, 5)]);
        let [a, b, c, d] = [0, 1, 2, 3].map(|at| rows[at].checksum);
        assert!(a != b && a != c && b != c && c == d, "{rows:?}");
    }
}
