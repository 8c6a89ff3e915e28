//! Random markers in the data of users, and a search for them in all files.

use super::{ENGINES, LIMIT, encrypt, prepare, words};
use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::try_join_all;
use rand::Rng as _;
use rand::distr::{Alphanumeric, SampleString as _};
use rangedb_client::proto::{Keyspace, SetKeyspaceRequest};
use rangedb_engine::{Durability, EngineSettings, Family, Keyring, WriteBatch};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, child, wait};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const VALUE_BYTES: usize = 64 << 10;
/// Their snapshot takes three seconds, and its first megabyte is on disk after one.
const VALUES: usize = 48;
const PLACES: [&str; 5] = ["key", "value", "split point", "key space", "user name"];

fn new_marker() -> String {
    format!("m{}", Alphanumeric.sample_string(&mut rand::rng(), 23)).to_lowercase()
}

/// The marker in a value that cannot be compressed.
fn value_with(marker: &str) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut value);
    value[1000..][..marker.len()].copy_from_slice(marker.as_bytes());
    value
}

/// The files that contain a marker as text, in hexadecimal digits, as a list of numbers, or in Base64 at any alignment.
async fn search(folders: &[PathBuf], marker: &str) -> Result<BTreeSet<String>> {
    let bytes = marker.as_bytes();
    let mut forms = vec![
        marker.to_owned(),
        bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
        bytes.iter().map(u8::to_string).collect::<Vec<_>>().join(","),
    ];
    forms.extend((0..3).map(|start| STANDARD.encode(&bytes[start..start + 18])));
    // The reserve is allocated, and never written.
    let mut arguments = vec!["-rlsF", "--exclude=RESERVE"];
    arguments.extend(forms.iter().flat_map(|form| ["-e", form.as_str()]));
    arguments.extend(folders.iter().filter_map(|folder| folder.to_str()));
    let output = child::run_installed("grep", &arguments, LIMIT).await?.context("no grep")?;
    Ok(output.stdout.lines().map(str::to_owned).collect())
}

/// With encryption no file has a marker. Without it, each marker is found, and in files with all of these `names`.
async fn check_files(
    cluster: &ProcessCluster,
    markers: &[String],
    is_encrypted: bool,
    names: &[&str],
) -> Result<()> {
    let servers = cluster.placement.iter().chain(&cluster.nodes);
    let folders: Vec<_> = servers.map(|server| server.data_dir.clone()).collect();
    let mut all = BTreeSet::new();
    for (place, marker) in PLACES.iter().zip(markers) {
        let files = search(&folders, marker).await?;
        ensure!(files.is_empty() == is_encrypted, "the {place} is in {files:?}");
        all.extend(files);
    }
    for name in names {
        ensure!(is_encrypted || all.iter().any(|file| file.contains(name)), "{name}: {all:?}");
    }
    // Its prefixes are numbers on lines of their own, which the search would miss.
    let rules = fs::read(cluster.nodes[0].data_dir.join("KEYSPACES"))?;
    ensure!(serde_json::from_slice::<serde_json::Value>(&rules).is_err() == is_encrypted);
    Ok(())
}

async fn write_markers(cluster: &ProcessCluster, markers: &[String; 5]) -> Result<()> {
    let ([key, value, split, prefix, user], client) = (markers, cluster.client().await?);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    cluster.caller(0).await?.create_user(user, "a password of some length", &[]).await?;
    admin::split_at(&client, split.as_bytes()).await?;
    let keyspace =
        Keyspace { prefix: prefix.clone().into(), ttl_default_ms: 3_600_000, ..Default::default() };
    client
        .admin()
        .set_keyspace(SetKeyspaceRequest {
            keyspace: Some(keyspace),
            replace: false,
            remove_history: false,
        })
        .await?;
    try_join_all((0..VALUES).map(|at| client.put(format!("{key}{at}"), value_with(value)))).await?;
    let folder = &cluster.nodes[0].data_dir;
    wait::until("the node has stored the rules", LIMIT, async || {
        folder.join("KEYSPACES").exists().then_some(()).context("it has not")
    })
    .await
}

async fn check_cluster(engine: &str, is_encrypted: bool) -> Result<()> {
    let node_settings = "snapshots = { bandwidth = \"1MiB\" }".to_owned();
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, node_settings, secure: true };
    let mut cluster = prepare(&topology, &[engine], is_encrypted)?.0.start_all().await?;
    let (markers, folder) = (PLACES.map(|_| new_marker()), cluster.folder().to_owned());
    write_markers(&cluster, &markers).await?;

    let node = cluster.add_node()?;
    node.arguments.extend(words(&format!("--engine {engine}")));
    if is_encrypted {
        encrypt(node, &folder);
    }
    node.start()?;
    let staged = node.data_dir.join("snapshots");
    wait::until("a part of the snapshot is on disk", LIMIT, async || {
        let size = |it: fs::DirEntry| it.path().join("chunks").metadata().map_or(0, |it| it.len());
        ensure!(fs::read_dir(&staged)?.flatten().any(|it| size(it) > VALUE_BYTES as u64));
        Ok(())
    })
    .await?;
    // A copy of the staged file, because the transfer may end during the search.
    cluster.nodes[1].child()?.signal("-STOP")?;
    let copy = cluster.nodes[1].data_dir.join("copy-of-snapshots");
    rangedb_tests::in_process::copy_folder(&staged, &copy)?;
    cluster.nodes[1].child()?.signal("-CONT")?;
    check_files(&cluster, &markers, is_encrypted, &["/chunks", ".raftlog", "/consensus/"]).await?;
    fs::remove_dir_all(copy)?;

    // The second of two nodes stays a learner.
    wait::until("the snapshot is installed", LIMIT, async || {
        ensure!(fs::read_dir(&staged)?.count() == 0, "it is still staged");
        Ok(())
    })
    .await?;
    let read = cluster.client().await?.get(format!("{}0", markers[0])).await?;
    ensure!(read.is_some_and(|it| it.value[1000..].starts_with(markers[1].as_bytes())));
    for server in
        cluster.gateways.iter_mut().chain(&mut cluster.nodes).chain(&mut cluster.placement)
    {
        server.stop().await?;
    }
    check_files(&cluster, &markers, is_encrypted, &["node-1/engine/", "node-2/engine/"]).await?;
    cluster.finish(UNDER_FAULTS).await
}

async fn check_both(engine: &str) -> Result<()> {
    try_join_all([true, false].map(|is_encrypted| check_cluster(engine, is_encrypted))).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_shows_a_marker_with_rocksdb() -> Result<()> {
    check_both("rocksdb").await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_shows_a_marker_with_the_btree_engine() -> Result<()> {
    check_both("btree").await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_shows_a_marker_with_the_memory_engine() -> Result<()> {
    check_both("memory").await
}

/// A sorted run, which RocksDB ingests, and single writes, which it flushes and compacts.
fn fill(engine: &str, path: &Path, keyring: Option<Keyring>, marker: &str) -> Result<()> {
    let settings = EngineSettings { keyring, ..EngineSettings::default() };
    let open = || anyhow::Ok(rangedb_engine::open(engine.parse()?, path, &settings)?);
    let (store, value) = (open()?, value_with(marker));
    let key = |at: usize| format!("{marker}{at:08}").into_bytes();
    let mut run = WriteBatch::new();
    (0..VALUES).for_each(|at| run.put(Family::Data, &key(at), &value));
    store.write(&run, Durability::Synced)?;
    for at in [3, VALUES] {
        let mut single = WriteBatch::new();
        single.put(Family::Data, &key(at), &value);
        store.write(&single, Durability::Synced)?;
        store.flush()?;
    }
    store.compact(&[0], &[0xff])?;
    store.close()?;
    drop(store);
    let store = open()?;
    for at in 0..=VALUES {
        ensure!(store.get(Family::Data, &key(at))?.is_some_and(|found| found == value), "{at}");
    }
    Ok(store.close()?)
}

#[tokio::test]
async fn ingested_flushed_and_compacted_files_of_every_engine_are_encrypted() -> Result<()> {
    for engine in ENGINES {
        for keyring in [Some(Keyring::random()), None] {
            let (folder, marker) = (tempfile::tempdir()?, new_marker());
            let is_encrypted = keyring.is_some();
            fill(engine, folder.path(), keyring, &marker)?;
            let files = search(&[folder.path().to_owned()], &marker).await?;
            ensure!(files.is_empty() == is_encrypted, "{engine}: {files:?}");
        }
    }
    Ok(())
}
