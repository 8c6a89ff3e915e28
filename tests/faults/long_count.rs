//! A count runs while it makes progress, and one that meets its deadline says so.

use crate::recover::{LIMIT, succeed};
use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, child, wait};
use std::time::Duration;

/// A gateway counts four ranges at a time, so with this delay they take longer than the default timeout of ten seconds.
const RANGES: usize = 140;
const DELAY: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn a_count_outlasts_the_default_timeout_and_names_a_given_deadline() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start_with_faults(topology).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let keys: Vec<_> = (0..RANGES).map(|number| format!("big/{number:03}")).collect();
    client.batch(keys.iter().map(|key| (Bytes::from(key.clone()), Some(Bytes::from("v"))))).await?;
    succeed(&cluster, &format!("ranges split --at {}", keys[1..].join(" --at "))).await?;
    let link = (cluster.gateways[0].process(), cluster.nodes[0].process());
    cluster.network()?.set_delay([link], DELAY);
    let count = async |flags: &str| {
        let line =
            format!("--endpoints {} range --prefix big/ --count {flags}", cluster.endpoints()[0]);
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        child::run("rangedb-cli", &words, LIMIT).await
    };
    let (whole, limited) = tokio::try_join!(count(""), count("--timeout 5s"))?;
    ensure!(whole.stdout == format!("{RANGES}\n"), "{whole:?}");
    ensure!(limited.code == Some(3) && limited.stderr.contains("deadline passed"), "{limited:?}");
    // On a busy machine the client's own timer may come before the gateway's answer.
    wait::until("the gateway says how far the count has got", LIMIT, async || {
        let limited = count("--timeout 2s").await?;
        ensure!(limited.stderr.contains("the count had reached"), "{limited:?}");
        Ok(())
    })
    .await?;
    cluster.finish(UNDER_FAULTS).await
}
