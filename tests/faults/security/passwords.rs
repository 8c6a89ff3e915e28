//! Calls that are in progress while a password is replaced.

use super::{ATTACKED, SMALL};
use anyhow::{Result, ensure};
use futures::future::join_all;
use rangedb_client::proto::{PutUserRequest, WhoAmIRequest};
use rangedb_tests::ProcessCluster;
use rangedb_tests::secured::Caller;
use tonic::{Code, Status};

const USER: &str = "ann";
const OLD: &str = "the old password";
const NEW: &str = "the new password";
const STOLEN: &str = "a password of a thief";

async fn set_password(caller: &Caller, password: &str, current: &str) -> Result<(), Status> {
    let request = PutUserRequest {
        name: USER.to_owned(),
        password: password.to_owned(),
        current_password: current.to_owned(),
        ..PutUserRequest::default()
    };
    caller.auth().put_user(caller.request(request)).await.map(drop)
}

/// Passwords are hashed one at a time, so one of the logins always waits while the change is made.
async fn logins(admin: &Caller) -> Result<()> {
    let log_in_until_refused = async || {
        let mut last = None;
        loop {
            match admin.login(USER, OLD, 0).await {
                Ok(token) => last = Some(token),
                Err(status) if status.code() == Code::Unauthenticated => return Ok(last),
                Err(status) => return Err(status),
            }
        }
    };
    let loops = join_all([log_in_until_refused(), log_in_until_refused()]);
    let (tokens, changed) = tokio::join!(loops, set_password(admin, NEW, ""));
    changed?;
    for token in tokens {
        let Some(token) = token? else { continue };
        let caller = admin.with(&token);
        let answer = caller.auth().who_am_i(caller.request(WhoAmIRequest {})).await;
        ensure!(answer.is_err(), "a token of the old password is valid");
    }
    Ok(())
}

/// The user's change needs two hashes, and the administrator's only one.
async fn own_change(admin: &Caller) -> Result<()> {
    let thief = admin.with(&admin.login(USER, NEW, 0).await?);
    let (stolen, replaced) =
        tokio::join!(set_password(&thief, STOLEN, NEW), set_password(admin, OLD, ""));
    replaced?;
    let login = admin.login(USER, OLD, 0).await;
    ensure!(login.is_ok(), "the administrator's password was replaced: {stolen:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_password_yields_no_token_and_no_new_password() -> Result<()> {
    let cluster = ProcessCluster::start(SMALL).await?;
    let admin = cluster.caller(0).await?;
    admin.create_user(USER, OLD, &["reader"]).await?;
    let mut report = super::Report::default();
    report.add("logins", logins(&admin).await);
    report.add("the user's own change", own_change(&admin).await);
    report.finish()?;
    cluster.finish(ATTACKED).await
}
