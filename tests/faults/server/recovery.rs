//! Most servers are lost for good, and `admin recover server` goes on with the survivors.

use super::{member_ids, wait_for_nodes};
use crate::recover::{ACCOUNTS, Bank, LIMIT, account, read_bank, torn, wait_for_recovery_points};
use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::{Client, Credentials, Options, Version};
use rangedb_tests::child::{self, Output};
use rangedb_tests::pty::Terminal;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::{admin, http, in_manual, seed, wait};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const RANGES: usize = 2;

type Notes = Vec<(String, Version)>;

async fn run(line: &str) -> Result<Output> {
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    child::run("rangedb-cli", &words, LIMIT).await
}

async fn succeed(line: &str) -> Result<String> {
    let output = run(line).await?;
    ensure!(output.code == Some(0), "{line}: {output:?}");
    Ok(output.stdout)
}

async fn refuse(line: &str, reason: &str) -> Result<()> {
    let output = run(line).await?;
    ensure!(output.code != Some(0) && output.stderr.contains(reason), "{line}: {output:?}");
    Ok(())
}

fn recover(survivor: &Server, lost: &[Server]) -> String {
    let folder = survivor.data_dir();
    format!("admin recover server --data-dir {} --lost {} --yes", folder.display(), peer_list(lost))
}

fn five_founders(folder: &Path) -> Result<Vec<Server>> {
    let mut servers = (0..5).map(|_| Server::new(folder, "")).collect::<Result<Vec<_>>>()?;
    let peers = peer_list(&servers);
    servers.iter_mut().for_each(|server| server.flags = format!("--join {peers}"));
    servers[0].flags = format!("--cluster-init --peers {peers}");
    Ok(servers)
}

async fn status(server: &Server) -> Result<Value> {
    let line = format!("--endpoints {} admin recover status --output json", server.client);
    Ok(serde_json::from_str(&succeed(&line).await?)?)
}

/// Starts the servers and transfers between two ranges. Returns the transfers that the first `survivors` know to be complete.
async fn start_bank(
    servers: &mut [Server],
    voters: usize,
    survivors: usize,
) -> Result<(Bank, Notes)> {
    start_all(servers).await?;
    let client = Client::connect(endpoints(servers)).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::set_config(&client, "replication_factor", &voters.to_string()).await?;
    admin::wait_until_replicated(&client, voters).await?;
    admin::split_at(&client, account(ACCOUNTS / 2).as_bytes()).await?;
    let bank = Bank::start(&client);
    bank.wait_for_transfers(20).await?;
    let early = bank.notes.lock().clone();
    let newest = early.iter().map(|(_, version)| *version).max().context("a transfer")?;
    for server in &servers[..survivors] {
        wait_for_recovery_points(&server.data_dir().join("storage-node"), RANGES, newest).await?;
    }
    Ok((bank, early))
}

/// Ends the transfers, and checks that all are whole, and that none of `bank` and of `early` is missing.
async fn check_bank(client: &Client, mut bank: Bank, early: &Notes) -> Result<()> {
    bank.wait_for_transfers(10).await?;
    bank.tasks.shutdown().await;
    let accounts = read_bank(client).await?;
    ensure!(torn(&accounts).is_empty(), "{:?}", torn(&accounts));
    let total: i64 = (0..ACCOUNTS).filter_map(|number| accounts.get(&account(number))).sum();
    ensure!(total == 0, "the total is {total}");
    for (note, version) in early.iter().chain(&*bank.notes.lock()) {
        ensure!(accounts.contains_key(note), "{note} of version {version} is lost");
    }
    Ok(())
}

/// Transfers that try from now on, so that the first write that the server accepts is among them.
fn eager_bank(server: &Server) -> Result<(Client, Bank)> {
    let client =
        Client::connect_lazy([&server.client], &Credentials::default(), Options::default())?;
    Ok((client.clone(), Bank::start_again(&client, 1)))
}

async fn wait_until_whole(client: &Client, servers: usize) -> Result<()> {
    wait_for_nodes(client, servers).await?;
    admin::wait_until_replicated(client, servers).await?;
    wait::until("placement has its members again", LIMIT, async || {
        let request = rangedb_client::proto::ListPlacementRequest {};
        let members = client.admin().list_placement(request).await?.into_inner().members;
        let votes = |role: &str| role == "leader" || role == "follower";
        ensure!(members.iter().filter(|it| votes(&it.role)).count() == servers, "{members:?}");
        Ok(())
    })
    .await
}

/// The commands of the manual's first section, for these servers instead of a, b and c.
fn commands_of_the_manual(servers: &[Server]) -> Result<Vec<String>> {
    let page = std::fs::read_to_string(in_manual("docs/operate/recovery.md"))?;
    let section = page.split("\n## ").nth(1).unwrap_or_default();
    let blocks = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut script = blocks.collect::<String>().replace("\\\n", "");
    for (name, server) in ["a", "b", "c"].into_iter().zip(servers) {
        let folder = server.data_dir().display().to_string();
        script = script.replace(&format!("data/server-{name}-8281"), &folder);
        script = script.replace(&format!("{name}:8281"), &server.peer);
        script = script.replace(&format!("{name}:8081"), &server.client);
    }
    let commands = script.lines().filter_map(|line| line.split(" #").next());
    Ok(commands.map(|line| line.replacen("rangedb-cli ", "", 1)).collect())
}

async fn type_and_confirm(command: &str) -> Result<()> {
    let words: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
    let home = tempfile::tempdir()?;
    let mut terminal = Terminal::spawn("rangedb-cli", &words, home.path())?;
    if command.contains("admin recover") {
        ensure!(terminal.expect("[y/N]").await?.contains("later writes are lost"));
        terminal.send("y\n")?;
    }
    ensure!(terminal.exit_code().await? == Some(0), "{command}: {}", terminal.shown());
    Ok(())
}

/// Runs a command of the manual; a server until it is ready.
async fn follow(command: &str, servers: &mut [Server]) -> Result<()> {
    let Some((flags, addresses)) =
        command.strip_prefix("server ").and_then(|rest| rest.split_once("--peer-address "))
    else {
        return type_and_confirm(command).await;
    };
    let addresses: Vec<_> = addresses.split_whitespace().collect();
    let is_named = |it: &&mut Server| addresses == [&it.peer, "--client-address", &it.client];
    let server = servers.iter_mut().find(is_named).with_context(|| command.to_owned())?;
    ensure!(server.flags.trim() == flags.trim(), "not its usual command line: {command}");
    server.start()?;
    server.wait_until_ready().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manual_brings_the_survivor_of_three_servers_back_and_replicates_it_again() -> Result<()>
{
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    let (mut bank, early) = start_bank(&mut servers, 3, 1).await?;
    for server in &mut servers[1..] {
        server.child()?.kill()?;
        std::fs::remove_dir_all(server.data_dir())?;
    }
    refuse(&recover(&servers[0], &servers[1..]), "in use").await?;
    servers[0].child()?.kill()?;
    bank.tasks.shutdown().await;
    refuse(&recover(&servers[0], &servers[2..]), "no majority is lost").await?;
    refuse(&recover(&servers[0], &servers[1..]).replace("--yes", ""), "add --yes").await?;

    let (client, bank) = eager_bank(&servers[0])?;
    let commands = commands_of_the_manual(&servers)?;
    ensure!(commands.iter().filter(|it| it.contains("admin recover")).count() == 1, "{commands:?}");
    for command in commands {
        follow(&command, &mut servers).await?;
    }
    wait_until_whole(&client, 3).await?;
    check_bank(&client, bank, &early).await?;
    ensure!(status(&servers[0]).await?["is_rewound"] == true);
    let report =
        succeed(&format!("--endpoints {} admin recover status", servers[0].client)).await?;
    // The new servers are a majority.
    servers[0].child()?.kill()?;
    let client = Client::connect(endpoints(&servers[1..])).await?;
    check_bank(&client, Bank::start_again(&client, 2), &early).await?;
    ensure!(!report.contains("admin rewind"), "{report}");
    Ok(())
}

/// Kills the server at random moments of its recovery, each time a little later, until it is ready.
async fn start_with_kills(server: &mut Server) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed());
    for round in 1..=20 {
        server.start()?;
        wait::let_run(Duration::from_millis(round * 700 + random.random_range(0..700))).await;
        let is_ready = server.log()?.contains("ready grpc=");
        server.child()?.kill()?;
        if is_ready {
            break;
        }
    }
    server.start()?;
    server.wait_until_ready().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_server_waits_for_survivors_outlasts_kills_and_stops_the_lost_ones()
-> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    // No placement member, and with a replica of every range.
    servers.insert(1, Server::new(folder.path(), &format!("--join {}", peer_list(&servers)))?);
    servers.insert(4, Server::new(folder.path(), &servers[1].flags)?);
    let (mut bank, early) = start_bank(&mut servers, 5, 2).await?;
    servers.iter_mut().try_for_each(|server| server.child()?.kill())?;
    bank.tasks.shutdown().await;
    let [survivor, other, lost @ ..] = &mut servers[..] else { unreachable!("there are five") };
    refuse(&recover(other, lost), "is no placement member").await?;
    ensure!(
        succeed(&recover(survivor, lost)).await?.contains(&format!("waits for {}", other.peer))
    );
    ensure!(succeed(&recover(survivor, lost)).await?.contains("nothing was changed"));

    let (client, bank) = eager_bank(survivor)?;
    survivor.start()?;
    let health = survivor.http_listen.clone().context("it has an HTTP port")?;
    wait::until("the survivor names the missing server", LIMIT, async || {
        let (_, reason) = http::get(&health, "/health/ready").await?;
        ensure!(reason.contains(&other.peer), "{reason}");
        ensure!(status(survivor).await?["waiting_for"].to_string().contains(&other.peer));
        Ok(())
    })
    .await?;
    let doctor = run(&format!("--endpoints {} admin doctor", survivor.client)).await?.stdout;
    ensure!(doctor.contains("hold") && !doctor.contains("holds release"), "{doctor}");
    survivor.child()?.kill()?;
    other.start()?;
    start_with_kills(survivor).await?;
    check_bank(&client, bank, &early).await?;

    // The lost servers return as a quorum while the others are down.
    survivor.stop().await?;
    other.stop().await?;
    start_all(lost).await?;
    survivor.start()?;
    other.start()?;
    survivor.wait_until_ready().await?;
    for server in lost {
        ensure!(!server.child()?.wait_for_exit(LIMIT).await?.success());
    }
    check_bank(&client, Bank::start_again(&client, 2), &early).await?;
    ensure!(member_ids(&client).await?.iter().all(|id| *id > 3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_surviving_members_is_recovered_and_no_rewind_keeps_later_writes()
-> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = five_founders(folder.path())?;
    let (mut bank, early) = start_bank(&mut servers, 5, 2).await?;
    bank.tasks.shutdown().await;
    let client = Client::connect(endpoints(&servers[..2])).await?;
    client.put("late", "kept").await?;
    admin::verify_replicas(&client).await?;
    let [survivor, other, lost @ ..] = &mut servers[..] else { unreachable!("there are five") };
    lost[1..].iter_mut().try_for_each(|server| server.child()?.kill())?;
    survivor.child()?.kill()?;
    refuse(&recover(survivor, lost), "answers, so it is not lost").await?;
    lost[0].child()?.kill()?;

    // The other member keeps running.
    succeed(&format!("{} --no-rewind", recover(survivor, lost))).await?;
    survivor.start()?;
    survivor.wait_until_ready().await?;
    let through_other = Client::connect([&other.client]).await?;
    ensure!(crate::recover::has(&through_other, "late").await?);
    check_bank(&client, Bank::start_again(&through_other, 1), &early).await?;
    ensure!(status(survivor).await?["is_rewound"] == false);
    other.stop().await?;
    let refused = run(&recover(other, lost)).await?;
    ensure!(
        refused.code != Some(0) && refused.stderr.contains("usual command line"),
        "{refused:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_survivors_that_were_recovered_while_both_were_stopped_the_first_gives_way()
-> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = five_founders(folder.path())?;
    let (mut bank, early) = start_bank(&mut servers, 5, 2).await?;
    servers.iter_mut().try_for_each(|server| server.child()?.kill())?;
    bank.tasks.shutdown().await;
    let (survivors, lost) = servers.split_at_mut(2);
    for survivor in &*survivors {
        succeed(&recover(survivor, lost)).await?;
    }
    let (_, bank) = eager_bank(&survivors[0])?;
    start_all(survivors).await?;
    survivors[0].wait_for_log("no longer has a seat").await?;
    check_bank(&Client::connect([&survivors[1].client]).await?, bank, &early).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_survivor_is_recovered_although_its_new_member_has_no_state_yet() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = five_founders(folder.path())?;
    let (mut bank, early) = start_bank(&mut servers, 5, 2).await?;
    bank.tasks.shutdown().await;
    let [last, lost @ ..] = &mut servers[..] else { unreachable!("there are five") };
    lost.iter_mut().try_for_each(|server| server.child()?.kill())?;
    succeed(&recover(&lost[0], &lost[1..])).await?;
    lost[0].start()?;
    last.wait_for_log("takes a seat").await?;
    lost[0].child()?.kill()?;
    last.stop().await?;

    refuse(&recover(last, &lost[1..]), "usual command line").await?;
    let consequences = succeed(&recover(last, lost)).await?;
    last.start()?;
    last.wait_until_ready().await?;
    if consequences.contains("OLDER THAN THE LAST RECOVERY") {
        let moment = early.iter().map(|(_, version)| *version).max().context("a transfer")?;
        let line = format!("--endpoints {} admin rewind --all --to {moment} --yes", last.client);
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let rewound = child::run("rangedb-cli", &words, LIMIT).await?;
        ensure!(rewound.code == Some(0), "{rewound:?}");
    }
    let (client, bank) = eager_bank(last)?;
    check_bank(&client, bank, &early).await
}
