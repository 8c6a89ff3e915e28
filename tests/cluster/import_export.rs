//! `import`, `export` and `batch apply` with files and pipes, run in a shell as a user runs them.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_client::proto::{Eviction, Keyspace, SetKeyspaceRequest};
use rangedb_client::{Client, RangeQuery, WatchQuery};
use rangedb_tests::child::{self, Child, Output};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, admin, wait};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

const LIMIT: Duration = Duration::from_secs(120);

/// Runs scripts in a folder of its own. `cli` in a script is `rangedb-cli`.
pub struct Shell {
    folder: tempfile::TempDir,
    endpoints: String,
}

impl Shell {
    pub fn new(endpoints: &[String]) -> Result<Self> {
        Ok(Self { folder: tempfile::tempdir()?, endpoints: endpoints.join(",") })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        Ok(std::fs::write(self.path(name), content)?)
    }

    pub async fn run(&self, script: &str) -> Result<Output> {
        let (program, folder) = (child::program("rangedb-cli")?, self.folder.path().display());
        let cli = format!("'{}' --endpoints {} --timeout 60s", program.display(), self.endpoints);
        let script =
            format!("set -e -o pipefail; cd '{folder}'; cli() {{ {cli} \"$@\"; }}; {script}");
        child::run_installed("bash", &["-c", &script], LIMIT).await?.context("bash is required")
    }

    pub async fn succeeds(&self, script: &str) -> Result<Output> {
        let output = self.run(script).await?;
        ensure!(output.code == Some(0), "{script}: {output:?}");
        Ok(output)
    }

    /// Requires the exit code for wrong usage, and `cause` in the message.
    pub async fn refuses(&self, script: &str, cause: &str) -> Result<Output> {
        let output = self.run(script).await?;
        ensure!(output.code == Some(2) && output.stderr.contains(cause), "{script}: {output:?}");
        Ok(output)
    }

    /// Starts an export to the named pipe `pipe`. It does not proceed until the pipe is read.
    async fn start_export(&self) -> Result<Child> {
        self.succeeds("mkfifo pipe").await?;
        let pipe = self.path("pipe").display().to_string();
        let words = [
            "export",
            &pipe,
            "--format",
            "tsv",
            "--timeout",
            "60s",
            "--endpoints",
            &self.endpoints,
        ];
        Child::spawn("rangedb-cli", &words.map(str::to_owned), &self.path("log"))
    }
}

/// Returns all keys with their values and whether they expire, and deletes them.
async fn take_all(client: &Client) -> Result<Vec<(Bytes, Bytes, bool)>> {
    let entries: Vec<_> = client.range(RangeQuery::all()).await?.try_collect().await?;
    if !entries.is_empty() {
        client.batch(entries.iter().map(|entry| (entry.key.clone(), None::<Bytes>))).await?;
    }
    Ok(entries.into_iter().map(|it| (it.key, it.value, it.expires_in.is_some())).collect())
}

fn users() -> Vec<(Bytes, Bytes, bool)> {
    vec![("user/1".into(), "Ada".into(), false), ("user/2".into(), "Grace".into(), false)]
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_spreadsheets_and_of_other_stores_are_imported() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, shell) = (cluster.client().await?, Shell::new(&cluster.endpoints())?);
    let mut wrong = Vec::new();
    for (name, text) in [
        ("SWAPPED.TSV", "Value\tKey\t\nAda\tuser/1\t\n   \nGrace\tuser/2\t\n\t\t\n"),
        ("marked.tsv", "\u{feff}user/1\tAda\r\nuser/2\tGrace\r\n"),
        ("header.tsv", "key\tvalue\nuser/1\tAda\nuser/2\tGrace\n"),
        ("quoted.tsv", "\"user/1\"\t\"Ada\"\n\"user/2\"\t\"Grace\"\n"),
        ("title.csv", "Users of the shop;\n\nkey;value\r\nuser/1;Ada\r\nuser/2;\"Grace\"\r\n"),
        ("array.json", r#"[{"key":"user/1","value":"Ada"},{"key":"user/2","value":"Grace"}]"#),
        (
            "etcd.json",
            r#"{"header":{"revision":3},"kvs":[{"key":"dXNlci8x","value":"QWRh"},{"key":"dXNlci8y","value":"R3JhY2U="}],"count":2}"#,
        ),
        (
            "consul.json",
            r#"[{"key":"user/1","flags":0,"value":"QWRh"},{"key":"user/2","flags":0,"value":"R3JhY2U="}]"#,
        ),
    ] {
        shell.write(name, text)?;
        let output = shell.run(&format!("cli import {name}")).await?;
        let stored = take_all(&client).await?;
        if stored != users() || !output.stderr.contains("reading") {
            wrong.push(format!("{name}: {stored:?}, {output:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");

    let shown = shell.succeeds("gzip title.csv; cli import title.csv.gz --dry-run").await?;
    ensure!(shown.stdout == "user/1\tAda\nuser/2\tGrace\n", "{shown:?}");
    shell.write("ambiguous.csv", "a;1,5\nb;2,5\n")?;
    shell.refuses("cli import ambiguous.csv", "--separator").await?;
    ensure!(take_all(&client).await?.is_empty());
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_and_batches_read_pipes_and_both_names_of_a_time_to_live() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, shell) = (cluster.client().await?, Shell::new(&cluster.endpoints())?);
    shell.write("dump", "user/1\told\nuser/1\tAda\nuser/2\tGrace\n")?;
    shell.succeeds("gzip dump; cli import <(zcat dump.gz) --format tsv").await?;
    shell.succeeds("cli import <(zcat dump.gz) --verify").await?;
    ensure!(take_all(&client).await? == users());
    shell.succeeds("cli import /dev/stdin <dump.gz").await?;
    ensure!(take_all(&client).await? == users());
    shell.refuses("cli import dump.gz --resume-file missing/state", "cannot write").await?;

    let put =
        "\u{feff}{\"op\":\"put\",\"key\":\"a\",\"value\":\"é\",\"expires_in_ms\":3600000}\r\n";
    shell.write("batch", put.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())?;
    shell.write("b.jsonl", r#"{"key":"b","value":"","ttl_ms":3600000}"#)?;
    shell.succeeds("cli batch apply <(cat batch); cli import b.jsonl").await?;
    let stored = take_all(&client).await?;
    ensure!(
        stored == [("a".into(), "é".into(), true), ("b".into(), "".into(), true)],
        "{stored:?}"
    );
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn import_errors_and_previews_quote_little_and_no_control_characters() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let shell = Shell::new(&cluster.endpoints())?;
    let text = format!("\\u001b[2J\u{9b}\u{202e}{}", "x".repeat(5000));
    shell.write("field.jsonl", format!(r#"{{"{text}":1}}"#))?;
    shell.write("value.jsonl", format!(r#"{{"key":"{text}","value":"{text}"}}"#))?;
    for command in [
        "import field.jsonl",
        "batch apply field.jsonl",
        "import value.jsonl --verify",
        "import value.jsonl --dry-run",
        "import value.jsonl --dry-run --output json",
    ] {
        let output = shell.run(&format!("cli {command}")).await?;
        let printed = output.stdout + &output.stderr;
        ensure!(!printed.contains(['\x1b', '\u{9b}', '\u{202e}']), "{command}: {printed:?}");
        let is_short = printed.len() < 600 || command.contains("--dry-run");
        ensure!(printed.contains("[2J") && is_short, "{command}: {printed:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_resumes_only_with_its_own_cluster_and_file() -> Result<()> {
    let lines: String = (1..=100).map(|number| format!("k{number}\tv\n")).collect();
    let old_state = r#"{"records":90,"last_key":"k90"}"#;
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let mut shell = Shell::new(&cluster.endpoints())?;
    shell.write("a.tsv", lines.replace("k91\t", "k91 "))?;
    shell.refuses("cli import a.tsv", "line 91").await?;
    ensure!(cluster.client().await?.count(RangeQuery::all()).await? == 0);
    shell.refuses("cat a.tsv | cli import - --resume-file a.tsv.import-state", "line 91").await?;
    let state = std::fs::read(shell.path("a.tsv.import-state"))?;

    shell.write("a.tsv", lines.replace("k7\tv", "k7\tchanged"))?;
    shell.refuses("cli import a.tsv", "another file").await?;
    shell.write("a.tsv", &lines)?;
    for state in [&state[..], old_state.as_bytes()] {
        shell.write("a.tsv.import-state", state)?;
        let resumed = shell.succeeds("cli import a.tsv; cli import a.tsv --verify").await?;
        ensure!(resumed.stderr.contains("resuming after record 90"), "{resumed:?}");
    }
    cluster.finish(&[]).await?;

    let cluster = InProcessCluster::start(1, 1, 1).await?;
    shell.endpoints = cluster.endpoints().join(",");
    for state in [&state[..], old_state.as_bytes()] {
        shell.write("a.tsv.import-state", state)?;
        shell.refuses("cli import a.tsv", "another cluster").await?;
    }
    shell.succeeds("rm a.tsv.import-state; cli import a.tsv").await?;
    ensure!(cluster.client().await?.count(RangeQuery::all()).await? == 100);
    cluster.finish(&[]).await
}

/// Lines with the keys `k/000000` to the one before `count`, in an order far from theirs. 7,919 must not divide `count`.
fn shuffled_lines(count: usize, value: &str) -> String {
    (0..count).map(|at| format!("k/{:06}\t{value}\n", at * 7_919 % count)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_is_written_in_runs_that_a_watch_a_count_and_an_export_see() -> Result<()> {
    const KEYS: usize = 3_000;
    let splits = ["k/000100", "k/000101", "k/001000", "k/002000", "k/002500"];
    let (cluster, client) = InProcessCluster::start_split_at(1, &splits).await?;
    let shell = Shell::new(&cluster.endpoints())?;
    let changes = client.watch(WatchQuery::prefix("k/")).await?;
    shell.write("a.tsv", format!("k/000007\told\n{}", shuffled_lines(KEYS, "v")))?;
    shell.succeeds("cli import a.tsv").await?;
    // The first row is written too if reading the file takes more than one window.
    let changes = changes.try_filter(|it| std::future::ready(it.value == "v"));
    let changes = changes.take(KEYS).try_collect::<Vec<_>>();
    let changes = tokio::time::timeout(LIMIT, changes).await??;
    let keys: BTreeSet<_> = changes.iter().map(|it| &it.key).collect();
    ensure!(keys.len() == KEYS, "{} keys", keys.len());
    let versions: BTreeSet<_> = changes.iter().map(|change| change.version).collect();
    ensure!(versions.len() < 30, "{} versions", versions.len());

    ensure!(client.count(RangeQuery::prefix("k/")).await? == KEYS as u64);
    ensure!(client.count(RangeQuery::between("k/000100", "k/002500").reverse()).await? == 2_400);
    for (flags, keys) in [("", 0..KEYS), ("--start k/000100 --end k/002001", 100..2_001)] {
        let exported = shell.succeeds(&format!("cli export --format tsv {flags}")).await?;
        let expected: String = keys.map(|at| format!("k/{at:06}\tv\n")).collect();
        ensure!(exported.stdout == expected, "{flags}: {}", exported.stderr);
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_import_is_sorted_on_disk_or_says_why_not() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let shell = Shell::new(&cluster.endpoints())?;
    for (value, script, notice) in [
        ("a", "TMPDIR=missing cli import a.tsv", "cannot sort in missing"),
        ("b", "mkdir sort; TMPDIR=sort cli import a.tsv; rmdir sort", "writing the sorted records"),
    ] {
        shell.write("a.tsv", shuffled_lines(1_100, &value.repeat(4 << 10)) + "k/000000\tlast\n")?;
        let output = shell.succeeds(&format!("{script}; cli import a.tsv --verify")).await?;
        ensure!(output.stderr.contains(notice), "{output:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_keeps_to_the_rules_of_a_key_space() -> Result<()> {
    const BYTES_MAX: usize = 2 << 20;
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, shell) = (cluster.client().await?, Shell::new(&cluster.endpoints())?);
    let (prefix, eviction, bytes_max) = ("k/".into(), Eviction::None.into(), BYTES_MAX as u64);
    let keyspace =
        Some(Keyspace { prefix, bytes_max, eviction, ttl_default_ms: 3_600_000, history_ms: 0 });
    client
        .admin()
        .set_keyspace(SetKeyspaceRequest { keyspace, replace: false, remove_history: false })
        .await?;
    shell.write("a.tsv", shuffled_lines(1_000, &"v".repeat(4 << 10)))?;
    let output = shell.run("cli import a.tsv").await?;
    ensure!(output.code != Some(0) && output.stderr.contains("key space"), "{output:?}");
    let entries: Vec<_> = client.range(RangeQuery::all()).await?.try_collect().await?;
    let bytes: usize = entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
    ensure!((BYTES_MAX / 4..=BYTES_MAX).contains(&bytes), "{bytes} bytes");
    ensure!(entries.iter().all(|entry| entry.expires_in.is_some()));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_loses_nothing_when_a_node_and_the_importer_are_killed() -> Result<()> {
    const KEYS: usize = 60_000;
    let topology = Topology { placement: 1, nodes: 3, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let (client, shell) = (cluster.client().await?, Shell::new(&cluster.endpoints())?);
    let client = client.with_timeout(LIMIT);
    admin::split_at(&client, b"k/030000").await?;
    let (first, last) = (shuffled_lines(KEYS, "first"), shuffled_lines(KEYS, "last"));
    shell.write("a.tsv", [&first[..], &last[..]].concat())?;
    // The importer reads a pipe, so that it cannot end before it is killed.
    shell.succeeds("mkfifo pipe").await?;
    let [pipe, state] = ["pipe", "state"].map(|name| shell.path(name).display().to_string());
    let words = ["import", &pipe, "--format", "tsv", "--resume-file", &state, "--timeout", "60s"];
    let words = [&words[..], &["--endpoints", &shell.endpoints]].concat();
    let words: Vec<_> = words.into_iter().map(str::to_owned).collect();
    let mut import = Child::spawn("rangedb-cli", &words, &shell.path("log"))?;
    let mut pipe = tokio::fs::OpenOptions::new().write(true).open(pipe).await?;
    pipe.write_all(first.as_bytes()).await?;
    cluster.nodes[0].kill()?;
    wait::until("the import saves its progress", LIMIT, async || {
        ensure!(shell.path("state").exists());
        Ok(())
    })
    .await?;
    cluster.nodes[0].start()?;
    pipe.write_all(&last.as_bytes()[..last.len() / 2]).await?;
    pipe.flush().await?;
    import.kill()?;
    cluster.nodes[0].wait_until_ready().await?;
    cluster.nodes[1].kill()?;
    let resumed = shell.succeeds("cli import a.tsv --resume-file state").await?;
    ensure!(resumed.stderr.contains("resuming after record"), "{resumed:?}");
    cluster.nodes[1].start()?;
    cluster.wait_until_ready().await?;
    let entries: Vec<_> = client.range(RangeQuery::all()).await?.try_collect().await?;
    ensure!(entries.len() == KEYS && entries.iter().all(|entry| entry.value == "last"));
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_imports_back_unchanged_or_leaves_no_file() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, shell) = (cluster.client().await?, Shell::new(&cluster.endpoints())?);
    let expected: Vec<(Bytes, Bytes, bool)> = vec![
        ("=key".into(), "=1+1".into(), false),
        ("empty".into(), "".into(), false),
        ("expires".into(), "'=1\r\n".into(), true),
        (Bytes::from_static(b"\xff\0"), Bytes::from_static(b"\xfb\n"), false),
    ];
    for (key, value, expires) in expected.clone() {
        match expires {
            true => client.put_with_ttl(key, value, Duration::from_secs(3600)).await?,
            false => client.put(key, value).await?,
        };
    }
    shell.write("kept.tsv", "old")?;
    shell.refuses("cli export kept.tsv", "--drop-ttl").await?;
    shell.refuses("cli export --format tsv >part.tsv", "--drop-ttl").await?;
    shell.refuses("cli import part.tsv --dry-run", "line 4").await?;
    let left = shell.succeeds("ls -A; cat kept.tsv").await?;
    ensure!(left.stdout == "kept.tsv\npart.tsv\nold", "{left:?}");

    let exports = "for file in a.csv a.jsonl.gz a.json.zst; do cli export $file; done";
    shell.succeeds(&format!("{exports}; cli export a.tsv --drop-ttl")).await?;
    let csv = shell.succeeds("cli export --format csv --prefix =").await?;
    ensure!(csv.stdout.contains("\n'=key,'=1+1,") && csv.stdout.lines().count() == 2, "{csv:?}");
    take_all(&client).await?;
    for file in ["a.csv", "a.jsonl.gz", "a.json.zst", "a.tsv"] {
        shell.succeeds(&format!("cli import {file}")).await?;
        let mut expected = expected.clone();
        expected[2].2 = file != "a.tsv";
        let stored = take_all(&client).await?;
        ensure!(stored == expected, "{file}: {stored:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_keeps_its_version_through_garbage_collection() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, shell) = (cluster.client().await?, Shell::new(&cluster.endpoints())?);
    shell.succeeds("cli batch put k/a 1 k/b 2").await?;
    let mut export = shell.start_export().await?;
    let holds =
        async || Ok::<_, anyhow::Error>(shell.succeeds("cli admin holds list").await?.stdout);
    wait::until("the export holds its version", LIMIT, async || {
        ensure!(holds().await?.contains("export"));
        Ok(())
    })
    .await?;
    client.put("k/a", "new").await?;
    client.delete("k/b").await?;
    let exported = shell.succeeds("cli admin reclaim k/ --yes >&2; cat pipe").await?;
    ensure!(exported.stdout == "k/a\t1\nk/b\t2\n", "{exported:?}");
    ensure!(export.wait_for_exit(LIMIT).await?.success());
    ensure!(!holds().await?.contains("export"));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_continues_at_its_version_after_its_gateway_is_killed() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let shell = Shell::new(&cluster.endpoints())?;
    // More than the buffers between the gateway and the pipe take.
    let value = "v".repeat(1 << 20);
    for number in 10..58 {
        client.put(format!("k/{number}"), value.clone()).await?;
    }
    let mut export = shell.start_export().await?;
    let mut pipe = tokio::fs::File::open(shell.path("pipe")).await?;
    let mut exported = vec![tokio::io::AsyncReadExt::read_u8(&mut pipe).await?];
    client.delete("k/57").await?;
    cluster.gateways[0].kill()?;
    cluster.gateways[0].start()?;
    cluster.gateways[0].wait_until_ready().await?;
    tokio::io::AsyncReadExt::read_to_end(&mut pipe, &mut exported).await?;
    let expected: String = (10..58).map(|number| format!("k/{number}\t{value}\n")).collect();
    ensure!(exported == expected.as_bytes(), "{}", std::fs::read_to_string(shell.path("log"))?);
    ensure!(export.wait_for_exit(LIMIT).await?.success());
    cluster.finish(PEER_LOST).await
}
