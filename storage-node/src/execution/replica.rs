//! The replicas of this node, as request execution sees them.

use delegate::delegate;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rangedb_multiraft::store::{
    IndexCursor, Leadership, LogSearch, ProposeError, QuorumSpace, ReadBarrier, ReadError,
    ReplicaHandle, Sequence, Store, SupportRound, WrittenKeys,
};
use rangedb_proto::internal::v1::WriteCommand;
use rangedb_service::traces::TraceSpan;
use rangedb_types::{FeatureLevel, RangeDescriptor, RangeId, Replica, ReplicaId, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// The ranges that have a replica on this node.
pub trait LocalReplicas: Send + Sync {
    fn replica(&self, range_id: RangeId) -> Option<Arc<dyn LocalReplica>>;

    /// Descriptors of the ranges that overlap `span`, in key order.
    fn overlapping(&self, span: &Span) -> Vec<RangeDescriptor>;

    /// Whether a majority of the disks of the range accept new data.
    fn quorum_space(&self, range: &RangeDescriptor) -> QuorumSpace;

    /// The round trip to the farthest node that is in contact with this one.
    fn longest_round_trip(&self) -> Duration {
        Duration::ZERO
    }

    fn active_level(&self) -> FeatureLevel {
        FeatureLevel::FLOOR
    }
}

/// One replica. The methods are those of [`ReplicaHandle`] with the same names.
pub trait LocalReplica: Send + Sync {
    fn range_id(&self) -> RangeId;
    fn replica_id(&self) -> ReplicaId;
    fn descriptor(&self) -> Arc<RangeDescriptor>;
    fn leader(&self) -> Option<Replica>;
    fn is_stalled(&self) -> bool;
    fn wake(&self) {}

    /// Present only while this replica leads and has applied the first entry of its term, so that
    /// everything acknowledged by earlier leaders is in the engine.
    fn leadership(&self) -> Option<Leadership>;

    fn lease_holds(&self, term: u64) -> bool;
    fn request_round(&self, term: u64) -> Option<SupportRound>;
    fn await_round(&self, term: u64, round: SupportRound) -> BoxFuture<'_, bool>;

    /// Runs a ReadIndex round. On success, the engine holds everything that was acknowledged before the call.
    fn read_index(&self) -> BoxFuture<'_, Result<(), ReadError>>;

    /// Resolves when the outcome of the write is settled at this leader. Dropping the future does not withdraw the
    /// proposal.
    fn propose(
        &self,
        leadership: Leadership,
        write: WriteCommand,
    ) -> BoxFuture<'static, Result<(), ProposeError>>;

    /// As `propose`, but may resolve when the write is committed and not yet applied. The replica keeps `barrier` until
    /// the outcome is settled.
    fn propose_until_committed(
        &self,
        leadership: Leadership,
        write: WriteCommand,
        barrier: ReadBarrier,
        sequence: Option<Sequence>,
    ) -> BoxFuture<'static, Result<(), ProposeError>>;

    fn largest_commit(&self) -> Timestamp;

    fn applied_index(&self) -> u64;

    /// The largest closed timestamp at which the replica may read once it has applied `applied_index`; zero if there is
    /// none.
    fn closed_timestamp(&self, applied_index: u64) -> Timestamp;

    /// Incremented before and after each change of fences or range tombstones is applied: odd during the change.
    fn metadata_generation(&self) -> u64;

    /// A cursor that yields the fences and range tombstones of a snapshot. Take the cursor before the snapshot.
    fn index_cursor(&self) -> IndexCursor;

    /// The keys written by the applied log entries above `after`, up to `last`; `None` if the log cannot provide them.
    /// Blocks on the log.
    fn written_keys(&self, after: u64, last: u64, above: Timestamp) -> Option<WrittenKeys>;

    /// Plans a search of the logs for the versions above a timestamp, up to an applied index; `None` if the logs cannot
    /// provide them.
    fn log_search(&self, _above: Timestamp, _applied: u64) -> Option<LogSearch> {
        None
    }
}

impl LocalReplicas for Store {
    fn replica(&self, range_id: RangeId) -> Option<Arc<dyn LocalReplica>> {
        Store::replica(self, range_id).map(|replica| replica as Arc<dyn LocalReplica>)
    }

    delegate! {
        to self {
            fn overlapping(&self, span: &Span) -> Vec<RangeDescriptor>;
            fn quorum_space(&self, range: &RangeDescriptor) -> QuorumSpace;
            fn longest_round_trip(&self) -> Duration;
            fn active_level(&self) -> FeatureLevel;
        }
    }
}

impl LocalReplica for ReplicaHandle {
    delegate! {
        to self {
            fn range_id(&self) -> RangeId;
            fn replica_id(&self) -> ReplicaId;
            fn descriptor(&self) -> Arc<RangeDescriptor>;
            fn leader(&self) -> Option<Replica>;
            fn is_stalled(&self) -> bool;
            fn leadership(&self) -> Option<Leadership>;
            fn wake(&self);
            fn lease_holds(&self, term: u64) -> bool;
            fn request_round(&self, term: u64) -> Option<SupportRound>;
            fn largest_commit(&self) -> Timestamp;
            fn applied_index(&self) -> u64;
            fn metadata_generation(&self) -> u64;
            fn index_cursor(&self) -> IndexCursor;
            fn written_keys(&self, after: u64, last: u64, above: Timestamp) -> Option<WrittenKeys>;
            fn log_search(&self, above: Timestamp, applied: u64) -> Option<LogSearch>;
        }
    }

    fn await_round(&self, term: u64, round: SupportRound) -> BoxFuture<'_, bool> {
        ReplicaHandle::await_round(self, term, round).boxed()
    }

    fn read_index(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        let span = TraceSpan::step("read_index");
        ReplicaHandle::read_index(self).inspect(|_| drop(span)).boxed()
    }

    fn propose(
        &self,
        leadership: Leadership,
        write: WriteCommand,
    ) -> BoxFuture<'static, Result<(), ProposeError>> {
        let span = TraceSpan::step("replicate");
        ReplicaHandle::propose(self, leadership, write).inspect(|_| drop(span)).boxed()
    }

    fn propose_until_committed(
        &self,
        leadership: Leadership,
        write: WriteCommand,
        barrier: ReadBarrier,
        sequence: Option<Sequence>,
    ) -> BoxFuture<'static, Result<(), ProposeError>> {
        let span = TraceSpan::step("replicate");
        let answer =
            ReplicaHandle::propose_until_committed(self, leadership, write, barrier, sequence);
        answer.inspect(|_| drop(span)).boxed()
    }

    fn closed_timestamp(&self, applied_index: u64) -> Timestamp {
        self.closed_timestamps().at(applied_index)
    }
}

/// The pace of work that visits all replicas of the node.
const REPLICAS_PER_SECOND: u64 = 2_000;

/// The pause between two visits of all replicas: at least `shortest`, and long enough to stay within
/// `REPLICAS_PER_SECOND`.
pub fn walk_pause(shortest: Duration, replicas: usize) -> Duration {
    shortest.max(Duration::from_millis(replicas as u64 * 1_000 / REPLICAS_PER_SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_replicas_are_not_visited_at_a_higher_rate() {
        let seconds = |replicas| walk_pause(Duration::from_secs(5), replicas).as_secs();
        assert_eq!([10, 10_000, 100_000].map(seconds), [5, 5, 50]);
    }
}
