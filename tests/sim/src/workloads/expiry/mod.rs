//! Values with a time to live exist below their expiry, for no read or condition at or above it, and are then removed.
//!
//! Each key has one writer, so its content at every version is known. A round is one write and some reads at the same
//! time, mostly within milliseconds of the expiry. It is checked by the oracle's timestamps before and after it, and by
//! the callers' clock.

mod calls;
mod timeline;

use super::answers::{answer, any_client, outcome};
use crate::context::RunContext;
use crate::excuses::is_beyond_retention;
use crate::{journal, pace};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use calls::{OTHER_KEY, Read, Write, content};
use futures::TryStreamExt as _;
use futures::future::{join_all, try_join_all};
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::{ChangeKind, Client, Error, TransactionOptions, Version, WatchQuery};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use timeline::{Observation, Timeline};
use tokio::time::{sleep, timeout};

pub async fn run(context: &'static RunContext) -> Result<()> {
    context.cluster().offer_split_key(OTHER_KEY);
    join_all((0..random::number(2..=4) + pace::load() / 4).map(|writer| use_keys(context, writer)))
        .await;
    use_calmly(context).await
}

/// Stays with a key for as long as its content is known.
async fn use_calmly(context: &RunContext) -> Result<()> {
    let clients = &[context.cluster().client(), any_client(context)];
    let new_key = || {
        let key = Bytes::from(format!("expiry/calm/{}", now().as_micros()));
        ExpiringKey { context, clients, key, timeline: Timeline::default() }
    };
    let mut expiring = new_key();
    let round = async || {
        if expiring.round().await?.is_none() {
            expiring = new_key();
        }
        Ok(())
    };
    context.call_calmly(round).await
}

async fn use_keys(context: &RunContext, writer: u64) {
    context.cluster().offer_split_key(format!("expiry/{}", writer % 4));
    let clients = &[context.cluster().client(), any_client(context), any_client(context)];
    for number in (0..).take_while(|_| context.is_working()) {
        let key = Bytes::from(format!("expiry/{writer}/{number:04}"));
        let expiring =
            ExpiringKey { context, clients, key: key.clone(), timeline: Timeline::default() };
        if let Err(error) = expiring.run().await {
            journal::fail("expiry", &[&key], format_args!("{error:#}"));
        }
    }
}

struct ExpiringKey<'a> {
    context: &'a RunContext,
    /// The first one has all gateways.
    clients: &'a [Client],
    key: Bytes,
    timeline: Timeline,
}

impl ExpiringKey<'_> {
    async fn run(mut self) -> Result<()> {
        while self.context.is_working() && !random::one_in(8) {
            let Some(present) = self.round().await? else {
                journal::reached("expiry: a key was left after an unknown outcome");
                return Ok(());
            };
            sleep(self.pause(present)).await;
        }
        self.await_removal().await?;
        // No older value may appear in place of the one that was removed.
        self.round().await.map(drop)
    }

    fn pause(&self, present: Version) -> Duration {
        match self.timeline.expiry() {
            Some(expiry) if expiry > present && !random::one_in(4) => {
                expiry.since(present).saturating_sub(random::millis(0..=15))
            }
            _ => pace::pause(0..=1200),
        }
    }

    async fn timestamp(&self) -> Result<Version> {
        let begin = async || Ok(self.clients[0].begin(TransactionOptions::default()).await?.id());
        self.context.eventually("a transaction begins", begin).await
    }

    /// Returns the timestamp after the round; `None` if the content of the key is no longer known.
    async fn round(&mut self) -> Result<Option<Version>> {
        let before = self.timestamp().await?;
        let (write, value, began) =
            (Write::choose(&self.timeline), Bytes::from(before.to_string()), now());
        let sent = async {
            let written =
                write.send(random::pick(self.clients), self.key.clone(), value.clone()).await;
            journal::record(&self.key, format_args!("{write:?} after {before}: {written:?}"));
            (written, now())
        };
        let ((written, ended), observations) = tokio::join!(sent, self.read_burst(before));
        let (mut observations, after) = (observations?, self.timestamp().await?);
        if self.timeline.expiry().is_some_and(|expiry| (before..=after).contains(&expiry)) {
            journal::reached("expiry: a round spanned the expiry");
        }
        if let Err(Error::ConditionFailed { current }) = written {
            let found = content(current);
            ensure!(!write.accepts(&found), "the condition of {write:?} failed for {found:?}");
            observations.push(Observation { found, at: None, began, ended });
        } else {
            match outcome(written)? {
                Outcome::Committed(version) => {
                    self.apply(write, Version(version), value)?;
                    self.timeline.set_call(began, ended);
                }
                Outcome::Refused => {}
                Outcome::Unknown => return Ok(None),
            }
        }
        journal::checked(observations.len() as u64);
        self.timeline.check(observations, before, after)?;
        Ok(Some(after))
    }

    fn apply(&mut self, write: Write, version: Version, value: Bytes) -> Result<()> {
        let timeline = &mut self.timeline;
        ensure!(
            write.accepts(&timeline.at(version)),
            "{write:?} was committed at {version} of {timeline:?}"
        );
        write.apply(timeline, version, value);
        journal::checked(1);
        Ok(())
    }

    async fn read_burst(&self, present: Version) -> Result<Vec<Observation>> {
        let reads = (0..random::number(1..=4)).map(|_| async {
            sleep(random::millis(0..=12)).await;
            let read = Read::choose(&self.timeline, present);
            let observed = read.send(random::pick(self.clients), self.key.clone()).await;
            journal::record(&self.key, format_args!("{read:?}: {observed:?}"));
            match (observed, read) {
                // A read that has chosen its version may be delayed beyond the retention.
                (Err(error), Read::Range(_) | Read::GetAt(_)) if is_beyond_retention(&error) => {
                    Ok(None)
                }
                (observed, _) => answer(observed),
            }
        });
        Ok(try_join_all(reads).await?.into_iter().flatten().collect())
    }

    /// If the last write has a time to live, the next change must be the removal of the key, at or above its expiry.
    async fn await_removal(&self) -> Result<()> {
        let Some((written, expiry)) = self.timeline.last_write().zip(self.timeline.expiry()) else {
            return Ok(());
        };
        let query = WatchQuery::key(self.key.clone()).after(written);
        let mut next =
            std::pin::pin!(async { self.clients[0].watch(query).await?.try_next().await });
        let change = loop {
            ensure!(
                !self.context.is_overdue(),
                "the key has expired at {expiry}, and is not removed"
            );
            match timeout(Duration::from_secs(1), &mut next).await {
                Ok(Err(error)) if is_beyond_retention(&error) => return Ok(()),
                Ok(change) => break answer(change)?,
                Err(_) => {}
            }
        };
        if let Some(change) = change {
            let change = change.context("the watch has ended")?;
            ensure!(
                change.kind == ChangeKind::Expire && change.version >= expiry,
                "{change:?} instead of the expiry at {expiry}"
            );
            journal::reached("expiry: a key was removed");
            journal::checked(1);
        }
        Ok(())
    }
}
