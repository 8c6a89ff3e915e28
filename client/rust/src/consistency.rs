//! The consistency of reads.

use crate::{Client, Version};
use rangedb_proto::v1::consistency::{Follower, Level, Stale};
use rangedb_proto::v1::{self, RequestContext};
use std::time::Duration;

/// The consistency of a read, which determines the replicas that may serve it. See `docs/develop/consistency.md`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Returns every write acknowledged before the call started. Served by the leader.
    #[default]
    Linearizable,
    /// Returns data that is at most this old, but includes everything that this client has read or written. Any replica
    /// can serve it. Reads more than about three seconds in the past do not need the leader.
    Stale(Duration),
    /// As fresh as `Linearizable`, but preferably served by a follower.
    Follower,
}

impl Consistency {
    /// The request context for this consistency; `None` if the default applies.
    pub(crate) fn context(self, client: &Client) -> Option<RequestContext> {
        let level = match self {
            Self::Linearizable => return None,
            Self::Stale(age) => {
                let max_age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                Level::Stale(Stale { max_age_ms })
            }
            Self::Follower => Level::Follower(Follower {}),
        };
        Some(RequestContext {
            consistency: Some(v1::Consistency { level: Some(level) }),
            session_version: client.shared().versions.session().0,
            ..RequestContext::default()
        })
    }

    /// The same for a read at a version; zero: at the latest one.
    pub(crate) fn context_at(self, client: &Client, at: Version) -> Option<RequestContext> {
        let mut context = self.context(client);
        if !at.is_zero() {
            context.get_or_insert_default().at_version = at.0;
        }
        context
    }
}
