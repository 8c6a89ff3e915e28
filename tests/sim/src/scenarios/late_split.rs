//! A leader stalls before it applies a split. Its followers apply it, and the new range accepts a write. A gateway that still
//! has the old route must not get the old value from the stalled leader, whose followers keep supporting it.

use super::conclude;
use super::setup::{self, until};
use super::trio::{Layout, Trio};
use crate::cluster::{Role, admin};
use crate::faults::points;
use crate::workloads::keys::plain::CheckedKeys;
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join;
use rangedb_sim_world::{network, now};
use std::time::Duration;

const STALL: Duration = Duration::from_secs(8);

pub async fn run() -> Result<()> {
    let trio = Trio::start(Layout::Separate { gateways: 2 }).await?;
    let (informed, outdated) = (trio.cluster.client_of(0), trio.cluster.client_of(1));
    let key = format!("{}/right", CheckedKeys::name(0));
    outdated.put(key.clone(), "old").await?;
    let gateway = trio.server(Role::Gateway, 1).machine;
    for member in trio.cluster.servers_of(Role::Member) {
        network::cut(gateway, member.machine);
        network::cut(member.machine, gateway);
    }
    let stalled = points::stall_next("before a change of bounds is applied", STALL);
    let write_and_read = async {
        let leader = trio.server(Role::Node, 0).machine;
        ensure!(stalled.await? == leader, "a follower has stalled");
        let began = now();
        until("the new range", async || {
            let ranges = admin::ranges(&informed).await?;
            ensure!(ranges.iter().any(|range| range.start == key.as_bytes()));
            Ok(())
        })
        .await?;
        informed.put(key.clone(), "new").await?;
        let written_after = now().saturating_sub(began);
        ensure!(written_after < STALL / 2, "the write has taken {written_after:?}");
        let found = until("a get", async || Ok(outdated.get(key.clone()).await?)).await?;
        let value = found.context("the key is missing")?.value;
        ensure!(value == "new", "the stalled leader has answered {value:?}");
        Ok(written_after)
    };
    let ((), written_after) =
        try_join(setup::split(&informed, key.clone()), write_and_read).await?;
    conclude(&[], format!("a get sees what the new range has written after {written_after:?}"))
}
