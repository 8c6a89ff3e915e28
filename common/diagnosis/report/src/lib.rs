//! What a process reports about itself to administrators (docs/operate/diagnosis.md).
//!
//! It is a crate of its own, so that readers of a report need none of the libraries of a server.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// An ERROR in the log is reported for this long.
pub const ERROR_AGE_MAX: Duration = Duration::from_secs(600);

/// The state of a process. It is sent as JSON; missing fields have their defaults, and unknown ones are ignored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessReport {
    /// Random, chosen at the start. Identifies a process that has several addresses.
    pub instance: String,
    /// Random. Servers that share a process have the same one, and report the same gauges, counters and requests.
    pub process: String,
    /// The advertised gRPC address.
    pub address: String,
    /// Where it serves HTTP. Empty from a process of 0.4.0.
    pub http_address: String,
    pub software_version: String,
    /// The cluster of a gateway. A reader with several gateways asks for it separately, which all releases answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    pub uptime_ms: u64,
    /// The wall clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// Why the process is not ready.
    pub not_ready: Option<String>,
    /// The message of the last ERROR within [`ERROR_AGE_MAX`].
    pub last_error: Option<String>,
    /// For each gauge, the greatest value of its series.
    pub gauges: BTreeMap<String, f64>,
    /// For each counter, the sum of its series.
    pub counters: BTreeMap<String, f64>,
    pub requests: Vec<RequestCounts>,
    /// Of a node: the round trip to each node with which it exchanges Raft frames, by its id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub round_trips_ms: BTreeMap<u64, u64>,
    /// The credentials that expire first, in that order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expiries: Vec<CredentialExpiry>,
    /// `None` until it is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadReport>,
    /// `None` if the process has no encrypted folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<ProcessDetails>,
}

/// A credential that a process has loaded, or that one of its callers has lately used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CredentialExpiry {
    /// Unix time in seconds.
    pub expires_at: u64,
    pub kind: CredentialKind,
    /// A file, a user or the id of a key; never a secret.
    pub name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CredentialKind {
    OwnCertificate,
    ClientCertificate,
    ApiKey,
    LinkCertificate,
    /// Of a later release.
    #[serde(other)]
    Unknown,
}

/// How busy a process was in the last seconds. Shares are thousandths of its fullest limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    pub used_permille: u32,
    /// `quota`, `processors`, `disk`, or the name of a pool of threads.
    pub limit: String,
    /// It waits for processors that other processes exhaust.
    pub is_contended: bool,
    /// For how long it has been saturated or contended without a break.
    pub limited_seconds: u64,
    /// Of a node: the shares of the gateway and of the oracle in its process.
    pub gateway_permille: u32,
    pub oracle_permille: u32,
    /// Of a node: the busiest ranges that it leads, in descending order.
    pub ranges: Vec<BusyRange>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BusyRange {
    pub range_id: u64,
    pub used_permille: u32,
    /// Thousandths of the range's work: for its hottest key, and for requests that cross the middle of its load.
    pub hottest_key_permille: u32,
    pub crossing_permille: u32,
}

/// The large parts of a report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessDetails {
    pub settings: Value,
    /// In the text format of Prometheus.
    pub metrics: String,
    /// One line for each thread.
    pub threads: String,
    /// One JSON object a line.
    pub log: String,
}

/// The finished requests of one kind since the start of the process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestCounts {
    /// `gateway` or `node`. A process may be both.
    pub server: String,
    /// Such as `get`.
    pub kind: String,
    pub count: u64,
    /// Durations in seconds, ascending, each with the number of requests that took at most so long.
    pub buckets: Vec<(f64, u64)>,
    /// The number of requests by their result, such as `ok`.
    pub results: BTreeMap<String, u64>,
}

/// What a process reports about its keys. Keys are named by their fingerprints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionStatus {
    /// The master key that the next start needs.
    pub master_key: String,
    /// What the key file or command gave last, the active key first.
    pub offered_master_keys: Vec<String>,
    pub data_keys: u32,
    /// Of the newest data key.
    pub data_key_age_seconds: u64,
    /// Why the last attempt to read the master keys, or to rotate, has failed.
    pub last_error: Option<String>,
}
