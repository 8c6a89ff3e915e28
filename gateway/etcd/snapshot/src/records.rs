//! What etcd keeps in the buckets of its database. Numbers in keys are big-endian.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `auth` | `authEnabled` | 1 after `auth enable` |
//! | `auth` | `authRevision` | counts the changes of users and roles; every etcd has it |
//! | `authRoles`, `authUsers` | name | [`Role`], [`User`] |
//! | `key` | revision, `_`, number of the change within the revision, and `t` for a deletion | [`KeyValue`] |
//! | `lease` | id | [`Lease`] |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | the compacted revision, as in a key of `key` |
//! | `meta` | `rangedbRequiresLogin` | in files of 0.3.0 and 0.4.0, whose `auth` is empty: 1 if the store required a login |

use crate::error::{Error, require};
use bytes::{Buf as _, Bytes};

/// The size of the SHA-256 at the end of a file.
pub const HASH_BYTES: usize = 32;

pub const AUTH: &[u8] = b"auth";
pub const ROLES: &[u8] = b"authRoles";
pub const USERS: &[u8] = b"authUsers";
pub const KEYS: &[u8] = b"key";
pub const LEASES: &[u8] = b"lease";
pub const META: &[u8] = b"meta";
pub const COMPACTIONS: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];
pub const AUTH_ENABLED: &[u8] = b"authEnabled";
pub const AUTH_REVISION: &[u8] = b"authRevision";
pub const REQUIRES_LOGIN: &[u8] = b"rangedbRequiresLogin";
pub const TRUE: &[u8] = &[1];
pub const REVISION_BYTES: usize = 17;
pub const LEASE_ID_BYTES: usize = 8;

/// One state of a key, with the fields of the message in etcd's API.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

impl KeyValue {
    /// What [`crate::Writer`] must know in advance.
    pub fn record_bytes(&self) -> usize {
        prost::Message::encoded_len(self)
    }
}

/// A lease with the time to live that it was granted.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl_seconds: i64,
}

/// The users and roles of an etcd that requires a login, each ordered by name.
#[derive(Clone, Default)]
pub struct Logins {
    pub users: Vec<User>,
    pub roles: Vec<Role>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub struct User {
    #[prost(string, tag = "1")]
    pub name: String,
    /// By bcrypt. No password matches an empty one.
    #[prost(string, tag = "2")]
    pub password_hash: String,
    /// In ascending order.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    #[prost(message, required, tag = "4")]
    pub options: UserOptions,
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct UserOptions {
    /// The user can never get a password.
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Role {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Ordered by their keys.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// With the fields of the message in etcd's API.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Permission {
    #[prost(int32, tag = "1")]
    pub perm_type: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

pub fn encode_revision(revision: i64, change: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &change.to_be_bytes()].concat()
}

/// Also returns whether the change is a deletion.
pub fn decode_revision(mut key: &[u8]) -> Result<(i64, bool), Error> {
    let is_deletion = key.get(REVISION_BYTES..) == Some(b"t");
    let is_valid = (is_deletion || key.len() == REVISION_BYTES) && key[0] < 0x80 && key[8] == b'_';
    require(is_valid, "a revision is invalid")?;
    Ok((key.get_i64(), is_deletion))
}
