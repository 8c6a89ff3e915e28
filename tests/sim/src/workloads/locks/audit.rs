//! Follows the keys of the lock. So it also checks the writes whose holders have died or got no answer.

use super::history::{DATA_PREFIX, History, NAME};
use crate::context::RunContext;
use crate::excuses::is_beyond_retention;
use crate::journal;
use crate::workloads::answers::answer;
use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use rangedb_client::{Change, ChangeKind, CommittedVersion, Error, Version, WatchQuery};
use rangedb_sim_world::random;
use std::time::Duration;
use tokio::time::sleep;

/// The state of the lock since an acquisition.
struct Tenure {
    /// `None` after the release.
    token: Option<Version>,
    /// The version and the time to live of the lease key.
    lease: Option<(Version, Duration)>,
}

impl Tenure {
    fn is_leased_at(&self, version: Version) -> bool {
        self.lease.is_some_and(|(written, ttl)| version.since(written) <= ttl)
    }

    /// Checks a change that is no part of an acquisition.
    fn apply(&mut self, change: &Change, history: &History) -> Result<()> {
        if change.key.starts_with(DATA_PREFIX.as_bytes()) {
            let token = self.token.context("a guarded write after the release")?;
            ensure!(
                change.value.starts_with(format!("{token}/").as_bytes()),
                "a guarded write while {token} has the lock"
            );
            return history.set_applied(change.value.clone(), true);
        }
        let is_leased = self.is_leased_at(change.version);
        match change.kind {
            ChangeKind::Put => {
                ensure!(is_leased, "a renewal after the expiry or the release");
                journal::reached("locks: renewals");
            }
            ChangeKind::Expire => ensure!(!is_leased, "an expiry before its time"),
            ChangeKind::Delete | ChangeKind::DeleteRange => {
                let token = self.token.take();
                ensure!(
                    token.is_none_or(|token| !history.in_use.borrow().contains(&token)),
                    "a release by another than the holder"
                );
            }
        }
        self.lease = change.ttl.map(|ttl| (change.version, ttl));
        Ok(())
    }
}

/// Returns only with a violation.
pub async fn follow_keys(context: &RunContext, history: &History) -> Result<()> {
    let client = context.cluster().client();
    loop {
        let open = async || Ok(client.watch_versions(WatchQuery::prefix(NAME)).await?);
        let (mut versions, mut tenure) =
            (context.eventually("the lock is watched", open).await?, None);
        while let Some(committed) = unless_too_old(versions.next().await)? {
            check(&committed, &mut tenure, history).with_context(|| format!("{committed:?}"))?;
        }
    }
}

fn check(
    committed: &CommittedVersion,
    tenure: &mut Option<Tenure>,
    history: &History,
) -> Result<()> {
    let CommittedVersion { version, changes } = committed;
    // No promise depends on the keys of the line.
    let line = format!("{NAME}/.lock/lease/");
    let changes: Vec<_> =
        changes.iter().filter(|it| !it.key.starts_with(line.as_bytes())).collect();
    let mut others = &changes[..];
    if let [lease, token, rest @ ..] = others
        && token.key.ends_with(b"/.lock/token")
        && token.kind == ChangeKind::Put
    {
        if let Some(previous) = tenure {
            ensure!(
                !previous.is_leased_at(*version),
                "acquired while {:?} has the lease {:?}",
                previous.token,
                previous.lease
            );
            journal::count("locks: acquisitions after an expiry", previous.token.is_some().into());
        }
        history.add_holder(*version, lease.value.clone())?;
        *tenure =
            Some(Tenure { token: Some(*version), lease: lease.ttl.map(|ttl| (*version, ttl)) });
        others = rest;
    }
    let Some(tenure) = tenure else { return Ok(()) };
    others.iter().try_for_each(|change| tenure.apply(change, history))
}

/// `observe` shows the holders in their order. Returns only with a violation.
pub async fn observe_leaders(context: &RunContext, history: &History) -> Result<()> {
    let election = context.cluster().client().elect(NAME);
    loop {
        let open = async || Ok(election.observe().await?);
        let (mut leaders, mut last) =
            (context.eventually("the election is observed", open).await?, None);
        while let Some(leader) = unless_too_old(leaders.next().await)? {
            let Some(leader) = leader else { continue };
            ensure!(Some(leader.token) > last, "{leader:?} is observed after {last:?}");
            last = Some(leader.token);
            history.add_holder(leader.token, leader.value)?;
        }
    }
}

/// `leader` names no holder that had been replaced before the call. Returns only with a violation.
pub async fn ask_for_leaders(context: &RunContext, history: &History) -> Result<()> {
    let election = context.cluster().client().elect(NAME);
    loop {
        sleep(random::millis(0..=1000)).await;
        let newest = history.newest_token();
        let found = election.leader().await;
        // It is a scan, whose second range may answer after the retention.
        if !found.as_ref().is_err_and(is_beyond_retention)
            && let Some(Some(leader)) = answer(found)?
        {
            ensure!(Some(leader.token) >= newest, "{leader:?} leads after {newest:?}");
            history.add_holder(leader.token, leader.value)?;
            journal::checked(1);
        }
    }
}

/// The next item of a watch; `None` if the watch was interrupted for longer than versions are kept.
fn unless_too_old<T>(item: Option<Result<T, Error>>) -> Result<Option<T>> {
    match item.context("a watch has ended without an error")? {
        Err(error) if is_beyond_retention(&error) => Ok(None),
        item => Ok(Some(item?)),
    }
}
