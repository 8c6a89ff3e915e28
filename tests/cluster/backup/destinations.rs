//! Where backups go, who can read them, and what the status says of them.

use super::broken::files;
use super::commands::{Administrator, JOB_ERRORS, folder_of, key_option, smallest, version};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, child};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

fn mode(path: &Path) -> Result<u32> {
    Ok(path.metadata()?.mode() & 0o777)
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_private_and_those_of_an_encrypted_cluster_need_a_key() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    let master_keys = cluster.folder().join("master.keys");
    fs::write(&master_keys, "7".repeat(64))?;
    fs::set_permissions(&master_keys, Permissions::from_mode(0o600))?;
    let flag = ["--encryption-key-file".to_owned(), master_keys.display().to_string()];
    cluster.nodes[0].arguments.extend(flag);
    let cluster = cluster.start_all().await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    fs::create_dir(&url)?;
    fs::set_permissions(&url, Permissions::from_mode(0o755))?;
    client.put("card", "1234").await?;
    admin.run(&format!("backup create {url}/safe {} --wait", key_option(&cluster, "5")?)).await?;
    for file in files(url.as_ref()) {
        ensure!(mode(&file)? == 0o600, "{file:?} has mode {:o}", mode(&file)?);
        for folder in file.ancestors().skip(1).take_while(|it| *it != Path::new(&url)) {
            ensure!(mode(folder)? == 0o700, "{folder:?} has mode {:o}", mode(folder)?);
        }
    }
    ensure!(mode(url.as_ref())? == 0o755, "a folder that exists keeps its mode");

    for command in ["create", "schedule"] {
        admin.fails(&format!("backup {command} {url}/plain"), 1, "--unencrypted").await?;
    }
    ensure!(!Path::new(&url).join("plain").exists());
    admin.run(&format!("backup create {url}/plain --unencrypted")).await?;
    admin.run(&format!("backup schedule {url}/plain --unencrypted")).await?;
    let changed = admin.run(&format!("backup schedule {url}/plain --log")).await?;
    admin.wait_for_job(&changed, |job| job["log_until_version"].is_string()).await?;
    admin.run("backup status").await.context("the schedule was asked for")?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_that_only_one_gateway_sees_is_refused_or_reported() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&Topology { gateways: 2, ..smallest() })?;
    // Each gateway gets its own working directory, so this path names two folders, as on two machines.
    let (local, shared) = ("/proc/self/cwd/backups", folder_of(&cluster));
    let (program, root) = (child::program("rangedb-gateway")?, cluster.folder().to_owned());
    for gateway in &mut cluster.gateways {
        let machine = root.join(format!("machine-{}", gateway.number));
        let script = machine.join("rangedb-gateway");
        fs::create_dir(&machine)?;
        fs::write(&script, format!("#!/bin/sh\ncd {machine:?} && exec {program:?} \"$@\"\n"))?;
        fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        gateway.program_dir = Some(machine);
    }
    let mut cluster = cluster.start_all().await?;
    let admin = Administrator::of(&cluster.endpoints()[..1]);
    cluster.client().await?.put("key", "value").await?;
    for command in ["create", "schedule"] {
        admin.fails(&format!("backup {command} {local}"), 1, "does not find a file").await?;
    }
    admin.run(&format!("backup create {shared}")).await?;

    cluster.gateways[1].child()?.signal("-STOP")?;
    admin.run(&format!("backup create {shared}")).await.context("a gateway hangs")?;
    cluster.gateways[1].kill()?;
    let schedule = admin.run(&format!("backup schedule {local}")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;

    // A stored schedule goes on, and says what is wrong, whichever gateway executes it.
    cluster.gateways[1].start()?;
    cluster.wait_until_ready().await?;
    admin.run(&format!("backup schedule {local} --keep 7d")).await?;
    let is_reported = |status: &serde_json::Value| {
        status["warnings"].to_string().contains("(schedule): all gateways must see").then_some(())
    };
    admin.wait_for("the schedule reports its folder", is_reported).await?;
    let doctor = admin.cli("admin doctor").await?;
    ensure!(doctor.stdout.contains("(schedule): all gateways must see"), "{doctor:?}");
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_knows_deleted_backups_and_those_that_could_not_start() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    let create = async || {
        anyhow::Ok(admin.run(&format!("backup create {url} --wait")).await?["version"].clone())
    };
    let restorable =
        async || anyhow::Ok(admin.run("backup status").await?["restorable_version"].clone());
    client.put("key", "value").await?;
    let (first, second) = (create().await?, create().await?);
    for (deleted, left) in [(&second, &first), (&first, &serde_json::Value::Null)] {
        admin.run(&format!("backup delete {url} {} --yes", version(deleted)?.0)).await?;
        let found = restorable().await?;
        ensure!(found == *left, "{found} is restorable after {deleted} was deleted");
    }
    ensure!(create().await? == restorable().await?);
    fs::remove_dir_all(&url)?;
    ensure!(restorable().await?.is_null(), "the folder is gone");

    // A later backup at the location ends the warning, and so does `cancel`.
    let incremental = format!("backup create {url} --incremental");
    admin.fails(&incremental, 1, "make a full backup").await?;
    admin.fails("backup status", 1, "make a full backup").await?;
    create().await?;
    admin.fails(&format!("backup create {url}/other --incremental"), 1, "full backup").await?;
    let last = |status: &serde_json::Value| status["jobs"].as_array()?.last().cloned();
    let failed = admin.wait_for("the job is listed", last).await?;
    ensure!(failed["state"] == "failed" && failed["version"].is_null(), "{failed}");
    admin.run(&format!("backup cancel {}", failed["job_id"])).await?;
    restorable().await?;

    let schedule = admin.run(&format!("backup schedule {url} --log")).await?;
    let job = admin.wait_for_job(&schedule, |job| job["log_until_version"].is_string()).await?;
    let backup = version(&job["version"])?;
    ensure!(backup < version(&job["log_until_version"])?, "{job}");
    ensure!(job["message"].to_string().contains(&backup.0.to_string()), "{job}");
    cluster.finish(&[]).await
}
