//! The keys of a lock, and the calls that acquire, renew and release it.
//!
//! Invariants: the lease key is created only together with the token key; every call can be repeated after an unknown
//! outcome.

use super::requests::{condition, conditional, delete, put, write_if};
use crate::allowance::ALLOWANCE_MAX;
use crate::value::value_of;
use crate::{Client, Condition, Error, Version, limits};
use bytes::Bytes;
use rangedb_host::SystemRandom;
use rangedb_proto::v1::key_condition::{Absent, Predicate};
use rangedb_types::{Random as _, planted};
use std::time::Duration;
use tokio::time::Instant;

/// A shorter lease would not survive one slow renewal.
const TTL_MIN: Duration = Duration::from_secs(1);
/// A lease is renewed this often in its time to live, so that one renewal may fail.
pub const RENEWALS_PER_TTL: u32 = 3;
/// With less time, every renewal of a short lease at a slow gateway would be cut off.
const RENEWAL_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The keys of a lock.
#[derive(Clone, Debug)]
pub struct LockKeys {
    pub name: Bytes,
    /// The prefix of all its keys.
    pub prefix: Bytes,
    /// Has the value of the holder, and expires unless it is renewed.
    pub lease: Bytes,
    /// Has the id of the holder. Its version is the fencing token: renewals do not write it, so they cannot conflict
    /// with guarded writes.
    pub token: Bytes,
    /// The prefix of the places of waiters. It and `next` begin with the lease key, so every grant for that covers them.
    pub line: Bytes,
    /// While it exists, newcomers join the line although the lock is free.
    pub next: Bytes,
}

impl LockKeys {
    /// # Errors
    /// `Invalid` if the name is empty or too long, `Refused` if its keys are reserved.
    pub fn new(name: Bytes) -> Result<Self, Error> {
        if name.is_empty() {
            return Err(invalid("name", "the name of a lock must not be empty"));
        }
        let key = |last: &str| Bytes::from([&name[..], b"/.lock/", last.as_bytes()].concat());
        let (prefix, lease, token) = (key(""), key("lease"), key("token"));
        limits::key(&lease)?;
        let (line, next) = (key("lease/line/"), key("lease/next"));
        Ok(Self { name, prefix, lease, token, line, next })
    }

    /// The place of a waiter whose first attempt has failed at this version. It names the waiter's allowance, if there
    /// is one and the key has room for it.
    pub fn place(&self, version: Version, allowance: Duration) -> Bytes {
        let plain = [&self.line[..], format!("{:020}", version.0).as_bytes()].concat();
        let slow = [&plain[..], format!("+{}", allowance.as_millis()).as_bytes()].concat();
        Bytes::from(if allowance.is_zero() || limits::key(&slow).is_err() { plain } else { slow })
    }

    pub fn allowance_of(&self, place: &[u8]) -> Option<Duration> {
        let (_, millis) = str::from_utf8(place.get(self.line.len()..)?).ok()?.split_once('+')?;
        Some(Duration::from_millis(millis.parse().ok()?).min(ALLOWANCE_MAX))
    }
}

/// What the line adds to an attempt.
#[derive(Debug, Default)]
pub struct Standing {
    /// The attempt fails while the key `next` exists.
    pub yields: bool,
    /// The acquisition deletes these keys.
    pub removes: Vec<Bytes>,
}

/// The state of a lease at its acquisition or last renewal.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub token: Version,
    /// The version of the lease key.
    pub version: Version,
    /// Counts from before the call, so it is not later than the expiry in the cluster.
    pub valid_until: Instant,
}

/// The result of an attempt to acquire a lock.
#[derive(Clone, Copy, Debug)]
pub enum Acquisition {
    Acquired(Lease),
    /// At version `at`, the lock had another holder, or was left to a waiter.
    Taken {
        at: Version,
    },
}

/// One caller's claim to a lock, from its first attempt to the release.
#[derive(Debug)]
pub struct Claim {
    pub client: Client,
    pub keys: LockKeys,
    pub ttl: Duration,
    value: Bytes,
    /// Lets an attempt recognise an earlier one whose response was lost.
    id: Bytes,
}

impl Claim {
    /// # Errors
    /// `Invalid` if the time to live is too short. Those of [`LockKeys::new`].
    pub fn new(client: Client, name: Bytes, ttl: Duration, value: Bytes) -> Result<Self, Error> {
        if ttl < TTL_MIN {
            return Err(invalid("ttl", "the time to live of a lock is at least one second"));
        }
        let id = format!("{:032x}", SystemRandom.next_id()).into();
        Ok(Self { client, keys: LockKeys::new(name)?, ttl, value, id })
    }

    /// How long a holder relies on a lease that lasts for `left`. A tenth of the time to live is kept back, because the
    /// cluster's clocks may be off.
    pub fn trusted(&self, left: Duration) -> Duration {
        left.saturating_sub(self.ttl / 10)
    }

    /// Acquires the lock unless it has another holder. `client` has the deadline of the caller.
    pub async fn acquire(
        &self,
        client: &Client,
        standing: &Standing,
    ) -> Result<Acquisition, Error> {
        match self.write_keys(client, standing).await? {
            // The call was slow, for example during a failover. The next one learns how long the lease really lasts.
            Acquisition::Acquired(lease) if lease.valid_until <= Instant::now() => {
                self.write_keys(client, standing).await
            }
            acquisition => Ok(acquisition),
        }
    }

    async fn write_keys(&self, client: &Client, standing: &Standing) -> Result<Acquisition, Error> {
        let LockKeys { lease, token, next, .. } = &self.keys;
        limits::entry(lease, &self.value)?;
        let mut writes =
            vec![put(lease, self.value.clone(), Some(self.ttl)), put(token, self.id.clone(), None)];
        writes.extend(standing.removes.iter().map(delete));
        let mut conditions = vec![condition(lease, Predicate::Absent(Absent {}))];
        if standing.yields {
            conditions.push(condition(next, Predicate::Absent(Absent {})));
        }
        let request = write_if(conditions, writes, Some(token.clone()));
        let sent = Instant::now();
        let (mut outcome, _) = conditional(client, client.attempts(), request).await?;
        let at = Version(outcome.version);
        if outcome.succeeded {
            let lease =
                Lease { token: at, version: at, valid_until: sent + self.trusted(self.ttl) };
            return Ok(Acquisition::Acquired(lease));
        }
        let Some(lease) = outcome.current.into_iter().next().and_then(value_of) else {
            return Ok(Acquisition::Taken { at });
        };
        let expires_in = lease.expires_in.unwrap_or(self.ttl);
        Ok(match outcome.values.pop().and_then(value_of) {
            Some(token) if token.value == self.id || planted!("lock-repeat-ignores-id") => {
                Acquisition::Acquired(Lease {
                    token: token.version,
                    version: lease.version,
                    valid_until: sent + self.trusted(expires_in),
                })
            }
            _ => Acquisition::Taken { at },
        })
    }

    /// Returns the lease after a renewal; `None` if it is lost. If an earlier renewal with an unknown outcome was
    /// applied, this one only learns its version, and the lease is valid as long as before.
    pub async fn renew(&self, lease: Lease) -> Result<Option<Lease>, Error> {
        let sent = Instant::now();
        let timeout = renewal_timeout(self.ttl, lease.valid_until.saturating_duration_since(sent));
        let client = self.client.with_timeout(timeout.min(self.client.options().timeout));
        let unchanged = Condition::VersionIs(lease.version);
        match client.set_ttl_if(self.keys.lease.clone(), self.ttl, unchanged).await {
            Ok(version) => {
                Ok(Some(Lease { version, valid_until: sent + self.trusted(self.ttl), ..lease }))
            }
            Err(Error::ConditionFailed { current: None }) => Ok(None),
            Err(Error::ConditionFailed { current: Some(current) }) => {
                // If the token is still this one, the lease that was read before it belongs to it.
                let token = client.get(self.keys.token.clone()).await?;
                let is_own = token.is_some_and(|token| token.version == lease.token);
                Ok(is_own.then_some(Lease { version: current.version, ..lease }))
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes the keys unless they belong to a later holder. Returns false if the token certainly was another one.
    pub async fn release(&self, token: Version) -> Result<bool, Error> {
        let keys = &self.keys;
        let is_own = vec![condition(&keys.token, Predicate::VersionIs(token.0))];
        let request = write_if(is_own, vec![delete(&keys.lease), delete(&keys.token)], None);
        let attempts = self.client.attempts().without_budget();
        let (outcome, is_repeated) = conditional(&self.client, attempts, request).await?;
        Ok(outcome.succeeded || is_repeated)
    }
}

/// The time for one renewal of a lease that is valid for `left`. A call divides its time among the gateways, so with
/// more than `left`, one that hangs could use up the lease.
fn renewal_timeout(ttl: Duration, left: Duration) -> Duration {
    (ttl / RENEWALS_PER_TTL).max(RENEWAL_TIMEOUT_MIN).min(left)
}

fn invalid(field: &str, message: &str) -> Error {
    Error::Invalid { field: field.to_owned(), message: message.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_slow_renewal_of_a_short_lease_is_not_cut_off_after_a_third() {
        assert_eq!(renewal_timeout(3 * SECOND, 2 * SECOND), 2 * SECOND);
        assert_eq!(renewal_timeout(6 * SECOND, 4 * SECOND), 3 * SECOND);
    }

    #[test]
    fn a_renewal_of_a_long_lease_leaves_time_for_another_and_ends_with_the_lease() {
        assert_eq!(renewal_timeout(30 * SECOND, 20 * SECOND), 10 * SECOND);
        assert_eq!(renewal_timeout(30 * SECOND, SECOND), SECOND);
    }
}
