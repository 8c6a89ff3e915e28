//! Who a caller is.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

const USER: &str = "user:";
const API_KEY: &str = "api-key:";
const ANONYMOUS: &str = "anonymous";

/// The identity of a caller. As text: `user:NAME`, `api-key:ID`, `store-user:PREFIX:NAME` or `anonymous`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Identity {
    User(String),
    /// The id of the key, which is no secret.
    ApiKey(String),
    /// Any caller of a gateway that requires no identity.
    Anonymous,
    /// A caller that only the etcd port of this store knows. `user` is empty if it has no credentials.
    OfStore {
        store: Arc<str>,
        user: String,
    },
}

impl Identity {
    /// `None` unless the caller belongs to an etcd store.
    pub fn store_user(&self) -> Option<&str> {
        match self {
            Self::OfStore { user, .. } => Some(user),
            _ => None,
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => write!(f, "{USER}{name}"),
            Self::ApiKey(id) => write!(f, "{API_KEY}{id}"),
            Self::OfStore { store, user } if !user.is_empty() => {
                write!(f, "store-user:{store}:{}", user.escape_debug())
            }
            Self::Anonymous | Self::OfStore { .. } => f.write_str(ANONYMOUS),
        }
    }
}

/// The text is not an identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write user:NAME or api-key:ID")]
pub struct InvalidIdentity;

impl FromStr for Identity {
    type Err = InvalidIdentity;

    /// A plain name is a user.
    fn from_str(text: &str) -> Result<Self, InvalidIdentity> {
        if let Some(id) = text.strip_prefix(API_KEY) {
            return Ok(Self::ApiKey(id.to_owned()));
        }
        let name = text.strip_prefix(USER).unwrap_or(text);
        if crate::is_valid_name(name) {
            Ok(Self::User(name.to_owned()))
        } else {
            Err(InvalidIdentity)
        }
    }
}
