//! Servers that restart while their names lead to each other.

use anyhow::Result;
use rangedb_client::Client;
use rangedb_tests::names::{Name, rotate};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::{admin, wait};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn servers_recover_from_names_that_led_to_each_other() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut servers, mut names) = (Server::three(folder.path(), "")?, Vec::new());
    let addresses = peer_list(&servers);
    for server in &mut servers {
        let name = Name::of(&server.peer).await?;
        server.peer.clone_from(&name.address);
        names.push(name);
    }
    let peers = peer_list(&servers);
    for (server, name) in servers.iter_mut().zip(&names) {
        server.flags =
            format!("{} --peer-listen {}", server.flags.replace(&addresses, &peers), name.owner);
    }
    start_all(&mut servers).await?;
    servers.iter_mut().try_for_each(|server| server.child()?.kill())?;
    rotate(&names);
    servers.iter_mut().try_for_each(Server::start)?;
    for server in &servers {
        server.wait_for_log("gateway listens").await?;
    }
    wait::let_run(Duration::from_secs(3)).await;
    names.iter().for_each(Name::restore);
    for server in &servers {
        server.wait_until_ready().await?;
    }
    let client = Client::connect(endpoints(&servers)).await?;
    wait::until("a write succeeds", READY_LIMIT, async || Ok(client.put("key", "new").await?))
        .await?;
    wait::until("the replicas are compared", READY_LIMIT, async || {
        admin::verify_replicas(&client).await
    })
    .await?;
    Ok(())
}
