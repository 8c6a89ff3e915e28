//! Changes of links and exports, and why placement refuses one.

use crate::links::link::{LinkProgress, LinkState, Source, Start};
use rangedb_types::Timestamp;
use rangedb_types::text::excerpt;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

const NAME_BYTES_MAX: usize = 64;

/// How a link identifies itself and its source, in PEM format. All empty without TLS.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub ca_certificate: String,
    pub api_key: String,
    pub client_certificate: String,
    pub client_key: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

/// What a link is created with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLink {
    pub name: String,
    pub prefix: Vec<u8>,
    pub source: Source,
    pub credentials: Credentials,
    /// `None` only changes a link that exists.
    pub start: Option<Start>,
    pub two_way: bool,
}

/// What the gateway that executes a link stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub id: u64,
    pub holder: u64,
    pub sequence: u64,
    /// `Copying`, `Following` or `NeedsResync`.
    pub state: LinkState,
    /// Opens the prefix of a joining link.
    pub sent_after: Option<Timestamp>,
    pub progress: LinkProgress,
}

/// A change of the links and exports. Repeating one does no harm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Creates an export, or renews its hold. A `hold_time` of zero is the default, or what the export has.
    Allow {
        name: String,
        prefix: Vec<u8>,
        hold_time: Duration,
    },
    /// Moves the hold of an export, if the version is kept. Zero: the present.
    Hold {
        id: u64,
        target_cluster_id: String,
        version: Timestamp,
    },
    /// Raises the `sent_version` of an export, unless that is below `after`.
    Send {
        id: u64,
        after: Timestamp,
        version: Timestamp,
    },
    /// A storage node has run on an outdated data folder since this time.
    AcceptOutdated {
        since: Timestamp,
    },
    /// First with version zero, then with the version above which no key changes.
    Freeze {
        name: String,
        switch_id: u64,
        version: Timestamp,
    },
    Thaw {
        name: String,
        switch_id: u64,
    },
    Create(NewLink),
    Claim {
        id: u64,
        generation: u64,
        holder: u64,
        gateway: String,
    },
    /// Stores the progress and renews the lease.
    Report(Report),
    Pause {
        name: String,
    },
    Resume {
        name: String,
    },
    /// Requests the copy that follows the one with this number.
    Resync {
        id: u64,
        copy: u64,
    },
    /// `copy` is the number in the position. A `switch_id` of zero accepts any.
    BeginPromotion {
        id: u64,
        copy: u64,
        switch_id: u64,
    },
    EndPromotion {
        id: u64,
        source_version: Timestamp,
        local_version: Timestamp,
    },
    /// Removes the link or the export with this id, if it exists.
    Remove {
        id: u64,
    },
}

/// Why a change has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    #[error("this cluster has no link `{0}`; `admin replication status` lists the links")]
    UnknownLink(String),
    #[error("this cluster has no export `{0}`; `admin replication allow` creates one")]
    UnknownExport(String),
    #[error("the link has changed, or another gateway executes it")]
    Superseded,
    #[error("{0}")]
    Invalid(String),
    /// The change does not fit the present state.
    #[error("{0}")]
    Refused(String),
}

/// Checks the name of a link or an export.
pub fn check_name(name: &str) -> Result<(), Rejection> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(Rejection::Invalid(format!(
        "`{}` is not a name; use from 1 to {NAME_BYTES_MAX} letters, digits, `.`, `_` and `-`",
        excerpt(name.as_bytes())
    )))
}
