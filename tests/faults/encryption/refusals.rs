//! Wrong, missing and malformed keys, and the tools that read an encrypted folder.

use super::{ENGINES, LIMIT, admin, prepare, settled_status, stores, succeed, words};
use anyhow::{Result, ensure};
use rangedb_tests::child::{self, Child};
use rangedb_tests::encryption::{key_file, new_key, save_keys};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::processes::STOP_LIMIT;
use rangedb_tests::{ProcessCluster, Topology, ports, wait};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The size and the time of the last change of every file and folder.
fn listing(folder: &Path) -> Result<BTreeMap<PathBuf, (u64, SystemTime)>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let about = path.metadata()?;
        if about.is_dir() {
            found.extend(listing(&path)?);
        }
        found.insert(path, (about.len(), about.modified()?));
    }
    Ok(found)
}

/// The last two arguments of each server name its key file.
async fn check_refusals(cluster: &mut ProcessCluster) -> Result<()> {
    let wrong = cluster.folder().join("wrong.keys");
    std::fs::write(&wrong, new_key())?;
    let cases: [(&[&str], &str); 5] = [
        (&["--encryption-key-file", &wrong.display().to_string()], "lacks master key"),
        (&[], "is encrypted; give its master key"),
        (&["--encryption-key-file", "/nonexistent"], "cannot be read"),
        (&["--encryption-key-command", "echo rubbish"], "not a hexadecimal digit"),
        (&["--encryption-key-command", "echo denied >&2; exit 7"], "7): denied"),
    ];
    for server in stores(cluster) {
        let before = listing(&server.data_dir)?;
        for (flags, reason) in cases {
            let mut arguments = server.arguments[..server.arguments.len() - 2].to_vec();
            arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
            let line = child::expect_refusal(server.kind.program(), &arguments).await?;
            ensure!(line.contains(reason) && !line.contains("damaged"), "{line}");
        }
        ensure!(listing(&server.data_dir)? == before, "the folder of {} changed", server.name());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_changes_no_file_and_the_right_one_then_works() -> Result<()> {
    let topology = Topology { gateways: 1, ..Topology::default() };
    let mut cluster = prepare(&topology, &ENGINES, true)?.0.start_all().await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let version = client.put("k", "v").await?;
    stores(&mut cluster).try_for_each(|server| server.kill())?;
    check_refusals(&mut cluster).await?;
    stores(&mut cluster).try_for_each(|server| server.start())?;
    cluster.wait_until_ready().await?;
    let found = wait::until("reads resume", LIMIT, async || Ok(client.get("k").await?)).await?;
    ensure!(found.is_some_and(|found| found.version == version));
    ensure!(rangedb_tests::admin::verify_replicas(&client).await? == 3, "three replicas");
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn older_foreign_and_missing_data_keys_are_named_and_the_right_ones_then_work() -> Result<()>
{
    let topology = Topology { gateways: 1, ..Topology::default() };
    let (mut cluster, old_key) = prepare(&topology, &ENGINES, true)?;
    for server in stores(&mut cluster) {
        let name = "RANGEDB_ENCRYPTION__RELOAD_INTERVAL".to_owned();
        server.environment.push((name, "200ms".to_owned()));
    }
    let mut cluster = cluster.start_all().await?;
    cluster.wait_until_replicated().await?;
    let files: Vec<_> = stores(&mut cluster).map(|server| server.data_dir.join("KEYS")).collect();
    let read_all = || files.iter().map(std::fs::read).collect::<Result<Vec<_>, _>>();
    let older = read_all()?;
    save_keys(cluster.folder(), &(new_key() + &old_key))?;
    wait::until("all have rotated", LIMIT, async || {
        ensure!(read_all()?.iter().zip(&older).all(|(now, before)| now != before));
        settled_status(&cluster.gateways[0].grpc).await
    })
    .await?;
    let client = cluster.client().await?;
    let version = client.put("k", "v").await?;
    stores(&mut cluster).try_for_each(|server| server.kill())?;

    let right = read_all()?;
    for (at, server) in stores(&mut cluster).enumerate() {
        for wrong in [Some(&older[at]), Some(&right[(at + 1) % right.len()]), None] {
            match wrong {
                Some(keys) => std::fs::write(&files[at], keys)?,
                None => std::fs::remove_file(&files[at])?,
            }
            let before = listing(&server.data_dir)?;
            let line = child::expect_refusal(server.kind.program(), &server.arguments).await?;
            ensure!(
                line.contains(&format!("{} with the data keys", files[at].display())),
                "{line}"
            );
            ensure!(!["damaged", "remove", "empty"].iter().any(|it| line.contains(it)), "{line}");
            ensure!(wrong.is_none() || listing(&server.data_dir)? == before, "the folder changed");
        }
        std::fs::write(&files[at], &right[at])?;
    }
    stores(&mut cluster).try_for_each(|server| server.start())?;
    cluster.wait_until_ready().await?;
    let found = wait::until("reads resume", LIMIT, async || Ok(client.get("k").await?)).await?;
    ensure!(found.is_some_and(|found| found.version == version));
    cluster.finish(PEER_LOST).await
}

/// The tools read the folder of a stopped placement member only with its key.
async fn check_tools(gateway: &str, member: &Path, keys: &str) -> Result<()> {
    let (folder, member) = (tempfile::tempdir()?, member.display());
    let (bundle, new) = (folder.path().join("bundle.tar.gz"), folder.path().join("new"));
    let bundle = format!("--timeout 1s debug bundle {} --data-dir {member}", bundle.display());
    ensure!(succeed(gateway, &bundle).await?.contains("log.jsonl: it is encrypted"));
    ensure!(!succeed(gateway, &format!("{bundle} {keys}")).await?.contains("log.jsonl"));

    let apply = format!(
        "recover apply --placement-from {member} --advertise 127.0.0.1:1 --data-dir {}",
        new.display()
    );
    let refused = admin(gateway, &apply).await?;
    ensure!(refused.stderr.contains("is encrypted") && !new.exists(), "{refused:?}");
    ensure!(succeed(gateway, &format!("{apply} {keys}")).await?.contains(keys));
    ensure!(new.join("KEYS").exists(), "the recovered member is not encrypted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_and_server_encrypt_all_parts_after_a_first_call_of_the_kms_has_failed() -> Result<()> {
    for is_dev in [true, false] {
        let (folder, gateway) = (tempfile::tempdir()?, ports::free_address()?);
        let data = folder.path().join("data");
        let program = if is_dev {
            format!("dev --listen {gateway}")
        } else {
            let peer = ports::free_address()?;
            format!("server --cluster-init --client-address {gateway} --peer-address {peer}")
        };
        let program = format!("{program} --http-listen 127.0.0.1:0 --data-dir {}", data.display());
        let failing = words(&format!("{program} --encryption-key-command false"));
        let line = child::expect_refusal("rangedb-cli", &failing).await?;
        ensure!(line.contains("the key command failed") && !data.exists(), "{line}");

        save_keys(folder.path(), &new_key())?;
        let keys = format!("--encryption-key-file {}", key_file(folder.path()).display());
        let log = folder.path().join("log");
        let mut process = Child::spawn("rangedb-cli", &words(&format!("{program} {keys}")), &log)?;
        wait::until("all parts are encrypted", LIMIT, async || settled_status(&gateway).await)
            .await?;
        ensure!(process.terminate(STOP_LIMIT).await?.success());
        let line = child::expect_refusal("rangedb-cli", &words(&program)).await?;
        ensure!(line.contains("is encrypted"), "{line}");
        if is_dev {
            check_tools(&gateway, &data.join("placement"), &keys).await?;
        }
    }
    Ok(())
}
