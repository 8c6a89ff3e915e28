//! The placement state machine: applies commands, returns responses and events.
//!
//! The `_/` metadata is the complete state. The typed tables are an index of the metadata, and can always be rebuilt
//! from it. All input is passed as arguments. Invariants: the same commands give the same metadata, byte for byte, on
//! every member. A command that changes the metadata raises the revision by exactly one; all others leave it unchanged.

mod api_keys;
mod backup;
mod claims;
mod command;
mod decide;
mod etcd_store;
mod generation;
mod history;
mod hold;
mod index;
mod invariants;
mod keyspace;
mod keyspace_history;
mod meta;
mod oracle_lease;
mod range_job;
mod ranges;
mod records;
mod recovery;
mod replication;
mod seats;
mod server_recovery;
pub mod settings;
mod snapshot;
mod window;

pub use command::{
    Command, CommandBody, IDS_PER_CALL_MAX, LoggedCommand, RANGES_PER_REPORT_MAX, Rejection,
    Response, UnsupportedCommand,
};
pub use etcd_store::{ETCD_STORES, EtcdStore};
pub use generation::Generation;
pub use history::{HISTORY_START, WINDOW_MS};
pub use hold::{HOLD_PURPOSE_BYTES_MAX, HOLD_TTL_MAX, HOLDS_MAX, Hold};
pub use index::{Index, IndexDefinition};
pub use invariants::BrokenInvariant;
pub use keyspace::{Eviction, KEYSPACES_MAX, Keyspace};
pub use keyspace_history::KeyspaceHistory;
pub use meta::{Compacted, HISTORY_EVENTS_MAX, META_VALUE_BYTES_MAX, MetaEntry, MetaEvent};
pub use oracle_lease::StoredLease;
pub use range_job::{
    Goal, RANGE_JOBS_MAX, RANGE_JOBS_PER_CALL_MAX, RangeJob, SplitMethod, StoredKey,
};
pub use ranges::have_gap;
pub use records::{Locality, MemberRecord, NodeRecord, NodeState, StoreId};
pub use recovery::{
    PowerFailure, RecoveredSpan, Recovery, RecoveryChange, RecoveryPhase, rewind_version,
};
pub use replication::{LINKS, REMOVED_LINKS};
pub use seats::{SeatOffer, Seats, ServerRemoval};
pub use server_recovery::RangeRecovery;
pub use settings::SettingView;
pub use snapshot::SnapshotError;
pub use window::{StoredWindow, WindowEnd};

use index::INDEXES;
use meta::MetaMap;
use rangedb_auth::{AUTH_PREFIX, Directory, STORE_LOGINS};
use rangedb_types::{
    ClusterId, ClusterLevels, FeatureLevel, NodeId, RangeDescriptor, RangeId, Span, Timestamp,
};
use ranges::RangeMap;
use records::RangeRecord;
use std::collections::BTreeMap;
use std::time::Duration;

/// Prefix of all metadata.
pub const META_PREFIX: &str = "_/";
const CLUSTER_ID: &str = "_/cluster/id";
const NODES: &str = "_/cluster/nodes/";
/// Changed settings, by name.
pub const CONFIG: &str = "_/cluster/config/";
const MEMBERS: &str = "_/cluster/placement/";
const COUNTERS: &str = "_/cluster/counters/";
const NEXT_ID: &str = "_/cluster/counters/next_id";
const NEXT_NODE_ID: &str = "_/cluster/counters/next_node_id";
const TIMESTAMPS_UNTIL: &str = "_/cluster/counters/timestamps_until";
/// Metadata for gateways only: it is left out of lists and watches.
const SECRETS: &str = "_/cluster/secrets/";
const TOKEN_KEY: &str = "_/cluster/secrets/token_key";
/// No new hold can keep versions below this one, even if the present settings keep them.
const SAFE_POINT_FLOOR: &str = "_/cluster/counters/safe_point_floor";
/// The cluster's feature levels.
const LEVELS: &str = "_/cluster/feature_levels";
/// The highest feature level of any applied command: the level that is needed to read the metadata.
const WRITTEN_LEVEL: &str = "_/cluster/written_level";
const HOLDS: &str = "_/cluster/holds/";
const FIRST_RANGE: &str = "_/cluster/first_range";
/// Range descriptors, by id.
pub const RANGES: &str = "_/partitions/";
const RANGE_JOBS: &str = "_/range_jobs/";
const KEYSPACES: &str = "_/keyspaces/";
/// Backup jobs and the schedule, by id.
pub const BACKUP_JOBS: &str = "_/backups/";
/// Prefixes of keys that only typed commands write.
const OWNED: [&str; 7] =
    ["_/cluster/", BACKUP_JOBS, RANGES, RANGE_JOBS, KEYSPACES, INDEXES, AUTH_PREFIX];

/// Stored metadata that this program cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the metadata `{key}` cannot be read: {why}")]
pub struct CorruptState {
    pub key: String,
    pub why: String,
}

/// The replicated state of placement. Vectors are short, and ordered by id unless they name another order.
#[derive(Clone, Debug, Default)]
pub struct State {
    meta: MetaMap,
    cluster_id: Option<ClusterId>,
    token_key: Option<String>,
    nodes: Vec<NodeRecord>,
    members: Vec<MemberRecord>,
    ranges: RangeMap,
    first_range: Option<RangeId>,
    range_jobs: BTreeMap<RangeId, RangeJob>,
    holds: Vec<Hold>,
    backup_jobs: Vec<rangedb_jobs::backup::Job>,
    /// By prefix.
    keyspaces: Vec<Keyspace>,
    /// By name.
    indexes: Vec<Index>,
    auth: Directory,
    levels: ClusterLevels,
    written_level: FeatureLevel,
    safe_point_floor: Timestamp,
    next_id: u64,
    next_node_id: u64,
    timestamps_until: Timestamp,
}

impl State {
    /// Rebuilds the state from stored metadata, with an empty history for watches.
    pub fn restore(
        revision: u64,
        entries: impl IntoIterator<Item = MetaEntry>,
    ) -> Result<Self, CorruptState> {
        Self::of(MetaMap::restore(revision, entries))
    }

    fn of(meta: MetaMap) -> Result<Self, CorruptState> {
        let mut state = Self::default();
        for entry in meta.list(META_PREFIX, "") {
            state.update_index(&entry.key, Some(&entry.value))?;
        }
        state.meta = meta;
        Ok(state)
    }

    /// Executes a command of the first feature level. Returns its response and the changes of the metadata.
    pub fn apply(&mut self, command: &Command) -> (Response, Vec<MetaEvent>) {
        self.apply_at(FeatureLevel::FIRST, command)
    }

    /// Executes a command that needs the given feature level.
    pub fn apply_at(
        &mut self,
        level: FeatureLevel,
        command: &Command,
    ) -> (Response, Vec<MetaEvent>) {
        let (response, changes) = self.decide(command);
        self.apply_decision(level, response, changes)
    }

    /// As [`Self::apply_at`], for an entry of the log. Changes nothing if the command would break an invariant.
    pub fn apply_checked(
        &mut self,
        level: FeatureLevel,
        command: &Command,
    ) -> Result<(Response, Vec<MetaEvent>), BrokenInvariant> {
        let (response, changes) = self.decide(command);
        changes.iter().try_for_each(|change| self.check_invariants(change))?;
        Ok(self.apply_decision(level, response, changes))
    }

    fn apply_decision(
        &mut self,
        level: FeatureLevel,
        mut response: Response,
        mut changes: Vec<meta::Change>,
    ) -> (Response, Vec<MetaEvent>) {
        if level > self.written_level {
            changes.push((WRITTEN_LEVEL.to_owned(), Some(level.to_string())));
        }
        let events = self.commit(changes);
        // These two responses hold a revision that is known only after the commit.
        match &mut response {
            Response::Done { revision } => *revision = self.revision(),
            Response::Config(view) => {
                view.version = self.setting(&view.name).map_or(0, |now| now.version);
            }
            _ => {}
        }
        (response, events)
    }

    fn commit(&mut self, changes: Vec<meta::Change>) -> Vec<MetaEvent> {
        let events = self.meta.commit(changes);
        for event in &events {
            self.update_index(&event.key, event.value.as_deref())
                .expect("the state machine can read what it wrote");
        }
        events
    }

    /// True if the command would change anything now. The leader checks this before it proposes, so that the log of an
    /// idle cluster does not grow.
    pub fn would_change(&self, command: &Command) -> bool {
        self.meta.differs(&self.decide(command).1)
    }

    /// True if the reported descriptor would replace the stored one.
    pub fn is_newer_range(&self, reported: &RangeDescriptor) -> bool {
        self.ranges.replaced_by(reported).is_some()
    }

    pub const fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// The secret that transaction tokens are signed with, as hexadecimal digits.
    pub fn token_key(&self) -> Option<&String> {
        self.token_key.as_ref()
    }

    /// The users, roles and API keys.
    pub const fn auth(&self) -> &Directory {
        &self.auth
    }

    /// The cluster's feature levels.
    pub const fn levels(&self) -> ClusterLevels {
        self.levels
    }

    /// True until a new cluster has its level, or that of a migrated one is raised. No leader serves such a state.
    pub fn is_below_floor(&self) -> bool {
        self.levels.active < FeatureLevel::FLOOR
    }

    /// The feature level that is needed to read this state.
    pub const fn written_level(&self) -> FeatureLevel {
        self.written_level
    }

    /// The revision of the last change.
    pub const fn revision(&self) -> u64 {
        self.meta.revision()
    }

    pub fn node(&self, node_id: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(self.nodes.binary_search_by_key(&node_id, |it| it.node_id).ok()?)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.iter()
    }

    /// The nodes that were not removed.
    pub fn present_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes().filter(|node| node.state != NodeState::Removed)
    }

    /// The members of the placement quorum according to the metadata.
    pub fn members(&self) -> impl Iterator<Item = &MemberRecord> {
        self.members.iter()
    }

    pub fn range(&self, range_id: RangeId) -> Option<&RangeDescriptor> {
        self.ranges.get(range_id)
    }

    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// All ranges, in key order.
    pub fn ranges(&self) -> impl Iterator<Item = &RangeDescriptor> {
        self.ranges.overlapping(const { &Span::all() })
    }

    /// Ranges that overlap a span, in key order.
    pub fn ranges_overlapping<'a>(
        &'a self,
        span: &'a Span,
    ) -> impl Iterator<Item = &'a RangeDescriptor> + 'a {
        self.ranges.overlapping(span)
    }

    /// The range that holds a key.
    pub fn range_at(&self, key: &[u8]) -> Option<&RangeDescriptor> {
        self.ranges.at(key)
    }

    /// The last range that begins before a key.
    pub fn range_before(&self, key: &[u8]) -> Option<&RangeDescriptor> {
        self.ranges.before(key)
    }

    /// The unfinished job of a range.
    pub fn range_job(&self, range_id: RangeId) -> Option<&RangeJob> {
        self.range_jobs.get(&range_id)
    }

    /// All unfinished jobs, ordered by range id.
    pub fn range_jobs(&self) -> impl Iterator<Item = &RangeJob> {
        self.range_jobs.values()
    }

    /// The end of the oracle's committed window.
    pub const fn timestamps_until(&self) -> Timestamp {
        self.timestamps_until
    }

    /// A runtime setting; `None` if there is none with that name.
    pub fn setting(&self, name: &str) -> Option<SettingView> {
        let stored = self.stored_setting(name);
        settings::view(name, stored.as_ref().map(|(value, version)| (value.as_str(), *version)))
    }

    /// All runtime settings, ordered by name.
    pub fn settings(&self) -> impl Iterator<Item = SettingView> + '_ {
        settings::names().filter_map(|name| self.setting(name))
    }

    pub fn replication_factor(&self) -> usize {
        usize::try_from(self.integer_setting(settings::REPLICATION_FACTOR))
            .expect("the factor has a small upper bound")
    }

    /// A setting that is a whole number.
    pub fn integer_setting(&self, name: &str) -> u64 {
        settings::parse_integer(&self.setting_text(name)).expect("stored settings were checked")
    }

    /// A setting that is a size.
    pub fn bytes_setting(&self, name: &str) -> u64 {
        settings::parse_bytes(&self.setting_text(name)).expect("stored settings were checked")
    }

    /// True if a setting leaves its threshold to the planner.
    pub fn is_automatic(&self, name: &str) -> bool {
        self.setting(name).is_some_and(|setting| setting.value == settings::AUTO)
    }

    pub fn node_dead_after(&self) -> Duration {
        settings::parse_period(&self.setting_text(settings::NODE_DEAD_AFTER))
            .expect("stored settings were checked")
    }

    /// The setting `cold_after`; `None` if idle ranges stay hot.
    pub fn cold_after(&self) -> Option<Duration> {
        settings::parse_period(&self.setting_text(settings::COLD_AFTER)).filter(|it| !it.is_zero())
    }

    /// The setting `leader_region`; `None` if no region is preferred.
    pub fn leader_region(&self) -> Option<String> {
        Some(self.setting_text(settings::LEADER_REGION)).filter(|region| !region.is_empty())
    }

    /// The setting `lease_reads`.
    pub fn lease_reads(&self) -> bool {
        self.setting_text(settings::LEASE_READS) == "true"
    }

    /// One entry of the metadata.
    pub fn meta(&self, key: &str) -> Option<MetaEntry> {
        self.meta.get(key).map(|(value, revision)| MetaEntry {
            key: key.to_owned(),
            value: value.to_owned(),
            revision,
        })
    }

    /// The entries with a prefix, after the key `after` (exclusive; empty: from the first), ordered by key.
    pub fn meta_list<'a>(
        &'a self,
        prefix: &'a str,
        after: &'a str,
    ) -> impl Iterator<Item = MetaEntry> + 'a {
        self.meta.list(prefix, after)
    }

    /// All changes of keys with a prefix, from a revision on.
    pub fn meta_events(
        &self,
        prefix: &str,
        from_revision: u64,
    ) -> Result<Vec<MetaEvent>, Compacted> {
        self.meta.events_since(prefix, from_revision)
    }

    /// True if a key with this prefix has changed after a revision, or if the changes since then are no longer kept.
    pub fn may_have_changed(&self, prefix: &str, after_revision: u64) -> bool {
        let events = self.meta_events(prefix, after_revision.saturating_add(1));
        !events.is_ok_and(|events| events.is_empty())
    }

    /// The ranges that changed or were removed from a revision on. An id may occur more than once.
    pub fn ranges_changed_since(
        &self,
        from_revision: u64,
    ) -> Result<impl Iterator<Item = RangeId>, Compacted> {
        let events = self.meta.events_since(RANGES, from_revision)?;
        Ok(events
            .into_iter()
            .filter_map(|event| event.key[RANGES.len()..].parse().ok().map(RangeId)))
    }

    fn stored_setting(&self, name: &str) -> Option<(String, u64)> {
        let (json, version) = self.meta.get(&format!("{CONFIG}{name}"))?;
        let value = serde_json::from_str(json).expect("the state machine can read what it wrote");
        Some((value, version))
    }

    fn setting_text(&self, name: &str) -> String {
        let stored = self.stored_setting(name).map(|(value, _)| value);
        let value = stored.as_deref().or_else(|| settings::default_of(name));
        settings::resolved(name, value.expect("the setting is in the table")).to_owned()
    }

    /// Applies one change of the metadata to the typed tables.
    // tidy: long because it is one list: an arm for every table.
    fn update_index(&mut self, key: &str, value: Option<&str>) -> Result<(), CorruptState> {
        fn read<T: serde::de::DeserializeOwned>(key: &str, json: &str) -> Result<T, CorruptState> {
            serde_json::from_str(json)
                .map_err(|error| CorruptState { key: key.to_owned(), why: error.to_string() })
        }
        fn id_in(key: &str, prefix: &str) -> Result<u64, CorruptState> {
            key[prefix.len()..].parse::<u64>().map_err(|_| CorruptState {
                key: key.to_owned(),
                why: "the key does not end in an id".to_owned(),
            })
        }
        fn store<T>(table: &mut Vec<T>, position: Result<usize, usize>, record: Option<T>) {
            match (position, record) {
                (Ok(at), Some(record)) => table[at] = record,
                (Err(at), Some(record)) => table.insert(at, record),
                (Ok(at), None) => drop(table.remove(at)),
                (Err(_), None) => {}
            }
        }
        fn update<T: serde::de::DeserializeOwned>(
            table: &mut Vec<T>,
            id_of: fn(&T) -> u64,
            prefix: &str,
            key: &str,
            value: Option<&str>,
        ) -> Result<(), CorruptState> {
            let position = table.binary_search_by_key(&id_in(key, prefix)?, id_of);
            let record = if let Some(json) = value { Some(read(key, json)?) } else { None };
            store(table, position, record);
            Ok(())
        }
        match (key, value) {
            (CLUSTER_ID, Some(json)) => self.cluster_id = Some(read(key, json)?),
            (TOKEN_KEY, Some(json)) => self.token_key = Some(read(key, json)?),
            (FIRST_RANGE, Some(json)) => self.first_range = Some(read(key, json)?),
            (NEXT_ID, Some(json)) => self.next_id = read(key, json)?,
            (NEXT_NODE_ID, Some(json)) => self.next_node_id = read(key, json)?,
            (TIMESTAMPS_UNTIL, Some(json)) => self.timestamps_until = read(key, json)?,
            (SAFE_POINT_FLOOR, Some(json)) => self.safe_point_floor = read(key, json)?,
            (LEVELS, Some(json)) => self.levels = read(key, json)?,
            (WRITTEN_LEVEL, Some(json)) => self.written_level = read(key, json)?,
            _ if key.starts_with(HOLDS) => {
                update(&mut self.holds, |it| it.hold_id, HOLDS, key, value)?
            }
            _ if key.starts_with(BACKUP_JOBS) => {
                update(&mut self.backup_jobs, |it| it.id, BACKUP_JOBS, key, value)?
            }
            _ if key.starts_with(AUTH_PREFIX) => {
                let updated = self.auth.update(key, value);
                updated.map_err(|error| CorruptState { key: error.key, why: error.why })?;
            }
            _ if key.starts_with(NODES) => {
                update(&mut self.nodes, |it| it.node_id.0, NODES, key, value)?
            }
            _ if key.starts_with(MEMBERS) => {
                update(&mut self.members, |it| it.id.0, MEMBERS, key, value)?
            }
            _ if key.starts_with(RANGES) => match value {
                Some(json) => {
                    let record: RangeRecord = read(key, json)?;
                    let range = record
                        .try_into()
                        .map_err(|why| CorruptState { key: key.to_owned(), why })?;
                    self.ranges.insert(range);
                }
                None => self.ranges.remove(RangeId(id_in(key, RANGES)?)),
            },
            _ if key.starts_with(RANGE_JOBS) => {
                let range_id = RangeId(id_in(key, RANGE_JOBS)?);
                match value {
                    Some(json) => self.range_jobs.insert(range_id, read(key, json)?),
                    None => self.range_jobs.remove(&range_id),
                };
            }
            _ if key.starts_with(KEYSPACES) => match value {
                Some(json) => {
                    let keyspace: Keyspace = read(key, json)?;
                    let position = self.keyspace_position(&keyspace.prefix.0);
                    store(&mut self.keyspaces, position, Some(keyspace));
                }
                None => self.keyspaces.retain(|it| keyspace::meta_key(&it.prefix.0) != key),
            },
            _ if key.starts_with(INDEXES) => {
                let position = self.index_position(&key[INDEXES.len()..]);
                let index = value.map(|json| read(key, json)).transpose()?;
                store(&mut self.indexes, position, index);
            }
            (seats::SEATS, Some(json)) => {
                read::<Seats>(key, json)?;
            }
            (_, Some(json)) if key.starts_with(ETCD_STORES) => {
                read::<EtcdStore>(key, json)?;
            }
            (_, Some(json)) if key.starts_with(LINKS) || key.starts_with(REMOVED_LINKS) => {
                read::<rangedb_jobs::links::Link>(key, json)?;
            }
            (_, Some(json)) if key.starts_with(replication::EXPORTS) => {
                read::<rangedb_jobs::links::Export>(key, json)?;
            }
            (_, Some(json)) if key.starts_with(CONFIG) => {
                read::<String>(key, json)?;
            }
            _ if key.starts_with(COUNTERS) => {
                return Err(CorruptState {
                    key: key.to_owned(),
                    why: "unknown counter".to_owned(),
                });
            }
            _ => {}
        }
        Ok(())
    }
}

/// True for metadata that only gateways may read.
pub fn is_secret(key: &str) -> bool {
    key.starts_with(SECRETS) || (key.starts_with(AUTH_PREFIX) && !key.starts_with(STORE_LOGINS))
}

#[cfg(test)]
mod tests;
