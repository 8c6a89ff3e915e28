//! What `admin servers list`, `admin doctor` and the console say about servers.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, endpoints, start_all};
use rangedb_tests::{admin, child, http, wait};
use serde_json::{Value, json};

pub(super) async fn run(gateways: &[String], command: &str) -> Result<Value> {
    let line = format!("--endpoints {} --output json admin {command}", gateways.join(","));
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &words, READY_LIMIT).await?;
    serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))
}

fn list(value: &Value) -> Result<&[Value]> {
    Ok(value.as_array().with_context(|| format!("no list: {value}"))?)
}

fn check_single_finding(findings: &Value, killed: &Server) -> Result<()> {
    // The fourth server has a note until it gets the replica of the killed one.
    let is_other = |finding: &&Value| !finding.to_string().contains("holds no data");
    let others: Vec<_> = list(findings)?.iter().filter(is_other).collect();
    let [finding] = others[..] else { anyhow::bail!("not one finding: {findings:#}") };
    let (text, peer) = (finding.to_string(), &killed.peer);
    ensure!(text.contains(&format!("the server at {peer} does not respond:")), "{text}");
    ensure!(text.contains(&format!("admin servers remove {peer} --lost")), "{text}");
    Ok(())
}

async fn check_reports(servers: &[Server], killed: &Server, console: &str) -> Result<()> {
    let gateways = endpoints(servers);
    let doctor = run(&gateways, "doctor").await?;
    check_single_finding(&doctor["problems"], killed)?;
    ensure!(doctor["servers"] == 4 && doctor["servers_responding"] == 3, "{doctor:#}");

    let overview: Value =
        serde_json::from_str(&http::get(console, "/console/api/overview").await?.1)?;
    check_single_finding(&overview["findings"], killed)?;
    let responding = list(&overview["servers"])?.iter().filter(|it| it["responds"] == true);
    ensure!((responding.count(), list(&overview["servers"])?.len()) == (3, 4), "{overview:#}");
    let nodes = list(&overview["cluster"]["nodes"])?.iter();
    let leaders: u64 = nodes.filter_map(|node| node["leaders"].as_u64()).sum();
    ensure!(overview["cluster"]["ranges"] == leaders, "{overview:#}");

    let listed = run(&gateways, "servers list").await?;
    ensure!(list(&listed)?.len() == 4, "{listed:#}");
    for (index, server) in servers.iter().enumerate() {
        let line = list(&listed)?.iter().find(|it| it["address"] == *server.peer);
        let line = line.with_context(|| format!("{listed:#}"))?;
        let expected = if server.peer == killed.peer {
            json!(["no response", null, index < 3])
        } else {
            json!(["up", server.client, index < 3])
        };
        ensure!(
            json!([line["state"], line["client_address"], line["is_member"]]) == expected,
            "{line}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_server_of_four_is_one_finding_and_one_line() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    servers.push(Server::new(folder.path(), &format!("--join {}", servers[0].peer))?);
    start_all(&mut servers[3..]).await?;
    let client = Client::connect(endpoints(&servers)).await?;
    admin::wait_until_replicated(&client, 3).await?;

    // Only a leader that an administrator has moved stays away from placement's leader.
    admin::transfer_leader_of_first_range(&client).await?;
    // The last heartbeat of the killed node must count a leadership, and placement must keep that heartbeat.
    let placement_leader = admin::placement_leader(&client).await?;
    let at = wait::until("another server leads the range", READY_LIMIT, async || {
        let nodes = admin::nodes(&client).await?;
        let leader = nodes.iter().find(|node| node.leaders > 0).context("no leader")?;
        if leader.address == placement_leader {
            admin::transfer_leader_of_first_range(&client).await?;
        }
        let at = servers.iter().position(|server| server.peer == leader.address);
        at.filter(|_| leader.address != placement_leader).context("it led placement")
    })
    .await?;
    servers[at].child()?.kill()?;
    let console = servers[(at + 1) % 4].wait_until_ready().await?;
    wait::until("all name the killed server once", READY_LIMIT, async || {
        check_reports(&servers, &servers[at], &console).await
    })
    .await
}
