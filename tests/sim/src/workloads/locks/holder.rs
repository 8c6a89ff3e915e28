//! A process that acquires the lock again and again, and writes through it.

use super::history::{DATA_PREFIX, History, NAME};
use crate::context::RunContext;
use crate::pace::{self, Phase};
use crate::workloads::answers::{answer, any_client, outcome};
use crate::{clock_errors, journal};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::{Client, Lock, LockError, LockOptions, Version};
use rangedb_sim_world::{Machine, now, random};
use std::time::Duration;
use tokio::time::sleep;

/// In the stress, so that over long links some renewals are in time and some are not.
const TTL_ROUND_TRIPS: u32 = 12;
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

struct Holder<'a> {
    history: &'a History,
    client: Client,
    round_trip: Duration,
}

/// Ends after the workload, when it has once more acquired the lock and written through it.
pub async fn run(context: &RunContext, history: &History) -> Result<()> {
    let round_trip = context.plan.distances.longest_round_trip();
    let holder = Holder { history, round_trip, client: any_client(context) };
    while context.is_working() {
        holder.take_turn(random::number(1..=16)).await?;
        sleep(pace::pause(40..=4000)).await;
    }
    let holder = Holder { history, round_trip, client: context.cluster().client() };
    while !holder.take_turn(1).await? {
        ensure!(!context.is_overdue(), "the lock cannot be acquired and used");
        sleep(random::millis(10..=500)).await;
    }
    Ok(())
}

/// The only contender until the calm phase ends.
pub async fn run_calmly(context: &RunContext, history: &History) -> Result<()> {
    let round_trip = context.plan.distances.longest_round_trip();
    let holder = Holder { history, round_trip, client: context.cluster().client() };
    context.call_calmly(async || holder.take_turn(1).await.map(drop)).await
}

impl Holder<'_> {
    /// Returns true if it has acquired the lock, and a write was committed.
    async fn take_turn(&self, writes: u64) -> Result<bool> {
        let value = Bytes::from(format!("{} at {:?}", Machine::current(), now()));
        let (ttl, timeout) = if pace::is_stress() {
            (
                random::millis(1000..=4000) + TTL_ROUND_TRIPS * self.round_trip,
                random::millis(0..=8000),
            )
        } else {
            // The release of the previous holder may have failed.
            (pace::patient_timeout(), 2 * pace::patient_timeout())
        };
        let suspensions = self.history.own_suspensions();
        let options = LockOptions::new().ttl(ttl).timeout(timeout);
        let earlier = self.history.newest_token();
        let hold = async |lock: &Lock| {
            ensure!(Some(lock.token()) > earlier, "the token {} follows {earlier:?}", lock.token());
            self.history.add_holder(lock.token(), value.clone())?;
            self.history.last_holder.set(Some(Machine::current()));
            journal::reached("locks: acquisitions");
            journal::checked(1);
            tokio::select! {
                biased;
                result = self.check_exclusion(lock, ttl, suspensions) => result,
                result = self.hold(lock, writes) => result,
            }
        };
        let failure = match random::below(4) {
            0 => match answer(self.client.try_lock_with(NAME, options.value(value.clone())).await)?
            {
                Some(Some(lock)) => return hold(&lock).await,
                _ => return Ok(false),
            },
            1 => match self.client.elect(NAME).campaign_with(value.clone(), options).await {
                Ok(leadership) => return hold(&leadership).await,
                Err(failure) => failure,
            },
            _ => match self.client.lock_with(NAME, options.value(value.clone())).await {
                Ok(lock) => return hold(&lock).await,
                Err(failure) => failure,
            },
        };
        match failure {
            LockError::Timeout { .. } if pace::phase() != Phase::Calm => Ok(false),
            LockError::Database(error) => answer::<()>(Err(error)).map(|_| false),
            failure => Err(failure.into()),
        }
    }

    /// A lock that its client reports as held has no later holder, unless clocks were wrong by more than a tenth of its
    /// time to live, or the machine was suspended. Returns only with a violation.
    async fn check_exclusion(&self, lock: &Lock, ttl: Duration, suspensions: u64) -> Result<bool> {
        while lock.is_held()
            && clock_errors::total() <= ttl / 10
            && self.history.own_suspensions() == suspensions
        {
            let (own, newest) = (lock.token(), self.history.newest_token());
            ensure!(newest == Some(own), "{own} is held, although {newest:?} has the lock");
            sleep(CHECK_INTERVAL).await;
        }
        std::future::pending().await
    }

    async fn hold(&self, lock: &Lock, writes: u64) -> Result<bool> {
        let (mut has_written, mut was_held) = (false, true);
        self.history.in_use.borrow_mut().insert(lock.token());
        for number in 0..writes {
            ensure!(
                was_held || !lock.is_held(),
                "the lock of {} was lost, and is held again",
                lock.token()
            );
            was_held = lock.is_held();
            let is_committed = self.write(lock, number).await?;
            ensure!(
                was_held || !is_committed,
                "the lock of {} was lost, and has written",
                lock.token()
            );
            has_written |= is_committed;
            sleep(pace::pause(0..=800)).await;
        }
        self.history.in_use.borrow_mut().remove(&lock.token());
        match random::below(4) {
            // The caller drops the lock, which releases it in the background.
            0 => {}
            1 => {
                let released = async {
                    sleep(random::millis(0..=5)).await;
                    release(lock).await
                };
                tokio::try_join!(self.write(lock, writes), released)?;
            }
            _ => release(lock).await?,
        }
        Ok(has_written)
    }

    /// Returns true if the write is known to be committed. Its value begins with the token.
    async fn write(&self, lock: &Lock, number: u64) -> Result<bool> {
        let value = Bytes::from(format!("{}/{number}", lock.token()));
        let written = send(lock, value.clone()).await;
        journal::record(NAME, format_args!("guarded write of {value:?}: {written:?}"));
        let is_applied = match written {
            Ok(Some(version)) => self.history.add_write(lock.token(), version).map(|()| true)?,
            Ok(None) => true,
            Err(LockError::Lost { .. }) => {
                ensure!(!lock.is_held(), "a write has found the lock lost, but it is held");
                journal::reached("locks: a write of a lost lock was refused");
                false
            }
            Err(LockError::Database(error)) => match outcome(Err(error))? {
                Outcome::Unknown => return Ok(false),
                _ => false,
            },
            Err(error) => bail!(error),
        };
        journal::checked(u64::from(is_applied));
        self.history.set_applied(value, is_applied)?;
        Ok(is_applied)
    }
}

/// A lock whose time has passed is reported as lost.
async fn release(lock: &Lock) -> Result<()> {
    let was_held = lock.is_held();
    match lock.release().await {
        Err(LockError::Lost { .. }) => return Ok(()),
        Err(LockError::Database(error)) => _ = answer::<()>(Err(error))?,
        other => other?,
    }
    ensure!(was_held, "the release of {} has not reported its loss", lock.token());
    Ok(())
}

/// `transact` returns no version, so only the audit learns it.
async fn send(lock: &Lock, value: Bytes) -> Result<Option<Version>, LockError> {
    let key = format!("{DATA_PREFIX}{}", Machine::current());
    if !random::one_in(4) {
        return lock.put(key, value).await.map(Some);
    }
    // A holder that is paused here has passed all checks of the client.
    let delay = random::millis(0..=400);
    lock.transact(|transaction| {
        transaction.put(key.clone(), value.clone());
        async move {
            sleep(delay).await;
            Ok(None)
        }
    })
    .await
}
