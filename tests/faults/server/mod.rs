//! Clusters of `rangedb-cli server`: they form in any order, survive the loss of one, grow, and refuse mistakes.

mod broken_links;
mod diagnosis;
mod founders;
pub mod growth;
mod new_address;
mod recovery;
mod regions;
mod seats;
mod stale_names;

use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::ListPlacementRequest;
use rangedb_client::proto::admin_client::AdminClient;
use rangedb_client::{Client, Options};
use rangedb_tests::certificates::{Certificates, write_pair};
use rangedb_tests::child::{self, Child};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::secured::Secured;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::workload::Profile;
use rangedb_tests::{Workload, admin, http, ports, seed, wait};
use std::time::Instant;

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Pause,
}

/// Every writer must be served again while the server is away.
async fn survive(server: &mut Server, fault: Fault, workload: &Workload) -> Result<()> {
    match fault {
        Fault::Kill => server.child()?.kill()?,
        Fault::Pause => server.child()?.signal("-STOP")?,
    }
    workload.wait_until_resumed(Instant::now(), READY_LIMIT).await?;
    match fault {
        Fault::Kill => server.start()?,
        Fault::Pause => server.child()?.signal("-CONT")?,
    }
    let http = server.wait_until_ready().await?;
    wait::until("the server is ready", READY_LIMIT, async || {
        let (status, text) = http::get(&http, "/health/ready").await?;
        ensure!(status == 200, "{text}");
        Ok(())
    })
    .await
}

async fn member_ids(client: &Client) -> Result<Vec<u64>> {
    wait::until("placement lists its members", READY_LIMIT, async || {
        let mut admin = AdminClient::new(client.channel());
        let listed = admin.list_placement(ListPlacementRequest {}).await?.into_inner();
        Ok(listed.members.iter().map(|member| member.id).collect())
    })
    .await
}

async fn wait_for_nodes(client: &Client, count: usize) -> Result<()> {
    wait::until(&format!("{count} nodes are up"), READY_LIMIT, async || {
        let nodes = admin::nodes(client).await?;
        ensure!(nodes.iter().filter(|node| node.state == "up").count() == count, "{nodes:?}");
        Ok(())
    })
    .await
}

/// Runs a command of the client until it succeeds, and returns its output.
async fn cli(line: &str) -> Result<String> {
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    wait::until(line, READY_LIMIT, async || {
        let output = child::run("rangedb-cli", &words, READY_LIMIT).await?;
        ensure!(output.code == Some(0), "{output:?}");
        Ok(output.stdout)
    })
    .await
}

async fn expect_value(client: &Client, value: &str) -> Result<()> {
    let found = wait::until("the key is read", READY_LIMIT, async || Ok(client.get("key").await?));
    ensure!(found.await?.context("the key is lost")?.value == value.as_bytes());
    Ok(())
}

/// Adds two servers under load, and checks every write of the workload through one of them.
async fn grow_to_five(servers: &mut Vec<Server>, workload: Workload) -> Result<()> {
    let folder = servers[0].data_dir().ancestors().nth(2).context("it has parents")?.to_owned();
    for join in [peer_list(servers), servers[1].peer.clone()] {
        servers.push(Server::new(&folder, &format!("--join {join}"))?);
    }
    start_all(&mut servers[3..]).await?;
    let client = Client::connect([&servers[4].client]).await?;
    wait_for_nodes(&client, 5).await?;
    ensure!(member_ids(&client).await? == [1, 2, 3]);
    println!("{:?}", workload.stop().await?.verify(&client).await?);
    servers.iter().try_for_each(|server| server.check_log(UNDER_FAULTS))
}

#[tokio::test(flavor = "multi_thread")]
async fn three_servers_survive_a_kill_and_a_pause_and_grow_to_five() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    servers[1].wait_for_log("opened a stream within the process").await?;
    let workload = Workload::start(&endpoints(&servers), Profile::new(seed())).await?;
    // The founder leads placement, and the cluster has only just become ready.
    survive(&mut servers[0], Fault::Kill, &workload).await?;
    let leader = admin::placement_leader(&Client::connect(endpoints(&servers)).await?).await?;
    let leader =
        servers.iter_mut().find(|server| server.peer == leader).context("it is a server")?;
    survive(leader, Fault::Pause, &workload).await?;
    grow_to_five(&mut servers, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_stay_ready_while_the_nodes_wait_for_a_frozen_leader_of_placement() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    let leader = admin::placement_leader(&Client::connect(endpoints(&servers)).await?).await?;
    let at = servers.iter().position(|server| server.peer == leader).context("it is a server")?;
    let mut frozen = servers.remove(at);
    frozen.child()?.signal("-STOP")?;
    let client = Client::connect(endpoints(&servers)).await?;
    wait::until("the new leader has the reports of the nodes", READY_LIMIT, async || {
        let nodes = admin::nodes(&client).await?;
        ensure!(nodes.iter().any(|node| node.state == "up" && node.leaders > 0), "{nodes:?}");
        Ok(())
    })
    .await?;
    for server in &servers {
        let log = server.log()?;
        ensure!(!log.contains("no longer ready to serve"), "{log}");
    }
    frozen.child()?.signal("-CONT")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_server_is_killed_and_paused_in_turn_and_all_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    // At least two of them find the default port in use.
    servers.iter_mut().for_each(|server| server.http_listen = None);
    start_all(&mut servers).await?;
    let workload = Workload::start(&endpoints(&servers), Profile::new(seed())).await?;
    for fault in [Fault::Kill, Fault::Pause] {
        for server in &mut servers {
            survive(server, fault, &workload).await?;
        }
    }
    grow_to_five(&mut servers, workload).await?;

    let client = Client::connect([&servers[3].client]).await?;
    client.put("key", "kept").await?;
    for server in &mut servers {
        server.stop().await?;
    }
    // The fifth knows only the second server, which stays away.
    let _absent = servers.remove(1);
    start_all(&mut servers).await?;
    expect_value(&Client::connect([&servers[3].client]).await?, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_lost_its_folder_founds_no_second_cluster_and_is_replaced() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    start_all(&mut servers).await?;
    let client = Client::connect([&servers[1].client]).await?;
    client.put("key", "kept").await?;
    servers[0].child()?.kill()?;
    std::fs::remove_dir_all(servers[0].data_dir())?;
    servers[0].start()?;
    servers[0].wait_for_log("admin servers remove").await?;
    servers[0].stop().await?;

    // While the others are down it cannot know, so it waits for them.
    servers[1..].iter_mut().try_for_each(|server| server.child()?.kill())?;
    servers[0].start()?;
    servers[0].wait_for_log("waiting for placement member").await?;
    start_all(&mut servers[1..]).await?;
    servers[0].wait_for_log("the removal of a lost member").await?;
    servers[0].stop().await?;
    std::fs::remove_dir_all(servers[0].data_dir())?;

    let placement = format!("--endpoints {} admin placement", servers[1].client);
    cli(&format!("{placement} remove 1")).await?;
    servers[0].flags = format!("--join {} --member-id 4", peer_list(&servers));
    servers[0].start()?;
    servers[0].wait_for_log("the cluster to add this member").await?;
    cli(&format!("{placement} add 4 {}", servers[0].peer)).await?;
    servers[0].wait_until_ready().await?;

    // The drain of the lost node ends long before the node counts as down.
    let lost = wait::until("the lost node is suspect", READY_LIMIT, async || {
        let nodes = admin::nodes(&client).await?;
        let lost: Vec<_> = nodes.iter().filter(|node| node.state == "suspect").collect();
        ensure!(nodes.len() == 4 && lost.len() == 1, "{nodes:?}");
        Ok(lost[0].node_id)
    })
    .await?;
    cli(&format!("--endpoints {} admin nodes drain {lost} --wait", servers[1].client)).await?;

    // The command line of the others still has the address, which now belongs to another member.
    servers[1].stop().await?;
    start_all(&mut servers[1..2]).await?;
    let client = Client::connect([&servers[0].client]).await?;
    ensure!(member_ids(&client).await? == [2, 3, 4]);
    expect_value(&client, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_looks_for_its_cluster_reports_no_key_as_missing() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut alone = Server::three(folder.path(), "")?.remove(1);
    alone.start()?;
    let address = alone.http_listen.clone().context("it has an HTTP port")?;
    wait::until("it listens", READY_LIMIT, async || http::get(&address, "/health/live").await)
        .await?;
    for request in ["GET /keys/a", "PUT /keys/a", "POST /batch"] {
        let refused = http::send(&address, request, &[], b"value").await?;
        ensure!(refused.status == 503 && refused.json()?["retry"] == "safe", "{}", refused.head);
    }
    let watch = http::send(&address, "GET /watch", &[("Accept", "text/event-stream")], b"").await?;
    ensure!(watch.status == 200 && String::from_utf8(watch.body)?.contains("retry: "));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_with_a_mistyped_peer_is_corrected_by_its_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    let mistyped = servers[0].flags.replace(&servers[2].peer, &ports::free_address()?);
    let correct = std::mem::replace(&mut servers[0].flags, mistyped);
    servers.iter_mut().try_for_each(Server::start)?;
    servers[1].wait_for_log("joining as a placement member").await?;
    servers[2].wait_for_log("is not among them").await?;
    servers[0].stop().await?;
    servers[0].flags = correct;
    servers[0].start()?;
    for server in &servers {
        server.wait_until_ready().await?;
    }
    // The second server must reach the third, whose address it had learned wrongly.
    servers[0].child()?.kill()?;
    let client = Client::connect([&servers[1].client]).await?;
    wait::until("a write succeeds", READY_LIMIT, async || Ok(client.put("key", "new").await?))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_server_restarts_refuses_mistakes_and_accepts_separate_processes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut single = Server::new(folder.path(), "")?;
    single.expect_refusal("found one with --cluster-init").await?;
    single.flags = "--cluster-init".to_owned();
    single.start()?;
    single.wait_until_ready().await?;
    Client::connect([&single.client]).await?.put("key", "kept").await?;
    cli(&format!("--endpoints {} admin doctor", single.client)).await?;

    let mut second = Server::new(folder.path(), &format!("--join {}", single.client))?;
    second.expect_refusal("not their --client-address").await?;
    second.flags = format!("--cluster-init --peers {},{}", second.peer, single.client);
    second.expect_refusal("--peers takes the --peer-address").await?;
    second.flags = format!("--cluster-init --data-dir {}", single.data_dir().display());
    second.expect_refusal("in use by another process").await?;
    second.client.clone_from(&single.client);
    second.expect_refusal("another address with --client-address").await?;

    single.stop().await?;
    single.start()?;
    single.wait_until_ready().await?;
    let separate = |program: &str, listen: &str, more: &str| {
        let (placement, http) = (&single.peer, ports::free_address()?);
        let line = format!("--placement {placement} --listen {listen} --http-listen {http} {more}");
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        Child::spawn(program, &words, &folder.path().join(program))
    };
    let (gateway, data_dir) = (ports::free_address()?, folder.path().join("node"));
    let data_dir = format!("--data-dir {}", data_dir.display());
    let _node = separate("rangedb-storage-node", &ports::free_address()?, &data_dir)?;
    let _gateway = separate("rangedb-gateway", &gateway, "")?;
    let connect = async || Ok(Client::connect([&gateway]).await?);
    let client = wait::until("the gateway listens", READY_LIMIT, connect).await?;
    wait_for_nodes(&client, 2).await?;
    expect_value(&client, "kept").await?;
    single.check_log(&["found one with --cluster-init"])
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_with_tls_need_a_login_and_refuse_an_outdated_folder() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let secured = Secured::prepare(folder.path())?;
    let (certificates, certs_dir) =
        (&secured.certificates, secured.certificates.folder_of("gateway"));
    let mut servers =
        Server::three(folder.path(), &format!("--certs-dir {}", certs_dir.display()))?;
    servers[0].expect_refusal("without --kind").await?;
    let names = Certificates::KINDS.map(|kind| certificates.process_uri(kind));
    let issued = certificates.processes.issue(&names.each_ref().map(String::as_str))?;
    write_pair(&certs_dir, "node", &issued)?;
    start_all(&mut servers).await?;
    secured.create_admin(&servers[1].data_dir().join("placement"), &servers[1].client).await?;
    let anonymous = secured.connect(&servers[2].client, None).await?;
    let refused = anonymous.attempt("rangedb.v1.KeyValue/Get", bytes::Bytes::new()).await;
    ensure!(refused.is_err_and(|status| status.code() == tonic::Code::Unauthenticated));
    let credentials = secured.credentials()?;
    let client =
        Client::connect_as(endpoints(&servers[..2]), &credentials, Options::default()).await?;
    wait::until("a write succeeds", READY_LIMIT, async || Ok(client.put("key", "kept").await?))
        .await?;

    let (data_dir, copy) = (servers[2].data_dir(), folder.path().join("copy"));
    servers[2].stop().await?;
    ensure!(
        std::process::Command::new("cp").arg("-a").args([&data_dir, &copy]).status()?.success()
    );
    start_all(&mut servers[2..]).await?;
    servers[2].stop().await?;
    std::fs::remove_dir_all(&data_dir)?;
    std::fs::rename(&copy, &data_dir)?;
    servers[2].expect_refusal("is an outdated copy").await?;
    expect_value(&client, "kept").await
}
