//! The fields of what `rangedb-cli --output json` prints.

use crate::full_answers::FullAnswers;
use crate::json::{add_fields, documents};
use crate::record::{self, Items};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::{self, Child};
use rangedb_tests::http::HttpClient;
use rangedb_tests::processes::{READY_LIMIT, STOP_LIMIT};
use rangedb_tests::{ports, wait};
use serde_json::Value;
use std::time::Duration;
use tempfile::TempDir;

const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// Commands and their arguments, in the order in which they run against `dev`. `@` stands for a temporary folder.
const AGAINST_DEV: &[(&str, &str)] = &[
    ("put", "a 1 --ttl 1h"),
    ("put", "--base64 /w== /w=="),
    ("get", "a"),
    ("get", "--base64 /w=="),
    ("range", "--base64 AA== //8="),
    ("incr", "a"),
    ("range", "a b --count"),
    ("range", "--delimiter a"),
    ("query", "--file @/query.sql"),
    ("batch put", "b 1 c 2"),
    ("batch delete", "b c"),
    ("batch apply", "@/batch.jsonl"),
    ("admin keys status", ""),
    ("admin servers list", ""),
    ("admin doctor", ""),
    ("admin ranges split", "--at m --at n --dry-run"),
    ("txn begin", ""),
    ("txn get", "a"),
    ("txn get", "--base64 /w=="),
    ("txn range", "--base64 AA== //8="),
    ("txn commit", ""),
    ("shell", "@/script"),
    ("import", "@/records.tsv"),
    ("import", "@/records.tsv --verify"),
    ("import", "@/expiring.jsonl --dry-run"),
    ("export", "@/exported.jsonl"),
    ("bench put", "--seconds 0.2 --warmup 0.1 --keys 2 --channels 1 --clients 1"),
    ("bench get", "--seconds 0.2 --warmup 0.1 --keys 2 --channels 1 --rate 20"),
    ("bench update", "--seconds 0.2 --warmup 0.01 --keys 2 --channels 1 --clients 2"),
    ("bench increment", "--seconds 0.2 --warmup 0.01 --channels 1 --clients 1"),
    ("bench transfer", "--seconds 0.2 --warmup 0.01 --accounts 2 --channels 1 --clients 1"),
    ("bench queue", "--seconds 0.2 --warmup 0.01 --backlog 2 --channels 1"),
    ("bench batch", "--seconds 0.1 --warmup 0.01 --keys 2 --batch-keys 2 --channels 1 --clients 1"),
    ("bench scan", "--seconds 0.1 --warmup 0.01 --keys 2 --scan-keys 2 --channels 1 --clients 1"),
    ("bench watch", "--seconds 0.1 --warmup 0.01 --channels 1 --clients 1"),
    ("bench ycsb", "a --seconds 0.1 --warmup 0.01 --keys 2 --channels 1 --clients 1"),
    ("bench fsync", "--seconds 0.01 --dir @"),
    ("admin backup create", "file://@/backups --wait"),
    ("admin backup verify", "file://@/backups"),
    ("admin backup restore", "file://@/backups --prefix a --into restored/ --wait"),
    ("admin etcd create", "etcd/"),
    ("admin debug bundle", "@/bundle.tar.gz"),
    ("admin upgrade check", "--stop node/1"),
    ("cert show", "--certs-dir @/certs"),
];

/// Changes of every kind, for `watch`. The last one contains [`LAST_KEY`].
const CHANGES: &[(&str, &str)] = &[
    ("put", "a 2 --ttl 1h"),
    ("put", "--base64 /w== /g=="),
    ("delete", "a"),
    ("delete", "--base64 --range /g== //8="),
    ("delete", "--range a b"),
    ("put", "last 1"),
];
const LAST_KEY: &str = "\"last\"";

/// Commands that print what one answer of the cluster contains.
const AGAINST_FULL_ANSWERS: &[(&str, &str)] = &[
    ("admin backup cancel", "1"),
    ("admin backup list", "file://@/backups"),
    ("admin backup schedule", "file://@/backups"),
    ("admin backup status", ""),
    ("admin cluster status", ""),
    ("admin config get", "gc_retention"),
    ("admin config list", ""),
    ("admin config set", "gc_retention 1h"),
    ("admin config watch", ""),
    ("admin doctor", ""),
    ("admin holds create", ""),
    ("admin etcd list", ""),
    ("admin holds list", ""),
    ("admin holds renew", "1"),
    ("admin indexes create", "i --prefix a --field b"),
    ("admin indexes list", ""),
    ("admin keyspaces list", ""),
    ("admin keyspaces set", "a --bytes-max 1GiB"),
    ("admin meta get", "_/a"),
    ("admin meta list", ""),
    ("admin meta watch", ""),
    ("admin nodes drain", "1"),
    ("admin nodes list", ""),
    ("admin nodes remove", "1"),
    ("admin top", ""),
    ("admin nodes undrain", "1"),
    ("admin placement add", "2 127.0.0.1:1"),
    ("admin placement grow", "3"),
    ("admin placement list", ""),
    ("admin placement remove", "2"),
    ("admin ranges list", ""),
    ("admin ranges merge", "1"),
    ("admin ranges move", "1 --from 1 --to 2"),
    ("admin ranges scatter", ""),
    ("admin ranges show", "1"),
    ("admin ranges split", "1"),
    ("admin ranges transfer-leader", "1 --to 2"),
    ("admin ranges verify", "1"),
    ("admin reclaim", "--yes a"),
    ("admin recover cancel", ""),
    ("admin recover status", ""),
    ("admin replication allow", "a --prefix a"),
    ("admin replication create", "a --from 127.0.0.1:1"),
    ("admin replication pause", "a"),
    ("admin replication promote", "--yes a"),
    ("admin replication remove", "--yes a"),
    ("admin replication resume", "a"),
    ("admin replication resync", "--yes a"),
    ("admin replication status", ""),
    ("admin rewind", "--yes a --to 1000000000000000000 --no-wait"),
    ("admin servers remove", "127.0.0.1:1"),
    ("admin upgrade finalise", ""),
    ("admin upgrade status", ""),
    ("auth api-key create", "--role reader"),
    ("auth api-key list", ""),
    ("auth can", "user:ann read a"),
    ("auth role create", "orders --grant read:a"),
    ("auth role list", ""),
    ("auth role set", "orders --grant read:a"),
    ("auth user create", "ann --no-password"),
    ("auth user list", ""),
    ("auth user set", "ann --no-roles"),
    ("auth whoami", ""),
];

/// Runs commands and collects the fields that they print.
struct Cli {
    address: String,
    folder: TempDir,
    fields: Items,
}

impl Cli {
    fn new(address: &str) -> Result<Self> {
        Ok(Self { address: address.to_owned(), folder: tempfile::tempdir()?, fields: Items::new() })
    }

    fn words(&self, line: &str) -> Vec<String> {
        let folder = self.folder.path().to_string_lossy();
        line.split_whitespace().map(|word| word.replace('@', &folder)).collect()
    }

    fn arguments(&self, command: &str, arguments: &str) -> Vec<String> {
        self.words(&format!("--endpoints {} --output json {command} {arguments}", self.address))
    }

    fn add(&mut self, command: &str, printed: &[Value]) {
        printed.iter().for_each(|it| add_fields(&mut self.fields, &format!("{command}: "), it));
    }

    /// Returns the first document that the command prints. The exit code does not matter: some commands print a
    /// problem and end with 1.
    async fn run(&mut self, command: &str, arguments: &str) -> Result<Value> {
        let (arguments, state) = (self.arguments(command, arguments), self.folder.path());
        let output = child::run_with_state("rangedb-cli", &arguments, state, COMMAND_LIMIT).await?;
        let printed = documents(&output.stdout);
        self.add(command, &printed);
        printed
            .into_iter()
            .next()
            .with_context(|| format!("`{command}` prints no JSON: {output:?}"))
    }

    async fn run_all(&mut self, commands: &[(&str, &str)]) -> Result<()> {
        let mut errors = Vec::new();
        for (command, arguments) in commands {
            errors.extend(self.run(command, arguments).await.err().map(|it| format!("{it:#}")));
        }
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        Ok(())
    }

    async fn watch_changes(&mut self) -> Result<()> {
        let first = self.run("put", "first 1").await?;
        let from = first["version"].as_str().context("a put prints its version")?;
        let mut arguments = self.arguments("watch", &format!("--previous --from {from}"));
        arguments.push(String::new());
        let log = self.folder.path().join("watch.log");
        let _watch = Child::spawn("rangedb-cli", &arguments, &log)?;
        self.run_all(CHANGES).await?;
        let printed = wait::until("the watch prints the last change", COMMAND_LIMIT, async || {
            let printed = std::fs::read_to_string(&log)?;
            ensure!(printed.contains(LAST_KEY), "{printed}");
            Ok(printed)
        });
        let printed = documents(&printed.await?);
        self.add("watch", &printed);
        Ok(())
    }

    async fn plan_rewind(&mut self) -> Result<()> {
        self.run("put", "--base64 cP4= /w== --ttl 1h").await?;
        let before = self.run("put", "plan 1").await?;
        let to = before["version"].as_str().context("a put prints its version")?;
        // The keys are `p` with the byte 0xfe, and `plan`.
        self.run_all(&[("put", "--base64 cP4= /g== --ttl 1h"), ("put", "plan 2")]).await?;
        self.run("admin rewind", &format!("p --to {to} --dry-run --list")).await?;
        self.run("admin rewind", &format!("p --to {to} --dry-run")).await.map(drop)
    }

    /// Makes the database the standby of `source`, and switches to it.
    async fn switch_from(&mut self, source: &str) -> Result<()> {
        let own = std::mem::replace(&mut self.address, source.to_owned());
        self.run("admin replication allow", "copy --prefix copy/").await?;
        self.address = own;
        self.run("admin replication create", &format!("copy --from {source} --wait")).await?;
        self.run("admin replication verify", "copy").await?;
        self.run("admin replication switch", "copy --abort").await?;
        self.run("admin replication switch", "copy").await.map(drop)
    }

    /// Loses one of two servers.
    async fn recover_server(&mut self) -> Result<()> {
        let peers = [ports::free_address()?, ports::free_address()?];
        let mut servers = Vec::new();
        for (name, role) in ["--cluster-init --peers", "--join"].into_iter().enumerate() {
            let (list, peer) = (peers.join(","), &peers[name]);
            let (grpc, http) = (ports::free_address()?, ports::free_address()?);
            let line = format!(
                "server {role} {list} --peer-address {peer} --client-address {grpc} --http-listen {http} --data-dir @/server-{name}"
            );
            let log = self.folder.path().join(format!("server-{name}.log"));
            servers.push((Child::spawn("rangedb-cli", &self.words(&line), &log)?, http));
        }
        let client = HttpClient::default();
        for (_, http) in &servers {
            wait::until("it is ready", READY_LIMIT, async || client.check_ready(http).await)
                .await?;
        }
        servers.iter_mut().try_for_each(|(server, _)| server.kill())?;
        let arguments = format!("--data-dir @/server-0 --lost {} --yes", peers[1]);
        self.run("admin recover server", &arguments).await.map(drop)
    }

    async fn start_dev(&self, name: &str, grpc: &str) -> Result<Child> {
        let http = ports::free_address()?;
        let line = format!("dev --data-dir @/{name} --listen {grpc} --http-listen {http}");
        let log = self.folder.path().join(format!("{name}.log"));
        let mut dev = Child::spawn("rangedb-cli", &self.words(&line), &log)?;
        let client = HttpClient::default();
        let settled = async || {
            if dev.is_running().is_ok() { client.check_ready(&http).await } else { Ok(()) }
        };
        wait::until("dev is ready", READY_LIMIT, settled).await?;
        dev.is_running().with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
        Ok(dev)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_json_field_disappears() -> Result<()> {
    let mut cli = Cli::new(&ports::free_address()?)?;
    std::fs::write(cli.folder.path().join("records.tsv"), "imported\t1\n")?;
    std::fs::write(cli.folder.path().join("batch.jsonl"), r#"{"op":"put","key":"b","value":"1"}"#)?;
    let script = "BENCHMARK 2 shell/ 1\nSTATS\nBEGIN\nTRANSACTIONS\nROLLBACK\n";
    std::fs::write(cli.folder.path().join("script"), script)?;
    std::fs::write(cli.folder.path().join("query.sql"), "EXPLAIN SELECT * FROM 'a'")?;
    let expiring = r#"{"key":"a","value":"1","ttl_ms":1}"#;
    std::fs::write(cli.folder.path().join("expiring.jsonl"), expiring)?;
    let create_ca = cli.words("cert create-ca --certs-dir @/certs --cluster test");
    child::run("rangedb-cli", &create_ca, COMMAND_LIMIT).await?;
    let source = ports::free_address()?;
    let (mut dev, second) =
        tokio::try_join!(cli.start_dev("data", &cli.address), cli.start_dev("source", &source))?;
    cli.run_all(AGAINST_DEV).await?;
    cli.watch_changes().await?;
    cli.plan_rewind().await?;
    cli.switch_from(&source).await?;
    drop(second);
    cli.run("admin config list", "").await?;
    dev.terminate(STOP_LIMIT).await?;
    cli.run("admin recover plan", "--placement-from @/data/placement").await?;
    cli.recover_server().await?;
    cli.run("migrate", "@/data").await?;

    // Bytes that are not UTF-8 are printed in fields of their own.
    for bytes in [b"a", b"\xff"] {
        let server = FullAnswers::start(bytes).await?;
        cli.address.clone_from(&server.address);
        cli.run_all(AGAINST_FULL_ANSWERS).await?;
    }
    record::check("cli-json", &cli.fields)
}
