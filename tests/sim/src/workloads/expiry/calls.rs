//! The ways to read and to write a key that expires.

use super::timeline::{Content, Observation, Timeline};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::{
    Client, Condition, Conditional, Consistency, Error, Operations, RangeQuery, Value, Version,
};
use rangedb_sim_world::{now, random};
use std::time::Duration;

/// Never written with a time to live, and often in another range than the keys that are.
pub const OTHER_KEY: &str = "expiry/other";

#[derive(Clone, Copy, Debug)]
pub enum Read {
    Get(Consistency),
    BatchGet(Consistency),
    Range(Consistency),
    GetAt(Version),
}

impl Read {
    /// `present` is a version that the oracle has reached.
    pub fn choose(timeline: &Timeline, present: Version) -> Self {
        let fresh = *random::pick(&[
            Consistency::Linearizable,
            Consistency::Linearizable,
            Consistency::Follower,
        ]);
        match (random::below(8), timeline.expiry()) {
            (0, _) => Self::BatchGet(fresh),
            (1, _) => Self::Range(fresh),
            (2, _) => Self::Range(Consistency::Stale(random::millis(1..=5000))),
            (3 | 4, Some(expiry)) if expiry <= present => {
                Self::GetAt(*random::pick(&[expiry.prev(), expiry]))
            }
            _ => Self::Get(fresh),
        }
    }

    pub async fn send(self, client: &Client, key: Bytes) -> Result<Observation, Error> {
        let began = now();
        let (found, at) = match self {
            Self::Get(consistency) => (content(client.get_with(key, consistency).await?), None),
            Self::GetAt(version) => (content(client.get_at(key, version).await?), Some(version)),
            Self::BatchGet(consistency) => {
                let mut values =
                    client.batch_get_with([OTHER_KEY.into(), key], consistency).await?;
                (content(values.pop().flatten()), None)
            }
            Self::Range(consistency) => {
                let mut entries =
                    client.range(RangeQuery::prefix(key).consistency(consistency)).await?;
                let found = entries.try_next().await?.map(|entry| (entry.version, entry.value));
                (found, matches!(consistency, Consistency::Stale(_)).then_some(entries.version()))
            }
        };
        Ok(Observation { found, at, began, ended: now() })
    }
}

pub fn content(value: Option<Value>) -> Content {
    value.map(|value| (value.version, value.value))
}

#[derive(Clone, Copy, Debug)]
pub enum Write {
    Put {
        ttl_ms: Option<u64>,
    },
    PutIfAbsent {
        ttl_ms: u64,
    },
    /// A transaction that also writes [`OTHER_KEY`].
    PutBothIfAbsent {
        ttl_ms: u64,
    },
    Renew {
        ttl_ms: Option<u64>,
    },
    RenewIf {
        version: Version,
        ttl_ms: u64,
    },
    /// A transaction that depends on the key, and writes only [`OTHER_KEY`].
    PutOtherIf {
        version: Version,
    },
}

impl Write {
    pub fn choose(timeline: &Timeline) -> Self {
        let ttl_ms = random::number(if random::one_in(4) {
            1..=20
        } else {
            50..=*random::pick(&[250, 2500])
        });
        let optional = (!random::one_in(5)).then_some(ttl_ms);
        match (random::below(7), timeline.last_write()) {
            (0, _) => Self::PutIfAbsent { ttl_ms },
            (1, _) => Self::PutBothIfAbsent { ttl_ms },
            (2, Some(_)) => Self::Renew { ttl_ms: optional },
            (3, Some(version)) => Self::RenewIf { version, ttl_ms },
            (4, Some(version)) => Self::PutOtherIf { version },
            _ => Self::Put { ttl_ms: optional },
        }
    }

    /// True if its condition holds for this content.
    pub fn accepts(self, content: &Content) -> bool {
        match self {
            Self::Put { .. } => true,
            Self::PutIfAbsent { .. } | Self::PutBothIfAbsent { .. } => content.is_none(),
            Self::Renew { .. } => content.is_some(),
            Self::RenewIf { version, .. } | Self::PutOtherIf { version } => {
                content.as_ref().is_some_and(|(found, _)| *found == version)
            }
        }
    }

    /// Enters a write that was committed at `version`.
    pub fn apply(self, timeline: &mut Timeline, version: Version, value: Bytes) {
        let kept = timeline.at(version).map(|(_, value)| value).unwrap_or_default();
        match self {
            Self::Put { ttl_ms } => timeline.put(version, value, ttl_ms),
            Self::PutIfAbsent { ttl_ms } | Self::PutBothIfAbsent { ttl_ms } => {
                timeline.put(version, value, Some(ttl_ms))
            }
            Self::Renew { ttl_ms } => timeline.put(version, kept, ttl_ms),
            Self::RenewIf { ttl_ms, .. } => timeline.put(version, kept, Some(ttl_ms)),
            Self::PutOtherIf { .. } => {}
        }
    }

    pub async fn send(self, client: &Client, key: Bytes, value: Bytes) -> Result<Version, Error> {
        let (ttl, other) = (Duration::from_millis, Operations::new().put(OTHER_KEY, value.clone()));
        match self {
            Self::Put { ttl_ms: None } => client.put(key, value).await,
            Self::Put { ttl_ms: Some(ttl_ms) } => {
                client.put_with_ttl(key, value, ttl(ttl_ms)).await
            }
            Self::PutIfAbsent { ttl_ms } => {
                client.put_with_ttl_if(key, value, ttl(ttl_ms), Condition::Absent).await
            }
            Self::PutBothIfAbsent { ttl_ms } => {
                let both = other.put_with_ttl(key.clone(), value, ttl(ttl_ms));
                commit(client, Conditional::new().absent(key).then(both)).await
            }
            Self::Renew { ttl_ms: None } => client.remove_ttl(key).await,
            Self::Renew { ttl_ms: Some(ttl_ms) } => client.set_ttl(key, ttl(ttl_ms)).await,
            Self::RenewIf { version, ttl_ms } => {
                client.set_ttl_if(key, ttl(ttl_ms), Condition::VersionIs(version)).await
            }
            Self::PutOtherIf { version } => {
                commit(client, Conditional::new().version_is(key, version).then(other)).await
            }
        }
    }
}

async fn commit(client: &Client, conditional: Conditional) -> Result<Version, Error> {
    let mut outcome = client.conditional(conditional).await?;
    let current = outcome.current.pop().flatten();
    if outcome.succeeded { Ok(outcome.version) } else { Err(Error::ConditionFailed { current }) }
}
