//! Placement loses its quorum for good, and is recovered from an outdated member, or from a backup.

use crate::recover::{LIMIT, has, node_ids, plan, put, refuse, succeed};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::{ProcessCluster, Topology, admin, wait};
use std::path::Path;
use std::time::Instant;

const REPLACED: &str = "placement was recovered without this member";

/// Runs both commands, and starts the new member as they say, in place of the first one.
async fn recover_from(cluster: &mut ProcessCluster, source: &Path) -> Result<()> {
    let (source, folder) = (source.display(), cluster.folder().join("recovered"));
    println!("{}", succeed(cluster, &format!("recover plan --placement-from {source}")).await?);
    let address = &cluster.placement[0].grpc;
    let apply = format!(
        "recover apply --placement-from {source} --data-dir {} --advertise {address}",
        folder.display()
    );
    let applied = succeed(cluster, &apply).await?;
    refuse(cluster, &apply, "is a data folder already").await?;
    let start = applied.lines().find_map(|line| line.strip_prefix("  rangedb-placement "));
    let member = &mut cluster.placement[0];
    let start =
        format!("{} --http-listen {} --log-format json", start.context("a command")?, member.http);
    member.arguments = start.split(' ').map(str::to_owned).collect();
    member.start()
}

/// Waits until the map has a range that only the nodes knew, and checks that a new range gets a new id.
async fn check_range_map(client: &Client, id_max: u64) -> Result<()> {
    wait::until("the map has the last split", LIMIT, async || {
        ensure!(admin::ranges(client).await?.iter().any(|range| range.start == "m"));
        Ok(())
    })
    .await?;
    admin::split_at(client, b"x").await?;
    admin::check_contiguous_ranges(client).await?;
    ensure!(last_range_id(client).await? > id_max);
    Ok(())
}

async fn last_range_id(client: &Client) -> Result<u64> {
    Ok(admin::ranges(client).await?.last().context("a range")?.range_id)
}

/// Starts the recovered member, the second node and the gateway again, and adds a member.
async fn restart_with_second_member(cluster: &mut ProcessCluster) -> Result<()> {
    cluster.placement[0].start()?;
    cluster.nodes[1].start()?;
    let recovered = cluster.placement[0].grpc.clone();
    *cluster.gateways[0].arguments.last_mut().context("--placement")? = recovered.clone();
    cluster.gateways[0].start()?;
    let member = cluster.add_placement()?;
    let address = member.grpc.clone();
    member.arguments.truncate(member.arguments.len() - 3);
    member.arguments.extend([
        "5".to_owned(),
        "--peers".to_owned(),
        format!("4={recovered},5={address}"),
    ]);
    member.start()?;
    let add = format!("placement add 5 {address}");
    wait::until("the quorum grows again", LIMIT, async || succeed(cluster, &add).await).await?;
    cluster.wait_until_ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_is_recovered_from_an_outdated_member_and_the_lost_ones_stop() -> Result<()> {
    let mut cluster =
        ProcessCluster::start(Topology { nodes: 1, gateways: 1, ..Topology::default() }).await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    wait::until("all members have the setting", LIMIT, async || {
        let request = rangedb_client::proto::ListPlacementRequest {};
        let members = client.admin().list_placement(request).await?.into_inner().members;
        ensure!(
            members.iter().all(|it| it.role == "leader" || it.lag_entries == Some(0)),
            "{members:?}"
        );
        Ok(())
    })
    .await?;
    let source = cluster.placement[0].data_dir.clone();
    cluster.placement[0].kill()?;
    refuse(
        &cluster,
        &format!("recover plan --placement-from {}", source.display()),
        "the quorum is not lost",
    )
    .await?;
    // The survivor learns neither of this node nor of this range.
    cluster.add_node()?.start()?;
    cluster.nodes[1].wait_until_ready().await?;
    admin::split_at(&client, b"m").await?;
    let (ids, id_max) = (node_ids(&cluster, &client).await?, last_range_id(&client).await?);
    let before = put(&client, "z").await?;
    cluster.placement[1..].iter_mut().try_for_each(|member| member.kill())?;

    let lost_at = Instant::now();
    recover_from(&mut cluster, &source).await?;
    ensure!(put(&client, "a").await? > before && has(&client, "z").await?);
    println!("writes resumed {:?} after the loss", lost_at.elapsed());
    check_range_map(&client, id_max).await?;
    ensure!(
        wait::until("both nodes are known", LIMIT, async || node_ids(&cluster, &client).await)
            .await?
            == ids
    );

    // The lost members return as a quorum, and a restarted node finds nothing else.
    cluster.placement[0].kill()?;
    cluster.gateways[0].kill()?;
    cluster.nodes.iter_mut().try_for_each(|node| node.kill())?;
    cluster.placement[1..]
        .iter_mut()
        .chain(&mut cluster.nodes[..1])
        .try_for_each(|it| it.start())?;
    for member in &mut cluster.placement[1..] {
        member.wait_for_failure(LIMIT).await?;
        ensure!(std::fs::read_to_string(&member.log)?.contains(REPLACED));
    }

    restart_with_second_member(&mut cluster).await?;
    put(&client, "b").await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, &[REPLACED]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_is_recovered_from_a_backup_while_two_of_three_nodes_are_lost() -> Result<()> {
    let mut cluster =
        ProcessCluster::start(Topology { placement: 1, gateways: 1, ..Topology::default() })
            .await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let (backup, file) = (cluster.folder().join("backup"), cluster.folder().join("metadata"));
    std::fs::create_dir(&backup)?;
    succeed(&cluster, &format!("backup create {} --wait", backup.display())).await?;
    admin::split_at(&client, b"m").await?;
    let before = put(&client, "z").await?;
    admin::verify_replicas(&client).await?;
    let (ids, id_max) = (node_ids(&cluster, &client).await?, last_range_id(&client).await?);
    cluster.placement.iter_mut().chain(&mut cluster.nodes[1..]).try_for_each(|it| it.kill())?;

    let lost_at = Instant::now();
    succeed(&cluster, &format!("backup metadata {} {}", backup.display(), file.display())).await?;
    recover_from(&mut cluster, &file).await?;
    plan(&cluster, &ids[1..]).await?;
    succeed(&cluster, "recover apply --yes").await?;
    ensure!(put(&client, "a").await? > before && has(&client, "z").await?);
    println!("writes resumed {:?} after the loss", lost_at.elapsed());
    check_range_map(&client, id_max).await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST].concat()).await
}
