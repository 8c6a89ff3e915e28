//! Executes the commands of placement.

use super::metrics;
use super::report::ReplicaStatuses;
use crate::control::recovery::RecoveryExecutor;
use crate::control::split::{SplitAt, SplitCommand, Splitter};
use crate::execution::keyspaces::{Eviction, KeyspaceRule, KeyspaceTable};
use crate::execution::state::{ExecutionStates, JobTarget, WriteGuard, WriteGuards};
use crate::health::damage::DamageReport;
use crate::settings::ClusterSettings;
use delegate::delegate;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rangedb_index::{Index, IndexDefinition, Indexes};
use rangedb_multiraft::merge::{MergeCommand, Merger};
use rangedb_multiraft::store::{
    HaltedReplica, PIECE_BYTES, ReplicaChanges, ReplicaStatus, Store, StoreError, StoreWork,
};
use rangedb_proto::convert::Malformed;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::internal::v1::node_report::Report;
use rangedb_proto::internal::v1::replica_change::Kind;
use rangedb_proto::v1 as public;
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_service::settings::Bytes;
use rangedb_types::{
    DiskState, Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, Span, Timestamp,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The replicas of this node, as placement manages them.
pub trait ManagedReplicas: ReplicaStatuses + Send + Sync {
    fn changed(&self) -> Arc<Notify>;
    fn bootstrap(&self, range: RangeDescriptor) -> BoxFuture<'_, Result<(), StoreError>>;
    fn change_replicas(
        &self,
        range_id: RangeId,
        epoch: Epoch,
        changes: Vec<(ReplicaChangeKind, Replica)>,
        leave_joint: bool,
    );
    fn transfer_leader(&self, range_id: RangeId, epoch: Epoch, to: ReplicaId);
    fn split(&self, command: SplitCommand);
    fn merge(&self, command: MergeCommand);
    fn recover(&self, round: wire::RecoveryRound) -> BoxFuture<'_, wire::NodeSurvey>;
    fn abort_merge(&self, left: RangeId, version: u64);
    /// Sets the size of a range, if it was unknown.
    fn record_measured_size(&self, range_id: RangeId, bytes: u64);
    /// Replicas that have stopped applying their logs.
    fn halted(&self) -> Vec<HaltedReplica>;
    fn set_lease_reads(&self, _is_on: bool) {}
    fn set_piece_bytes(&self, _bytes: u64) {}
    fn damage(&self) -> DamageReport {
        DamageReport::default()
    }
}

/// The store, with the parts that execute splits, merges and recoveries.
pub struct ReplicaManager {
    pub store: Store,
    pub changes: ReplicaChanges,
    pub states: Arc<ExecutionStates>,
    pub splitter: Splitter,
    pub recovery: RecoveryExecutor,
    pub merger: Merger,
    pub damage: watch::Receiver<DamageReport>,
}

impl ReplicaStatuses for ReplicaManager {
    delegate! {
        to self.store {
            fn replicas_count(&self) -> usize;
            fn range_ids_from(&self, first: RangeId, count_max: usize) -> Vec<RangeId>;
            fn rejoining_count(&self) -> u64;
        }
    }

    fn take_changed_ranges(&self) -> Vec<RangeId> {
        self.changes.take()
    }

    fn used_ranges(&self) -> Vec<RangeId> {
        self.states.recently_used()
    }

    fn status(&self, range_id: RangeId) -> Option<ReplicaStatus> {
        self.store.replica(range_id).map(|replica| replica.status())
    }

    fn disk(&self) -> DiskState {
        self.store.own_disk().state()
    }

    fn sync_interval(&self) -> Duration {
        self.store.sync_interval().unwrap_or_default()
    }

    fn store_work(&self) -> StoreWork {
        self.store.work()
    }
}

impl ManagedReplicas for ReplicaManager {
    delegate! {
        to self.store {
            fn changed(&self) -> Arc<Notify>;
            fn set_lease_reads(&self, is_on: bool);
            fn set_piece_bytes(&self, bytes: u64);
            fn halted(&self) -> Vec<HaltedReplica>;
            fn change_replicas(&self, range_id: RangeId, epoch: Epoch, changes: Vec<(ReplicaChangeKind, Replica)>, leave_joint: bool);
            fn transfer_leader(&self, range_id: RangeId, epoch: Epoch, to: ReplicaId);
        }
    }

    fn bootstrap(&self, range: RangeDescriptor) -> BoxFuture<'_, Result<(), StoreError>> {
        self.store.bootstrap(range).boxed()
    }

    fn split(&self, command: SplitCommand) {
        self.splitter.start(command);
    }

    fn recover(&self, round: wire::RecoveryRound) -> BoxFuture<'_, wire::NodeSurvey> {
        self.recovery.execute(round).boxed()
    }

    fn merge(&self, command: MergeCommand) {
        self.merger.begin(command);
    }

    fn abort_merge(&self, left: RangeId, version: u64) {
        self.merger.abort(left, version);
    }

    fn record_measured_size(&self, range_id: RangeId, bytes: u64) {
        if let Some(handle) = self.store.replica(range_id) {
            handle.record_measured_size(bytes);
        }
    }

    fn damage(&self) -> DamageReport {
        self.damage.borrow().clone()
    }
}

/// Executes commands.
pub struct CommandHandler {
    pub replicas: Arc<dyn ManagedReplicas>,
    pub settings: watch::Sender<ClusterSettings>,
    pub keyspaces: Arc<KeyspaceTable>,
    pub indexes: Arc<Indexes>,
    pub write_guards: Arc<WriteGuards>,
    /// Called with the addresses of all nodes after every change.
    pub addresses: Box<dyn Fn(HashMap<NodeId, String>) + Send + Sync>,
}

impl CommandHandler {
    /// Executes a command. Returns a report that must be sent at once, if there is one.
    pub(super) async fn execute(&self, command: wire::NodeCommand) -> Option<Report> {
        let Some(command) = command.command else {
            tracing::error!(
                "ignored an unknown command of placement; install a newer RangeDB release on this node"
            );
            return None;
        };
        let result = match command {
            Command::BootstrapRange(command) => self.bootstrap(command).await,
            Command::ChangeReplicas(command) => self.change_replicas(command).map(|()| None),
            Command::TransferLeader(command) => self.transfer_leader(command).map(|()| None),
            Command::Config(config) => {
                metrics::COMMANDS.with_label_values(&["config"]).inc();
                self.indexes.define(config.indexes.into_iter().filter_map(index_of).collect());
                let lease_reads = config.settings.get("lease_reads");
                self.replicas.set_lease_reads(lease_reads.is_some_and(|value| value == "true"));
                let piece = config.settings.get("range_piece_size").and_then(|it| it.parse().ok());
                self.replicas.set_piece_bytes(piece.map_or(PIECE_BYTES, |Bytes(bytes)| bytes));
                self.settings.send_replace(Arc::new(config.settings));
                Ok(None)
            }
            Command::Nodes(nodes) => {
                metrics::COMMANDS.with_label_values(&["nodes"]).inc();
                let nodes = nodes.nodes.into_iter();
                (self.addresses)(nodes.map(|node| (NodeId(node.node_id), node.address)).collect());
                Ok(None)
            }
            Command::Recovery(round) => {
                Ok(Some(Report::Survey(self.replicas.recover(round).await)))
            }
            Command::SplitRange(command) => self.split(command).map(|()| None),
            Command::MergeRanges(command) => self.merge(command).map(|()| None),
            Command::AbortMerge(command) => {
                metrics::COMMANDS.with_label_values(&["abort_merge"]).inc();
                self.replicas.abort_merge(RangeId(command.left_range_id), command.left_version);
                Ok(None)
            }
            Command::Keyspaces(command) => self.update_keyspaces(command).map(|()| None),
            Command::WriteGuards(command) => Ok(Some(self.enforce(command))),
            // `Registered` is handled before the session starts, `Levels` by the heartbeat itself.
            Command::Registered(_) | Command::Levels(_) => Ok(None),
        };
        result.unwrap_or_else(|error: Malformed| {
            tracing::warn!(%error, "ignored a malformed command of placement");
            None
        })
    }

    fn enforce(&self, command: wire::WriteGuards) -> Report {
        let span = |start: &[u8], end: &[u8]| Span { start: start.to_vec(), end: end.to_vec() };
        let (mut targets, mut jobs, mut guards) = (Vec::new(), Vec::new(), Vec::new());
        for target in &command.targets {
            targets.push(JobTarget {
                job_id: target.job_id,
                span: Span::of_prefix(&target.prefix),
                began: Timestamp(target.began_version),
                opened: (target.opened_version != 0).then_some(Timestamp(target.opened_version)),
            });
        }
        for job in &command.jobs {
            jobs.push((job.job_id, job.parts.iter().map(|it| span(&it.start, &it.end)).collect()));
        }
        for guard in &command.guards {
            guards.push(WriteGuard {
                span: span(&guard.start, &guard.end),
                is_two_way: guard.two_way,
                link_id: (guard.link_id != 0).then_some(guard.link_id),
                name: guard.name.clone(),
            });
        }
        self.write_guards.replace_targets(targets);
        self.write_guards.replace_jobs(jobs);
        self.write_guards.replace(guards);
        Report::EnforcedWriteGuards(wire::EnforcedWriteGuards { revision: command.revision })
    }

    fn update_keyspaces(&self, command: wire::Keyspaces) -> Result<(), Malformed> {
        metrics::COMMANDS.with_label_values(&["keyspaces"]).inc();
        let (mut long_histories, mut shares) = (Vec::<Span>::new(), Vec::new());
        for share in &command.keyspaces {
            let long = share.keyspace.as_ref().filter(|it| it.history_ms > 0);
            long_histories.extend(long.map(|it| Span::of_prefix(&it.prefix)));
        }
        self.indexes.define_long_histories(&long_histories);
        for share in command.keyspaces {
            let keyspace = share.keyspace.ok_or(Malformed("share without a key space"))?;
            let eviction = match public::Eviction::try_from(keyspace.eviction) {
                Ok(public::Eviction::None) => Eviction::None,
                Ok(public::Eviction::Lru) => Eviction::Lru,
                Ok(public::Eviction::Ttl) => Eviction::Ttl,
                Err(_) => return Err(Malformed("unknown kind of eviction")),
            };
            let rule = KeyspaceRule {
                prefix: keyspace.prefix.to_vec(),
                bytes_max: keyspace.bytes_max,
                eviction,
                ttl_default_ms: keyspace.ttl_default_ms,
            };
            shares.push((rule, share.allowance));
        }
        self.keyspaces.update(command.round, shares);
        Ok(())
    }

    async fn bootstrap(&self, command: wire::BootstrapRange) -> Result<Option<Report>, Malformed> {
        metrics::COMMANDS.with_label_values(&["bootstrap"]).inc();
        let range = command.range.as_ref().ok_or(Malformed("bootstrap without a range"))?;
        let range = RangeDescriptor::try_from(range)?;
        let range_id = range.range_id;
        match self.replicas.bootstrap(range).await {
            Ok(()) => {
                let result = wire::BootstrapDone { range_id: range_id.get() };
                Ok(Some(Report::BootstrapDone(result)))
            }
            // Placement repeats the command after the next start.
            Err(StoreError::Stopping) => Ok(None),
            Err(error) => {
                tracing::warn!(%range_id, %error, "could not create the first range");
                Ok(None)
            }
        }
    }

    fn change_replicas(&self, command: wire::ChangeReplicas) -> Result<(), Malformed> {
        metrics::COMMANDS.with_label_values(&["change_replicas"]).inc();
        let epoch = command.epoch.ok_or(Malformed("change of replicas without an epoch"))?;
        let mut changes = Vec::new();
        for change in &command.changes {
            let kind = match Kind::try_from(change.kind) {
                Ok(Kind::AddLearner) => ReplicaChangeKind::AddLearner,
                Ok(Kind::Promote) => ReplicaChangeKind::Promote,
                Ok(Kind::Demote) => ReplicaChangeKind::Demote,
                Ok(Kind::Remove) => ReplicaChangeKind::Remove,
                Err(_) => return Err(Malformed("unknown change of a replica")),
            };
            let replica = change.replica.as_ref();
            let replica = replica.ok_or(Malformed("change without a replica"))?;
            changes.push((kind, Replica::try_from(replica)?));
        }
        let range_id = RangeId(command.range_id);
        self.replicas.change_replicas(range_id, epoch.into(), changes, command.leave_joint);
        Ok(())
    }

    fn merge(&self, command: wire::MergeRanges) -> Result<(), Malformed> {
        metrics::COMMANDS.with_label_values(&["merge"]).inc();
        let epoch = |epoch: Option<wire::Epoch>| {
            epoch.map(Epoch::from).ok_or(Malformed("merge without an epoch"))
        };
        self.replicas.merge(MergeCommand {
            left: RangeId(command.left_range_id),
            left_epoch: epoch(command.left_epoch)?,
            right: RangeId(command.right_range_id),
            right_epoch: epoch(command.right_epoch)?,
        });
        Ok(())
    }

    fn split(&self, command: wire::SplitRange) -> Result<(), Malformed> {
        metrics::COMMANDS.with_label_values(&["split"]).inc();
        let epoch = command.epoch.ok_or(Malformed("split without an epoch"))?;
        let at = match command.at {
            Some(wire::split_range::At::Key(key)) => {
                let mut keys = vec![key.to_vec()];
                for part in &command.more_parts {
                    keys.push(part.key.to_vec());
                }
                SplitAt::Keys(keys)
            }
            Some(wire::split_range::At::By(by)) => match wire::split_range::By::try_from(by) {
                Ok(wire::split_range::By::Size) => SplitAt::Size,
                Ok(wire::split_range::By::Load) => SplitAt::Load,
                Ok(wire::split_range::By::Pieces) => SplitAt::Pieces,
                Err(_) => return Err(Malformed("unknown kind of split")),
            },
            None => return Err(Malformed("split without a key")),
        };
        let replica_ids = |ids: &[u64]| ids.iter().map(|id| ReplicaId(*id)).collect::<Vec<_>>();
        let mut new_ids =
            vec![(RangeId(command.new_range_id), replica_ids(&command.new_replica_ids))];
        for part in &command.more_parts {
            new_ids.push((RangeId(part.new_range_id), replica_ids(&part.new_replica_ids)));
        }
        let (range_id, epoch) = (RangeId(command.range_id), epoch.into());
        self.replicas.split(SplitCommand { range_id, epoch, at, new_ids });
        Ok(())
    }

    fn transfer_leader(&self, command: wire::TransferLeader) -> Result<(), Malformed> {
        metrics::COMMANDS.with_label_values(&["transfer_leader"]).inc();
        let epoch = command.epoch.ok_or(Malformed("transfer without an epoch"))?;
        let (range_id, to) = (RangeId(command.range_id), ReplicaId(command.to_replica_id));
        self.replicas.transfer_leader(range_id, epoch.into(), to);
        Ok(())
    }
}

/// `None` if this release cannot build the index. Queries then scan.
fn index_of(index: public::Index) -> Option<Index> {
    let public::Index { name, prefix, fields, id } = index;
    // `Indexes` raises it to the active level.
    let level = rangedb_types::FeatureLevel::FLOOR;
    let index = Index::new(IndexDefinition { id, name, prefix: prefix.into(), fields, level });
    index.inspect_err(|error| tracing::warn!(id, %error, "ignored a secondary index")).ok()
}
