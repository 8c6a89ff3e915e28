//! Both clusters write the same keys. At rest each key has, in both, the write with the greatest version.

use super::side::{PREFIX, Side};
use crate::journal;
use crate::workloads::chain::{State, outcome, random_client, think};
use anyhow::Result;
use futures::future::try_join_all;
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::Client;
use rangedb_client::proto::CreateLinkRequest;
use rangedb_sim_world::{now, random};
use std::collections::BTreeMap;
use tokio::time::sleep;

/// Only the last writes of a key decide, so the writers move on to new keys after this time.
const SECONDS_PER_KEY: u64 = 2;

/// They lie in different ranges, and outside of the span that a late `DeleteRange` of the chain removes.
const KEYS: [u8; 2] = [1, 8];

struct Write {
    key: String,
    /// `None` for a delete.
    value: Option<String>,
    outcome: Outcome,
}

/// Begins with a standby that follows its source.
pub async fn run(source: &Side, standby: &Side) -> Result<()> {
    let writers = [source, standby].into_iter().flat_map(|side| {
        [side.cluster.client(), random_client(side.cluster)].map(|client| write(side, client))
    });
    let (writes, ()) = tokio::try_join!(try_join_all(writers), operate(source, standby))?;
    source.catch_up(standby).await?;
    check(writes.into_iter().flatten(), &standby.await_equal(source).await?);
    journal::reached("links: two ways converge");
    Ok(())
}

async fn operate(source: &Side, standby: &Side) -> Result<()> {
    let options = CreateLinkRequest { two_way: true, ..CreateLinkRequest::default() };
    standby.allow().await?;
    tokio::try_join!(source.follow(standby, options.clone()), standby.follow(source, options))?;
    for side in [source, standby] {
        let client = side.cluster.client();
        let put = async || Ok(client.put(format!("{PREFIX}open"), side.cluster.name).await?);
        side.context.eventually("both clusters take writes", put).await?;
    }
    while source.context.is_working() {
        let (side, other) = *random::pick(&[(source, standby), (standby, source)]);
        side.catch_up(other).await?;
        sleep(random::millis(300..=2000)).await;
        if random::one_in(2) {
            side.pause().await?;
            sleep(source.context.plan.share_of_fault_time(1..=30)).await;
            side.resume().await?;
        }
        side.verify().await?;
    }
    Ok(())
}

async fn write(side: &Side, client: Client) -> Result<Vec<Write>> {
    let (name, mut writes) = (side.cluster.name, Vec::new());
    while side.context.is_working() {
        let key = format!("k{}-{}", random::pick(&KEYS), now().as_secs() / SECONDS_PER_KEY);
        let value = (!random::one_in(3)).then(|| format!("{name}{}", now().as_micros()));
        let whole_key = format!("{PREFIX}{key}");
        let outcome = outcome(match &value {
            Some(value) => client.put(whole_key.clone(), value.clone()).await,
            None => client.delete(whole_key.clone()).await,
        })?;
        journal::record(whole_key, format_args!("{name}: write {value:?}: {outcome:?}"));
        writes.push(Write { key, value, outcome });
        think().await;
    }
    Ok(writes)
}

fn check(writes: impl Iterator<Item = Write>, state: &State) {
    let mut by_key: BTreeMap<String, Vec<Write>> = BTreeMap::new();
    for write in writes {
        by_key.entry(write.key.clone()).or_default().push(write);
    }
    for (key, writes) in by_key {
        let (found, newest) = (state.get(&key), writes.iter().filter_map(Write::version).max());
        let may_win = |write: &Write| {
            write.outcome == Outcome::Unknown
                || Some(write.outcome) == newest.map(Outcome::Committed)
        };
        let is_untouched = found.is_none() && newest.is_none();
        if !is_untouched && !writes.iter().any(|it| may_win(it) && it.value.as_ref() == found) {
            let violation = format!("{found:?} has won, but the newest write is at {newest:?}");
            journal::fail("links", &[format!("{PREFIX}{key}").as_bytes()], violation);
        }
    }
}

impl Write {
    const fn version(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Committed(version) => Some(version),
            Outcome::Refused | Outcome::Unknown => None,
        }
    }
}
