//! Access control while something is used up: the disks, or the rate limit of a user.

use super::{ATTACKED, SMALL, matrix, users};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::error_detail::Kind;
use rangedb_client::proto::{PutRequest, PutUserRequest};
use rangedb_proto::error::detail_of;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::secured::Caller;
use rangedb_tests::{ProcessCluster, wait};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const PASSWORD: &str = "the password of a limited user";

/// Returns why a put was refused; `None` if it was applied.
async fn refusal(caller: &Caller) -> Result<Option<Kind>> {
    let put = PutRequest { key: "k".into(), value: vec![7; 4096].into(), ..PutRequest::default() };
    let Err(status) = caller.key_value().put(caller.request(put)).await else { return Ok(None) };
    detail_of(&status).and_then(|detail| detail.kind).map(Some).context(status)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limit_refuses_only_its_user() -> Result<()> {
    let cluster = ProcessCluster::start(SMALL).await?;
    let admin = cluster.caller(0).await?;
    admin.create_user("limited", PASSWORD, &["writer"]).await?;
    let limit =
        PutUserRequest { name: "limited".to_owned(), rate_limit: Some(3), ..Default::default() };
    admin.auth().put_user(admin.request(limit)).await?;
    let limited = admin.with(&admin.login("limited", PASSWORD, 0).await?);
    let (https, address) = (cluster.secured()?.https()?, &cluster.gateways[0].http);
    wait::until("gRPC and REST refuse the user", LIMIT, async || {
        let refused = refusal(&limited).await?;
        ensure!(
            matches!(&refused, Some(Kind::QuotaExceeded(it)) if it.retry_after_ms > 0),
            "{refused:?}"
        );
        let refused = limited.http(&https, address, "PUT /keys/k", "").await?;
        ensure!(refused.status == 429, "{refused:?}");
        Ok(())
    })
    .await?;
    ensure!(refusal(&admin).await?.is_none(), "another user was refused");
    wait::until("the user is served again", LIMIT, async || {
        ensure!(refusal(&limited).await?.is_none(), "it is still refused");
        Ok(())
    })
    .await?;
    cluster.finish(ATTACKED).await
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_hold_while_the_disks_are_full() -> Result<()> {
    let mut cluster = ProcessCluster::start(SMALL).await?;
    let mut columns = users::columns(&cluster).await?;
    let node = &mut cluster.nodes[0];
    node.kill()?;
    node.environment.push(("RANGEDB_DISK_CAPACITY".to_owned(), "1KiB".to_owned()));
    node.start()?;
    let admin = cluster.caller(0).await?;
    wait::until("the disk is full", LIMIT, async || {
        let refused = refusal(&admin).await?;
        ensure!(matches!(refused, Some(Kind::StorageFull(_))), "{refused:?}");
        Ok(())
    })
    .await?;
    columns.retain(|column| !column.may.contains(&users::Needs::Write));
    matrix::check(&columns).await?;
    cluster.finish(&[ATTACKED, UNDER_FAULTS, &["disk"]].concat()).await
}
