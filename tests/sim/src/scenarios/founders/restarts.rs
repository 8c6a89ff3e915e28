//! Three servers restart as pods do: one after the other, and then all at once at new addresses.

use super::servers::{FOUNDERS, ServerSet};
use crate::journal::{self, announce};
use crate::scenarios::conclude;
use crate::scenarios::setup::{timed, until};
use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rangedb_sim_world::{Machine, network, random};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

/// From the moment at which the names are right until a write succeeds: a connection attempt, and two elections.
const RETURN_LIMIT: Duration = Duration::from_secs(6);
const CALL_PAUSE: Duration = Duration::from_millis(50);

pub async fn run() -> Result<()> {
    let set = ServerSet::new("pod", FOUNDERS);
    let work = async {
        set.start_all();
        until("the founding", async || set.check_ready()).await?;
        let (longest, pause) = (restart_in_turn(&set).await?, move_all(&set).await?);
        let summary =
            format!("longest write {longest:.1?}; writes return {pause:.1?} after the names");
        ensure!(pause <= RETURN_LIMIT, "{summary}");
        conclude(&[], summary)
    };
    set.supervise(work).await
}

/// No call may fail. Returns the duration of the longest write.
async fn restart_in_turn(set: &ServerSet) -> Result<Duration> {
    let (client, is_done) = (set.client(), Cell::new(false));
    let restarts = async {
        for server in set.servers.iter().rev() {
            announce(format_args!("{} restarts", server.name));
            server.stop().await;
            server.power_off();
            sleep(random::millis(0..=3000)).await;
            server.start();
            until("the restart", async || set.check_ready()).await?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    let calls = async {
        let mut longest = Duration::ZERO;
        for value in (0_u64..).take_while(|_| !is_done.get()).map(|it| it.to_string()) {
            longest = longest.max(timed(client.put("key", value.clone())).await?);
            let found = client.get("key").await?.context("the key is lost")?;
            ensure!(found.value == value.as_bytes(), "write {value} is lost");
            journal::checked(2);
            sleep(CALL_PAUSE).await;
        }
        anyhow::Ok(longest)
    };
    Ok(tokio::try_join!(restarts, calls)?.1)
}

/// For a while the names lead to the old addresses, at which nothing answers. Returns how long writes fail after that.
async fn move_all(set: &ServerSet) -> Result<Duration> {
    join_all(set.servers.iter().map(|server| server.stop())).await;
    for server in &set.servers {
        server.power_off();
        server.machine.set(Machine::new(format!("{}-moved", server.name)));
    }
    set.start_all();
    sleep(random::millis(20_000..=30_000)).await;
    announce("the names lead to the new addresses");
    set.servers.iter().for_each(|it| network::set_name(it.name, Some(it.machine.get())));
    let client = set.client();
    timed(until("a write", async || Ok(client.put("key", "moved").await?))).await
}
