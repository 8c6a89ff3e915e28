//! Applications that use the keys of a one-way link in both clusters, whichever is the source.

use super::side::{PREFIX, Side};
use crate::journal;
use crate::workloads::chain::{Chain, Position, answer, random_client, scan, state_of, think};
use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use futures::future::select_all;
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::{Client, Consistency, RangeQuery};
use rangedb_sim_world::{now, random};
use std::convert::Infallible;

/// Reads and writes in these clusters until the operator's `steps` have ended.
pub async fn during<T>(
    chain: &Chain,
    sides: &[&Side],
    steps: impl Future<Output = Result<T>>,
) -> Result<T> {
    let applications = sides.iter().flat_map(|side| {
        [
            write(chain, side, side.cluster.client()).boxed_local(),
            write(chain, side, random_client(side.cluster)).boxed_local(),
            read(chain, side).boxed_local(),
        ]
    });
    tokio::select! {
        result = steps => result,
        (failed, ..) = select_all(applications) => match failed? {},
    }
}

async fn write(chain: &Chain, side: &Side, client: Client) -> Result<Infallible> {
    let name = side.cluster.name;
    loop {
        let began = now();
        let outcome = chain.write(side.cluster, &client).await;
        if let Outcome::Committed(version) =
            outcome.with_context(|| format!("in cluster {name}"))?
        {
            let may_write = side.read_only_since.get().is_none_or(|since| began <= since);
            ensure!(may_write, "cluster {name} is read-only, and has taken a write at {version}");
            side.advance(chain.history().reached_at(side.moment(version)));
        }
        think().await;
    }
}

/// Every read shows a state of the chain. Only a stale one may be older than what other clients have seen.
async fn read(chain: &Chain, side: &Side) -> Result<Infallible> {
    let (client, name) = (random_client(side.cluster), side.cluster.name);
    let mut session: Option<Position> = None;
    loop {
        let (consistency, oldest) = match (random::below(3), session) {
            (0, Some(own)) => (Consistency::Stale(random::millis(1..=5000)), own),
            (1, _) => (Consistency::Follower, side.reached.get()),
            _ => (Consistency::Linearizable, side.reached.get()),
        };
        let query = RangeQuery::prefix(PREFIX).consistency(consistency);
        if let Some(entries) = answer(scan(&client, query).await)? {
            let position = chain.history().check(&state_of(PREFIX, &entries), oldest);
            let position =
                position.with_context(|| format!("{consistency:?} in cluster {name}"))?;
            journal::record(PREFIX, format_args!("{name}: read {consistency:?}: {position:?}"));
            side.advance(position);
            session = Some(position);
        }
        think().await;
    }
}
