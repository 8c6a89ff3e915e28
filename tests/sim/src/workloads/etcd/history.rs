//! What the clients of an etcd store have recorded. All times are true times.

use std::time::Duration;

/// A key with its attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub key: String,
    pub value: String,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

/// An event of a watch with previous values. A deletion has version 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub entry: Entry,
    pub previous: Option<Entry>,
}

/// How a call ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// With the revision of its header. `holds`: its comparison succeeded, or it had none.
    Answered { ended: Duration, revision: i64, holds: bool },
    #[default]
    Unknown,
}

/// The answer to a read of all keys with a prefix.
#[derive(Clone, Debug)]
pub struct Read {
    pub prefix: String,
    /// Zero: the revision of the header.
    pub revision: i64,
    pub entries: Vec<Entry>,
}

impl Read {
    pub const fn of_nothing(prefix: String) -> Self {
        Self { prefix, revision: 0, entries: Vec::new() }
    }
}

/// A call of the KV service. One that was refused is not recorded, so no event may stem from it.
#[derive(Clone, Debug, Default)]
pub struct Call {
    pub begun: Duration,
    pub outcome: Outcome,
    /// It writes only if this key was last modified at this revision.
    pub condition: Option<(String, i64)>,
    /// The value of all its puts, which no other call uses.
    pub value: String,
    pub puts: Vec<String>,
    /// It deletes the keys with this prefix. An answered call without puts has deleted at least one.
    pub deleted: Option<String>,
    pub read: Option<Read>,
}

/// A response of a watch of all keys. Without events it reports progress.
#[derive(Clone, Debug)]
pub struct Response {
    pub received: Duration,
    /// The revision up to which the watch had all events before.
    pub after: i64,
    pub revision: i64,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug)]
pub struct Lease {
    pub id: i64,
    /// Its time to live after the last acknowledged renewal was sent, or when its revocation was sent.
    pub valid_until: Duration,
    /// When a call was answered that the lease does not exist.
    pub missed: Option<Duration>,
}

/// A time in which a client may rely on holding the lock.
#[derive(Clone, Debug)]
pub struct Tenure {
    pub key: String,
    /// Of the header of the answer to Lock.
    pub revision: i64,
    pub from: Duration,
    /// When the client sent Unlock, or the end of its lease if that was earlier.
    pub until: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct History {
    pub calls: Vec<Call>,
    pub responses: Vec<Response>,
    pub leases: Vec<Lease>,
    pub tenures: Vec<Tenure>,
}
