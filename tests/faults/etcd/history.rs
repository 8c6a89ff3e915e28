//! What the clients of an etcd store have recorded.
//!
//! Owns: the records. Must not know: messages, or how the records are judged.

use std::time::Instant;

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// With the revision of its header. `holds`: its comparison succeeded, or it had none.
    Answered {
        ended: Instant,
        revision: i64,
        holds: bool,
    },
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

/// A call of the KV service.
#[derive(Clone, Debug)]
pub struct Call {
    pub begun: Instant,
    pub outcome: Outcome,
    /// It writes only if this key was last modified at this revision.
    pub condition: Option<(String, i64)>,
    /// The value of all its puts, which no other call uses.
    pub value: String,
    pub puts: Vec<String>,
    /// It deletes the keys with this prefix.
    pub deleted: Option<String>,
    pub read: Option<Read>,
}

impl Call {
    pub fn new(begun: Instant) -> Self {
        Self {
            begun,
            outcome: Outcome::Unknown,
            condition: None,
            value: String::new(),
            puts: Vec::new(),
            deleted: None,
            read: None,
        }
    }
}

/// A response of a watch that continues at another gateway when its stream breaks. Without events it reports progress.
#[derive(Clone, Debug)]
pub struct Response {
    pub received: Instant,
    pub revision: i64,
    pub events: Vec<Event>,
}

/// A lease that was not revoked.
#[derive(Clone, Debug)]
pub struct Lease {
    pub id: i64,
    /// Its time to live after the last acknowledged renewal was sent.
    pub valid_until: Instant,
    /// When a call was answered that the lease does not exist.
    pub missed: Option<Instant>,
}

/// A time in which a client may rely on holding the lock.
#[derive(Clone, Debug)]
pub struct Tenure {
    pub key: String,
    /// Of the header of the answer to Lock.
    pub revision: i64,
    pub from: Instant,
    /// When the client sent Unlock, or the end of its lease if that was earlier.
    pub until: Instant,
}

#[derive(Clone, Debug, Default)]
pub struct History {
    pub calls: Vec<Call>,
    /// The responses of each watch of all keys.
    pub watches: Vec<Vec<Response>>,
    pub leases: Vec<Lease>,
    pub tenures: Vec<Tenure>,
}
