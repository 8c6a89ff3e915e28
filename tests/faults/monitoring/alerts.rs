//! Every alert is quiet in a healthy cluster, and fires when its fault is injected.

use super::drill::{Drill, PREFIX};
use super::prometheus::RULES;
use super::{LIMIT, dashboards, storage_states};
use anyhow::{Result, bail, ensure};
use rand::Rng as _;
use rangedb_client::Client;
use rangedb_client::proto::PutRequest;
use rangedb_engine::{EngineKind, EngineSettings};
use rangedb_tests::certificates::write_pair;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::network::Link;
use rangedb_tests::{
    InProcessCluster, ProcessCluster, ServerProcess, Topology, admin, child, http, wait,
};
use std::path::Path;
use std::time::{Duration, SystemTime};
use tokio_util::task::AbortOnDropHandle;

const RUNBOOK: &str = include_str!("../../../docs/operate/alerts.md");

// The alerts of each test.
const SLOW: &[&str] = &[
    "RequestsSlow",
    "DiskSlow",
    "NetworkSlow",
    "NodeUnreachable",
    "FollowersBehind",
    "ClosedTimestampsOld",
];
const LOST: &[&str] = &[
    "ReplicaHalted",
    "ProcessDown",
    "NodeDown",
    "RangesUnderReplicated",
    "RangesWithoutLeader",
    "RequestsFailing",
    "PlacementWithoutLeader",
    "ProcessNotReady",
];
const EXHAUSTED: &[&str] = &[
    "CertificateExpiring",
    "AuditLogFailing",
    "ErrorsLogged",
    "Overloaded",
    "DiskLow",
    "DiskFull",
    "ProcessRestarting",
];
const DATA: &[&str] = &["DamageDetected", "BackupOverdue", "ReplicationBehind"];
/// Not a part of [`ALL`], whose cluster has one member for three nodes.
const FEW: &[&str] = &["PlacementTooFewMembers"];
const ALL: &[&[&str]] = &[SLOW, LOST, EXHAUSTED, DATA, storage_states::ALERTS];

#[test]
fn every_alert_has_a_fault_and_a_runbook_entry() {
    let entries: Vec<_> = RUNBOOK.split("\n## ").skip(1).collect();
    let mut names = Vec::new();
    for rule in RULES.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        assert!(rule.contains("severity: ") && rule.contains("runbook: "), "{rule}");
        let entry = entries.iter().find(|entry| entry.lines().next() == Some(name));
        assert!(
            entry.is_some_and(|it| it.contains("What to do:")),
            "docs/operate/alerts.md lacks {name}"
        );
        names.push(name.trim_start_matches(PREFIX));
    }
    assert_eq!(entries.len(), names.len(), "docs/operate/alerts.md has an entry without a rule");
    let mut injected = [ALL.concat(), FEW.to_vec()].concat();
    injected.sort_unstable();
    names.sort_unstable();
    assert_eq!(names, injected, "every alert needs a test that injects its fault");
}

fn topology(nodes: usize, secure: bool) -> Topology {
    Topology { placement: 1, nodes, gateways: 1, secure, ..Topology::default() }
}

/// Both directions between one process and some others.
fn links(one: &ServerProcess, others: &[ServerProcess]) -> Vec<Link> {
    let one = one.process();
    others.iter().flat_map(|other| [(one, other.process()), (other.process(), one)]).collect()
}

pub fn set_variable(server: &mut ServerProcess, name: &str, value: &str) {
    server.environment.push((name.to_owned(), value.to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboards_have_data_and_slow_parts_raise_their_alerts() -> Result<()> {
    let mut cluster = ProcessCluster::prepare_with_faults(&topology(3, true))?;
    // Only an encrypted process has the metrics of keys.
    storage_states::encrypt(&mut cluster.nodes[0])?;
    let mut cluster = cluster.start_all().await?;
    let (mut drill, network) = (Drill::start(&cluster).await?, cluster.network()?);
    dashboards::check(&drill, &mut cluster).await?;
    drill.expect_quiet(&ALL.concat()).await?;

    let gateway = links(&cluster.gateways[0], &cluster.nodes);
    network.set_delay(gateway.clone(), Duration::from_millis(300));
    drill.expect_firing("RequestsSlow", None).await?;
    network.set_delay(gateway, Duration::ZERO);

    drill.expect_quiet(&["DiskSlow", "NetworkSlow"]).await?;
    let peers = links(&cluster.nodes[2], &cluster.nodes[..2]);
    network.set_delay(peers.clone(), Duration::from_millis(150));
    cluster.nodes[1].child()?.signal("-USR1")?;
    drill.expect_firing("DiskSlow", Some(&cluster.nodes[1])).await?;
    drill.expect_firing("NetworkSlow", None).await?;
    cluster.nodes[1].child()?.signal("-USR2")?;
    network.set_delay(peers.clone(), Duration::ZERO);

    drill.expect_quiet(&["FollowersBehind", "ClosedTimestampsOld", "NodeUnreachable"]).await?;
    let cut = network.cut(peers);
    drill.expect_firing("FollowersBehind", None).await?;
    drill.expect_firing("ClosedTimestampsOld", Some(&cluster.nodes[2])).await?;
    drill.expect_firing("NodeUnreachable", None).await?;
    drop(cut);

    drill.finish(SLOW).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_processes_raise_their_alerts() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&topology(3, false))?;
    cluster.nodes[..2].iter_mut().for_each(|node| node.is_next = true);
    let mut cluster = cluster.start_all().await?;
    // Only now, or it would found the cluster at the next level.
    cluster.placement[0].restart_as(true).await?;
    cluster.wait_until_ready().await?;
    let mut drill = Drill::start(&cluster).await?;
    drill.expect_quiet(LOST).await?;
    halt_replica(&mut drill, &mut cluster).await?;

    let of_nodes = ["NodeDown", "RangesUnderReplicated", "RequestsFailing", "RangesWithoutLeader"];
    drill.expect_quiet(&of_nodes).await?;
    cluster.nodes[..2].iter_mut().try_for_each(ServerProcess::kill)?;
    drill.expect_firing("ProcessDown", Some(&cluster.nodes[0])).await?;
    for name in of_nodes {
        drill.expect_firing(name, None).await?;
    }
    drill.expect_firing("ProcessNotReady", Some(&cluster.gateways[0])).await?;

    drill.expect_quiet(&["PlacementWithoutLeader"]).await?;
    cluster.placement[0].kill()?;
    drill.expect_firing("PlacementWithoutLeader", None).await?;

    drill.finish(LOST).await?;
    cluster.finish(&[UNDER_FAULTS, &["a replica stopped applying its log"]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn more_nodes_than_members_raise_an_alert() -> Result<()> {
    let mut cluster = ProcessCluster::start(topology(1, false)).await?;
    let mut drill = Drill::start(&cluster).await?;
    drill.expect_quiet(FEW).await?;
    cluster.add_node()?.start()?;
    drill.expect_firing("PlacementTooFewMembers", None).await?;
    drill.finish(FEW).await?;
    cluster.wait_until_ready().await?;
    cluster.finish(UNDER_FAULTS).await
}

/// The nodes of the next release write commands that the third node does not know.
async fn halt_replica(drill: &mut Drill, cluster: &mut ProcessCluster) -> Result<()> {
    cluster.nodes[..2].iter_mut().try_for_each(|node| node.child()?.signal("-USR1"))?;
    let old = &cluster.nodes[2];
    wait::until("a node of the next release has led a write", LIMIT, async || {
        let id = http::metric(&old.http, "rangedb_node_id").await? as u64;
        if admin::ranges(&drill.client).await?.iter().any(|range| range.leader_node_id == id) {
            admin::request_leader_transfer_of_first_range(&drill.client).await?;
        }
        ensure!(http::metric(&old.http, "rangedb_store_halted_replicas_count").await? > 0.0);
        Ok(())
    })
    .await?;
    drill.expect_firing("ReplicaHalted", Some(old)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn exhausted_resources_raise_their_alerts() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&topology(1, true))?;
    let audit = cluster.folder().join("audit");
    std::fs::create_dir(&audit)?;
    let gateway = &mut cluster.gateways[0];
    set_variable(gateway, "RANGEDB_AUDIT_LOG", &audit.join("log").display().to_string());
    set_variable(gateway, "RANGEDB_MEMORY_LIMIT", "160MiB");
    set_variable(&mut cluster.nodes[0], "RANGEDB_DISK_CAPACITY", "160MiB");
    let mut cluster = cluster.start_all().await?;
    let mut drill = Drill::start(&cluster).await?;
    drill.expect_quiet(EXHAUSTED).await?;

    expire_certificate_tomorrow(&cluster)?;
    break_audit_log(&drill, &audit).await?;
    let sender = cluster.client().await?;
    let applications: Vec<_> = (0..32).map(|_| send_large_requests(&sender)).collect();
    for name in ["ErrorsLogged", "AuditLogFailing", "Overloaded"] {
        drill.expect_firing(name, Some(&cluster.gateways[0])).await?;
    }
    drop(applications);

    let filling = fill_disk(drill.client.clone());
    let firing = async {
        drill.expect_firing("DiskLow", Some(&cluster.nodes[0])).await?;
        drill.expect_firing("DiskFull", Some(&cluster.nodes[0])).await
    };
    tokio::select! {
        () = filling => {}
        fired = firing => fired?,
    }

    let gateway = &mut cluster.gateways[0];
    std::fs::create_dir(&audit)?;
    for count in 1..=3 {
        gateway.kill()?;
        gateway.start()?;
        let seen = format!("changes(rangedb_process_start_time_seconds[1h]) >= {count}");
        drill.prometheus.wait_for(&seen).await?;
    }
    drill.expect_firing("ProcessRestarting", Some(gateway)).await?;
    drill.expect_firing("CertificateExpiring", Some(&cluster.placement[0])).await?;

    drill.finish(EXHAUSTED).await?;
    let expected = [
        "cannot write the audit log",
        "the disk is filling up",
        "a certificate expires soon",
        "the new certificates cannot be used",
    ];
    cluster.finish(&[UNDER_FAULTS, &expected].concat()).await
}

fn expire_certificate_tomorrow(cluster: &ProcessCluster) -> Result<()> {
    let certificates = &cluster.secured()?.certificates;
    let tomorrow = SystemTime::now() + Duration::from_secs(24 * 3600);
    let uri = certificates.process_uri("placement");
    let issued = certificates.processes.issue_until(&[&uri], tomorrow)?;
    write_pair(&certificates.folder_of("placement"), "node", &issued)
}

async fn break_audit_log(drill: &Drill, folder: &Path) -> Result<()> {
    std::fs::remove_dir_all(folder)?;
    let changed = admin::set_config(&drill.client, "gc_retention", "11m").await;
    ensure!(changed.is_err(), "a change was made without an audit log");
    Ok(())
}

/// Writes for ever, because the disk has space again when the Raft log is cut.
pub async fn fill_disk(client: Client) {
    for number in 0..u64::MAX {
        let mut value = vec![0; 1 << 20];
        rand::rng().fill_bytes(&mut value);
        if client.put(format!("fill/{number}"), value).await.is_err() {
            wait::pause().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dangers_to_data_raise_their_alerts() -> Result<()> {
    let node_settings = "comparison_interval = \"2s\"".to_owned();
    let mut cluster =
        ProcessCluster::start(Topology { node_settings, ..topology(3, false) }).await?;
    let mut drill = Drill::start(&cluster).await?;
    let backups = cluster.folder().join("backups");
    schedule_backups(&cluster, &backups).await?;
    let source = InProcessCluster::start(1, 1, 1).await?;
    let (from, standby) = (source.endpoints().join(","), cluster.gateways[0].grpc.clone());
    replication(&from, "allow orders --prefix orders/").await?;
    replication(&standby, &format!("create orders --from {from} --wait")).await?;
    drill.expect_quiet(DATA).await?;

    replication(&standby, "pause orders").await?;
    replace_by_file(&backups).await?;
    flip_bit_in_table_file(&drill, &mut cluster.nodes[0]).await?;
    drill.expect_firing("DamageDetected", Some(&cluster.nodes[0])).await?;
    // The node restarts itself for the repair, and must not be stopped meanwhile.
    wait::until("the node is repaired", LIMIT, async || {
        let node = &cluster.nodes[0];
        ensure!(http::metric(&node.http, "rangedb_snapshot_installed_total").await? > 0.0);
        node.http_client.check_ready(&node.http).await
    })
    .await?;
    drill.expect_firing("BackupOverdue", None).await?;
    drill.expect_firing("ReplicationBehind", None).await?;

    drill.finish(DATA).await?;
    source.finish(&[]).await?;
    cluster
        .finish(&[UNDER_FAULTS, &["damaged", "corrupt data", "a backup job is delayed"]].concat())
        .await
}

async fn replication(endpoints: &str, command: &str) -> Result<()> {
    let line = format!("--endpoints {endpoints} admin replication {command}");
    let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, LIMIT).await?;
    ensure!(output.code == Some(0), "{output:?}");
    Ok(())
}

async fn schedule_backups(cluster: &ProcessCluster, folder: &Path) -> Result<()> {
    std::fs::create_dir(folder)?;
    let command =
        format!("--endpoints {} admin backup schedule --full 24h --log", cluster.gateways[0].grpc);
    let mut arguments: Vec<_> = command.split(' ').map(str::to_owned).collect();
    arguments.push(folder.display().to_string());
    let output = child::run("rangedb-cli", &arguments, LIMIT).await?;
    ensure!(output.code == Some(0), "{output:?}");
    wait::until("the first backup is complete", LIMIT, async || {
        ensure!(has_manifest(folder), "there is no manifest");
        Ok(())
    })
    .await
}

fn has_manifest(path: &Path) -> bool {
    let mut entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    path.ends_with("MANIFEST") || entries.any(|entry| has_manifest(&entry.path()))
}

async fn replace_by_file(folder: &Path) -> Result<()> {
    // The backup may create the folder again between the two steps.
    wait::until("the folder is replaced", LIMIT, async || {
        std::fs::remove_dir_all(folder)?;
        Ok(std::fs::write(folder, "")?)
    })
    .await
}

async fn flip_bit_in_table_file(drill: &Drill, node: &mut ServerProcess) -> Result<()> {
    // A random value is stored uncompressed.
    let mut value = vec![0; 16 << 10];
    rand::rng().fill_bytes(&mut value);
    drill.client.put("sample", value.clone()).await?;
    admin::verify_replicas(&drill.client).await?;
    node.stop().await?;
    // Opening the engine moves the writes of its log into table files.
    let folder = node.data_dir.join("engine");
    drop(rangedb_engine::open(EngineKind::RocksDb, &folder, &EngineSettings::default())?);
    let files = std::fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    for file in files.filter(|file| file.extension().is_some_and(|it| it == "sst")) {
        let mut bytes = std::fs::read(&file)?;
        if let Some(offset) = bytes.windows(16).position(|it| *it == value[8000..8016]) {
            bytes[offset] ^= 1;
            std::fs::write(file, bytes)?;
            return node.start();
        }
    }
    bail!("no table file holds the value")
}

/// Competes for the gateway's memory. The values are too long, so nothing is written.
fn send_large_requests(client: &Client) -> AbortOnDropHandle<()> {
    let mut calls = client.key_value();
    let put = PutRequest { key: "k".into(), value: vec![0; 20 << 20].into(), ..Default::default() };
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let _refused = calls.put(put.clone()).await;
            wait::pause().await;
        }
    }))
}
