//! `admin doctor` while processes are killed and frozen.

use super::cli::{Cli, LIMIT};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, wait};

/// Waits until each rule reports a problem with these words.
async fn wait_for_problems(cli: &Cli, expected: &[(&str, &str)]) -> Result<()> {
    wait::until(&format!("doctor reports {expected:?}"), LIMIT, async || {
        let (code, json) = cli.json("admin doctor --timeout 2s").await?;
        let problems = json["problems"].as_array().context("no list")?;
        for (rule, words) in expected {
            let mut of_rule = problems.iter().filter(|problem| problem["rule"] == *rule);
            ensure!(of_rule.any(|problem| problem.to_string().contains(words)), "{json:#}");
        }
        ensure!(code == 1 && json["healthy"] == false, "{code}: {json:#}");
        println!("{json:#}");
        Ok(())
    })
    .await
}

/// Waits until doctor has checked this many processes and found nothing wrong.
pub async fn wait_until_healthy(cli: &Cli, processes: usize) -> Result<()> {
    wait::until("doctor finds nothing wrong", LIMIT, async || {
        let (code, json) = cli.json("admin doctor").await?;
        let problems = json["problems"].as_array().context("no list")?;
        let is_clean = problems.iter().all(|problem| problem["rule"] == "node_empty");
        ensure!(json["processes"] == processes && code == 0 && is_clean, "{json:#}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_dead_and_frozen_processes_and_lost_majorities() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let cli = Cli::of(&cluster);
    // It finds the second gateway through placement.
    wait_until_healthy(&cli.with("RANGEDB_ENDPOINTS", &cluster.gateways[0].grpc), 8).await?;
    let mut nodes = admin::nodes(&cluster.client().await?).await?;
    nodes.retain(|node| node.address != cluster.nodes[2].grpc);
    let frozen = nodes.iter().find(|node| node.address == cluster.nodes[1].grpc).context("none")?;

    cluster.nodes[0].kill()?;
    cluster.gateways[0].kill()?;
    let dead = [&cluster.nodes[0], &cluster.gateways[0]].map(|it| ("no_response", &*it.grpc));
    wait_for_problems(&cli, &dead).await?;
    let (code, check) =
        cli.json(&format!("admin upgrade check --stop node/{}", frozen.node_id)).await?;
    ensure!(code == 1 && check["next"].to_string().contains(&cluster.nodes[0].grpc), "{check:#}");

    cluster.nodes[1].child()?.signal("-STOP")?;
    let recover = format!("admin recover plan --lost {},{}", nodes[0].node_id, nodes[1].node_id);
    wait_for_problems(&cli, &[("range_no_majority", &recover), ("no_response", &frozen.address)])
        .await?;
    cluster.nodes[1].child()?.signal("-CONT")?;

    cluster.placement[0].kill()?;
    cluster.placement[1].kill()?;
    let expected = [
        ("placement_no_majority", "1 of its 3"),
        ("placement_no_majority", &*cluster.placement[0].grpc),
        ("placement_no_majority", &*cluster.placement[1].grpc),
        ("no_response", &*cluster.nodes[0].grpc),
    ];
    wait_for_problems(&cli, &expected).await?;

    cluster.gateways[1].kill()?;
    let output = cli.run("admin doctor").await?;
    ensure!(output.code == Some(3) && output.stdout.contains("start the gateways"), "{output:?}");

    cluster.servers().filter(|server| !server.is_started()).try_for_each(|it| it.start())?;
    cluster.wait_until_ready().await?;
    wait_until_healthy(&cli, 8).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_and_doctor_look_past_a_gateway_that_is_cut_off() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 2, ..Topology::default() };
    let cluster = ProcessCluster::start_with_faults(topology).await?;
    let (cli, gateway) = (Cli::of(&cluster), &cluster.gateways[0]);
    let others = [cluster.placement[0].process(), cluster.nodes[0].process()];
    let links = others.map(|other| [(gateway.process(), other), (other, gateway.process())]);
    let cut = cluster.network()?.cut(links.into_iter().flatten());

    for command in ["admin nodes list", "admin config set gc_retention 1h"] {
        let output = cli.run(command).await?;
        ensure!(output.code == Some(0), "{command}: {output:?}");
    }
    let alone = Cli::at(&gateway.grpc);
    let (both, alone) = tokio::try_join!(
        cli.json("admin doctor --timeout 1s"),
        alone.json("admin doctor --timeout 1s")
    )?;
    let rules = both.1["problems"].as_array().context("no list")?.iter().map(|it| &it["rule"]);
    let rules: Vec<_> = rules.filter_map(|rule| rule.as_str()).collect();
    ensure!(rules.contains(&"cut_off") && both.1["ranges"] == 1, "{:#}", both.1);
    ensure!(!rules.contains(&"no_response"), "{:#}", both.1);
    let worst = alone.1["problems"][0]["problem"].to_string();
    ensure!(worst.contains(&format!("as seen from the gateway at {}", gateway.grpc)), "{worst}");
    drop(cut);
    cluster.finish(UNDER_FAULTS).await
}
