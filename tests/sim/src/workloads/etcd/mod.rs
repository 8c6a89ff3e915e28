//! A store of the etcd API in several ranges, used through the etcd ports of all gateways (`docs/develop/etcd.md`).
//!
//! The clients record their answers. Meanwhile new watches replay the store's history before it is compacted, and at
//! the end `checks` compares the two.

mod checks;
mod history;
mod keys;
mod leases;
mod store;
#[cfg(test)]
mod tests;
mod watches;

use crate::context::RunContext;
use crate::journal;
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use history::Event;
use rangedb_etcd::wire::LeaseLeasesRequest;
use rangedb_sim_world::random;
use std::collections::BTreeSet;
use store::{Caller, PREFIX, Store};
use watches::Replayer;

/// Within the store: among the clients' keys, and between keys, attachments, leases and metadata.
const SPLIT_KEYS: [&str; 10] =
    ["a@", "k", "kkey/a1", "kkey/b", "kkey/c", "kkey/d", "klock/", "l", "l@", "m"];

pub async fn run(context: &'static RunContext) -> Result<()> {
    for key in SPLIT_KEYS {
        context.cluster().offer_split_key(format!("{PREFIX}{key}"));
    }
    let store = Store::create(context).await?;
    let callers = |count| (0..random::number(count)).map(|_| Caller::random(&store));
    let mut replayer = Replayer::new(&store);
    tokio::try_join!(
        try_join_all(callers(3..=5).map(keys::use_keys)),
        try_join_all(callers(0..=2).map(leases::hold_leases)),
        try_join_all(callers(0..=3).map(leases::contend)),
        try_join_all(callers(1..=2).map(watches::watch)),
        replayer.replay_and_compact(),
    )?;
    let caller = Caller::patient(&store);
    wait_for_expiry(caller).await?;
    let call = async || match random::below(8) {
        0 => leases::use_lease(caller).await,
        1..4 => keys::use_single_key(caller).await,
        _ => keys::call_once(caller).await,
    };
    context.call_calmly(call).await?;
    wait_for_expiry(caller).await?;
    replayer.catch_up().await?;
    check(&store, &replayer.events);
    Ok(())
}

async fn wait_for_expiry(caller: Caller<'_>) -> Result<()> {
    let expired = async || {
        let leases = caller.leases().lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
        ensure!(leases.is_empty(), "{leases:?}");
        keys::read(caller, "", 0).await?.context("the keys cannot be read")
    };
    let entries = caller.store.context.eventually("all leases expire", expired).await?;
    ensure!(entries.iter().all(|it| it.lease == 0), "keys outlast their leases: {entries:?}");
    Ok(())
}

fn check(store: &Store, events: &[Event]) {
    let Err(violation) = checks::check(&store.history.borrow(), events) else { return };
    let violation = format!("{violation:#}");
    let keys: BTreeSet<&str> = events.iter().map(|event| event.entry.key.as_str()).collect();
    let named: Vec<_> =
        keys.into_iter().filter(|key| violation.contains(key)).map(str::as_bytes).collect();
    journal::fail("etcd", &named, violation)
}
