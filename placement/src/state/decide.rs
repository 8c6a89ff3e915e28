//! Decides the response to each command, and the changes of the metadata. Does not change the state.

use super::command::{Command, IDS_PER_CALL_MAX, RANGES_PER_REPORT_MAX, Rejection, Response};
use super::hold::{self, HOLDS_MAX, Hold};
use super::keyspace;
use super::meta::{Change, META_VALUE_BYTES_MAX, put};
use super::range_job::{RANGE_JOBS_MAX, RANGE_JOBS_PER_CALL_MAX, RangeJob};
use super::ranges::RangeMap;
use super::records::{Locality, MemberRecord, NodeRecord, NodeState, RangeRecord, StoreId};
use super::{
    CLUSTER_ID, CONFIG, FIRST_RANGE, HOLDS, LEVELS, MEMBERS, META_PREFIX, NEXT_ID, NEXT_NODE_ID,
    NODES, OWNED, RANGE_JOBS, RANGES, SAFE_POINT_FLOOR, State, TOKEN_KEY, settings,
};
use rangedb_types::{
    ClusterLevels, Epoch, FeatureLevel, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId,
    ReplicaRole, Span, SupportedLevels, Timestamp, UnsupportedLevel,
};

type Decision = (Response, Vec<Change>);

fn put_range(range: &RangeDescriptor) -> Change {
    put(format!("{RANGES}{}", range.range_id), &RangeRecord::from(range))
}

fn rejected(rejection: Rejection) -> Decision {
    (Response::Rejected(rejection), Vec::new())
}

fn changed(change: Result<Change, Rejection>) -> Decision {
    change.map_or_else(rejected, |change| (DONE, vec![change]))
}

/// The response with the revision after the command, which `apply` sets.
const DONE: Response = Response::Done { revision: 0 };

impl State {
    // tidy: long because it is one list: an arm for every command.
    pub(super) fn decide(&self, command: &Command) -> Decision {
        match command {
            Command::InitCluster { cluster_id } => {
                let cluster_id = self.cluster_id.unwrap_or(*cluster_id);
                (Response::Cluster { cluster_id }, vec![put(CLUSTER_ID, &cluster_id)])
            }
            Command::SetTokenKey { key } => {
                let key = self.token_key().unwrap_or(key);
                (DONE, vec![put(TOKEN_KEY, &key)])
            }
            Command::RegisterNode {
                node_id,
                store_id,
                address,
                locality,
                software_version,
                levels,
            } => self.register(*node_id, *store_id, address, locality, software_version, *levels),
            Command::SetNodeTier { node_id, tier } => self.set_node_tier(*node_id, *tier),
            Command::AllocateIds { count } => self.allocate(*count),
            Command::BootstrapFirstRange { node_id } => self.bootstrap(*node_id),
            Command::ReportRanges(ranges) => self.report(ranges),
            Command::ExtendTimestamps { until } => self.extend_window(*until, None),
            Command::ReserveTimestamps { until, lead_ms } => {
                self.extend_window(*until, Some(*lead_ms))
            }
            Command::EndTimestamps(end) => (DONE, self.end_window(*end).into_iter().collect()),
            Command::SetOracleLease(lease) => (DONE, self.set_lease(*lease).into_iter().collect()),
            Command::SetConfig { name, value, expected_version } => {
                self.configure(name, value, *expected_version)
            }
            Command::PutMeta { key, value } => self.put_meta(key, value),
            Command::DeleteMeta { key } => match check_writable(key) {
                Ok(()) => (DONE, vec![(key.clone(), None)]),
                Err(rejection) => rejected(rejection),
            },
            Command::SetPlacementMember { id, store_id, address } => {
                let member =
                    MemberRecord { id: *id, store_id: *store_id, address: address.clone() };
                (DONE, vec![put(format!("{MEMBERS}{id}"), &member)])
            }
            Command::RemovePlacementMember { id } => {
                let removed = (format!("{MEMBERS}{id}"), None);
                (DONE, std::iter::once(removed).chain(self.retire_member_id(*id)).collect())
            }
            Command::SetSeats { expected, seats } => {
                self.set_seats(expected, seats).map_or_else(rejected, |changes| (DONE, changes))
            }
            Command::SetNodeState { node_id, state } => self.set_node_state(*node_id, *state),
            Command::Recover(change) => {
                self.decide_recovery(change).map_or_else(rejected, |changes| (DONE, changes))
            }
            Command::RaiseCounters { id_max, newest } => {
                (DONE, self.raise_counters(*id_max, *newest))
            }
            Command::PutHold { hold, now } => self.put_hold(hold, *now),
            Command::ReleaseHold { hold_id } => {
                let known = self.hold(*hold_id).map(|_| (format!("{HOLDS}{hold_id}"), None));
                (DONE, known.into_iter().collect())
            }
            Command::RaiseSafePointFloor { version } => {
                let raised =
                    (*version > self.safe_point_floor).then(|| put(SAFE_POINT_FLOOR, version));
                (DONE, raised.into_iter().chain(self.raise_history_floors(*version)).collect())
            }
            Command::ReclaimPrefix { prefix, now } => (DONE, self.reclaim_prefix(prefix, *now)),
            Command::ErasePrefix { prefix } => (DONE, self.erase_prefix(&prefix.0)),
            Command::SetKeyspace(keyspace) => changed(self.set_keyspace(keyspace)),
            Command::SetKeyspaceTier { prefix, tier } => {
                changed(self.set_keyspace_tier(prefix, *tier))
            }
            Command::RemoveKeyspace { prefix } => match self.keyspace(&prefix.0) {
                Some(_) => changed(
                    self.check_replicated_eviction(&prefix.0, keyspace::Eviction::None)
                        .map(|()| (keyspace::meta_key(&prefix.0), None)),
                ),
                None => {
                    let prefix = prefix.0.escape_ascii().to_string();
                    rejected(Rejection::UnknownKeyspace { prefix })
                }
            },
            Command::CreateIndex(definition) => changed(self.create_index(definition)),
            Command::DropIndex { name } => changed(self.drop_index(name)),
            Command::AddEtcdStore { prefix, retention_ms, new_id } => self
                .add_etcd_store(prefix, *retention_ms, *new_id)
                .map_or_else(rejected, |change| (DONE, vec![change])),
            Command::RemoveEtcdStore { prefix } => (DONE, self.remove_etcd_store(&prefix.0)),
            Command::SetEtcdStoreClosed { prefix, is_closed } => self
                .set_etcd_store_closed(&prefix.0, *is_closed)
                .map_or_else(rejected, |changes| (DONE, changes)),
            Command::ChangeBackupJob { change, now } => self.change_backup_job(change, *now),
            Command::ChangeReplication { change, now } => self
                .change_replication(change, *now)
                .map_or_else(rejected, |changes| (DONE, changes)),
            Command::AddRangeJobs(jobs) => self.add_range_jobs(jobs),
            Command::RemoveRangeJobs(jobs) => {
                let stored = |job: &&RangeJob| self.range_job(job.range_id) == Some(*job);
                let key = |job: &RangeJob| (format!("{RANGE_JOBS}{}", job.range_id), None);
                (DONE, jobs.iter().filter(stored).map(key).collect())
            }
            Command::ChangeAuth(change) => {
                self.change_auth(change).map_or_else(rejected, |changes| (DONE, changes))
            }
            Command::SetTargetLevel { level } => self.set_target_level(*level),
            Command::ActivateLevel { level } => {
                let is_target = *level == self.levels.target;
                let levels = ClusterLevels { target: *level, active: *level };
                (DONE, is_target.then(|| put(LEVELS, &levels)).into_iter().collect())
            }
            Command::RaiseLevel { level } => {
                let levels = self.levels.at_least(ClusterLevels { target: *level, active: *level });
                (DONE, vec![put(LEVELS, &levels)])
            }
        }
    }

    fn set_node_state(&self, node_id: NodeId, state: NodeState) -> Decision {
        let node = match self.node(node_id) {
            None => return rejected(Rejection::UnknownNode { node_id }),
            Some(node) if node.state == NodeState::Removed => {
                return rejected(Rejection::NodeRemoved { node_id });
            }
            Some(node) => node,
        };
        if state == NodeState::Drained && node.state != NodeState::Draining {
            // The drain was cancelled after placement found the node empty.
            return (DONE, Vec::new());
        }
        if state == NodeState::Removed {
            let everything = Span::all();
            let mut holding = self
                .ranges_overlapping(&everything)
                .filter(|range| range.replica_on(node_id).is_some());
            if let Some(first) = holding.next() {
                let (first, ranges) = (first.range_id, 1 + holding.count());
                return rejected(Rejection::NodeHoldsReplicas { node_id, ranges, first });
            }
        }
        let node = NodeRecord { state, ..node.clone() };
        (DONE, vec![put(format!("{NODES}{node_id}"), &node)])
    }

    fn set_node_tier(&self, node_id: NodeId, tier: rangedb_types::Tier) -> Decision {
        let Some(node) = self.node(node_id) else {
            return rejected(Rejection::UnknownNode { node_id });
        };
        (DONE, vec![put(format!("{NODES}{node_id}"), &NodeRecord { tier, ..node.clone() })])
    }

    fn put_hold(&self, hold: &Hold, now: Timestamp) -> Decision {
        let live = |hold: &&Hold| hold.expires > now;
        let known = self.hold(hold.hold_id).filter(live);
        let over = self.holds().filter(|hold| !live(hold));
        let mut changes: Vec<Change> =
            over.map(|hold| (format!("{HOLDS}{}", hold.hold_id), None)).collect();
        let hold = match known {
            Some(known) => {
                let expires = known.expires.max(hold.expires);
                Hold { expires, ..known.clone() }
            }
            None if hold.hold_id != 0 => {
                return rejected(Rejection::UnknownHold { hold_id: hold.hold_id });
            }
            None if self.holds().filter(live).count() >= HOLDS_MAX => {
                return rejected(Rejection::TooManyHolds);
            }
            None => {
                let (version, oldest) = (hold.version, self.oldest_holdable_version(now));
                if version < oldest {
                    return rejected(Rejection::TooOldToHold { version, oldest });
                }
                let hold_id = self.next_id.max(1);
                changes.push(put(NEXT_ID, &(hold_id + 1)));
                // A hold of the present keeps all keys, also if a reclaim with a later timestamp has overtaken it.
                let reclaimed = (version == now).then(|| self.reclaimed_version(b""));
                Hold {
                    hold_id,
                    version: version.max(reclaimed.unwrap_or_default()),
                    ..hold.clone()
                }
            }
        };
        changes.push(put(format!("{HOLDS}{}", hold.hold_id), &hold));
        (Response::Hold(hold), changes)
    }

    fn add_range_jobs(&self, jobs: &[RangeJob]) -> Decision {
        if jobs.len() > RANGE_JOBS_PER_CALL_MAX
            || self.range_jobs.len() + jobs.len() > RANGE_JOBS_MAX
        {
            return rejected(Rejection::TooManyRangeJobs);
        }
        for job in jobs {
            let range_id = job.range_id;
            if self.range(range_id).is_none() {
                return rejected(Rejection::UnknownRange { range_id });
            }
            if let Some(known) = self.range_job(range_id).filter(|known| *known != job) {
                return rejected(Rejection::RangeJobInProgress {
                    range_id,
                    job: known.to_string(),
                });
            }
        }
        let changes = jobs.iter().map(|job| put(format!("{RANGE_JOBS}{}", job.range_id), job));
        (DONE, changes.collect())
    }

    /// The log orders this command and registrations of nodes: the later one always sees the earlier one.
    fn set_target_level(&self, level: FeatureLevel) -> Decision {
        let present = |node: &&NodeRecord| node.state != NodeState::Removed;
        let old = self.nodes.iter().filter(present).find(|node| !node.levels.contains(level));
        if let Some(NodeRecord { node_id, levels, .. }) = old {
            let (node_id, supported) = (*node_id, *levels);
            return rejected(Rejection::NodeTooOld { node_id, supported, level });
        }
        let target = self.levels.target.max(level);
        (DONE, vec![put(LEVELS, &ClusterLevels { target, ..self.levels })])
    }

    /// Checks whether a process that supports these feature levels may be part of the cluster.
    pub fn check_process_levels(&self, supported: SupportedLevels) -> Result<(), UnsupportedLevel> {
        // Processes may write by the active level now, and by the target at any moment.
        supported.check(self.levels.target)?;
        supported.check(self.levels.active)
    }

    fn register(
        &self,
        node_id: Option<NodeId>,
        store_id: StoreId,
        address: &str,
        locality: &Locality,
        software_version: &str,
        levels: SupportedLevels,
    ) -> Decision {
        if let Err(error) = self.check_process_levels(levels) {
            return rejected(Rejection::Level(error));
        }
        let known = match node_id {
            Some(node_id) => match self.node(node_id) {
                None if self.may_have_assigned(node_id) => None,
                None => return rejected(Rejection::UnknownNode { node_id }),
                Some(node) if node.store_id != store_id => {
                    return rejected(Rejection::StoreMismatch { node_id, known: node.store_id });
                }
                known => known,
            },
            // The response to an earlier registration may have been lost.
            None => self.nodes.iter().find(|node| node.store_id == store_id),
        };
        let mut changes = Vec::new();
        let (node_id, state) = match known {
            Some(node) if node.state == NodeState::Removed => {
                return rejected(Rejection::NodeRemoved { node_id: node.node_id });
            }
            Some(node) => (node.node_id, node.state),
            None if let Some(node_id) = node_id => (node_id, NodeState::Active),
            None => {
                let id = self.next_node_id.max(1);
                changes.push(put(NEXT_NODE_ID, &(id + 1)));
                (NodeId(id), NodeState::Active)
            }
        };
        let node = NodeRecord {
            node_id,
            store_id,
            address: address.to_owned(),
            locality: locality.clone(),
            software_version: software_version.to_owned(),
            levels,
            state,
            tier: known.map(|node| node.tier).unwrap_or_default(),
        };
        changes.push(put(format!("{NODES}{node_id}"), &node));
        (Response::Node(node), changes)
    }

    fn allocate(&self, count: u32) -> Decision {
        if count > IDS_PER_CALL_MAX {
            return rejected(Rejection::TooManyIds);
        }
        let first = self.next_id.max(1);
        let next = put(NEXT_ID, &(first + u64::from(count)));
        (Response::Ids { first }, if count == 0 { Vec::new() } else { vec![next] })
    }

    fn bootstrap(&self, node_id: NodeId) -> Decision {
        // If there is any range, the first one was created; it may have been merged into another one since.
        let first = self.first_range.and_then(|range_id| self.range(range_id));
        if let Some(range) = first.or_else(|| self.ranges.first()) {
            return (Response::FirstRange { range: range.clone(), created: false }, Vec::new());
        }
        if self.node(node_id).is_none() {
            return rejected(Rejection::UnknownNode { node_id });
        }
        let id = self.next_id.max(1);
        let range = RangeDescriptor {
            range_id: RangeId(id),
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: vec![Replica {
                replica_id: ReplicaId(id + 1),
                node_id,
                role: ReplicaRole::Voter,
            }],
        };
        let changes =
            vec![put(NEXT_ID, &(id + 2)), put(FIRST_RANGE, &range.range_id), put_range(&range)];
        (Response::FirstRange { range, created: true }, changes)
    }

    fn report(&self, reported: &[RangeDescriptor]) -> Decision {
        if reported.len() > RANGES_PER_REPORT_MAX {
            return rejected(Rejection::TooManyRanges);
        }
        // The descriptors are checked one after the other, because one report may hold both sides of a split. The check
        // uses a copy of only those ranges that the report concerns.
        let mut ranges = RangeMap::default();
        for range in reported {
            let same = self.range(range.range_id);
            for known in same.into_iter().chain(self.ranges_overlapping(&range.span)) {
                ranges.insert(known.clone());
            }
        }
        let mut changes = Vec::new();
        let mut accepted = 0;
        for range in reported {
            let valid = !range.span.is_empty();
            let Some(replaced) = ranges.replaced_by(range).filter(|_| valid) else { continue };
            for other in replaced {
                ranges.remove(other);
                changes.push((format!("{RANGES}{other}"), None));
            }
            changes.push(put_range(range));
            ranges.insert(range.clone());
            accepted += 1;
        }
        (Response::Ranges { accepted }, changes)
    }

    fn configure(&self, name: &str, value: &str, expected_version: u64) -> Decision {
        let Some(now) = self.setting(name) else {
            let known = settings::names().collect::<Vec<_>>().join(", ");
            return rejected(Rejection::UnknownSetting { name: name.to_owned(), known });
        };
        if let Err(needed) = settings::check_level(name, self.levels.active) {
            let (name, active) = (name.to_owned(), self.levels.active);
            return rejected(Rejection::SettingNeedsLevel { name, needed, active });
        }
        let value = value.trim();
        let takes_auto = self.levels.active >= FeatureLevel::SIXTH;
        let checked = if takes_auto { settings::resolved(name, value) } else { value };
        if let Some(why) =
            settings::validation_error(name, checked).or_else(|| self.conflict(name, value))
        {
            return rejected(Rejection::InvalidSetting {
                name: name.to_owned(),
                value: value.to_owned(),
                why,
            });
        }
        if expected_version != 0 && expected_version != now.version {
            return rejected(Rejection::ConfigVersion {
                name: name.to_owned(),
                expected: expected_version,
                actual: now.version,
            });
        }
        let view = settings::view(name, Some((value, 0))).expect("the setting was found above");
        let mut changes = vec![put(format!("{CONFIG}{name}"), &value)];
        changes.extend(self.raised_safe_point_floor(name, value));
        (Response::Config(view), changes)
    }

    /// If a setting extends the retention, versions older than the former retention may already be removed.
    fn raised_safe_point_floor(&self, name: &str, value: &str) -> Option<Change> {
        if name != settings::GC_RETENTION && name != settings::TRANSACTION_LIFETIME {
            return None;
        }
        let longer = settings::parse_period(value)? > self.retention();
        // The oracle's time is below the end of its window.
        let floor = hold::subtract(self.timestamps_until, self.retention());
        longer.then(|| put(SAFE_POINT_FLOOR, &floor.max(self.safe_point_floor)))
    }

    /// Why a value conflicts with the other settings.
    fn conflict(&self, name: &str, value: &str) -> Option<String> {
        let value_of = |wanted: &str| {
            let text = if name == wanted { value.to_owned() } else { self.setting_text(wanted) };
            settings::parse_bytes(&text)
        };
        if name != settings::RANGE_MERGE_SIZE && name != settings::RANGE_SPLIT_SIZE {
            return None;
        }
        let is_automatic =
            |it: &str| if it == name { value == settings::AUTO } else { self.is_automatic(it) };
        if self.levels.active >= FeatureLevel::SIXTH
            && [settings::RANGE_MERGE_SIZE, settings::RANGE_SPLIT_SIZE]
                .into_iter()
                .any(is_automatic)
        {
            return None;
        }
        let merge = value_of(settings::RANGE_MERGE_SIZE)?;
        let split = value_of(settings::RANGE_SPLIT_SIZE)?;
        (merge > split / 2).then(|| {
            "range_merge_size must be at most half of range_split_size, or ranges would be merged and split for ever"
                .to_owned()
        })
    }

    fn put_meta(&self, key: &str, value: &str) -> Decision {
        if let Err(rejection) = check_writable(key) {
            return rejected(rejection);
        }
        if value.len() > META_VALUE_BYTES_MAX {
            return rejected(Rejection::ValueTooLong {
                key: key.to_owned(),
                size_bytes: value.len(),
            });
        }
        if serde_json::from_str::<serde::de::IgnoredAny>(value).is_err() {
            return rejected(Rejection::NotJson { key: key.to_owned() });
        }
        (DONE, vec![(key.to_owned(), Some(value.to_owned()))])
    }
}

/// Refuses keys outside of the metadata, and keys that belong to typed commands.
fn check_writable(key: &str) -> Result<(), Rejection> {
    let free = key.len() > META_PREFIX.len()
        && key.len() <= rangedb_types::limits::KEY_BYTES_MAX
        && key.starts_with(META_PREFIX)
        && !OWNED.iter().any(|owned| key.starts_with(owned));
    if free { Ok(()) } else { Err(Rejection::ReservedKey { key: key.to_owned() }) }
}
