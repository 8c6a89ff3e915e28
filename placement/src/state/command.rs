//! The commands of the state machine, and its responses.
//!
//! Commands and responses are stored in the log as JSON, each command with the feature level that is needed to apply it
//! ([`LoggedCommand`]). A command that this program does not know is kept unchanged, so that the log stays complete.
//! The member stops before it would have to apply it.

use super::hold::Hold;
use super::index::IndexDefinition;
use super::keyspace::Keyspace;
use super::oracle_lease::StoredLease;
use super::range_job::{RangeJob, StoredKey};
use super::records::{Locality, NodeRecord, NodeState, StoreId};
use super::recovery::RecoveryChange;
use super::seats::Seats;
use super::window::WindowEnd;
use rangedb_types::{
    ClusterId, FeatureLevel, NodeId, PlacementId, RangeDescriptor, RangeId, SupportedLevels, Tier,
    Timestamp, UnsupportedLevel,
};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

/// Maximum number of ids in one `AllocateIds`.
pub const IDS_PER_CALL_MAX: u32 = 10_000;
/// Maximum number of range descriptors in one `ReportRanges`; the leader splits longer reports.
pub const RANGES_PER_REPORT_MAX: usize = 1_000;

/// A command as a log entry holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedCommand {
    pub level: FeatureLevel,
    pub command: CommandBody,
}

/// A command, if this program knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum CommandBody {
    Known(Command),
    /// A command of another release, unchanged.
    Unknown(serde_json::Value),
}

// A derived implementation would compile the decoders of all commands and records a second time, for serde's buffer.
impl<'de> Deserialize<'de> for CommandBody {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        match Command::from_json(json.get()) {
            Ok(command) => Ok(Self::Known(command)),
            Err(_) => json.get().parse().map(Self::Unknown).map_err(D::Error::custom),
        }
    }
}

/// Why a member cannot apply a log entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedCommand {
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    #[error("it holds a command that this program does not know; start a newer RangeDB release")]
    Unknown,
}

impl Command {
    /// Other crates call this and [`LoggedCommand::to_json`], because the code of serde is compiled in its caller.
    pub fn from_json(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }
}

impl LoggedCommand {
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain records serialise")
    }

    pub const fn new(level: FeatureLevel, command: Command) -> Self {
        Self { level, command: CommandBody::Known(command) }
    }

    /// Returns the command if a program with these feature levels can apply it.
    /// Otherwise the entry must not be skipped: the member's state would differ from that of the others.
    pub fn supported_command(
        &self,
        supported: SupportedLevels,
    ) -> Result<&Command, UnsupportedCommand> {
        supported.check(self.level)?;
        match &self.command {
            CommandBody::Known(command) => {
                // Once it is applied, other processes may write by the new level.
                if let Command::SetTargetLevel { level } | Command::RaiseLevel { level } = command {
                    supported.check(*level)?;
                }
                Ok(command)
            }
            CommandBody::Unknown(_) => Err(UnsupportedCommand::Unknown),
        }
    }
}

/// A change of the cluster's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Sets the cluster's id. The first one is kept; later commands return it.
    InitCluster { cluster_id: ClusterId },
    /// Sets the secret that gateways sign transaction tokens with, as 64 hexadecimal digits. The first one is kept.
    SetTokenKey { key: String },
    /// Registers a storage node that has started. A node without an id gets a new one, or its old one if the store id
    /// is known. A node with an id must be the one that the id was assigned to.
    RegisterNode {
        node_id: Option<NodeId>,
        store_id: StoreId,
        address: String,
        locality: Locality,
        software_version: String,
        levels: SupportedLevels,
    },
    /// Sets the tier of a node. Feature level 2.
    SetNodeTier { node_id: NodeId, tier: Tier },
    /// Allocates ids that were never used before.
    AllocateIds { count: u32 },
    /// Creates the descriptor of the first range, with one voter on this node. If the range exists, nothing changes and
    /// the response holds its present descriptor.
    BootstrapFirstRange { node_id: NodeId },
    /// Stores descriptors that the leaders of ranges reported. Those that are not newer are ignored.
    ReportRanges(Vec<RangeDescriptor>),
    /// Allows the timestamp oracle to allocate timestamps below `until`. The limit never decreases.
    ExtendTimestamps { until: Timestamp },
    /// As `ExtendTimestamps`, and records how far `until` is ahead of the oracle's time. Feature level 4.
    ReserveTimestamps { until: Timestamp, lead_ms: u64 },
    /// Leaves the rest of the window to the next oracle. Ignored if the window has another end. Feature level 4.
    EndTimestamps(WindowEnd),
    /// Stores the length of the oracle's lease. Ignored unless it follows the stored one. Feature level 5.
    SetOracleLease(StoredLease),
    /// Changes a runtime setting. `expected_version` 0 accepts any version.
    SetConfig { name: String, value: String, expected_version: u64 },
    /// Writes metadata that no other command owns. `value` is JSON.
    PutMeta { key: String, value: String },
    /// Removes metadata that no other command owns.
    DeleteMeta { key: String },
    /// Adds a member of the placement quorum to the metadata, or changes its address.
    SetPlacementMember { id: PlacementId, store_id: StoreId, address: String },
    /// Removes a member of the placement quorum from the metadata.
    RemovePlacementMember { id: PlacementId },
    /// Replaces the record of seats if it is `expected`, and drains the nodes of new removals. Feature level 3.
    SetSeats { expected: Box<Seats>, seats: Box<Seats> },
    /// Sets the state that an administrator requested for a node.
    SetNodeState { node_id: NodeId, state: NodeState },
    /// A step of the recovery of ranges.
    Recover(RecoveryChange),
    /// Ends a recovery of placement: moves ids and timestamps above the greatest ones that the nodes have reported.
    RaiseCounters { id_max: u64, newest: Timestamp },
    /// Adds range jobs. All of them are refused if one of their ranges has a different job. Adding the same job again
    /// changes nothing.
    AddRangeJobs(Vec<RangeJob>),
    /// Keeps a version from being removed. Id 0 creates a hold; any other id renews that hold, which keeps its version.
    /// `now` is a timestamp of the oracle: expired holds are removed.
    PutHold { hold: Hold, now: Timestamp },
    /// Removes a hold, if it exists.
    ReleaseHold { hold_id: u64 },
    /// Allows the removal of everything below `version`. From then on no hold can be created for an older version.
    RaiseSafePointFloor { version: Timestamp },
    /// Allows the removal of the versions of a prefix that no hold keeps at the oracle's time `now`. From then on these
    /// keys cannot be rewound to an older version. Feature level 2.
    ReclaimPrefix { prefix: StoredKey, now: Timestamp },
    /// Records that a reclaim has left no version of a prefix, so that shorter prefixes can be rewound again. Feature
    /// level 6.
    ErasePrefix { prefix: StoredKey },
    /// Sets the rules of a key space, or replaces them, except for its tier. Refused if its prefix overlaps that of
    /// another one.
    SetKeyspace(Keyspace),
    /// Pins a key space to a tier, or ends that. A key space without other rules is created or removed. Feature level 2.
    SetKeyspaceTier { prefix: StoredKey, tier: Option<Tier> },
    /// Removes the rules of a key space. Its keys stay.
    RemoveKeyspace { prefix: StoredKey },
    /// Adds a secondary index, unless it exists. Feature level 2.
    CreateIndex(IndexDefinition),
    /// Removes a secondary index. Feature level 2.
    DropIndex { name: String },
    /// Adds a store of the etcd API, or changes its retention, unless that is 0. Feature level 2.
    AddEtcdStore { prefix: StoredKey, retention_ms: u64, new_id: bool },
    /// Removes a store of the etcd API, if it exists. Feature level 2.
    RemoveEtcdStore { prefix: StoredKey },
    /// Closes the prefix for a store of the etcd API that will be added, or opens a closed one. Feature level 4.
    SetEtcdStoreClosed { prefix: StoredKey, is_closed: bool },
    /// Changes a backup job, with its hold and its encryption key. `now` is a timestamp of the oracle.
    ChangeBackupJob { change: Box<rangedb_jobs::backup::Change>, now: Timestamp },
    /// Changes a link or an export, with its hold and its credentials. `now` is a timestamp of the oracle. Feature level 2.
    ChangeReplication { change: Box<rangedb_jobs::links::Change>, now: Timestamp },
    /// Removes range jobs that have ended. Jobs that no longer exist are ignored.
    RemoveRangeJobs(Vec<RangeJob>),
    /// Sets the feature level that all processes must support from now on. It never decreases.
    SetTargetLevel { level: FeatureLevel },
    /// Changes users, roles, API keys or the keys that sign tokens.
    ChangeAuth(rangedb_auth::Change),
    /// Activates the target level after every process has persisted it. Ignored if `level` is not the target.
    ActivateLevel { level: FeatureLevel },
    /// Raises the target and the active level of a migrated cluster, whatever releases its nodes ran last.
    RaiseLevel { level: FeatureLevel },
}

/// The response to a command; the same on every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// For log entries without a command.
    Nothing,
    Cluster {
        cluster_id: ClusterId,
    },
    Node(NodeRecord),
    /// As many ids as requested: `first`, `first + 1`, …
    Ids {
        first: u64,
    },
    /// The first range as stored; `created` is true if this command created it.
    FirstRange {
        range: RangeDescriptor,
        created: bool,
    },
    /// How many of the reported descriptors were newer.
    Ranges {
        accepted: u32,
    },
    /// The present end of the window.
    Timestamps {
        until: Timestamp,
    },
    Config(super::SettingView),
    /// The hold as stored.
    Hold(Hold),
    /// The job as stored.
    BackupJob(Box<rangedb_jobs::backup::Job>),
    /// The metadata revision after the command.
    Done {
        revision: u64,
    },
    Rejected(Rejection),
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    #[error("node {node_id} is not known to this cluster; it was removed or belongs to another")]
    UnknownNode { node_id: NodeId },
    #[error(
        "node {node_id} is known with another data folder (store {known}); correct --data-dir, or start a new node with a new folder; keep this one, which may hold the last copy of some data"
    )]
    StoreMismatch { node_id: NodeId, known: StoreId },
    #[error(
        "node {node_id} was removed from the cluster; to use its machine again, move the folder of the node away and keep it (of a `server`, the whole data folder, unless `admin placement list` still has its address: then only `storage-node`)"
    )]
    NodeRemoved { node_id: NodeId },
    #[error("the seats of placement have changed meanwhile; try again")]
    SeatsChanged,
    #[error("{why}")]
    Recovery { why: String },
    #[error(
        "node {node_id} has replicas of {ranges} ranges, range {first} among them; drain it first, or wait until they are repaired on other nodes"
    )]
    NodeHoldsReplicas { node_id: NodeId, ranges: usize, first: RangeId },
    #[error("the node cannot join the cluster: {0}")]
    Level(UnsupportedLevel),
    #[error(
        "node {node_id} runs a release that supports {supported}, but not level {level}; replace it with a newer one"
    )]
    NodeTooOld { node_id: NodeId, supported: SupportedLevels, level: FeatureLevel },
    #[error("range {range_id} is not known; list the ranges to see what there is")]
    UnknownRange { range_id: RangeId },
    #[error("range {range_id} has an unfinished job: {job}; wait until it has ended")]
    RangeJobInProgress { range_id: RangeId, job: String },
    #[error("too many range jobs are unfinished; at most {} are allowed", super::RANGE_JOBS_MAX)]
    TooManyRangeJobs,
    #[error("too many versions are held; at most {} holds are allowed", super::HOLDS_MAX)]
    TooManyHolds,
    #[error("hold {hold_id} does not exist, or has expired; the versions it kept may be removed")]
    UnknownHold { hold_id: u64 },
    #[error("version {version} may be removed already; the oldest that can be held is {oldest}")]
    TooOldToHold { version: Timestamp, oldest: Timestamp },
    #[error("{why}")]
    InvalidKeyspace { why: String },
    #[error(
        "the prefix `{prefix}` overlaps the key space `{other}`; choose another one, or remove that key space first"
    )]
    KeyspacesOverlap { prefix: String, other: String },
    #[error("there is no key space `{prefix}`; list the key spaces to see what there is")]
    UnknownKeyspace { prefix: String },
    #[error("there are too many key spaces; at most {} are allowed", super::KEYSPACES_MAX)]
    TooManyKeyspaces,
    #[error("{why}")]
    InvalidIndex { why: String },
    #[error("{why}")]
    IndexConflict { why: String },
    #[error("there is no index `{name}`; `admin indexes list` shows them")]
    UnknownIndex { name: String },
    #[error("{why}")]
    EtcdStore { why: String },
    #[error("at most {IDS_PER_CALL_MAX} ids can be allocated at once")]
    TooManyIds,
    #[error("at most {RANGES_PER_REPORT_MAX} ranges can be reported at once")]
    TooManyRanges,
    #[error("unknown setting `{name}`; the settings are {known}")]
    UnknownSetting { name: String, known: String },
    #[error("`{name}` cannot be `{value}`: {why}")]
    InvalidSetting { name: String, value: String, why: String },
    #[error(
        "`{name}` needs feature level {needed}, and the cluster's is {active}; finish the upgrade with `admin upgrade finalise` first"
    )]
    SettingNeedsLevel { name: String, needed: FeatureLevel, active: FeatureLevel },
    #[error("`{name}` has version {actual}, not {expected}; read it again and retry")]
    ConfigVersion { name: String, expected: u64, actual: u64 },
    #[error(
        "the key `{key}` cannot be written: it must begin with `_/` and belong to no other command"
    )]
    ReservedKey { key: String },
    #[error("the value of `{key}` is not JSON")]
    NotJson { key: String },
    #[error(transparent)]
    Auth(rangedb_auth::Rejection),
    #[error(transparent)]
    Backup(rangedb_jobs::backup::Rejection),
    #[error(transparent)]
    Replication(rangedb_jobs::links::Rejection),
    #[error(
        "the value of `{key}` has {size_bytes} bytes; at most {} are allowed",
        super::META_VALUE_BYTES_MAX
    )]
    ValueTooLong { key: String, size_bytes: usize },
}
