//! The source's folders are put back, and it takes other writes. The link must stop before it applies any of them.

use super::applications::during;
use super::one_way::OneWay;
use super::side::{NAME, Side};
use crate::cluster::Copies;
use crate::plan::NEWEST_LEVEL;
use crate::workloads::chain::{HEAD, call};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::replication_link::State;
use rangedb_client::proto::{CreateLinkRequest, GetUpgradeRequest, PromoteLinkRequest};
use rangedb_sim_world::random;
use tokio::time::sleep;

/// Ends with one of the manual's two ways to make the clusters equal again.
pub async fn run(link: &OneWay<'_>) -> Result<()> {
    let OneWay { chain, source, standby } = *link;
    await_upgrade(source).await?;
    link.start().await?;
    let copies = during(chain, &[source, standby], copy_and_go_on(link)).await?;
    during(chain, &[standby], put_back(link, copies)).await?;
    if random::one_in(2) {
        link.report("a resync discards lost writes");
        standby.resync().await?;
        return standby.await_equal(source).await.map(drop);
    }
    link.report("a promotion keeps lost writes");
    promote(link).await?;
    source.remove_export().await?;
    standby.allow().await?;
    source.follow(standby, CreateLinkRequest { overwrite: true, ..Default::default() }).await?;
    source.await_equal(standby).await.map(drop)
}

/// Copies from before an upgrade would undo it.
async fn await_upgrade(source: &Side) -> Result<()> {
    let is_upgraded = async || {
        let status = call(source.client.admin().get_upgrade(GetUpgradeRequest {})).await?;
        ensure!(status.active_level == u32::from(NEWEST_LEVEL));
        Ok(())
    };
    source.context.eventually("the source is upgraded", is_upgraded).await
}

async fn copy_and_go_on(link: &OneWay<'_>) -> Result<Copies<'static>> {
    let context = link.source.context;
    context.faults_end.run_until_cancelled(sleep(context.plan.share_of_fault_time(0..=30))).await;
    let copies = Copies::take(link.source.cluster).await;
    link.follow_for_a_while().await?;
    Ok(copies)
}

async fn put_back(link: &OneWay<'_>, copies: Copies<'_>) -> Result<()> {
    let OneWay { chain, source, standby } = *link;
    if random::one_in(3) {
        standby.pause().await?;
    }
    copies.put_back().await;
    // Readers of the standby fail if this arrives.
    let write =
        async || Ok(source.cluster.client().put(chain.key(HEAD), "another history").await?);
    source.context.eventually("the source takes writes again", write).await?;
    sleep(random::millis(0..=2000)).await;
    let has_stopped = async || {
        let status = standby.running_link().await?;
        ensure!(status.state() == State::NeedsResync, "{status:?}");
        Ok(status.error)
    };
    let reason = source.context.eventually("the link stops", has_stopped).await?;
    ensure!(reason.contains("back in time"), "the link gives a wrong reason: {reason}");
    Ok(())
}

async fn promote(link: &OneWay<'_>) -> Result<()> {
    let OneWay { chain, source, standby } = *link;
    let request = PromoteLinkRequest { name: NAME.into(), ..PromoteLinkRequest::default() };
    let promote = async || call(standby.rpc().promote_link(request.clone())).await;
    let version =
        source.context.eventually("the standby is promoted", promote).await?.source_version;
    let keys = standby.keys().await?;
    chain.history().check_at(&keys, source.moment(version)).context("after the promotion")
}
