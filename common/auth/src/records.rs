//! The stored records of access control, and their limits.

use crate::Action;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Prefix of all records in the metadata.
pub const AUTH_PREFIX: &str = "_/auth/";
pub(crate) const USERS: &str = "_/auth/users/";
pub(crate) const ROLES: &str = "_/auth/roles/";
pub(crate) const API_KEYS: &str = "_/auth/api_keys/";
pub(crate) const SIGNING_KEYS: &str = "_/auth/signing_keys/";
pub(crate) const DELETED_USERS: &str = "_/auth/deleted_users/";
pub(crate) const LOGOUTS: &str = "_/auth/logouts/";

/// Maximum length of the names of users and roles.
pub const NAME_BYTES_MAX: usize = 64;
pub(crate) const USERS_MAX: usize = 10_000;
pub(crate) const API_KEYS_MAX: usize = 10_000;
pub(crate) const ROLES_MAX: usize = 1_000;
pub const GRANTS_MAX: usize = 100;
pub const ROLES_OF_ONE_MAX: usize = 20;
pub const DESCRIPTION_BYTES_MAX: usize = 200;
pub(crate) const PREFIX_BYTES_MAX: usize = 1024;
/// The size of the records of one etcd store, and of all. Gateways receive all records in one message.
pub(crate) const STORE_BYTES_MAX: usize = 256 << 10;
pub(crate) const ALL_STORES_BYTES_MAX: usize = 2 << 20;

/// The built-in role that may do everything.
pub const ADMIN_ROLE: &str = "admin";
/// Roles that exist in every cluster, for all keys.
pub const BUILT_IN_ROLES: [(&str, Action); 3] =
    [(ADMIN_ROLE, Action::Admin), ("writer", Action::Write), ("reader", Action::Read)];

/// True for names of 1 to 64 letters, digits and `.`, `_`, `-`, `@`.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Reads a record into its index, or removes it.
pub(crate) fn set_record<T: DeserializeOwned>(
    records: &mut BTreeMap<String, T>,
    name: &str,
    json: Option<&str>,
) -> serde_json::Result<()> {
    match json {
        Some(json) => records.insert(name.to_owned(), serde_json::from_str(json)?),
        None => records.remove(name),
    };
    Ok(())
}

/// A text that is never shown by `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl Secret {
    /// A new key for signing tokens.
    pub fn random(random: &mut impl rangedb_types::Random) -> Self {
        Self(format!("{:032x}{:032x}", random.next_id(), random.next_id()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// An action on all keys with a prefix. It is parsed from `write:/orders/`, or for all keys from `write-all`: an
/// empty prefix in a text is usually a variable that was not set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub action: Action,
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub prefix: Vec<u8>,
}

pub(crate) fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64.encode(bytes))
}

pub(crate) fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.action, self.prefix.escape_ascii())
    }
}

/// The text or the prefix cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a grant; write ACTION:PREFIX with the action read, write or admin, for example write:/orders/, or ACTION-all for all keys"
)]
pub struct InvalidGrant(pub String);

impl FromStr for Grant {
    type Err = InvalidGrant;

    fn from_str(text: &str) -> Result<Self, InvalidGrant> {
        let parts = match text.split_once(':') {
            Some(parts) => Some(parts).filter(|(_, prefix)| !prefix.is_empty()),
            None => text.strip_suffix("-all").map(|action| (action, "")),
        };
        let grant = parts.and_then(|(action, prefix)| {
            Some(Self { action: action.parse().ok()?, prefix: prefix.as_bytes().to_vec() })
        });
        grant.filter(Self::is_valid).ok_or_else(|| InvalidGrant(text.to_owned()))
    }
}

impl Grant {
    pub(crate) const fn is_valid(&self) -> bool {
        self.prefix.len() <= PREFIX_BYTES_MAX
    }
}

/// `_/auth/users/<name>`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    /// Empty: the user cannot log in with a password.
    pub password_hash: Secret,
    /// For the user of an etcd store: the same password as etcd stores it. Feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_hash: Option<Secret>,
    pub roles: Vec<String>,
    /// Tokens name the generation for which they were issued; those of another one are invalid.
    pub generation: u64,
    /// Units a second at each gateway; 0 means no limit.
    #[serde(default)]
    pub rate_limit: u32,
}

/// `_/auth/roles/<name>`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleRecord {
    pub grants: Vec<Grant>,
}

/// `_/auth/api_keys/<id>`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKeyRecord {
    pub secret_hash: Secret,
    pub roles: Vec<String>,
    pub description: String,
    /// Unix time in seconds.
    pub created_at: u64,
    /// 0: never.
    pub expires_at: u64,
    #[serde(default)]
    pub rate_limit: u32,
    /// The number from which the first admin key of a cluster was derived. The key is removed as soon as there is
    /// another administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_admin: Option<u64>,
}

/// `_/auth/signing_keys/<id>`: a secret that signs the tokens of users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKeyRecord {
    pub secret: Secret,
    /// Unix time in seconds.
    pub created_at: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_survive_text_and_json() {
        let grant: Grant = "write:/orders/a:b".parse().unwrap();
        assert_eq!((grant.action, grant.prefix.as_slice()), (Action::Write, &b"/orders/a:b"[..]));
        assert_eq!(grant.to_string().parse(), Ok(grant.clone()));
        let json = serde_json::to_string(&grant).unwrap();
        assert_eq!(serde_json::from_str::<Grant>(&json).unwrap(), grant);
        assert_eq!("read-all".parse(), Ok(Grant { action: Action::Read, prefix: Vec::new() }));
        for text in ["", "write", "write:", "own:/a", "write/a", "own-all"] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }

    #[test]
    fn names_are_plain() {
        assert!(is_valid_name("alice@example.com") && is_valid_name("a"));
        for name in ["", "a/b", "a b", "é", "a:b", &"x".repeat(65)] {
            assert!(!is_valid_name(name), "{name}");
        }
    }
}
