//! An async commit whose prewrites are all applied, while their answers do not reach its coordinator.
//!
//! The transaction is committed, and a reader of its primary finds that out before the coordinator resolves the intents.
//! A coordinator that took the missing answers for a failure would roll back the other key, and leave half of a batch.

use super::{conclude, setup};
use crate::cluster::{Cluster, Role};
use crate::faults::points;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_client::Client;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{BatchRequest, TransactionWrite};
use rangedb_sim_world::{Machine, network, now};
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Request};

const PRIMARY: &str = "a";
const SECONDARY: &str = "z";
/// One for each try. With [`STALL`] they are shorter than the lifetime of intents, after which the reader or the
/// clean-up of abandoned transactions would resolve both keys.
const TIMEOUTS_MS: [u64; 6] = [400, 500, 600, 700, 850, 1000];
/// How long the coordinator is held back before it resolves the intents.
const STALL: Duration = Duration::from_secs(1);
/// Enough for a coordinator to resolve two intents.
const RESOLUTION_TIME: Duration = Duration::from_secs(1);

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = cluster.client();
    setup::split(&client, SECONDARY).await?;
    let mut reached = 0;
    for timeout in TIMEOUTS_MS.map(Duration::from_millis) {
        let is_reached = lose_answers(&cluster, &client, timeout).await;
        reached += usize::from(is_reached.with_context(|| format!("timeout {timeout:?}"))?);
    }
    let summary = format!("a reader overtook the coordinator in {reached} tries");
    ensure!(reached >= TIMEOUTS_MS.len() / 2, "too few: {summary}");
    conclude(&[], summary)
}

/// True if the outcome was unknown, and the reader has committed the primary while the coordinator was held back.
async fn lose_answers(cluster: &Cluster, client: &Client, timeout: Duration) -> Result<bool> {
    // This also gives the gateway both leaders, which it could not find without answers.
    client.batch([PRIMARY, SECONDARY].map(|key| (Bytes::from(key), None))).await?;
    sleep(RESOLUTION_TIME).await;

    let mut held = points::stall_next("before intents are resolved", STALL);
    change_links_to_gateway(cluster, network::cut);
    let answer = client.key_value().batch(put_both(timeout)).await;
    change_links_to_gateway(cluster, network::repair);
    let is_unknown = answer.is_err_and(|status| status.code() == Code::Unknown);

    let answered = now();
    // A read of the secondary would resolve the intent on which the coordinator is tested.
    let is_seen = client.get(PRIMARY).await?.is_some();
    let is_ahead = held.try_recv().is_ok() && now() < answered + STALL / 2;
    sleep(STALL + RESOLUTION_TIME).await;

    let values = client.batch_get([PRIMARY, SECONDARY]).await?;
    ensure!(values[0].is_some() == values[1].is_some(), "half of a batch is applied: {values:?}");
    ensure!(values[0].is_some() || !is_seen, "a batch was rolled back after it was read");
    Ok(is_unknown && is_seen && is_ahead)
}

fn change_links_to_gateway(cluster: &Cluster, change: fn(Machine, Machine)) {
    let gateway = cluster.servers_of(Role::Gateway)[0].machine;
    for node in cluster.servers_of(Role::Node) {
        change(node.machine, gateway);
    }
}

/// A plain call, because the client would ask for the outcome, which resolves both keys.
fn put_both(timeout: Duration) -> Request<BatchRequest> {
    let writes = [PRIMARY, SECONDARY].map(|key| TransactionWrite {
        key: key.into(),
        write_op: Some(WriteOp::Put("value".into())),
        ttl_ms: 0,
    });
    let mut request = Request::new(BatchRequest { writes: writes.into() });
    request.set_timeout(timeout);
    request
}
