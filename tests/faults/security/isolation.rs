//! Two gateways that learn late, or not at all, who lost access.

use super::users::ensure_denied;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{
    DeleteApiKeyRequest, GetRequest, PutRequest, RevokeTokensRequest, WhoAmIRequest,
};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::secured::Caller;
use rangedb_tests::{ProcessCluster, Topology, speed, wait};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const STALENESS_MAX: Duration = Duration::from_secs(4);
/// A revoked credential is refused everywhere after this time.
const REVOKED_WITHIN: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(30);
const PASSWORD: &str = "a password at two gateways";

async fn who_am_i(caller: &Caller) -> Result<String, Status> {
    let answer = caller.auth().who_am_i(caller.request(WhoAmIRequest {})).await?;
    Ok(answer.into_inner().identity)
}

async fn put(caller: &Caller) -> Result<(), Status> {
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    caller.key_value().put(caller.request(put)).await.map(drop)
}

async fn get(caller: &Caller) -> Result<(), Status> {
    let get = GetRequest { key: "k".into(), context: None };
    caller.key_value().get(caller.request(get)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_callers_are_refused_by_every_gateway() -> Result<()> {
    let topology =
        Topology { placement: 1, nodes: 1, gateways: 2, secure: true, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let audit = cluster.folder().join("audit");
    std::fs::create_dir(&audit)?;
    for gateway in &mut cluster.gateways {
        let staleness = format!("{}s", STALENESS_MAX.as_secs());
        gateway.environment.push(("RANGEDB_AUTH_STALENESS_MAX".to_owned(), staleness));
    }
    let file = audit.join("gateway.log");
    cluster.gateways[0].arguments.extend(["--audit-log".to_owned(), file.display().to_string()]);
    let mut cluster = cluster.start_all().await?;
    let gateways = [cluster.caller(0).await?, cluster.caller(1).await?];
    revoke(&gateways).await?;
    audit_log(&cluster, &gateways).await?;
    cut_off(&mut cluster, &gateways).await?;
    cluster.secured()?.secrets.check_files(&audit)?;
    cluster.finish(&[UNDER_FAULTS, &["audit log", "recent list of users"]].concat()).await
}

/// Revokes an API key and the tokens of a user through the first gateway.
async fn revoke(gateways: &[Caller; 2]) -> Result<()> {
    let [admin, other] = gateways;
    let (id, key) = admin.create_api_key(&["reader"]).await?;
    admin.create_user("traveller", PASSWORD, &["reader"]).await?;
    let token = admin.login("traveller", PASSWORD, 0).await?;
    for bearer in [&key, &token] {
        wait::until("both gateways know the caller", LIMIT, async || {
            who_am_i(&admin.with(bearer)).await?;
            Ok(who_am_i(&other.with(bearer)).await?)
        })
        .await?;
    }
    admin.auth().delete_api_key(admin.request(DeleteApiKeyRequest { id })).await?;
    let revoke = RevokeTokensRequest { username: "traveller".to_owned() };
    admin.auth().revoke_tokens(admin.request(revoke)).await?;
    let revoked = Instant::now();
    for (what, bearer) in [("the API key", &key), ("the token", &token)] {
        // The gateway that made the change knows it at once.
        ensure!(
            who_am_i(&admin.with(bearer)).await.is_err(),
            "{what} is valid where it was revoked"
        );
        wait::until(&format!("{what} is refused everywhere"), LIMIT, async || {
            let refused = who_am_i(&other.with(bearer)).await.err().context("it is still valid")?;
            ensure!(refused.code() == Code::Unauthenticated, "{refused:?}");
            Ok(())
        })
        .await?;
        speed::at_most(format!("the revocation of {what}"), revoked.elapsed(), REVOKED_WITHIN)?;
    }
    // A new login works, and the user is still who it was.
    let again = admin.with(&admin.login("traveller", PASSWORD, 0).await?);
    ensure!(who_am_i(&again).await? == "user:traveller");
    ensure_denied("a put by a reader", put(&again).await)
}

/// While the audit log cannot be written, the cluster cannot be changed, and data can.
async fn audit_log(cluster: &ProcessCluster, gateways: &[Caller; 2]) -> Result<()> {
    let [admin, other] = gateways;
    let folder = cluster.folder().join("audit");
    wait::until("everything is in the audit log", LIMIT, async || {
        let text = std::fs::read_to_string(folder.join("gateway.log"))?
            + &std::fs::read_to_string(folder.join("gateway.log.refused"))?;
        let missing =
            ["DeleteApiKey", "traveller", "refused"].into_iter().find(|word| !text.contains(word));
        ensure!(missing.is_none(), "{missing:?} is missing: {text}");
        Ok(())
    })
    .await?;
    let moved = cluster.folder().join("moved");
    std::fs::rename(&folder, &moved)?;
    let refused = admin.create_api_key(&["reader"]).await.err().context("it was not recorded")?;
    ensure!(refused.to_string().contains("audit log"), "{refused:#}");
    put(admin).await.context("data can be written without an audit log")?;
    ensure!(put(&admin.anonymous()).await.is_err(), "a refusal needs no audit log");
    other.create_api_key(&["reader"]).await.context("the other gateway has its own log")?;
    std::fs::rename(&moved, &folder)?;
    wait::until("the audit log is written again", LIMIT, async || {
        admin.create_api_key(&["reader"]).await
    })
    .await?;
    Ok(())
}

/// Gateways without news from placement refuse everybody, and recover.
async fn cut_off(cluster: &mut ProcessCluster, gateways: &[Caller; 2]) -> Result<()> {
    get(&gateways[0]).await?;
    cluster.placement[0].child()?.signal("-STOP")?;
    let stopped = Instant::now();
    get(&gateways[0]).await.context("for a short time, the known records are good enough")?;
    for gateway in gateways {
        let refusal = wait::until("a gateway refuses everybody", LIMIT, async || {
            who_am_i(gateway).await.err().context("it still knows its callers")
        })
        .await?;
        ensure!(refusal.code() == Code::Unavailable, "{refusal:?}");
        let refusal = get(gateway).await.err().context("a read was served")?;
        ensure!(refusal.code() == Code::Unavailable, "{refusal:?}");
    }
    let refused_after = stopped.elapsed();
    cluster.placement[0].child()?.signal("-CONT")?;
    speed::at_most("until gateways refuse everybody", refused_after, STALENESS_MAX * 2)?;
    for gateway in gateways {
        wait::until("a gateway knows its callers again", LIMIT, async || Ok(put(gateway).await?))
            .await?;
    }
    Ok(())
}
