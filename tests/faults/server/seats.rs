//! Servers are removed and replaced as a whole, and no command on one of their parts costs placement its majority.

use super::{cli, expect_value, member_ids, wait_for_nodes};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::{ListPlacementRequest, PlacementMember};
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::workload::Profile;
use rangedb_tests::{Workload, admin, child, http, seed, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const COMMAND_LIMIT: Duration = Duration::from_secs(150);
const REMOVED: &str = "was removed from the cluster";

/// Runs `admin …` once through this server, expects the exit code, and returns all that it prints.
async fn administer(through: &Server, line: &str, code: i32) -> Result<String> {
    let line = format!("--endpoints {} --timeout 120s admin {line}", through.client);
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &words, COMMAND_LIMIT).await?;
    ensure!(output.code == Some(code), "{line}: {output:?}");
    Ok(output.stdout + &output.stderr)
}

async fn expect_refusal(through: &Server, line: &str, advice: &str) -> Result<()> {
    let text = administer(through, line, 1).await?;
    ensure!(text.contains(advice), "{line}: no `{advice}` in {text}");
    Ok(())
}

async fn members(client: &Client) -> Result<Vec<PlacementMember>> {
    wait::until("placement lists its members", READY_LIMIT, async || {
        Ok(client.admin().list_placement(ListPlacementRequest {}).await?.into_inner().members)
    })
    .await
}

/// Exactly these servers vote, and no other one has a member.
async fn expect_seats(client: &Client, servers: &[&Server]) -> Result<()> {
    let members = members(client).await?;
    let votes = |server: &&Server| {
        members.iter().any(|it| it.address == server.peer && it.role != "learner")
    };
    ensure!(members.len() == servers.len() && servers.iter().all(votes), "{members:?}");
    Ok(())
}

async fn node_id(client: &Client, server: &Server) -> Result<u64> {
    let nodes = admin::nodes(client).await?;
    Ok(nodes.iter().find(|node| node.address == server.peer).context("it has a node")?.node_id)
}

async fn join(folder: &Path, list: &str) -> Result<Server> {
    let mut server = Server::new(folder, &format!("--join {list}"))?;
    start_all(std::slice::from_mut(&mut server)).await?;
    Ok(server)
}

async fn expect_write(server: &Server) -> Result<()> {
    let put = async || Ok(Client::connect([&server.client]).await?.put("other", "new").await?);
    wait::until("a write succeeds", READY_LIMIT, put).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_on_a_part_of_a_server_costs_placement_its_majority() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    let fourth = join(folder.path(), &peer_list(&servers)).await?;
    let client = Client::connect([&fourth.client]).await?;

    let (node, safe_way) = (node_id(&client, &servers[2]).await?, "admin servers remove");
    let plan = administer(&fourth, &format!("nodes drain {node} --wait"), 0).await?;
    for flag in ["--dry-run", ""] {
        expect_refusal(&fourth, &format!("nodes remove {node} {flag}"), safe_way).await?;
    }
    ensure!(plan.contains(safe_way), "{plan}");

    // The member of the third server is down, so neither of the others may go.
    servers[2].child()?.kill()?;
    member_ids(&client).await?;
    expect_refusal(&fourth, "placement remove 2", "majority").await?;
    expect_refusal(&fourth, &format!("servers remove {}", servers[2].peer), "--lost").await?;
    expect_refusal(&fourth, &format!("servers remove {} --lost", fourth.peer), "runs").await?;
    expect_refusal(&fourth, &format!("servers remove {}", fourth.client), &fourth.peer).await?;
    ensure!(member_ids(&client).await? == [1, 2, 3]);
    expect_write(&fourth).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_founders_are_replaced_under_load_and_the_successors_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut founders = Server::three(folder.path(), "")?;
    start_all(&mut founders).await?;
    let flags = format!("--join {}", peer_list(&founders));
    let mut new = (0..3).map(|_| Server::new(folder.path(), &flags)).collect::<Result<Vec<_>>>()?;
    let all = [endpoints(&founders), endpoints(&new)].concat();
    Client::connect(&all).await?.put("key", "kept").await?;
    let workload = Workload::start(&all, Profile::new(seed())).await?;
    let (begun, first) = (Instant::now(), format!("servers remove {}", founders[0].peer));
    expect_refusal(&founders[0], &first, "server --join").await?;

    for (index, founder) in founders.iter_mut().enumerate() {
        start_all(&mut new[index..=index]).await?;
        let remove = format!("servers remove {}", founder.peer);
        let plan = administer(founder, &format!("{remove} --dry-run"), 0).await?;
        ensure!(plan.contains("planned") && plan.contains(&new[index].peer), "{plan}");
        let successor = Client::connect([&new[index].client]).await?;
        ensure!(admin::nodes(&successor).await?.iter().all(|node| node.state != "draining"));
        if index == 1 {
            // As after an interruption.
            administer(&new[index], &remove, 0).await?;
        }
        // The only gateway that the command knows ends while it waits.
        let through = if index == 1 { &new[index] } else { &*founder };
        administer(through, &format!("{remove} --wait"), 0).await?;
        founder.expect_failure(REMOVED).await?;
        ensure!(!founder.log()?.contains("fatal error"), "{}", founder.log()?);
        ensure!(administer(&new[index], &remove, 0).await?.contains("nothing to do"));
    }
    let client = Client::connect(endpoints(&new)).await?;
    ensure!(member_ids(&client).await? == [4, 5, 6]);
    expect_seats(&client, &Vec::from_iter(&new)).await?;
    println!("longest pause: {:?}", workload.longest_pause(begun, Instant::now()));
    let finished = workload.stop().await?;
    let summary = finished.verify(&client).await?;
    println!("{summary:?}");
    ensure!(summary.refused == 0 && summary.answered == summary.acknowledged, "{summary:?}");
    founders[0].expect_refusal(REMOVED).await?;
    ensure!(!founders[0].log()?.contains("empty"), "{}", founders[0].log()?);

    for server in &mut new {
        server.stop().await?;
    }
    start_all(&mut new).await?;
    finished.verify(&client).await?;
    expect_value(&client, "kept").await?;
    expect_write(&new[0]).await?;
    new.iter().try_for_each(|server| server.check_log(&[UNDER_FAULTS, MAJORITY_LOST].concat()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_server_is_replaced_at_its_address_only_after_its_removal() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    let client = Client::connect([&servers[1].client]).await?;
    client.put("key", "kept").await?;
    servers[0].child()?.kill()?;
    std::fs::remove_dir_all(servers[0].data_dir())?;
    servers[0].flags = format!("--join {}", peer_list(&servers));
    let remove = format!("servers remove {} --lost", servers[0].peer);
    servers[0].expect_refusal(&remove).await?;
    ensure!(member_ids(&client).await? == [1, 2, 3]);

    ensure!(administer(&servers[1], &remove, 0).await?.contains("vacant"));
    // The removal goes on under another leader, after all have restarted.
    for server in &mut servers[1..] {
        server.child()?.kill()?;
    }
    start_all(&mut servers).await?;
    // A repetition leaves the replacement alone.
    for _ in 0..2 {
        administer(&servers[1], &format!("{remove} --wait"), 0).await?;
    }
    ensure!(member_ids(&client).await? == [2, 3, 4]);
    expect_seats(&client, &Vec::from_iter(&servers)).await?;
    wait_for_nodes(&client, 3).await?;
    ensure!(admin::nodes(&client).await?.len() == 3);

    servers[2].child()?.kill()?;
    expect_write(&servers[0]).await?;
    expect_value(&client, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_server_that_two_have_joined_gets_three_members() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    servers[0].flags = "--cluster-init".to_owned();
    // It has begun at another address, as one with the default does.
    let (peer, data_dir) = (servers[0].peer.clone(), servers[0].data_dir());
    servers[0].peer = rangedb_tests::ports::free_address()?;
    start_all(&mut servers[..1]).await?;
    Client::connect([&servers[0].client]).await?.put("key", "kept").await?;
    expect_refusal(&servers[0], "placement grow 3", "server --join").await?;
    servers[0].stop().await?;
    std::fs::rename(servers[0].data_dir(), data_dir)?;
    servers[0].peer = peer;

    // Each of the two has the other in --join.
    start_all(&mut servers).await?;
    let client = Client::connect(endpoints(&servers[1..])).await?;
    administer(&servers[1], "placement grow 4", 2).await?;
    administer(&servers[1], "placement grow 3 --dry-run", 0).await?;
    administer(&servers[1], "placement grow 3 --wait", 0).await?;
    expect_seats(&client, &Vec::from_iter(&servers)).await?;
    wait::until("the ranges have three voters", READY_LIMIT, async || {
        let ranges = admin::ranges(&client).await?;
        let voters = ranges.iter().flat_map(|it| &it.replicas).filter(|it| it.role == "voter");
        ensure!(voters.count() == 3 * ranges.len(), "{ranges:?}");
        Ok(())
    })
    .await?;
    servers[0].child()?.kill()?;
    expect_write(&servers[1]).await?;
    expect_value(&client, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_member_is_removed_goes_on_and_can_take_a_seat_again() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    let client = Client::connect(endpoints(&servers)).await?;
    cli(&format!("--endpoints {} admin placement remove 3", servers[0].client)).await?;
    servers[2].wait_for_log("no longer has a seat").await?;
    let http = servers[2].wait_until_ready().await?;
    wait::until("the server is ready", READY_LIMIT, async || {
        let (status, text) = http::get(&http, "/health/ready").await?;
        ensure!(status == 200, "{text}");
        Ok(())
    })
    .await?;
    // A restarted server is ready only after the leader has said that placement does not grow.
    servers[2].stop().await?;
    start_all(&mut servers[2..]).await?;
    ensure!(member_ids(&client).await? == [1, 2]);
    administer(&servers[2], "placement grow 3 --wait", 0).await?;
    ensure!(member_ids(&client).await? == [1, 2, 4]);

    // The leader that stops has another one elected.
    let leader = admin::placement_leader(&client).await?;
    let leader = servers.iter_mut().find(|it| it.peer == leader).context("it is a server")?;
    leader.stop().await?;
    leader.wait_for_log("handed the leadership over").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_have_missed_the_replacement_of_all_their_peers_return() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut founders = Server::three(folder.path(), "")?;
    start_all(&mut founders).await?;
    let list = peer_list(&founders);
    Client::connect([&founders[0].client]).await?.put("key", "kept").await?;
    let mut seatless = join(folder.path(), &list).await?;
    // Without replicas, so that no range loses its majority with it.
    let node = node_id(&Client::connect([&seatless.client]).await?, &seatless).await?;
    administer(&seatless, &format!("nodes drain {node} --wait"), 0).await?;
    seatless.stop().await?;
    founders[2].stop().await?;
    let mut new = Vec::new();
    for _ in 0..3 {
        new.push(join(folder.path(), &list).await?);
    }
    for founder in &mut founders[..2] {
        administer(&new[0], &format!("servers remove {} --wait", founder.peer), 0).await?;
        founder.expect_failure(REMOVED).await?;
    }

    // To the third founder it looks like a lost majority.
    let (data_dir, lost) = (founders[2].data_dir(), peer_list(&founders[..2]));
    let recover = format!("recover server --data-dir {} --lost {lost} --yes", data_dir.display());
    expect_refusal(&new[0], &recover, "has got new members").await?;
    for server in [&mut seatless, &mut founders[2]] {
        start_all(std::slice::from_mut(server)).await?;
        expect_write(server).await?;
        expect_value(&Client::connect([&server.client]).await?, "kept").await?;
    }
    Ok(())
}
