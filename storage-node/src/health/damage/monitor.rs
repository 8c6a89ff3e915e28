//! Collects all damage that the node detects, starts its repair, and describes it.
//!
//! Invariant: what the next start has to repair is durable before the restart is requested, so every restart makes
//! progress.

use super::comparison::Compared;
use super::files::{affects, has_other_voter, is_replaceable};
use super::journal::DamageJournal;
use super::majority::Agreement;
use super::passes::Passes;
use super::{DamageReport, DamageTasks, unix_time};
use rangedb_engine::{DamagedFile, Durability, WriteBatch};
use rangedb_host::{SystemRandom, blocking, poll_pause};
use rangedb_multiraft::snapshot;
use rangedb_multiraft::store::ReplicaStatus;
use rangedb_mvcc::state::{DamageMark, RangeRecord as _};
use rangedb_proto::v1::DamageState::{self, Present, Repaired, Unrepairable};
use rangedb_types::{Random as _, RangeId, ReplicaId, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Pause between two checks. Without damage a check reads a few numbers in memory.
const INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two attempts to transfer leaderships, because writes wait during each.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);
/// For how long repaired damage is reported.
const REPORT_TIME: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of files in a report, and of ranges in a sentence.
const NAMED_MAX: usize = 10;

rangedb_types::metrics! {
    static DETECTED: IntCounter("rangedb_node_damage_detected_total"),
        "Wrong checksums in files of this node, and replicas that differed from others; kept across restarts";
    static UNREPAIRABLE: IntGauge("rangedb_node_damage_unrepairable"),
        "1 while this node has damage that it cannot repair, and must be replaced";
}

pub(super) struct DamageMonitor {
    node: DamageTasks,
    report: watch::Sender<DamageReport>,
    journal: DamageJournal,
    /// The journal as it is on disk.
    stored: DamageJournal,
    /// The errors of the engine, of the Raft log and of snapshots that are in the journal.
    counted: [u64; 3],
    /// Damage of the engine that is in none of the files that it lists as damaged.
    unlocated: Option<String>,
    /// A page of a B+tree is damaged.
    has_damaged_page: bool,
    /// For each damaged file, the ranges that another node has led since it was found.
    led_elsewhere: BTreeSet<(u64, RangeId)>,
    /// The time of the last transfers, and the engine's errors until then.
    transferred: Option<(Instant, u64)>,
    passes: Passes,
    /// Replicas with a difference that no complete pass has decided.
    undecided: BTreeMap<RangeId, ReplicaId>,
}

impl DamageMonitor {
    pub(super) fn new(node: DamageTasks, report: watch::Sender<DamageReport>) -> Self {
        let journal = DamageJournal::load(&node.folder);
        DETECTED.inc_by(journal.detected.saturating_sub(DETECTED.get()));
        Self {
            node,
            report,
            stored: journal.clone(),
            // The start has marked their replicas.
            journal: DamageJournal { outvoted: Vec::new(), ..journal },
            counted: [0, 0, snapshot::damaged_count()],
            unlocated: None,
            has_damaged_page: false,
            led_elsewhere: BTreeSet::new(),
            transferred: None,
            passes: Passes::default(),
            undecided: BTreeMap::new(),
        }
    }

    pub(super) async fn run(
        mut self,
        mut compared: mpsc::Receiver<Compared>,
        stop: CancellationToken,
    ) {
        while !stop.is_cancelled() {
            self.check().await;
            tokio::select! {
                () = stop.cancelled() => {}
                () = poll_pause(INTERVAL) => {}
                Some(compared) = compared.recv() => self.handle_comparison(compared).await,
            }
        }
        // An error that stops the node counts too.
        self.count_errors();
        self.store_journal().await;
    }

    async fn check(&mut self) {
        let files = self.count_errors();
        self.avoid_damaged_pages();
        let mut report = self.prepare_removals(&files);
        self.describe_replicas(&mut report);
        UNREPAIRABLE.set(report.iter().any(|(state, _)| *state == Unrepairable).into());
        self.report.send_replace(report);
        self.store_journal().await;
        if files.iter().any(|file| self.stored.files_to_remove.contains(&file.number)) {
            self.node.restart.cancel();
        }
    }

    /// Records new errors, and returns the damaged table files.
    fn count_errors(&mut self) -> Vec<DamagedFile> {
        let engine = self.node.engine.damage();
        let totals = [engine.errors, self.node.log.checksum_errors(), snapshot::damaged_count()];
        let before = std::mem::replace(&mut self.counted, totals);
        let [tables, entries, snapshots] = std::array::from_fn(|at| totals[at] - before[at]);
        if entries > 0 {
            self.record(entries, "an entry of the Raft log had a wrong checksum".to_owned());
        }
        if snapshots > 0 {
            self.record(snapshots, "the file of a snapshot had a wrong checksum".to_owned());
        }
        if tables > 0 {
            let file = engine.files.iter().find(|file| engine.last_error.contains(&file.name()));
            let what = match file {
                Some(file) => format!("table file {} had a wrong checksum", file.name()),
                None => format!("the engine reported `{}`", engine.last_error),
            };
            self.unlocated = file.is_none().then(|| what.clone());
            self.record(tables, what);
        }
        if let Some(detail) = engine.unrepairable {
            (self.unlocated, self.has_damaged_page) = (Some(detail), true);
        }
        engine.files
    }

    fn record(&mut self, count: u64, what: String) {
        if what != self.journal.last || self.time_since_detection() >= REPORT_TIME {
            tracing::error!(
                what,
                "damaged data was detected; see `rangedb-cli admin cluster status`"
            );
        }
        DETECTED.inc_by(count);
        self.journal.detected += count;
        (self.journal.last, self.journal.last_at_seconds) = (what, unix_time().as_secs());
    }

    fn time_since_detection(&self) -> Duration {
        unix_time().saturating_sub(Duration::from_secs(self.journal.last_at_seconds))
    }

    async fn store_journal(&mut self) {
        if self.journal == self.stored {
            return;
        }
        let (journal, folder) = (self.journal.clone(), self.node.folder.clone());
        match blocking(move || journal.store(&folder)).catch_panic().await {
            Ok(Ok(())) => self.stored = self.journal.clone(),
            // The next check tries again. The disk monitor reports a full disk.
            failure => tracing::debug!(?failure, "could not store the journal of damage"),
        }
    }

    /// Moves all leaderships away, because the keys of a damaged page are not known. Placement returns them, and they
    /// leave again when reads fail.
    fn avoid_damaged_pages(&mut self) {
        let errors = self.counted[0];
        let is_due =
            |(at, before): (Instant, u64)| errors > before && at.elapsed() >= TRANSFER_INTERVAL;
        if self.has_damaged_page && self.transferred.is_none_or(is_due) {
            self.transferred = Some((Instant::now(), errors));
            for replica in &self.node.store.statuses() {
                self.transfer_leadership(replica);
            }
        }
    }

    /// Moves the leaderships away from damaged files, and decides to remove those whose ranges have all been led by
    /// other nodes. Returns a sentence for each file.
    fn prepare_removals(&mut self, files: &[DamagedFile]) -> DamageReport {
        self.journal.files_to_remove.clear();
        if files.is_empty() {
            return Vec::new();
        }
        let errors = self.counted[0];
        let may_transfer = self.transferred.is_none_or(|(at, _)| at.elapsed() >= TRANSFER_INTERVAL);
        // While a file stays, placement returns leaderships to this node. They leave again only if reads fail.
        let has_new_errors = self.transferred.is_none_or(|(_, before)| errors > before);
        if may_transfer {
            self.transferred = Some((Instant::now(), errors));
        }
        let (replicas, mut report) = (self.node.store.statuses(), Vec::new());
        for file in files {
            let mut waiting = Vec::new();
            for replica in replicas.iter().filter(|it| affects(file, &it.descriptor.span)) {
                let range_id = replica.descriptor.range_id;
                if replica.leader.is_some_and(|leader| leader.replica_id != replica.replica_id) {
                    self.led_elsewhere.insert((file.number, range_id));
                }
                let is_waiting = !self.led_elsewhere.contains(&(file.number, range_id))
                    || !has_other_voter(&replica.descriptor, replica.replica_id);
                waiting.extend(is_waiting.then_some(range_id));
                if may_transfer && (is_waiting || has_new_errors) {
                    self.transfer_leadership(replica);
                }
            }
            if waiting.is_empty() && is_replaceable(file) {
                self.journal.files_to_remove.push(file.number);
            }
            report.push(describe_file(file, &waiting));
        }
        report.truncate(NAMED_MAX);
        report
    }

    /// Does nothing unless the replica leads. The target is random, because a damaged follower does not take over.
    fn transfer_leadership(&self, replica: &ReplicaStatus) {
        let range = &replica.descriptor;
        let voters = range.replicas.iter().filter(|it| it.role != ReplicaRole::Learner);
        let may_lead =
            |id: &ReplicaId| replica.caught_up.contains(id) && !replica.down.contains(id);
        let targets = voters.map(|voter| voter.replica_id).filter(may_lead);
        if let Some(to) = targets.min_by_key(|_| SystemRandom.next_u64()) {
            self.node.store.transfer_leader(range.range_id, range.epoch, to);
        }
    }

    async fn handle_comparison(&mut self, (own, voters): Compared) {
        let (range_id, replica_id) = (own.range.range_id, own.replica_id);
        match self.passes.add(&own, &voters) {
            Agreement::Unknown => {}
            Agreement::Confirmed => {
                self.undecided.remove(&range_id);
            }
            Agreement::Undecided => {
                self.undecided.insert(range_id, replica_id);
                let what = format!("the replicas of range {range_id} differed without a majority");
                self.record(1, what);
            }
            Agreement::Outvoted => {
                self.undecided.remove(&range_id);
                let what = format!("its replica of range {range_id} differed from the majority");
                self.record(1, what);
                // The range may have split or merged since the check, or do so before the node stops.
                self.journal.outvoted.push(own.range.span.clone());
                self.store_journal().await;
                let (engine, mut batch) = (Arc::clone(&self.node.engine), WriteBatch::new());
                DamageMark { replica_id }.put(&mut batch, range_id);
                match blocking(move || engine.write(&batch, Durability::Synced)).catch_panic().await
                {
                    Ok(Ok(())) => self.node.restart.cancel(),
                    // The store detects a failed engine at its next write.
                    failure => {
                        tracing::error!(%range_id, ?failure, "could not mark a damaged replica")
                    }
                }
            }
        }
    }

    /// Adds the sentences that are not about single files.
    fn describe_replicas(&mut self, report: &mut DamageReport) {
        let store = &self.node.store;
        let exists = |range_id: RangeId, replica_id: ReplicaId| {
            store.replica(range_id).is_some_and(|replica| replica.replica_id() == replica_id)
        };
        self.passes.retain(exists);
        self.undecided.retain(|range_id, replica_id| exists(*range_id, *replica_id));
        if !self.undecided.is_empty() {
            let ranges = name_ranges(&self.undecided.keys().copied().collect::<Vec<_>>());
            report.push((Present, format!(
                "the replicas of {ranges} differ and no majority agrees, so none is replaced; start all their nodes \
                 and run `rangedb-cli admin ranges verify`; if they still differ, restore the keys from a backup"
            )));
        }
        let (last, damaged) = (&self.journal.last, store.damaged().range_ids());
        if !damaged.is_empty() {
            let ranges = name_ranges(&damaged);
            report.push((Present, format!(
                "its data of {ranges} is damaged ({last}), is not served, and is being replaced by snapshots; keep \
                 the other nodes running"
            )));
        }
        if let Some(what) = &self.unlocated {
            report.push((
                Unrepairable,
                format!("its engine has damage that cannot be repaired ({what}); {REPLACE_NODE}"),
            ));
        }
        let age = self.time_since_detection();
        if report.is_empty() && self.node.restart.is_cancelled() {
            report.push((Present, format!("{last}; the node restarts to repair it")));
        } else if report.is_empty() && self.journal.detected > 0 && age < REPORT_TIME {
            let minutes = age.as_secs() / 60;
            report.push((
                Repaired,
                format!("repaired: {last} {minutes} min ago; check the node's disk and memory"),
            ));
        }
    }
}

const REPLACE_NODE: &str = "add a node with an empty data folder, then drain and remove this one (for a server: `admin servers remove`)";

/// `waiting`: the ranges of the file that no other node has led yet.
fn describe_file(file: &DamagedFile, waiting: &[RangeId]) -> (DamageState, String) {
    let next = if !is_replaceable(file) {
        format!("it holds the node's own state and cannot be repaired; {REPLACE_NODE}")
    } else if waiting.is_empty() {
        "the node restarts to replace it".to_owned()
    } else {
        format!(
            "it is replaced when another node leads {}; if there is no other replica, reads of the damaged keys \
             fail: restore a backup",
            name_ranges(waiting)
        )
    };
    let state = if is_replaceable(file) { Present } else { Unrepairable };
    (state, format!("table file {} is damaged; {next}", file.name()))
}

fn name_ranges(ids: &[RangeId]) -> String {
    let named: Vec<_> = ids.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match (ids.len(), named.join(", ")) {
        (1, named) => format!("range {named}"),
        (..=NAMED_MAX, named) => format!("ranges {named}"),
        (count, named) => format!("ranges {named} and {} more", count - NAMED_MAX),
    }
}
