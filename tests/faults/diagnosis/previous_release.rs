//! Today's programs together with the real ones of the previous release, 0.4.0. The part `upgrade` builds those and
//! names their folder in `RANGEDB_PREVIOUS_BIN_DIR`; without it these tests fail.

mod growth;

use super::cli::{Cli, LIMIT};
use super::dev::Dev;
use super::rolling::{Load, roll};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::GetUpgradeRequest;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::Profile;
use rangedb_tests::{
    ProcessCluster, ServerProcess, Topology, Workload, admin, previous_programs, seed, wait,
};
use std::path::Path;

/// The newest feature levels of the two releases.
const PREVIOUS: u32 = 5;
const THIS: u32 = PREVIOUS + 1;
/// What a program of the previous release says in a cluster of today's level.
const REFUSAL: &str = "feature level 6 is needed, and this release supports feature levels 1 to 5; start a RangeDB \
    release that supports level 6";
/// Messages about such a program.
const REFUSED: &[&str] = &[REFUSAL, "refused a gateway", "refused a storage node"];

fn smallest() -> Topology {
    Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() }
}

async fn start_previous(topology: &Topology, programs: &Path) -> Result<ProcessCluster> {
    let mut cluster = ProcessCluster::prepare(topology)?;
    cluster.servers().for_each(|server| server.program_dir = Some(programs.to_owned()));
    cluster.start_all().await
}

/// Waits until the cluster and all its processes are at level `active`, and the newest of them supports `newest`.
async fn expect_levels(client: &Client, active: u32, newest: u32) -> Result<()> {
    wait::until(&format!("the levels are {active} and {newest}"), LIMIT, async || {
        let status = client.admin().get_upgrade(GetUpgradeRequest {}).await?.into_inner();
        let levels = (status.active_level, status.target_level, status.newest_level);
        let is_persisted = status.processes.iter().all(|it| it.persisted_level == active);
        ensure!(levels == (active, active, newest) && is_persisted, "{status:?}");
        Ok(())
    })
    .await
}

async fn succeed(cli: &Cli, command: &str) -> Result<String> {
    let output = cli.run(command).await?;
    ensure!(output.code == Some(0), "{command}: {output:?}");
    Ok(output.stdout)
}

/// Starts a stopped server with the previous program, which must exit with the reason, and then with today's.
async fn check_refusal(server: &mut ServerProcess, programs: &Path) -> Result<()> {
    server.program_dir = Some(programs.to_owned());
    server.start()?;
    server.wait_for_failure(LIMIT).await?;
    let log = std::fs::read_to_string(&server.log)?;
    let last = log.lines().next_back().context("it logs the reason")?;
    println!("{last}");
    ensure!(last.starts_with(server.kind.program()) && last.contains(REFUSAL), "{last}");
    server.program_dir = None;
    server.start()?;
    server.wait_until_ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_under_load_is_upgraded_goes_back_and_is_finalised() -> Result<()> {
    let programs = previous_programs()?;
    let mut cluster = start_previous(&Topology::default(), &programs).await?;
    cluster.wait_until_replicated().await?;
    let (client, cli) = (cluster.client().await?, Cli::of(&cluster));
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::split_at(&client, b"m").await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    let mut load = Load::start(cluster.endpoints()).await?;

    ensure!(roll(&mut cluster, &mut load, |it| it.program_dir = None).await? == "finalise");
    expect_levels(&client, PREVIOUS, THIS).await?;
    // The previous programs must read the ranges and the metadata that today's have written.
    admin::split_at(&client, b"t").await?;
    succeed(&cli, "admin keyspaces set sessions/ --ttl-default 1h").await?;
    admin::verify_replicas(&client).await?;

    let back = |it: &mut ServerProcess| it.program_dir = Some(programs.clone());
    ensure!(roll(&mut cluster, &mut load, back).await? == "done");
    expect_levels(&client, PREVIOUS, PREVIOUS).await?;
    ensure!(succeed(&cli, "admin keyspaces list").await?.contains("sessions/"));
    admin::verify_replicas(&client).await?;

    ensure!(roll(&mut cluster, &mut load, |it| it.program_dir = None).await? == "finalise");
    succeed(&cli, "admin upgrade finalise").await?;
    expect_levels(&client, THIS, THIS).await?;
    load.check_progress().await?;
    load.stop().await?;
    let finished = workload.stop().await?;

    for server in cluster.servers() {
        server.stop().await?;
        check_refusal(server, &programs).await?;
    }
    cluster.wait_until_ready().await?;
    let summary = finished.verify(&client).await?;
    println!("{summary:?}");
    ensure!(summary.acknowledged > 0, "{summary:?}");
    let compared = admin::verify_replicas(&client).await?;
    ensure!(compared >= 9, "{compared} replicas were compared");
    cluster.finish(&[PEER_LOST, REFUSED].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_founded_by_both_releases_stays_at_the_floor_while_new_processes_join()
-> Result<()> {
    let programs = previous_programs()?;
    let mut cluster = ProcessCluster::prepare(&Topology { placement: 2, ..smallest() })?;
    // The first member forms the quorum. It is one of today's.
    cluster.placement[1].program_dir = Some(programs.clone());
    let mut cluster = cluster.start_all().await?;
    let (client, cli) = (cluster.client().await?, Cli::of(&cluster));
    client.put("key", "value").await?;
    expect_levels(&client, PREVIOUS, THIS).await?;

    cluster.add_node()?.start()?;
    cluster.add_node()?.start()?;
    let member = cluster.add_placement()?;
    member.start()?;
    let add = format!("admin placement add 3 {}", member.grpc);
    wait::until("the member is added", LIMIT, async || succeed(&cli, &add).await).await?;
    cluster.wait_until_ready().await?;
    cluster.wait_until_replicated().await?;
    expect_levels(&client, PREVIOUS, THIS).await?;

    for server in cluster.servers() {
        server.stop().await?;
        server.program_dir = Some(programs.clone());
        server.start()?;
        server.wait_until_ready().await?;
    }
    expect_levels(&client, PREVIOUS, PREVIOUS).await?;
    ensure!(client.get("key").await?.is_some_and(|found| found.value == "value"));
    ensure!(admin::verify_replicas(&client).await? == 3);
    cluster.finish(&[PEER_LOST, &["an even number of placement members"]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_refuses_nodes_and_gateways_of_the_previous_release() -> Result<()> {
    let programs = previous_programs()?;
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    cluster.placement[0].start()?;
    check_refusal(&mut cluster.nodes[0], &programs).await?;
    check_refusal(&mut cluster.gateways[0], &programs).await?;
    expect_levels(&cluster.client().await?, THIS, THIS).await?;
    cluster.finish(&[PEER_LOST, REFUSED].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_release_restores_the_backups_of_the_other() -> Result<()> {
    let programs = previous_programs()?;
    let previous = start_previous(&smallest(), &programs).await?;
    let today = ProcessCluster::start(smallest()).await?;
    let directions = [(&previous, &today, "up"), (&today, &previous, "down")];
    for (source, target, name) in directions {
        let url = source.folder().join("backups").display().to_string();
        source.client().await?.put(format!("{name}/key"), name).await?;
        succeed(&Cli::of(source), &format!("admin keyspaces set {name}/ --bytes-max 1GiB")).await?;
        succeed(&Cli::of(source), &format!("admin backup create {url} --wait")).await?;
        let restore = format!("admin backup restore {url} --prefix {name}/ --metadata");
        succeed(&Cli::of(target), &restore).await?;
        let found = target.client().await?.get(format!("{name}/key")).await?;
        ensure!(found.is_some_and(|found| found.value == name));
        ensure!(succeed(&Cli::of(target), "admin keyspaces list").await?.contains(name));
    }
    // A restore does not change the level.
    expect_levels(&previous.client().await?, PREVIOUS, PREVIOUS).await?;
    expect_levels(&today.client().await?, THIS, THIS).await?;
    previous.finish(PEER_LOST).await?;
    today.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_folder_of_dev_goes_back_until_it_is_finalised() -> Result<()> {
    let previous = previous_programs()?.join("rangedb-cli").display().to_string();
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    for (round, program) in [&previous, "rangedb-cli", &previous, "rangedb-cli"].iter().enumerate()
    {
        let dev = Dev::start(program, folder.path(), &[]).await?;
        dev.client.put(format!("round/{round}"), "value").await?;
        for earlier in 0..round {
            dev.client.get(format!("round/{earlier}")).await?.context("it was acknowledged")?;
        }
        let is_today = **program != previous;
        expect_levels(&dev.client, PREVIOUS, if is_today { THIS } else { PREVIOUS }).await?;
        if round == 3 {
            let finalise = async || succeed(&dev.cli, "admin upgrade finalise").await;
            wait::until("the upgrade is finalised", LIMIT, finalise).await?;
            expect_levels(&dev.client, THIS, THIS).await?;
        }
        dev.stop().await?;
    }
    let arguments =
        ["dev", "--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0", "--data-dir"];
    let arguments = [&arguments.map(String::from)[..], &[data.display().to_string()]].concat();
    let refused = rangedb_tests::child::run(&previous, &arguments, LIMIT).await?;
    ensure!(
        refused.code.is_some_and(|code| code != 0) && refused.stderr.contains(REFUSAL),
        "{refused:?}"
    );
    Ok(())
}
