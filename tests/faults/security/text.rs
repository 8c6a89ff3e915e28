//! Callers' text in errors, in lists and in the audit log.

use super::{ATTACKED, Report, SMALL};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{CreateApiKeyRequest, PutRequest, PutUserRequest, SetConfigRequest};
use rangedb_tests::secured::Caller;
use rangedb_tests::{ProcessCluster, child};
use rangedb_types::limits::KEY_BYTES_MAX;
use rangedb_types::text::is_control;
use std::time::Duration;
use tonic::{Code, Status};

const FORGED: &str = "x\x1b[2K\r\nforged \u{9b}2J\u{202e}";

fn ensure_small<T>(answer: Result<T, Status>, code: Code, cause: &str) -> Result<()> {
    let status = answer.err().context("it was accepted")?;
    let bytes = status.message().len() + status.details().len();
    ensure!(status.code() == code && bytes < 2048, "{:?}, {bytes} bytes", status.code());
    ensure!(status.message().contains(cause), "{status:?}");
    Ok(())
}

async fn long_inputs(admin: &Caller) -> Result<()> {
    let reader = admin.with(&admin.create_api_key(&["reader"]).await?.1);
    let put = PutRequest { key: vec![0xff; KEY_BYTES_MAX].into(), ..PutRequest::default() };
    let answer = reader.key_value().put(reader.request(put)).await;
    ensure_small(answer, Code::PermissionDenied, "an administrator can grant it")?;
    let name = "é".repeat(50_000);
    let user = PutUserRequest { name: name.clone(), create: true, ..PutUserRequest::default() };
    let answer = admin.auth().put_user(admin.request(user)).await;
    ensure_small(answer, Code::InvalidArgument, "is not a name")?;
    let setting = SetConfigRequest { name, value: "1".to_owned(), ..Default::default() };
    ensure_small(admin.admin().set_config(admin.request(setting)).await, Code::NotFound, "setting")
}

async fn api_key_list(cluster: &ProcessCluster, admin: &Caller) -> Result<()> {
    let (roles, description) = (vec!["reader".to_owned()], FORGED.to_owned());
    let key = CreateApiKeyRequest { roles, description, ..CreateApiKeyRequest::default() };
    admin.auth().create_api_key(admin.request(key)).await?;
    let secured = cluster.secured()?;
    let command = format!(
        "RANGEDB_API_KEY={} {} --endpoints {} --certs-dir {} auth api-key list --output",
        secured.admin_key(),
        child::program("rangedb-cli")?.display(),
        cluster.endpoints()[0],
        secured.client_folder.display()
    );
    for format in ["table", "json"] {
        let words: Vec<_> = command.split(' ').chain([format]).collect();
        let output = child::run_installed("env", &words, Duration::from_secs(60)).await?;
        let list = output.context("env is not installed")?.stdout;
        let row = list.lines().find(|line| line.contains("forged")).context(list.clone())?;
        ensure!(
            row.contains("reader") && !list.lines().flat_map(str::chars).any(is_control),
            "{list:?}"
        );
    }
    Ok(())
}

async fn audit_log(cluster: &ProcessCluster, admin: &Caller) -> Result<()> {
    ensure!(admin.login(FORGED, "a wrong password", 0).await.is_err());
    let line =
        rangedb_tests::wait::until("the login is recorded", Duration::from_secs(30), async || {
            let log = std::fs::read_to_string(&cluster.gateways[0].log)?;
            log.lines().find(|line| line.contains("forged")).map(str::to_owned).context("no line")
        });
    let line = line.await?;
    ensure!(!line.chars().any(is_control), "{line:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_text_is_shortened_and_escaped() -> Result<()> {
    let cluster = ProcessCluster::start(SMALL).await?;
    let admin = cluster.caller(0).await?;
    let mut report = Report::default();
    report.add("long inputs", long_inputs(&admin).await);
    report.add("the list of API keys", api_key_list(&cluster, &admin).await);
    report.add("the audit log", audit_log(&cluster, &admin).await);
    report.finish()?;
    cluster.finish(ATTACKED).await
}
