//! A node's part in the recovery from the loss of a majority: see `docs/internals/recovery.md`.
//!
//! Invariant: a survey lists the replicas and remainders of one snapshot of the engine, so that it misses no keys while ranges split
//! or merge.

pub mod generation;
pub mod points;

use crate::execution::state::ExecutionStates;
use rangedb_engine::{Durability, Engine, Snapshot, WriteBatch};
use rangedb_host::blocking;
use rangedb_multiraft::store::Store;
use rangedb_multiraft::store::recovery_task::{RaftSurvey, Replacement};
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::state::{
    AppliedState, DamageMark, GcState, HistoryFloor, RangeRecord as _, RangeState,
};
use rangedb_mvcc::txn::{ActionError, intents_below};
use rangedb_mvcc::{Remainder, TombstoneSet};
use rangedb_placement_client::TimestampClient;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, ReplicaId, Span, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A node that has sent a frame within this time is reported as live.
const LIVE_WITHIN: Duration = Duration::from_secs(5);
const TIMESTAMP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of intents in memory at a time.
const PAGE_INTENTS_MAX: usize = 1_000;

/// Executes the rounds of a recovery.
#[derive(Clone)]
pub struct RecoveryExecutor {
    pub store: Store,
    pub engine: Arc<dyn Engine>,
    pub states: Arc<ExecutionStates>,
    pub timestamps: Arc<TimestampClient>,
}

impl RecoveryExecutor {
    /// Executes a round, and returns the replicas as they are afterwards.
    pub async fn execute(&self, round: wire::RecoveryRound) -> wire::NodeSurvey {
        let survey = self.try_execute(&round).await.unwrap_or_else(|error| wire::NodeSurvey {
            failure: error.to_string(),
            ..Default::default()
        });
        wire::NodeSurvey { round: round.round, ..survey }
    }

    async fn try_execute(
        &self,
        round: &wire::RecoveryRound,
    ) -> Result<wire::NodeSurvey, Box<dyn std::error::Error + Send + Sync>> {
        let ids = |it: &wire::SealReplica| (RangeId(it.range_id), ReplicaId(it.replica_id));
        self.store.seal(&round.seal.iter().map(ids).collect::<Vec<_>>());
        let mut history_floor = HistoryFloor(Timestamp::ZERO);
        // A recovered placement hands out no timestamps before its first survey.
        if !(round.replace.is_empty()
            && round.create.is_empty()
            && round.from_remainders.is_empty())
        {
            history_floor.0 = self.timestamps.get(Instant::now() + TIMESTAMP_TIMEOUT).await?;
        }
        for replace in &round.replace {
            let mut successors = Vec::new();
            for range in &replace.successors {
                successors.push(RangeDescriptor::try_from(range)?);
            }
            let (range_id, replica_id) = (RangeId(replace.range_id), ReplicaId(replace.replica_id));
            self.store
                .replace(Replacement { range_id, replica_id, successors, history_floor })
                .await;
        }
        for range in &round.from_remainders {
            self.store.recover_remainder(range.try_into()?, history_floor).await;
        }
        for range in &round.create {
            let (engine, mut batch) = (Arc::clone(&self.engine), WriteBatch::new());
            history_floor.put(&mut batch, RangeId(range.range_id));
            blocking(move || engine.write(&batch, Durability::Synced)).catch_panic().await??;
            self.store.bootstrap(range.try_into()?).await?;
        }
        let (raft, executor) = (self.store.survey().await?, self.clone());
        Ok(blocking(move || executor.survey(&raft)).catch_panic().await??)
    }

    /// Blocks on the engine.
    fn survey(
        &self,
        raft: &HashMap<ReplicaId, RaftSurvey>,
    ) -> Result<wire::NodeSurvey, ActionError> {
        let live = self.store.nodes_active_within(LIVE_WITHIN);
        let mut survey = wire::NodeSurvey {
            live_node_ids: live.into_iter().map(NodeId::get).collect(),
            newest_version: self.timestamps.latest_seen().0,
            ..Default::default()
        };
        let snapshot = self.engine.snapshot();
        for (range_id, RangeState { replica_id, descriptor }) in RangeState::load_all(&*snapshot)? {
            let applied = AppliedState::load(&*snapshot, range_id)?;
            let (index, newest) =
                applied.map_or((0, Timestamp::ZERO), |it| (it.index, it.max_version));
            let closed = self.store.closed_at(range_id, index);
            survey.newest_version = survey.newest_version.max(newest.max(closed).0);
            if self.states.keyspaces.cache_around(&descriptor.span).is_none() {
                let gc = GcState::load(&*snapshot, range_id)?.unwrap_or_default();
                survey.safe_point = survey.safe_point.max(gc.of_span(&descriptor.span).0);
            }
            let is_marked = DamageMark::is_set(&*snapshot, range_id, replica_id)?;
            // One replica that cannot be read must not stop the recovery of all others.
            let complete =
                complete_version(&*snapshot, &descriptor.span, closed).ok().filter(|_| !is_marked);
            let raft = raft.get(&replica_id).copied().unwrap_or_default();
            survey.replicas.push(wire::ReplicaSurvey {
                range: Some((&descriptor).into()),
                replica_id: replica_id.get(),
                last_term: raft.last.term,
                last_index: raft.last.index,
                leads: raft.leads,
                sealed: raft.sealed,
                all_applied: raft.all_applied && raft.applied_index == index,
                complete_version: complete.unwrap_or_default().0,
                damaged: complete.is_none(),
                rejoining: raft.rejoining,
                is_remainder: false,
            });
        }
        for remainder in Remainder::load_all(&*snapshot)? {
            self.add_remainder(&mut survey, &*snapshot, &remainder);
        }
        Ok(survey)
    }

    fn add_remainder(
        &self,
        survey: &mut wire::NodeSurvey,
        snapshot: &dyn Snapshot,
        remainder: &Remainder,
    ) {
        let Remainder { ref range, applied, closed, ref gc, .. } = *remainder;
        survey.newest_version = survey.newest_version.max(applied.max_version.max(closed).0);
        if self.states.keyspaces.cache_around(&range.span).is_none() {
            survey.safe_point = survey.safe_point.max(gc.of_span(&range.span).0);
        }
        let complete = complete_version(snapshot, &range.span, closed).ok();
        survey.replicas.push(wire::ReplicaSurvey {
            range: Some(range.into()),
            last_term: applied.term,
            last_index: applied.index,
            complete_version: complete.unwrap_or_default().0,
            damaged: complete.is_none(),
            is_remainder: true,
            ..Default::default()
        });
    }
}

/// The newest version up to which the span has every write and the outcome of every transaction (TiKV: resolved ts).
///
/// The closed timestamp is not enough. A transaction may have committed below it, with versions in other ranges, while
/// the entry that commits its primary here is lost: the intent that is left would be rolled back.
fn complete_version(
    snapshot: &dyn Snapshot,
    span: &Span,
    closed: Timestamp,
) -> Result<Timestamp, ActionError> {
    // A pessimistic intent gets a new timestamp, above the closed one, before it commits.
    let below = |version: Timestamp, intent: &LockRecord| {
        if intent.pessimistic { version } else { version.min(intent.min_commit_ts.prev()) }
    };
    let mut version = TombstoneSet::load(snapshot, span)?.intents().iter().fold(closed, below);
    let mut rest = span.clone();
    loop {
        let page = intents_below(snapshot, &rest, closed, PAGE_INTENTS_MAX)?;
        version = page.intents.iter().map(|(_, intent)| intent).fold(version, below);
        let Some(next) = page.resume else { return Ok(version) };
        rest.start = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_engine::{Durability, EngineKind, EngineSettings, Family, WriteBatch};
    use rangedb_mvcc::key::encode_key;
    use rangedb_mvcc::record::LockKind;

    #[test]
    fn a_replica_is_complete_only_below_its_prewritten_intents() {
        let folder = tempfile::tempdir().unwrap();
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, folder.path(), &EngineSettings::default())
                .unwrap();
        let mut batch = WriteBatch::new();
        for (key, pessimistic, min_commit_ts) in
            [(b"a", true, 20), (b"b", false, 30), (b"c", false, 60)]
        {
            let intent = LockRecord {
                kind: LockKind::Delete,
                pessimistic,
                start_ts: Timestamp(10),
                writes_digest: 0,
                min_commit_ts: Timestamp(min_commit_ts),
                lifetime_ms: 1,
                sequence: 0,
                primary: key.to_vec(),
                short_value: None,
                secondaries: None,
                ttl_ms: 0,
                origin: None,
                sum: None,
                span: None,
            };
            batch.put(Family::Lock, &encode_key(key), &intent.encode());
        }
        engine.write(&batch, Durability::Buffered).unwrap();
        let complete = |span| complete_version(&*engine.snapshot(), &span, Timestamp(50)).unwrap();
        assert_eq!(complete(Span::all()), Timestamp(29));
        assert_eq!(complete(Span::of_key(b"c")), Timestamp(50));
    }
}
