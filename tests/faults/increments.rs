//! Many clients increment one key while processes are killed.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, RetryAdvice};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, rounds, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

const CLIENTS: usize = 64;
const KEY: &str = "counter";
/// Acknowledged increments between two faults.
const STEADY_INCREMENTS: usize = 10 * CLIENTS;
/// Long enough that nearly every increment is retried until its outcome is known.
const LIMIT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Progress {
    acknowledged: AtomicUsize,
    unknown: AtomicUsize,
    is_over: AtomicBool,
}

impl Progress {
    async fn wait_for_more(&self) -> Result<()> {
        let wanted = self.acknowledged.load(Ordering::SeqCst) + STEADY_INCREMENTS;
        wait::until("increments are acknowledged", LIMIT, async || {
            ensure!(self.acknowledged.load(Ordering::SeqCst) >= wanted, "not yet {wanted}");
            Ok(())
        })
        .await
    }
}

/// Returns the numbers that the client was given.
async fn count(client: Client, uses_pipeline: bool, progress: Arc<Progress>) -> Result<Vec<i64>> {
    let (pipeline, mut numbers) = (uses_pipeline.then(|| client.pipeline()), Vec::new());
    while !progress.is_over.load(Ordering::SeqCst) {
        let result = match &pipeline {
            Some(pipeline) => pipeline.increment(KEY, 1).await,
            None => client.increment(KEY, 1).await,
        };
        match result {
            Ok(number) => {
                ensure!(numbers.last() < Some(&number), "{number} after {:?}", numbers.last());
                numbers.push(number);
                progress.acknowledged.fetch_add(1, Ordering::SeqCst);
            }
            Err(error) => match error.retry_advice() {
                RetryAdvice::Safe => {}
                RetryAdvice::OutcomeUnknown => {
                    progress.unknown.fetch_add(1, Ordering::SeqCst);
                }
                RetryAdvice::Never => return Err(error.into()),
            },
        }
    }
    Ok(numbers)
}

async fn address_of_leader(client: &Client) -> Result<String> {
    wait::until("placement knows the leader", LIMIT, async || {
        let range = admin::ranges(client).await?.pop().context("there is a range")?;
        let mut nodes = admin::nodes(client).await?.into_iter();
        Ok(nodes.find(|node| node.node_id == range.leader_node_id).context("no leader")?.address)
    })
    .await
}

/// Gateways retry after the death of the leader, and clients after that of a gateway.
#[tokio::test(flavor = "multi_thread")]
async fn increments_of_64_clients_count_once_while_their_leader_is_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let (progress, mut clients) = (Arc::new(Progress::default()), JoinSet::new());
    for number in 0..CLIENTS {
        let own = cluster.client().await?.with_timeout(LIMIT);
        clients.spawn(count(own, number % 2 == 0, Arc::clone(&progress)));
    }
    for round in 0..rounds(1) {
        progress.wait_for_more().await?;
        let address = address_of_leader(&client).await?;
        let leader = cluster.nodes.iter_mut().find(|node| node.grpc == address);
        let leader = leader.context("the leader is a node")?;
        for server in [leader, &mut cluster.gateways[round % 2]] {
            server.kill()?;
            progress.wait_for_more().await?;
            server.start()?;
            server.wait_until_ready().await?;
        }
    }
    progress.is_over.store(true, Ordering::SeqCst);
    let mut numbers = Vec::new();
    while let Some(given) = clients.join_next().await {
        numbers.extend(given??);
    }
    numbers.sort_unstable();
    let twice = numbers.windows(2).find(|pair| pair[0] == pair[1]);
    ensure!(twice.is_none(), "a number was handed out twice: {twice:?}");
    let stored = client.get(KEY).await?.context("the counter")?;
    let total: usize = str::from_utf8(&stored.value)?.parse()?;
    let (acknowledged, unknown) = (numbers.len(), progress.unknown.load(Ordering::SeqCst));
    let counts = format!("total {total}, {acknowledged} acknowledged, {unknown} unknown");
    println!("{counts}");
    ensure!((acknowledged..=acknowledged + unknown).contains(&total), "{counts}");
    ensure!(numbers.last() <= Some(&i64::try_from(total)?), "{counts}: {:?}", numbers.last());
    cluster.wait_until_replicated().await?;
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    cluster.finish(PEER_LOST).await
}
