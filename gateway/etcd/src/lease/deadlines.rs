//! When leases end, by the monotonic clock of one gateway.
//!
//! Invariant: a lease whose renewal was seen ends no sooner than its time to live after that, and so after the client
//! sent the renewal.

use super::Lease;
use crate::keys::LeaseId;
use rangedb_types::Timestamp;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// The time that clients get for a renewal after an outage. It also covers leaps of the oracle's time.
pub(super) const GRACE: Duration = Duration::from_secs(10);
/// A revocation whose mark is not written again for this time is continued by a reaper.
const REVOCATION_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Deadlines {
    leases: HashMap<LeaseId, (Lease, Instant)>,
    order: BTreeSet<(Instant, LeaseId)>,
}

impl Deadlines {
    /// The record of the lease was written before `now`.
    pub fn written(&mut self, lease: Lease, now: Instant) {
        self.set(lease, now + if lease.record.revoking { REVOCATION_TIME } else { lease.ttl() });
    }

    /// The lease was found by a read at `version`, before `now`.
    pub fn found(&mut self, lease: Lease, version: Timestamp, now: Instant) {
        if lease.record.revoking {
            self.written(lease, now);
        } else {
            self.set(lease, now + lease.ttl().min(lease.time_left(version) + GRACE));
        }
    }

    pub fn remove(&mut self, id: LeaseId) {
        if let Some((_, deadline)) = self.leases.remove(&id) {
            self.order.remove(&(deadline, id));
        }
    }

    /// Clients may have been unable to renew their leases until `now`.
    pub fn extend(&mut self, now: Instant) {
        let near = self.order.iter().take_while(|(deadline, _)| *deadline < now + GRACE);
        let near: Vec<_> = near.map(|(_, id)| self.leases[id]).collect();
        for (lease, deadline) in near.into_iter().filter(|(lease, _)| !lease.record.revoking) {
            self.set(lease, deadline.max(now + lease.ttl().min(GRACE)));
        }
    }

    pub fn first(&self) -> Option<Instant> {
        self.order.first().map(|(deadline, _)| *deadline)
    }

    /// A lease whose deadline is not after `until`. It is due again unless its revocation is seen soon after `now`.
    pub fn take_due(&mut self, until: Instant, now: Instant) -> Option<Lease> {
        let (_, id) = self.order.first().filter(|(deadline, _)| *deadline <= until)?;
        let (lease, _) = self.leases[id];
        self.set(lease, now + REVOCATION_TIME);
        Some(lease)
    }

    fn set(&mut self, lease: Lease, deadline: Instant) {
        self.remove(lease.id);
        self.leases.insert(lease.id, (lease, deadline));
        self.order.insert((deadline, lease.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::LeaseRecord;

    fn lease(id: i64, ttl_seconds: i64) -> Lease {
        let record = LeaseRecord { ttl_seconds, revoking: false };
        Lease { id: LeaseId(id), record, version: Timestamp::new(1000, 0) }
    }

    /// The ids in the order of their deadlines, with the seconds since `start`.
    fn order(deadlines: &Deadlines, start: Instant) -> Vec<(i64, u64)> {
        deadlines.order.iter().map(|(at, id)| (id.0, (*at - start).as_secs())).collect()
    }

    #[test]
    fn a_renewal_replaces_the_deadline_and_a_revocation_is_repeated() {
        let (mut deadlines, start) = (Deadlines::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        deadlines.written(lease(1, 5), at(0));
        deadlines.written(lease(1, 5), at(4));
        assert_eq!(deadlines.take_due(at(8), at(20)), None);
        assert_eq!(deadlines.take_due(at(9), at(20)), Some(lease(1, 5)));
        assert_eq!(order(&deadlines, start), [(1, 23)]);
        deadlines.remove(LeaseId(1));
        assert_eq!(deadlines.first(), None);
    }

    #[test]
    fn after_an_outage_clients_have_time_to_renew() {
        let (mut deadlines, start) = (Deadlines::default(), Instant::now());
        // Thirty seconds after the renewals, by the oracle.
        for (id, ttl) in [(1, 2), (2, 20), (3, 60)] {
            deadlines.found(lease(id, ttl), Timestamp::new(31_000, 0), start);
        }
        assert_eq!(order(&deadlines, start), [(1, 2), (2, 10), (3, 40)]);
        deadlines.extend(start + Duration::from_secs(15));
        assert_eq!(order(&deadlines, start), [(1, 17), (2, 25), (3, 40)]);
    }
}
