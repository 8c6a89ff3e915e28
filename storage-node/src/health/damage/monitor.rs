//! Collects all damage that the node detects, starts its repair, and describes it.
//!
//! Invariant: what the next start has to repair is durable before the restart is requested.

use super::checks::CheckScope;
use super::comparison::{CALL_LIMIT, Compared, Comparer};
use super::differences::Differences;
use super::journal::DamageJournal;
use super::majority::{Agreement, agreement};
use super::removal::{Blockers, Removals, affects, is_replaceable, merging_ranges};
use super::spans::{self, SPANS_MAX};
use super::{DamageReport, DamageTasks, unix_time};
use rangedb_engine::{DamagedFile, Durability, WriteBatch};
use rangedb_host::{SystemRandom, blocking, poll_pause};
use rangedb_multiraft::snapshot;
use rangedb_multiraft::store::ReplicaStatus;
use rangedb_multiraft::store::consistency_checks::ComputedChecksum;
use rangedb_mvcc::state::{DamageMark, RangeRecord as _};
use rangedb_proto::v1::DamageState::{self, Present, Repaired, Unrepairable};
use rangedb_types::{FeatureLevel, NodeId, Random as _, RangeId, ReplicaId, ReplicaRole, Span};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

type Sentences = Vec<(DamageState, String)>;

/// Pause between two checks. Without damage a check reads a few numbers in memory.
const INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two attempts to transfer leaderships, because writes wait during each.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);
/// How long a leader may take to begin the check of an outvoted slice, and the pause if it does not.
const CHECK_START_LIMIT: Duration = Duration::from_secs(2);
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
    comparer: Arc<Comparer>,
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
    removals: Removals,
    /// The time of the last transfers, and the engine's errors until then.
    transferred: Option<(Instant, u64)>,
    /// When the next outvoted slice is compared again.
    next_check_at: Instant,
    /// The keys in which replicas differed without a majority.
    undecided: Differences,
}

impl DamageMonitor {
    pub(super) fn new(node: DamageTasks, comparer: Arc<Comparer>) -> Self {
        let journal = DamageJournal::load(&node.folder);
        DETECTED.inc_by(journal.detected.saturating_sub(DETECTED.get()));
        let monitor = Self {
            node,
            comparer,
            report: watch::Sender::new(DamageReport::default()),
            stored: journal.clone(),
            // The start has marked their replicas.
            journal: DamageJournal { outvoted: Vec::new(), ..journal },
            counted: [0, 0, snapshot::damaged_count()],
            unlocated: None,
            has_damaged_page: false,
            removals: Removals::default(),
            transferred: None,
            next_check_at: Instant::now(),
            undecided: Differences::default(),
        };
        monitor.publish(Vec::new(), &monitor.node.engine.damage().files);
        monitor
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<DamageReport> {
        self.report.subscribe()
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
        let mut sentences = self.prepare_removals(&files);
        let differing = self.differing_replicas();
        self.describe_replicas(&differing, &mut sentences);
        UNREPAIRABLE.set(sentences.iter().any(|(state, _)| *state == Unrepairable).into());
        self.publish(sentences, &files);
        self.store_journal().await;
        let is_decided = |file: &DamagedFile| self.stored.files_to_remove.contains(&file.number);
        // The stored decision may be one that the start has refused, if the disk is too full to replace it.
        if self.journal == self.stored && files.iter().any(is_decided) {
            self.node.restart.cancel();
        }
        self.compare_again(&differing).await;
    }

    fn splits_damage_off(&self) -> bool {
        self.node.checks.levels.is_active(FeatureLevel::SIXTH)
    }

    /// Replaces the report. Its spans follow from what is on disk, so they are the same after a restart.
    fn publish(&self, sentences: Sentences, files: &[DamagedFile]) {
        let (store, mut spans) = (&self.node.store, Vec::new());
        if self.splits_damage_off() {
            spans.extend(files.iter().filter_map(spans::of_file).take(SPANS_MAX));
            for slice in self.journal.outvoted_slices.spans() {
                spans.push(spans::with_split_keys(slice.clone()));
            }
            let mut marked = self.journal.outvoted.clone();
            for range_id in store.damaged().range_ids() {
                marked.extend(store.replica(range_id).map(|it| it.descriptor().span.clone()));
            }
            spans.extend(spans::covering(marked));
        }
        let are_new = self.report.borrow().spans != spans;
        self.report.send_replace(DamageReport { sentences, spans });
        if are_new {
            // Sends a heartbeat at once.
            store.changed().notify_waiters();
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

    /// Moves the leaderships away from damaged files, and decides to remove those whose spans are split off and have been
    /// led by other nodes. Returns a sentence for each file.
    fn prepare_removals(&mut self, files: &[DamagedFile]) -> Sentences {
        (self.journal.files_to_remove, self.journal.other_leaders) = (Vec::new(), None);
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
        self.removals.observe(files, &replicas);
        let halted = self.node.store.halted();
        for file in files {
            let blockers = self.removals.blockers(file, &replicas, |range_id| {
                self.splits_damage_off()
                    && !self.node.store.damaged().contains(range_id)
                    && halted.iter().all(|it| it.range_id != range_id)
            });
            let affected = replicas.iter().filter(|it| affects(file, &it.descriptor.span));
            for replica in affected.filter(|it| may_transfer && it.is_leader) {
                if has_new_errors || blockers.unled.contains(&replica.descriptor.range_id) {
                    self.transfer_leadership(replica);
                }
            }
            if blockers == Blockers::default() && is_replaceable(file) {
                self.journal.files_to_remove.push(file.number);
            }
            report.push(describe_file(file, &blockers));
        }
        if !self.journal.files_to_remove.is_empty() && self.splits_damage_off() {
            self.journal.other_leaders = Some(self.removals.other_leaders.clone());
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
        let (range_id, span) = (own.range.range_id, &own.span);
        let agreement = agreement(own.result.checksum, &voters);
        if agreement == Agreement::Unknown {
            return;
        }
        let is_known = self.journal.outvoted_slices.overlaps(span);
        self.undecided.remove(span);
        if agreement == Agreement::Undecided {
            self.undecided.add(span.clone());
            self.record(1, format!("the replicas of range {range_id} differed without a majority"));
        } else if agreement == Agreement::Outvoted {
            let what = format!("its replica of range {range_id} differed from the majority");
            self.record(u64::from(!is_known), what);
            if !self.decides_whole_replicas(&own) {
                self.journal.outvoted_slices.add(span.clone());
                return;
            }
        }
        if is_known {
            self.journal.outvoted_slices.remove(span);
            self.next_check_at = Instant::now();
        }
        if agreement == Agreement::Outvoted {
            self.mark_outvoted(&own).await;
        }
    }

    /// False if a mark would cover keys that were not compared, of which this node may have the last correct copy.
    fn decides_whole_replicas(&self, own: &ComputedChecksum) -> bool {
        let replicas = self.node.store.statuses();
        let merging = merging_ranges(&replicas);
        let ranges = replicas.iter().map(|replica| &replica.descriptor);
        let is_apart = ranges
            .filter(|range| range.span.overlaps(&own.span))
            .all(|range| own.span.covers(&range.span) && !merging.contains(&range.range_id));
        own.span == own.range.span && (is_apart || !self.splits_damage_off())
    }

    async fn mark_outvoted(&mut self, own: &ComputedChecksum) {
        let (range_id, replica_id) = (own.range.range_id, own.replica_id);
        // The range may have split since the check, or do so before the node stops.
        self.journal.outvoted.push(own.span.clone());
        self.store_journal().await;
        let (engine, mut batch) = (Arc::clone(&self.node.engine), WriteBatch::new());
        DamageMark { replica_id }.put(&mut batch, range_id);
        match blocking(move || engine.write(&batch, Durability::Synced)).catch_panic().await {
            Ok(Ok(())) => self.node.restart.cancel(),
            // The store detects a failed engine at its next write.
            failure => tracing::error!(%range_id, ?failure, "could not mark a damaged replica"),
        }
    }

    /// The unmarked replicas with keys that have differed. Forgets the differences in other keys.
    fn differing_replicas(&mut self) -> Vec<ReplicaStatus> {
        let (store, outvoted) = (&self.node.store, &mut self.journal.outvoted_slices);
        if outvoted.is_empty() && self.undecided.is_empty() {
            return Vec::new();
        }
        let mut replicas = store.statuses();
        replicas.retain(|replica| {
            let range = &replica.descriptor;
            (outvoted.overlaps(&range.span) || self.undecided.overlaps(&range.span))
                && !store.damaged().contains(range.range_id)
        });
        let spans: Vec<&Span> = replicas.iter().map(|replica| &replica.descriptor.span).collect();
        outvoted.retain_within(&spans);
        self.undecided.retain_within(&spans);
        replicas
    }

    /// Starts the check of one range that an outvoted slice has become. Its result decides about the replica.
    async fn compare_again(&mut self, differing: &[ReplicaStatus]) {
        if Instant::now() < self.next_check_at {
            return;
        }
        let Some((range_id, leader)) = self.choose_split_off(differing) else { return };
        let (node, comparer) = (&self.node, &self.comparer);
        let check_id = SystemRandom.next_u64().max(1);
        let start = async {
            if leader != node.identity.node_id {
                return comparer.request_check(leader, range_id, check_id).await;
            }
            let Some(replica) = node.store.replica(range_id) else { return false };
            node.checks.start(&replica, check_id, CheckScope::WholeRange).await.is_ok()
        };
        let has_begun = timeout(CHECK_START_LIMIT, start).await.unwrap_or(false);
        self.next_check_at =
            Instant::now() + if has_begun { CALL_LIMIT } else { CHECK_START_LIMIT };
    }

    /// A range inside an outvoted slice, and its leader. It is random, so that one without a majority holds up no other.
    fn choose_split_off(&self, differing: &[ReplicaStatus]) -> Option<(RangeId, NodeId)> {
        let slices = &self.journal.outvoted_slices;
        let due = differing.iter().filter(|replica| slices.is_split_off(&replica.descriptor.span));
        due.filter_map(|replica| Some((replica.descriptor.range_id, replica.leader?.node_id)))
            .min_by_key(|_| SystemRandom.next_u64())
    }

    /// Adds the sentences that are not about single files.
    fn describe_replicas(&self, differing: &[ReplicaStatus], report: &mut Sentences) {
        let store = &self.node.store;
        let named = |differences: &Differences| {
            let ranges = differing.iter().map(|replica| &replica.descriptor);
            let ranges = ranges.filter(|range| differences.overlaps(&range.span));
            let ids: Vec<_> = ranges.map(|range| range.range_id).collect();
            (!ids.is_empty()).then(|| name_ranges(&ids))
        };
        if let Some(ranges) = named(&self.undecided) {
            report.push((Present, format!(
                "the replicas of {ranges} differ and no majority agrees, so none is replaced; start all their nodes \
                 and run `rangedb-cli admin ranges verify`; if they still differ, restore the keys from a backup"
            )));
        }
        if let Some(ranges) = named(&self.journal.outvoted_slices) {
            report.push((Present, format!(
                "some keys of {ranges} differ from the majority; they are replaced when they are split off and \
                 compared again, {SPLIT_NEEDS}"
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

const SPLIT_NEEDS: &str = "which needs placement and most replicas";

fn describe_file(file: &DamagedFile, blockers: &Blockers) -> (DamageState, String) {
    let Blockers { unsplit, unled } = blockers;
    let next = if !is_replaceable(file) {
        format!("it holds the node's own state and cannot be repaired; {REPLACE_NODE}")
    } else if !unsplit.is_empty() {
        let ranges = name_ranges(unsplit);
        format!("it is replaced when its keys are split off from {ranges}, {SPLIT_NEEDS}")
    } else if unled.is_empty() {
        "the node restarts to replace it".to_owned()
    } else {
        format!(
            "it is replaced when another node leads {}; if there is no other replica, reads of the damaged keys \
             fail: restore a backup",
            name_ranges(unled)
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
