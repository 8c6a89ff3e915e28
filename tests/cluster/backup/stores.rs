//! Stores that refuse writes or lack features, and wrong settings for them.

use super::commands::{Administrator, JOB_ERRORS, folder_of, key_option, smallest, version};
use super::s3::{self, S3Server};
use super::state::{compare, fill};
use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rangedb_client::Version;
use rangedb_tests::{ProcessCluster, Topology};
use rangedb_types::Timestamp;
use std::collections::HashSet;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

const CONFLICT: &[u8] = b"HTTP/1.1 409 Conflict\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

const LOCKED: &str = "s3://locked/path";

/// Refuses hard links as the file systems without them do.
const NO_LINKS: &str = "#include <errno.h>
int link(const char *from, const char *to) { errno = EPERM; return -1; }
int linkat(int at, const char *from, int to_at, const char *to, int flags) { errno = EPERM; return -1; }
";

/// Passes one request on to the server, unless it is the first write of a file.
async fn relay(client: TcpStream, server: String, seen: Arc<Mutex<HashSet<String>>>) -> Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap_or("0").parse()?];
    client.read_exact(&mut body).await?;
    let request = head.lines().next().context("no request")?;
    if request.starts_with("PUT ") && seen.lock().insert(request.to_owned()) {
        return Ok(client.write_all(CONFLICT).await?);
    }
    let mut server = TcpStream::connect(server).await?;
    let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
    server.write_all(&[head.as_bytes(), &body].concat()).await?;
    tokio::io::copy(&mut server, &mut client).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_s3_refuses_with_a_conflict_is_repeated() -> Result<()> {
    let (mut server, proxy) = (S3Server::start().await?, TcpListener::bind("127.0.0.1:0").await?);
    let endpoint = server.environment.iter_mut().find(|(name, _)| name == "AWS_ENDPOINT_URL");
    let (_, endpoint) = endpoint.context("no endpoint")?;
    let address = endpoint.replace("http://", "");
    *endpoint = format!("http://{}", proxy.local_addr()?);
    let seen = Arc::new(Mutex::new(HashSet::new()));
    let refused = Arc::clone(&seen);
    let _proxy = AbortOnDropHandle::new(tokio::spawn(async move {
        let mut relays = JoinSet::new();
        while let Ok((client, _)) = proxy.accept().await {
            relays.spawn(relay(client, address.clone(), Arc::clone(&seen)));
        }
    }));
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    cluster.gateways[0].environment.clone_from(&server.environment);
    let cluster = cluster.start_all().await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    client.put("data/a", "in the backup").await?;
    let schedule = admin.run(&format!("backup schedule {} --log", s3::URL)).await?;
    ensure!(schedule["message"] == "", "{schedule}");
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let moment = client.put("data/b", "in the log").await?;
    admin.wait_until_restorable(moment).await?;
    admin.run(&format!("backup restore {} --prefix data/ --into copy/", s3::URL)).await?;
    ensure!(compare((&client, "data/", moment), (&client, "copy/")).await? == 2);
    ensure!(refused.lock().len() >= 9, "a file of each kind: {refused:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_variable_for_s3_is_named_and_a_line_break_after_a_key_is_ignored() -> Result<()> {
    let server = S3Server::start().await?;
    let mut cluster = ProcessCluster::prepare(&Topology { gateways: 2, ..smallest() })?;
    for (name, value) in &server.environment {
        let line_break = if name.starts_with("AWS_") { "\n" } else { "" };
        cluster.gateways[0].environment.push((name.clone(), value.replace("http://", "")));
        cluster.gateways[1].environment.push((name.clone(), value.clone() + line_break));
    }
    let cluster = cluster.start_all().await?;
    let (endpoints, list) = (cluster.endpoints(), format!("backup list {}", s3::URL));
    Administrator::of(&endpoints[..1]).fails(&list, 1, "AWS_ENDPOINT_URL must be a URL").await?;
    let admin = Administrator::of(&endpoints[1..]);
    admin.fails(&list, 1, "there are no backups").await?;
    admin.fails("backup create s3:/bucket/path", 2, "s3://BUCKET/PATH").await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_keys_for_s3_need_no_restart() -> Result<()> {
    let (server, keys) = (S3Server::start().await?, tempfile::tempdir()?);
    let write_keys = |variables: &[(String, String)]| {
        variables.iter().try_for_each(|(name, value)| std::fs::write(keys.path().join(name), value))
    };
    let mut revoked = server.environment.clone();
    revoked.push(("AWS_SECRET_ACCESS_KEY".into(), "revoked".into()));
    write_keys(&revoked)?;
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    cluster.gateways[0].environment = revoked;
    cluster.gateways[0]
        .environment
        .push(("AWS_KEYS_DIR".into(), keys.path().display().to_string()));
    let cluster = cluster.start_all().await?;
    let admin = Administrator::of(&cluster.endpoints());
    let refused = admin.cli(&format!("admin backup list {}", s3::URL)).await?;
    ensure!(refused.stderr.contains("403"), "{refused:?}");
    write_keys(&server.environment)?;
    cluster.client().await?.put("data/a", "1").await?;
    admin.run(&format!("backup create {} --wait", s3::URL)).await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_without_hard_links_takes_backups() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    let (source, library) = (cluster.folder().join("links.c"), cluster.folder().join("links.so"));
    std::fs::write(&source, NO_LINKS)?;
    let mut compiler = std::process::Command::new("cc");
    ensure!(
        compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status()?.success()
    );
    cluster.gateways[0].environment.push(("LD_PRELOAD".into(), library.display().to_string()));
    let cluster = cluster.start_all().await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    client.put("data/a", "1").await?;
    admin.run(&format!("backup create {url} --wait")).await?;
    let moment = client.put("data/b", "2").await?;
    admin.run(&format!("backup create {url} --incremental --wait")).await?;
    admin.run(&format!("backup restore {url} --prefix data/ --into copy/")).await?;
    ensure!(compare((&client, "data/", moment), (&client, "copy/")).await? == 2);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_ignores_conditions_keeps_its_files() -> Result<()> {
    let server = S3Server::start_rclone().await?;
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    cluster.gateways[0].environment.clone_from(&server.environment);
    let cluster = cluster.start_all().await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let moment = client.put("data/a", "1").await?;
    let place = format!("{} {}", s3::URL, key_option(&cluster, "5")?);
    admin.run(&format!("backup create {place}")).await?;
    let other = format!("backup create {} {}", s3::URL, key_option(&cluster, "6")?);
    admin.fails(&other, 1, "key").await?;
    admin.run(&format!("backup restore {place} --prefix data/ --into copy/")).await?;
    ensure!(compare((&client, "data/", moment), (&client, "copy/")).await? == 1);
    cluster.finish(&[]).await
}

/// The names of all versions of all files in the bucket `locked`, without the markers of deletions.
async fn versions(server: &S3Server) -> Result<Vec<String>> {
    let listing = server.curl("locked?versions=", &[]).await?;
    let name = |it: &str| Some(it.split_once("<Key>")?.1.split_once("</Key>")?.0.to_owned());
    Ok(listing.split("<Version>").skip(1).filter_map(name).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_with_object_lock_gets_checksums_and_few_idle_checkpoints() -> Result<()> {
    let server = S3Server::start().await?;
    server.create_locked_bucket("locked").await?;
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    cluster.gateways[0].environment.clone_from(&server.environment);
    let cluster = cluster.start_all().await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    client.put("data/a", "in the backup").await?;
    let pruned = version(&admin.run(&format!("backup create {LOCKED}")).await?["version"])?;
    // S3 refuses a file without a checksum in such a bucket, but MinIO takes it.
    for name in versions(&server).await? {
        let flags = ["--head", "-H", "x-amz-checksum-mode: ENABLED"];
        let head = server.curl(&format!("locked/{name}"), &flags).await?.to_lowercase();
        let is_right = head.contains("x-amz-checksum-sha256:") && head.contains("compliance");
        ensure!(is_right, "{name}: {head}");
    }

    let schedule = admin.run(&format!("backup schedule {LOCKED} --log")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let written = client.put("data/b", "in the log").await?;
    admin.wait_until_restorable(written).await?;
    let checkpoints = async || {
        anyhow::Ok(versions(&server).await?.iter().filter(|it| it.ends_with("CHECKPOINT")).count())
    };
    let before = checkpoints().await?;
    // Several rounds of the log later.
    let idle = Version(Timestamp::new(Timestamp(written.0).physical_ms() + 10_000, 0).0);
    admin.wait_until_restorable(idle).await?;
    let after = checkpoints().await?;
    ensure!(before > 0 && after <= before + 1, "{before} checkpoints became {after}");

    admin.run(&format!("backup delete {LOCKED} {} --yes", pruned.0)).await?;
    let listed = admin.run(&format!("backup list {LOCKED}")).await?;
    ensure!(listed.as_array().map(Vec::len) == Some(1), "{listed}");
    ensure!(version(&listed[0]["restorable_until_version"])? >= idle, "{listed}");
    let manifests = versions(&server).await?.iter().filter(|it| it.ends_with("MANIFEST")).count();
    ensure!(manifests == 2, "the bucket keeps the deleted backup");
    admin.run(&format!("backup verify {LOCKED}")).await?;
    admin
        .run(&format!("backup restore {LOCKED} --to {} --prefix data/ --into copy/", idle.0))
        .await?;
    ensure!(compare((&client, "data/", written), (&client, "copy/")).await? == 2);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_backup_of_an_idle_cluster_blocks_no_restore_in_another() -> Result<()> {
    const KEYS: usize = 2_000;
    let server = S3Server::start().await?;
    let start = async || {
        let mut cluster = ProcessCluster::prepare(&smallest())?;
        cluster.gateways[0].environment.clone_from(&server.environment);
        cluster.start_all().await
    };
    let source = start().await?;
    let (client, admin) = (source.client().await?, Administrator::of(&source.endpoints()));
    fill(&client, KEYS).await?;
    let schedule = admin.run(&format!("backup schedule {} --log", s3::URL)).await?;
    let schedule = admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let complete = version(&schedule["version"])?;
    admin.wait_until_restorable(Version(complete.0 + 1)).await?;

    let slow = admin.run(&format!("backup create {} --bandwidth 100B --no-wait", s3::URL)).await?;
    admin.wait_for_job(&slow, |job| job["done_bytes"] != 0).await?;
    admin.wait_until_restorable(version(&slow["version"])?).await?;
    let target = start().await?;
    Administrator::of(&target.endpoints()).run(&format!("backup restore {}", s3::URL)).await?;
    let restored = target.client().await?;
    ensure!(compare((&client, "bulk/", complete), (&restored, "bulk/")).await? == KEYS);
    admin.run(&format!("backup cancel {}", slow["job_id"])).await?;
    target.finish(JOB_ERRORS).await?;
    source.finish(JOB_ERRORS).await
}
