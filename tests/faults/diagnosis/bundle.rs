//! `admin debug bundle` in a cluster with TLS and logins: who gets one, what it contains, and what it must not.

use super::cli::{Cli, LIMIT};
use super::conflicts::lose_transaction;
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::run_installed;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::secured::{ADMIN, ADMIN_PASSWORD, Secrets};
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, admin, wait};
use std::os::unix::fs::PermissionsExt as _;
use tempfile::TempDir;

/// Part of every key and value of the test.
const PRIVATE: &str = "patient-zoe";

/// An unpacked bundle.
struct Unpacked(TempDir);

impl Unpacked {
    async fn collect(cli: &Cli, flags: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().display().to_string();
        let file = format!("{path}/bundle.tar.gz");
        let output = cli.run(&format!("admin debug bundle {file} {flags}")).await?;
        ensure!(output.code == Some(0), "{output:?}");
        println!("{}", output.stdout);
        ensure!(std::fs::metadata(&file)?.permissions().mode() & 0o077 == 0, "others can read it");
        let tar = run_installed("tar", &["-xzf", &file, "-C", &path], LIMIT).await?;
        ensure!(tar.as_ref().is_some_and(|tar| tar.code == Some(0)), "{tar:?}");
        Ok(Self(folder))
    }

    fn check_contains(&self, file: &str, words: &str) -> Result<()> {
        let text = std::fs::read_to_string(self.0.path().join("rangedb-debug").join(file));
        let text = text.with_context(|| file.to_owned())?;
        ensure!(text.contains(words), "{file} lacks {words}: {text}");
        Ok(())
    }

    fn check_process(&self, server: &ServerProcess) -> Result<()> {
        let folder = format!("{:?}-{}", server.kind, server.grpc.replace(':', "_")).to_lowercase();
        let expected = [
            ("report.json", "rangedb_certificate_expires_seconds"),
            ("settings.json", &server.http),
            ("metrics.txt", "rangedb_process_cpu_seconds_total"),
            ("threads.tsv", "tokio"),
            ("log.jsonl", "\"target\":\"rangedb_"),
        ];
        expected
            .iter()
            .try_for_each(|(file, words)| self.check_contains(&format!("{folder}/{file}"), words))
    }

    fn check_nothing_private(&self, cluster: &ProcessCluster) -> Result<()> {
        let private = Secrets::default();
        let as_list = format!("{:?}", PRIVATE.as_bytes());
        for text in [PRIVATE, as_list.trim_matches(['[', ']']), "PRIVATE KEY", "$argon2id"] {
            private.remember(text);
        }
        private.check_files(self.0.path())?;
        cluster.secured()?.secrets.check_files(self.0.path())
    }
}

/// Puts the key into the data, the contended keys, the range map, the metadata and the log.
async fn spread_key(cluster: &ProcessCluster, cli: &Cli) -> Result<()> {
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    lose_transaction(&client, PRIVATE).await?;
    let doctor = cli.run("admin doctor").await?;
    ensure!(doctor.stdout.contains(PRIVATE), "{doctor:?}");
    client.put(PRIVATE, PRIVATE).await?;
    admin::split_at(&client, PRIVATE.as_bytes()).await?;
    let set = cli.run(&format!("admin keyspaces set {PRIVATE}/ --bytes-max 1GiB")).await?;
    ensure!(set.code == Some(0), "{set:?}");
    let log = std::fs::read_to_string(&cluster.gateways[0].log)?;
    ensure!(log.contains(PRIVATE), "the key is not in the log, so there is nothing to redact");
    Ok(())
}

/// Checks that others get nothing. Returns the command line of an administrator who has logged in.
async fn check_admin_only(cluster: &ProcessCluster) -> Result<Cli> {
    let certificates = cluster.secured()?.client_folder.display().to_string();
    let nobody = Cli::of(cluster).with("RANGEDB_CERTS_DIR", &certificates);
    let caller = cluster.caller(0).await?;
    let token = caller.login(ADMIN, ADMIN_PASSWORD, 0).await?;
    caller.create_user("bob", "the password of bob", &["writer"]).await?;
    let writer =
        nobody.with("RANGEDB_API_KEY", &caller.login("bob", "the password of bob", 0).await?);
    let file = cluster.folder().join("refused.tar.gz");
    for cli in [&nobody, &writer] {
        for command in [&format!("admin debug bundle {}", file.display()), "admin doctor"] {
            let output = cli.run(command).await?;
            ensure!(
                output.code == Some(4) && output.stdout.is_empty() && !file.exists(),
                "{output:?}"
            );
        }
    }
    Ok(nobody.with("RANGEDB_API_KEY", &token))
}

/// As with the chart: gateways share a certificate, which names loopback but not the addresses of their pods.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_a_bundle_cover_a_gateway_whose_address_no_certificate_names() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&Topology { secure: true, ..Topology::default() })?;
    let other = &mut cluster.gateways[1];
    let address = other.grpc.replace("127.0.0.1:", "127.0.0.2:");
    let listen = other.arguments.iter_mut().find(|it| **it == other.grpc).context("no --listen")?;
    listen.clone_from(&address);
    other.grpc.clone_from(&address);
    let mut cluster = cluster.start_all().await?;
    let secured = cluster.secured()?;
    // As in a pod, the client has a certificate, which names the cluster.
    let certificates = &secured.certificates;
    let identity = certificates.clients.issue(&[&certificates.client_uri(ADMIN)])?;
    let folder = certificates.client_folder("pod", &[&certificates.processes], Some(&identity))?;
    let cli = Cli::at(&cluster.gateways[0].grpc)
        .with("RANGEDB_CERTS_DIR", &folder.display().to_string())
        .with("RANGEDB_API_KEY", &secured.admin_key());
    wait::until("all eight processes respond to doctor", LIMIT, async || {
        let (code, json) = cli.json("admin doctor").await?;
        ensure!(code == 0 && json["servers"] == 8 && json["servers_responding"] == 8, "{json}");
        Ok(())
    })
    .await?;
    let whole = Unpacked::collect(&cli, "--timeout 10s").await?;
    whole.check_contains("summary.json", "\"missing\": []")?;
    cluster.servers().try_for_each(|server| whole.check_process(server))?;

    // An address that the user gives must still be certified.
    let both = format!("{},{address}", cluster.gateways[0].grpc);
    let output = cli.with("RANGEDB_ENDPOINTS", &both).run("admin doctor").await?;
    let said = format!("{}{}", output.stdout, output.stderr);
    ensure!(output.code != Some(0) && said.contains("certificate"), "{output:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_covers_live_dead_and_frozen_processes_without_keys_or_secrets() -> Result<()> {
    let topology = Topology { placement: 1, secure: true, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let cli = check_admin_only(&cluster).await?;
    spread_key(&cluster, &cli).await?;
    let whole = Unpacked::collect(&cli, "--timeout 10s").await?;
    whole.check_contains("summary.json", "\"missing\": []")?;
    cluster.servers().try_for_each(|server| whole.check_process(server))?;
    whole.check_contains("cluster.json", "\"range_merge_size\": \"0")?;
    whole.check_contains("ranges.jsonl", "}\n{")?;
    whole.check_nothing_private(&cluster)?;

    cluster.placement[0].kill()?;
    cluster.nodes[0].child()?.signal("-STOP")?;
    cluster.gateways[0].child()?.signal("-STOP")?;
    let folders = [&cluster.placement[0], &cluster.nodes[0]];
    let flags = folders.map(|it| format!("--data-dir {} ", it.data_dir.display())).concat();
    let partial = wait::until("the running processes are in a bundle", LIMIT, async || {
        let bundle = Unpacked::collect(&cli, &format!("{flags} --timeout 1500ms")).await?;
        let mut running = cluster.nodes[1..].iter().chain(&cluster.gateways[1..]);
        running.try_for_each(|server| bundle.check_process(server))?;
        Ok(bundle)
    })
    .await?;
    for server in folders.into_iter().chain([&cluster.gateways[0]]) {
        partial.check_contains("summary.json", &format!("{} does not respond", server.grpc))?;
    }
    partial.check_contains("doctor.txt", "placement has no leader")?;
    partial.check_contains("folder-1/log.jsonl", "placement member started")?;
    partial.check_contains("folder-2/identity.json", "storage-node")?;
    partial.check_contains("folder-2/files.tsv", "MANIFEST")?;
    partial.check_nothing_private(&cluster)?;

    // Nothing runs, and the member fails at its start: its folder has the reason.
    cluster.servers().filter(|server| server.is_started()).try_for_each(|it| it.kill())?;
    let _occupied = std::net::TcpListener::bind(&cluster.placement[0].http)?;
    cluster.placement[0].start()?;
    cluster.placement[0].wait_for_failure(LIMIT).await?;
    let offline = Unpacked::collect(&cli, &flags).await?;
    offline.check_contains("folder-1/log.jsonl", "--http-listen")?;
    cluster.finish(&[UNDER_FAULTS, &["rangedb-placement: "]].concat()).await
}
