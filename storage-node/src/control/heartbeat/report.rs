//! Builds heartbeats: the first ones of a session report everything, later ones only changes. Of the idle ranges, each
//! heartbeat visits a fixed number.

use super::measure::{Measurements, RangeToMeasure};
use super::metrics;
use crate::execution::keyspaces::KeyspaceTable;
use prost::Message as _;
use rangedb_index::IndexProgress;
use rangedb_multiraft::store::{HaltedReplica, ReplicaStatus, StoreWork};
use rangedb_proto::internal::v1::{self as wire, Heartbeat, PendingMerge, RangeReport};
use rangedb_types::{DiskState, RangeId, ReplicaId, Span};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// Each heartbeat visits so many ranges in turn, in case a change was missed.
const UNCHANGED_PER_HEARTBEAT: usize = 8;
/// A heartbeat takes no further range once its reports have this size. Placement applies it under one lock.
const REPORTS_BYTES_MAX: usize = 256 << 10;

/// The state of this node's replicas.
pub trait ReplicaStatuses {
    fn replicas_count(&self) -> usize;
    /// At most `count_max` ranges, in the order of their ids from `first` on.
    fn range_ids_from(&self, first: RangeId, count_max: usize) -> Vec<RangeId>;
    /// The ranges that may have changed or been removed since the last call.
    fn take_changed_ranges(&self) -> Vec<RangeId>;
    /// The ranges that had requests lately. A read does not change its replica.
    fn used_ranges(&self) -> Vec<RangeId>;
    fn status(&self, range_id: RangeId) -> Option<ReplicaStatus>;
    /// The state of the node's disk.
    fn disk(&self) -> DiskState {
        DiskState::Normal
    }
    /// How long acknowledged writes may stay unsynced; zero if not at all.
    fn sync_interval(&self) -> Duration {
        Duration::ZERO
    }
    fn store_work(&self) -> StoreWork {
        StoreWork::default()
    }
    /// The number of replicas that do not vote after a power failure.
    fn rejoining_count(&self) -> u64 {
        0
    }
}

/// What was reported in this session, and what may have to be reported next.
#[derive(Default)]
pub(super) struct HeartbeatBuilder {
    reported: HashMap<RangeId, RangeReport>,
    /// Ranges to visit for the next heartbeat.
    to_visit: BTreeSet<RangeId>,
    /// Ranges of unknown size.
    to_measure: BTreeSet<RangeId>,
    /// Where the visits of unchanged ranges continue; `None` before the first heartbeat, which begins to visit all.
    next_unchanged: Option<RangeId>,
}

impl HeartbeatBuilder {
    /// Builds the next heartbeat. Its content counts as reported.
    pub(super) fn build(
        &mut self,
        replicas: &(impl ReplicaStatuses + ?Sized),
        measured: &Measurements,
    ) -> Heartbeat {
        self.to_visit.extend(replicas.take_changed_ranges());
        self.add_unchanged(replicas);
        let (mut ranges, mut lost, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < REPORTS_BYTES_MAX
            && let Some(range_id) = self.to_visit.pop_first()
        {
            let status = replicas.status(range_id);
            if status.as_ref().is_some_and(|status| status.size_bytes.is_none()) {
                self.to_measure.insert(range_id);
            }
            let Some(status) = status.filter(|status| status.is_leader) else {
                lost.extend(self.reported.remove(&range_id).map(|_| range_id.get()));
                continue;
            };
            let report = report(&status, measured);
            // Compared with the last report, so that many small changes add up.
            if self.reported.get(&range_id).is_none_or(|known| must_report(known, &report)) {
                bytes += report.encoded_len();
                ranges.push(report.clone());
                self.reported.insert(range_id, report);
            }
        }
        let count = replicas.replicas_count();
        metrics::REPLICAS.set(i64::try_from(count).unwrap_or(i64::MAX));
        metrics::LEADERS.set(i64::try_from(self.reported.len()).unwrap_or(i64::MAX));
        Heartbeat {
            capacity_bytes: measured.capacity_bytes,
            available_bytes: measured.available_bytes,
            used_bytes: measured.used_bytes,
            replicas: count as u64,
            leaders: self.reported.len() as u64,
            ranges,
            lost_leaderships: lost,
            disk_sync_micros: micros(measured.disk_sync),
            disk: wire::DiskState::from(replicas.disk()).into(),
            sync_interval_ms: micros(replicas.sync_interval()).div_ceil(1_000),
            rejoining_replicas: replicas.rejoining_count(),
            load: measured.load,
            ..Heartbeat::default()
        }
    }

    /// True if the last heartbeat had no room for all ranges.
    pub(super) fn has_more(&self) -> bool {
        !self.to_visit.is_empty()
    }

    fn add_unchanged(&mut self, replicas: &(impl ReplicaStatuses + ?Sized)) {
        let (first, count) = match self.next_unchanged {
            Some(first) => (first, UNCHANGED_PER_HEARTBEAT),
            None => (RangeId(0), usize::MAX),
        };
        let range_ids = replicas.range_ids_from(first, count);
        let last = range_ids.last().filter(|_| range_ids.len() == count);
        self.next_unchanged = Some(RangeId(last.map_or(0, |last| last.get() + 1)));
        self.to_visit.extend(range_ids);
    }

    /// Marks the ranges whose load was or is now above zero, so that the next heartbeat reports it.
    pub(super) fn mark_loaded_ranges(&mut self, before: &Measurements, now: &Measurements) {
        self.to_visit.extend(before.rates.keys().chain(now.rates.keys()));
    }

    /// The ranges to measure now: led ranges that were used lately or had load in the last measurement, and all ranges
    /// of unknown size.
    pub(super) fn ranges_to_measure(
        &mut self,
        replicas: &(impl ReplicaStatuses + ?Sized),
        before: &Measurements,
    ) -> Vec<RangeToMeasure> {
        let mut to_measure = std::mem::take(&mut self.to_measure);
        to_measure.extend(replicas.used_ranges());
        to_measure.extend(before.rates.keys());
        let mut ranges = Vec::new();
        for range_id in to_measure {
            // Followers are measured while their size is unknown, before much of what is counted at apply is in files.
            let wanted = |status: &ReplicaStatus| status.is_leader || status.size_bytes.is_none();
            let Some(status) = replicas.status(range_id).filter(wanted) else { continue };
            let span = status.descriptor.span.clone();
            let (version, is_size_known) =
                (status.descriptor.epoch.version, status.size_bytes.is_some());
            ranges.push(RangeToMeasure { range_id, span, version, is_size_known });
        }
        ranges
    }
}

pub(super) fn halted(replica: HaltedReplica) -> wire::HaltedReplica {
    wire::HaltedReplica {
        range_id: replica.range_id.get(),
        replica_id: replica.replica_id.get(),
        reason: replica.why,
    }
}

pub(super) fn damaged_span(span: Span) -> wire::DamagedSpan {
    wire::DamagedSpan { start: span.start.into(), end: span.end.into() }
}

/// The measured use of all key spaces with a byte limit.
pub(super) fn keyspaces(table: &KeyspaceTable) -> Vec<wire::KeyspaceUse> {
    table.all().iter().filter(|it| it.rule.bytes_max > 0).filter_map(|it| it.report()).collect()
}

pub(super) fn index(progress: &IndexProgress) -> wire::IndexProgress {
    let IndexProgress { index_id, replicas, ready_replicas, entries, needs_space } = *progress;
    let problem = if needs_space { "its disk has too little free space for the index" } else { "" };
    wire::IndexProgress { index_id, replicas, ready_replicas, entries, problem: problem.to_owned() }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn report(status: &ReplicaStatus, measured: &Measurements) -> RangeReport {
    let ids = |ids: &[ReplicaId]| ids.iter().map(|id| id.get()).collect();
    let range_id = status.descriptor.range_id;
    let rates = measured.rates.get(&range_id).copied().unwrap_or_default();
    let load = measured.range_loads.get(&range_id).cloned().map(|(version, mut load)| {
        if version != status.descriptor.epoch.version {
            load.split_keys.clear();
        }
        load
    });
    RangeReport {
        range: Some((&*status.descriptor).into()),
        term: status.term,
        size_bytes: status.size_bytes,
        caught_up_replica_ids: ids(&status.caught_up),
        down_replica_ids: ids(&status.down),
        applied_index: status.applied_index,
        reads_per_second: rates.reads,
        writes_per_second: rates.writes,
        bytes_written_per_second: rates.bytes_written,
        load_splittable: rates.splittable_at == Some(status.descriptor.epoch.version),
        load,
        is_recently_written: status.is_recently_written,
        needs_snapshot: status.needs_snapshot,
        merging: status.frozen.map(|freeze| PendingMerge {
            left_range_id: freeze.merge_id.left_range_id.get(),
            left_version: freeze.merge_id.left_version,
        }),
    }
}

/// Whether the range must be reported again. The applied index alone is never reported; sizes and rates only after a
/// change of more than a tenth and a small constant, or when the range becomes idle, used or written. While a snapshot
/// is needed, every change of the size counts, because placement must cut the range if its leader finds it large.
fn must_report(reported: &RangeReport, now: &RangeReport) -> bool {
    let has_changed =
        |reported: u64, now: u64, min: u64| reported.abs_diff(now) > reported.max(now) / 10 + min;
    let is_idle = |it: &RangeReport| it.reads_per_second == 0 && it.writes_per_second == 0;
    let is_written = |it: &RangeReport| it.load.is_some() && it.bytes_written_per_second > 0;
    let comparable = RangeReport {
        applied_index: now.applied_index,
        size_bytes: now.size_bytes,
        reads_per_second: now.reads_per_second,
        writes_per_second: now.writes_per_second,
        bytes_written_per_second: now.bytes_written_per_second,
        load: now.load.clone(),
        ..reported.clone()
    };
    let none = wire::RangeLoad::default();
    let [old, new] = [reported, now].map(|it| it.load.as_ref().unwrap_or(&none));
    comparable != *now
        || reported.load.is_some() != now.load.is_some()
        || old.split_keys != new.split_keys
        || has_changed(old.leader_micros, new.leader_micros, 1_000)
        || has_changed(old.follower_micros, new.follower_micros, 1_000)
        || has_changed(old.spanning_permille.into(), new.spanning_permille.into(), 100)
        || is_idle(reported) != is_idle(now)
        || is_written(reported) != is_written(now)
        || reported.size_bytes.is_some() != now.size_bytes.is_some()
        || (now.needs_snapshot && reported.size_bytes != now.size_bytes)
        || has_changed(reported.size_bytes.unwrap_or(0), now.size_bytes.unwrap_or(0), 64 << 10)
        || has_changed(reported.reads_per_second, now.reads_per_second, 10)
        || has_changed(reported.writes_per_second, now.writes_per_second, 10)
        || has_changed(reported.bytes_written_per_second, now.bytes_written_per_second, 64 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::heartbeat::measure::Rates;
    use rangedb_types::{Epoch, RangeDescriptor};
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;
    use std::sync::Arc;

    fn status(range_id: u64, is_leader: bool, applied_index: u64) -> ReplicaStatus {
        let descriptor = RangeDescriptor {
            range_id: RangeId(range_id),
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: Vec::new(),
        };
        ReplicaStatus {
            descriptor: Arc::new(descriptor),
            replica_id: ReplicaId(range_id),
            leader: None,
            is_leader,
            term: 6,
            applied_index,
            last_index: applied_index,
            caught_up: Vec::new(),
            down: Vec::new(),
            needs_snapshot: false,
            size_bytes: Some(0),
            is_recently_written: false,
            frozen: None,
            min_match_index: 0,
        }
    }

    fn reported(heartbeat: &Heartbeat) -> Vec<u64> {
        let id = |report: &RangeReport| report.range.as_ref().map_or(0, |range| range.range_id);
        heartbeat.ranges.iter().map(id).collect()
    }

    /// Replicas that report their changes.
    #[derive(Default)]
    struct FakeReplicas {
        statuses: RefCell<BTreeMap<RangeId, ReplicaStatus>>,
        changed: RefCell<Vec<RangeId>>,
        used: RefCell<Vec<RangeId>>,
        visits: Cell<usize>,
    }

    impl FakeReplicas {
        fn set(&self, status: ReplicaStatus) {
            let range_id = status.descriptor.range_id;
            self.statuses.borrow_mut().insert(range_id, status);
            self.changed.borrow_mut().push(range_id);
        }

        fn remove(&self, range_id: RangeId) {
            self.statuses.borrow_mut().remove(&range_id);
            self.changed.borrow_mut().push(range_id);
        }
    }

    impl ReplicaStatuses for FakeReplicas {
        fn replicas_count(&self) -> usize {
            self.statuses.borrow().len()
        }

        fn range_ids_from(&self, first: RangeId, count_max: usize) -> Vec<RangeId> {
            self.statuses.borrow().range(first..).map(|(id, _)| *id).take(count_max).collect()
        }

        fn take_changed_ranges(&self) -> Vec<RangeId> {
            self.changed.take()
        }

        fn used_ranges(&self) -> Vec<RangeId> {
            self.used.take()
        }

        fn status(&self, range_id: RangeId) -> Option<ReplicaStatus> {
            self.visits.set(self.visits.get() + 1);
            self.statuses.borrow().get(&range_id).cloned()
        }
    }

    #[test]
    fn only_changes_are_reported_after_the_first_heartbeat() {
        let (mut builder, measured) = (HeartbeatBuilder::default(), Measurements::default());
        let replicas = FakeReplicas::default();
        let all = [status(1, true, 5), status(2, true, 5), status(3, false, 5)];
        replicas
            .statuses
            .borrow_mut()
            .extend(all.map(|status| (status.descriptor.range_id, status)));
        let first = builder.build(&replicas, &measured);
        assert_eq!((reported(&first), first.replicas, first.leaders), (vec![1, 2], 3, 2));
        replicas.set(status(1, true, 99));
        let same = builder.build(&replicas, &measured);
        assert!(reported(&same).is_empty() && same.lost_leaderships.is_empty());
        replicas.set(ReplicaStatus { size_bytes: Some(100_000), ..status(2, true, 5) });
        let mut caught_up = status(1, true, 99);
        caught_up.caught_up.push(ReplicaId(8));
        replicas.set(caught_up);
        assert_eq!(reported(&builder.build(&replicas, &measured)), [1, 2]);
        replicas.set(status(2, false, 5));
        let lost = builder.build(&replicas, &measured);
        assert_eq!((reported(&lost), lost.lost_leaderships), (vec![], vec![2]));
        replicas.remove(RangeId(1));
        let gone = builder.build(&replicas, &measured);
        assert_eq!((gone.replicas, gone.lost_leaderships), (2, vec![1]));
        assert!(builder.build(&replicas, &measured).lost_leaderships.is_empty());
    }

    #[test]
    fn only_ranges_in_use_are_measured_and_the_end_of_their_load_is_reported() {
        let mut builder = HeartbeatBuilder::default();
        let replicas = FakeReplicas::default();
        let (idle, mut busy) = (Measurements::default(), Measurements::default());
        let all = [status(1, true, 5), status(2, true, 5), status(3, false, 5)];
        replicas
            .statuses
            .borrow_mut()
            .extend(all.map(|status| (status.descriptor.range_id, status)));
        drop(builder.build(&replicas, &idle));
        assert!(builder.ranges_to_measure(&replicas, &idle).is_empty(), "all ranges are idle");
        replicas.statuses.borrow_mut().get_mut(&RangeId(2)).unwrap().size_bytes = None;
        let mut later = HeartbeatBuilder::default();
        drop(later.build(&replicas, &idle));
        assert_eq!(later.ranges_to_measure(&replicas, &idle).len(), 1, "its size is unknown");
        replicas.set(status(2, true, 5));
        replicas.used.replace(vec![RangeId(1), RangeId(3)]);
        let measured = builder.ranges_to_measure(&replicas, &idle);
        let ids =
            |ranges: &[RangeToMeasure]| ranges.iter().map(|it| it.range_id.0).collect::<Vec<_>>();
        assert_eq!(ids(&measured), [1], "only the led range in use");
        let rates = Rates { writes: 50, ..Rates::default() };
        busy.rates.insert(RangeId(1), rates);
        builder.mark_loaded_ranges(&idle, &busy);
        let heartbeat = builder.build(&replicas, &busy);
        assert_eq!((reported(&heartbeat), heartbeat.ranges[0].writes_per_second), (vec![1], 50));
        assert_eq!(ids(&builder.ranges_to_measure(&replicas, &busy)), [1], "it had load");
        builder.mark_loaded_ranges(&busy, &idle);
        let heartbeat = builder.build(&replicas, &idle);
        assert_eq!((reported(&heartbeat), heartbeat.ranges[0].writes_per_second), (vec![1], 0));
        assert!(builder.ranges_to_measure(&replicas, &idle).is_empty());
    }

    #[test]
    fn a_range_that_is_read_reports_when_rare_writes_begin_and_end() {
        let unread = report(&status(1, true, 5), &Measurements::default());
        let load = Some(wire::RangeLoad::default());
        let read = RangeReport { reads_per_second: 5, load, ..unread.clone() };
        let written = |it: &RangeReport| RangeReport { bytes_written_per_second: 20, ..it.clone() };
        assert!(must_report(&read, &written(&read)) && must_report(&written(&read), &read));
        assert!(!must_report(&unread, &written(&unread)), "a single write causes no report");
    }

    #[test]
    fn a_needed_snapshot_is_reported_with_the_present_size() {
        let of = |needs_snapshot, bytes| {
            let size_bytes = Some(bytes);
            let status = ReplicaStatus { needs_snapshot, size_bytes, ..status(1, true, 5) };
            report(&status, &Measurements::default())
        };
        assert!(must_report(&of(false, 100), &of(true, 100)));
        assert!(must_report(&of(true, 100), &of(true, 101)));
        assert!(!must_report(&of(false, 100), &of(false, 101)));
    }

    /// Once, an unknown size was reported as 0, and the range was merged with its neighbour.
    #[test]
    fn an_unknown_size_is_not_reported() {
        let (mut builder, measured) = (HeartbeatBuilder::default(), Measurements::default());
        let replicas = FakeReplicas::default();
        replicas.set(ReplicaStatus { size_bytes: None, ..status(1, true, 5) });
        assert_eq!(builder.build(&replicas, &measured).ranges[0].size_bytes, None);
        replicas.set(status(1, true, 5));
        let heartbeat = builder.build(&replicas, &measured);
        assert_eq!(reported(&heartbeat), [1], "an empty range differs from one of unknown size");
        assert_eq!(heartbeat.ranges[0].size_bytes, Some(0));
    }

    /// Regression: after each split the left part reported the load of the whole again, and was split again.
    #[test]
    fn a_load_that_was_measured_with_other_bounds_causes_no_split() {
        let rates = Rates { reads: 30_000, splittable_at: Some(1), ..Rates::default() };
        let measured = Measurements { rates: [(RangeId(1), rates)].into(), ..Default::default() };
        let mut status = status(1, true, 5);
        assert!(report(&status, &measured).load_splittable);
        Arc::make_mut(&mut status.descriptor).epoch.version += 1;
        assert!(!report(&status, &measured).load_splittable);
    }

    #[test]
    fn split_keys_end_with_the_bounds_for_which_they_were_measured() {
        let split_keys = vec![wire::LoadSplitKey::default()];
        let load = wire::RangeLoad { leader_micros: 900, split_keys, ..Default::default() };
        let range_loads = [(RangeId(1), (1, load.clone()))].into();
        let measured = Measurements { range_loads, ..Default::default() };
        let mut status = status(1, true, 5);
        assert_eq!(report(&status, &measured).load, Some(load));
        Arc::make_mut(&mut status.descriptor).epoch.version += 1;
        let after_split = report(&status, &measured);
        assert!(must_report(&after_split, &report(&status, &Measurements::default())));
        assert!(after_split.load.unwrap().split_keys.is_empty());
    }

    fn leading(count: u64) -> FakeReplicas {
        let replicas = FakeReplicas::default();
        (1..=count).for_each(|range_id| replicas.set(status(range_id, true, 5)));
        replicas
    }

    #[test]
    fn idle_ranges_are_visited_in_turns_and_a_missed_change_is_found() {
        let (mut builder, measured) = (HeartbeatBuilder::default(), Measurements::default());
        let replicas = leading(1_000);
        assert_eq!(builder.build(&replicas, &measured).ranges.len(), 1_000);
        replicas.statuses.borrow_mut().get_mut(&RangeId(777)).unwrap().term += 1;
        let mut found = Vec::new();
        for _ in 0..1_000 / UNCHANGED_PER_HEARTBEAT {
            replicas.visits.set(0);
            found.extend(reported(&builder.build(&replicas, &measured)));
            assert!(builder.ranges_to_measure(&replicas, &measured).is_empty());
            assert_eq!(replicas.visits.get(), UNCHANGED_PER_HEARTBEAT);
        }
        assert_eq!(found, [777]);
    }

    #[test]
    fn very_many_ranges_are_reported_in_several_heartbeats() {
        let (mut builder, measured) = (HeartbeatBuilder::default(), Measurements::default());
        let replicas = leading(20_000);
        let mut all = reported(&builder.build(&replicas, &measured));
        assert!(all.len() < 20_000);
        while builder.has_more() {
            all.extend(reported(&builder.build(&replicas, &measured)));
        }
        assert_eq!(all, (1..=20_000).collect::<Vec<_>>());
    }
}
