//! Clients that hold leases, with keys or with a lock.

use super::checks::LOCK_PREFIX;
use super::history::{Call, Lease, Read, Tenure};
use super::keys::{put, txn};
use super::store::{Caller, Failure};
use crate::journal;
use crate::pace::{self, Phase};
use crate::plan::FaultKind;
use anyhow::{Result, bail};
use rangedb_etcd::wire::{self, lock_client::LockClient};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use tonic::{Response, Status};

/// Gateways count a time to live on their own clocks, which run this much too fast in a run with drift.
const DRIFTING_RATE_MAX: f64 = 1.1;
/// In other runs they gain only what the simulation adds for computing.
const STEADY_RATE_MAX: f64 = 1.01;

/// Grants leases with keys, renews them, sometimes at the last moment, and revokes them or lets them expire.
pub async fn hold_leases(caller: Caller<'_>) -> Result<()> {
    while caller.store.goes_on(3000).await {
        let ttl = random::number(2..=4);
        let Some(mut holder) = Holder::grant(caller, ttl.cast_signed()).await else { continue };
        let is_attached = holder.attach_keys().await?;
        for _ in 0..random::below(4) {
            if holder.lease.missed.is_none() && caller.store.goes_on(ttl * 1200).await {
                if is_attached && random::one_in(2) {
                    holder.put_again().await?;
                }
                holder.renew().await?;
            }
        }
        if random::one_in(3) {
            holder.revoke().await?;
        }
        holder.finish();
    }
    Ok(())
}

/// Takes the lock again and again. A Lock without an answer is repeated with the same lease.
pub async fn contend(caller: Caller<'_>) -> Result<()> {
    while caller.store.goes_on(4000).await {
        let Some(mut holder) = Holder::grant(caller, 4).await else { continue };
        while holder.lease.missed.is_none()
            && holder.lock_once().await?
            && caller.store.goes_on(3000).await
        {
            holder.renew().await?;
        }
        holder.finish();
    }
    Ok(())
}

/// Makes every call of a lease and of the lock once, without another contender.
pub async fn use_lease(caller: Caller<'_>) -> Result<()> {
    let ttl = pace::patient_timeout().as_secs().cast_signed();
    let Some(mut holder) = Holder::grant(caller, ttl).await else { return Ok(()) };
    if holder.attach_keys().await? {
        holder.put_again().await?;
    }
    holder.renew().await?;
    holder.lock_once().await?;
    holder.revoke().await?;
    holder.finish();
    Ok(())
}

fn earliest_end(caller: Caller<'_>, sent: Duration, ttl: i64) -> Duration {
    let drifts = caller.store.context.plan.faults.contains(&FaultKind::ClockDrift);
    let rate_max = if drifts { DRIFTING_RATE_MAX } else { STEADY_RATE_MAX };
    sent + Duration::from_secs(ttl.unsigned_abs()).div_f64(rate_max)
}

struct Holder<'a> {
    caller: Caller<'a>,
    lease: Lease,
}

impl<'a> Holder<'a> {
    async fn grant(caller: Caller<'a>, ttl: i64) -> Option<Self> {
        let (valid_until, request) =
            (earliest_end(caller, now(), ttl), wire::LeaseGrantRequest { ttl, id: 0 });
        let id = caller.attempt(caller.leases().lease_grant(request)).await.ok()?.id;
        Some(Self { caller, lease: Lease { id, valid_until, missed: None } })
    }

    /// They usually lie in two ranges.
    fn keys(&self) -> [String; 2] {
        ["held", "temporary"].map(|folder| format!("{folder}/{:019}", self.lease.id))
    }

    /// Notes if the lease is not found.
    async fn attempt<T>(
        &mut self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Option<T>> {
        let answer = self.caller.attempt(call).await;
        match answer {
            Err(Failure::NoLease) => self.lease.missed = self.lease.missed.or(Some(now())),
            Err(Failure::Compacted) => bail!("a call for {:?} is compacted", self.lease),
            _ => {}
        }
        Ok(answer.ok())
    }

    async fn attach_keys(&mut self) -> Result<bool> {
        let puts = self.keys().map(|key| put(&key, "", self.lease.id));
        self.attempt(self.caller.kv().txn(txn(Vec::new(), puts.into())))
            .await
            .map(|it| it.is_some())
    }

    /// A chained put, which may meet the expiry of its lease.
    async fn put_again(&mut self) -> Result<()> {
        let puts = vec![put(&self.keys()[0], "", self.lease.id)];
        self.attempt(self.caller.kv().txn(txn(Vec::new(), puts))).await.map(drop)
    }

    async fn renew(&mut self) -> Result<()> {
        let (sent, mut leases) = (now(), self.caller.leases());
        let requests = tokio_stream::once(wire::LeaseKeepAliveRequest { id: self.lease.id });
        let renewal = async {
            leases.lease_keep_alive(requests).await?.into_inner().message().await.map(Response::new)
        };
        let Some(answer) = self.attempt(renewal).await?.flatten() else { return Ok(()) };
        if answer.ttl > 0 {
            self.lease.valid_until = earliest_end(self.caller, sent, answer.ttl);
        } else {
            journal::reached("etcd: a lease is renewed too late");
            self.lease.missed = self.lease.missed.or(Some(now()));
            self.record_end(sent, answer.header);
        }
        Ok(())
    }

    async fn revoke(&mut self) -> Result<()> {
        let (sent, request) = (now(), wire::LeaseRevokeRequest { id: self.lease.id });
        self.lease.valid_until = self.lease.valid_until.min(sent);
        if let Some(answer) = self.attempt(self.caller.leases().lease_revoke(request)).await? {
            journal::reached("etcd: a lease is revoked");
            self.record_end(sent, answer.header);
        }
        Ok(())
    }

    /// The answer that a lease has ended also says that its keys are gone, as a read would.
    fn record_end(&self, begun: Duration, header: Option<wire::ResponseHeader>) {
        let outcome = self.caller.store.answered(header, true);
        for read in self.keys().map(Read::of_nothing) {
            self.caller.store.record(Call { begun, outcome, read: Some(read), ..Call::default() });
        }
    }

    /// False if the lease must not be used again.
    async fn lock_once(&mut self) -> Result<bool> {
        let (store, mut locks) = (self.caller.store, LockClient::new(self.caller.channel()));
        let request = wire::LockRequest {
            name: LOCK_PREFIX.trim_end_matches('/').into(),
            lease: self.lease.id,
        };
        let is_due = pace::phase() == Phase::Calm;
        let held = match self.caller.wait_for(locks.lock(request)).await {
            Ok(held) => held,
            Err(failure) if is_due => bail!("{failure:?}: the lock is not granted"),
            // A cancelled call with the same lease may remove the key, so a failure says nothing about the lease.
            Err(_) => return Ok(true),
        };
        let (from, revision) = (now(), store.observe(held.header));
        // Some holders crash, and pass the lock on by the end of their lease.
        let unlocks = !pace::is_stress() || (store.goes_on(1000).await && !random::one_in(10));
        let until = self.lease.valid_until.min(if unlocks { now() } else { Duration::MAX });
        let tenure =
            Tenure { key: String::from_utf8_lossy(&held.key).into_owned(), revision, from, until };
        journal::reached("etcd: the lock is held");
        journal::record(&held.key, format_args!("{tenure:?}"));
        store.history.borrow_mut().tenures.push(tenure);
        // An Unlock without an answer may still delete the key when the lease holds the lock again.
        Ok(unlocks
            && self.attempt(locks.unlock(wire::UnlockRequest { key: held.key })).await?.is_some())
    }

    fn finish(self) {
        journal::checked(1);
        journal::record(&self.keys()[0], format_args!("{:?}", self.lease));
        self.caller.store.history.borrow_mut().leases.push(self.lease);
    }
}
