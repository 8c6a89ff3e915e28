//! Storage nodes keep applications out of the target of a restore or a rewind, whatever their gateway knows.

use super::commands::{Administrator, JOB_ERRORS, folder_of, limit, smallest};
use super::state::compare;
use anyhow::{Result, ensure};
use rangedb_client::TransactionOptions;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_is_paused_across_the_beginning_of_a_job_writes_nothing() -> Result<()> {
    let topology = Topology { gateways: 2, ..smallest() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    let (client, stale) = (cluster.client_of(0).await?, cluster.client_of(1).await?);
    let (admin, url) = (Administrator::of(&cluster.endpoints()[..1]), folder_of(&cluster));
    client.put("data/blocked", "right").await?;
    let moment = stale.put("data/key", "right").await?;
    admin.run(&format!("backup create {url} --wait")).await?;
    client.put("data/blocked", "wrong").await?;
    // Both jobs wait for this transaction, so they are still running when the gateway continues.
    let blocker = client.begin_pessimistic(TransactionOptions::default()).await?;
    blocker.put("copy/blocked", "locked").await?;
    blocker.put("data/blocked", "locked").await?;

    // The cut decides the race after the pause: the gateway gets the writes before the news from placement.
    let (gateway, placement) = (cluster.gateways[1].process(), cluster.placement[0].process());
    let cut = cluster.network()?.cut([(gateway, placement), (placement, gateway)]);
    cluster.gateways[1].child()?.signal("-STOP")?;
    let jobs = [
        admin.run(&format!("backup restore {url} --prefix data/ --into copy/ --no-wait")).await?,
        admin.run(&format!("rewind --yes data/ --to {} --no-wait", moment.0)).await?,
    ];
    for job in &jobs {
        admin.wait_for_job(job, |job| job["message"] == "writing keys").await?;
    }
    cluster.gateways[1].child()?.signal("-CONT")?;
    stale.with_timeout(limit()).put("other", "keys are open").await?;
    let impatient = stale.with_timeout(Duration::from_secs(4));
    for prefix in ["copy", "data"] {
        let key = |name: &str| format!("{prefix}/{name}");
        let (put, delete, increment, span) = tokio::join!(
            impatient.put(key("new"), "slipped in"),
            impatient.delete(key("key")),
            impatient.increment(key("counter"), 1),
            impatient.delete_range(key("k"), key("l")),
        );
        let errors = [put.err(), delete.err(), increment.err(), span.err()];
        ensure!(errors.iter().all(Option::is_some), "a write slipped into {prefix}: {errors:?}");
        ensure!(format!("{errors:?}").contains("are closed"), "{errors:?}");
    }

    blocker.rollback().await?;
    for (job, target) in jobs.iter().zip(["copy/", "data/"]) {
        admin.wait_for_success(job).await?;
        ensure!(compare((&client, "data/", moment), (&client, target)).await? == 2);
        stale.with_timeout(limit()).put(format!("{target}new"), "open again").await?;
    }
    drop(cut);
    cluster.wait_until_ready().await?;
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_succeed_while_one_node_of_three_is_paused_or_down() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology { nodes: 3, ..smallest() }).await?;
    let client = cluster.client().await?.with_timeout(limit());
    let (admin, url) = (Administrator::of(&cluster.endpoints()), folder_of(&cluster));
    admin::wait_until_replicated(&client, 3).await?;
    let moment = client.put("data/key", "right").await?;
    admin.run(&format!("backup create {url} --wait")).await?;
    client.put("data/key", "wrong").await?;

    cluster.nodes[0].child()?.signal("-STOP")?;
    admin.run(&format!("rewind --yes data/ --to {}", moment.0)).await?;
    cluster.nodes[0].kill()?;
    client.put("other", "key").await?;
    admin.run(&format!("backup restore {url} --prefix data/ --into copy/")).await?;
    for target in ["copy/", "data/"] {
        ensure!(compare((&client, "data/", moment), (&client, target)).await? == 1);
        client.put(format!("{target}new"), "open again").await?;
    }
    cluster.nodes[0].start()?;
    cluster.wait_until_ready().await?;
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_job_leaves_no_guard() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let moment = client.put("data/key", "right").await?;
    client.put("data/key", "wrong").await?;
    let blocker = client.begin_pessimistic(TransactionOptions::default()).await?;
    blocker.put("data/key", "locked").await?;
    let job = admin.run(&format!("rewind --yes data/ --to {} --no-wait", moment.0)).await?;
    admin.wait_for_job(&job, |job| job["message"] == "writing keys").await?;
    admin.run(&format!("backup cancel {}", job["job_id"].to_string().trim_matches('"'))).await?;
    client.put("data/new", "open again").await?;
    blocker.rollback().await?;
    cluster.finish(JOB_ERRORS).await
}
