//! The commands of the command-line client for batches, old versions and transactions, and the SDK's examples, run
//! as a user runs them.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::{Child, Output, run_in_new_session, run_with_state};
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, rounds, wait};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Runs the client in one terminal.
struct Terminal<'a> {
    endpoints: String,
    home: &'a Path,
}

impl Terminal<'_> {
    async fn run(&self, arguments: &[&str]) -> Result<Output> {
        let options = ["--endpoints", &self.endpoints];
        let arguments: Vec<String> =
            options.iter().chain(arguments).map(|word| (*word).to_owned()).collect();
        run_with_state("rangedb-cli", &arguments, self.home, LIMIT).await
    }

    /// Returns the output of a successful command.
    async fn prints(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run(arguments).await?;
        ensure!(output.code == Some(0), "{arguments:?}: {output:?}");
        Ok(output.stdout.trim_end().to_owned())
    }

    async fn fails(&self, arguments: &[&str], code: i32, why: &str) -> Result<()> {
        let output = self.run(arguments).await?;
        ensure!(
            output.code == Some(code) && output.stderr.contains(why),
            "{arguments:?}: {output:?}"
        );
        ensure!(output.stdout.is_empty(), "{arguments:?}: {output:?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_and_old_versions_at_the_terminal() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let terminal = Terminal { endpoints: cluster.endpoints().join(","), home: home.path() };
    let first = terminal.prints(&["batch", "put", "a", "1", "z", "1"]).await?;
    let file = home.path().join("writes");
    let lines = r#"{"op":"put","key":"a","value":"2"}
{"op":"delete","key":"z"}
{"op":"put","key_base64":"/w==","value_base64":"/g=="}
"#;
    std::fs::write(&file, lines)?;
    let path = file.to_str().context("the path is UTF-8")?;
    let second = terminal.prints(&["batch", "apply", path]).await?;
    ensure!(first.parse::<u64>()? < second.parse::<u64>()?, "{first}, then {second}");
    for key in [&b"a"[..], b"\xff"] {
        let found = client.get(key.to_vec()).await?.context("written")?;
        ensure!(found.version.0.to_string() == second, "{found:?}, not of {second}");
    }
    ensure!(terminal.prints(&["get", "a"]).await? == "2");
    ensure!(terminal.prints(&["get", "a", "--at", &first]).await? == "1");
    ensure!(terminal.prints(&["get", "z", "--at", &first]).await? == "1");
    terminal.fails(&["get", "z"], 1, "does not exist").await?;
    ensure!(terminal.prints(&["get", "a", "--follower"]).await? == "2");
    // As it was at some time in the last minute.
    let old = terminal.run(&["get", "a", "--max-age", "1m"]).await?;
    ensure!(
        matches!((old.code, &old.stdout[..]), (Some(1), "") | (Some(0), "1\n" | "2\n")),
        "{old:?}"
    );
    // If one line is invalid, nothing is written.
    std::fs::write(&file, format!("{lines}{{\"op\":\"put\",\"key\":\"b\"}}\n"))?;
    terminal.fails(&["batch", "apply", path], 2, "line 4").await?;
    terminal.fails(&["batch", "put", "b", "1", "c"], 2, "").await?;
    terminal.fails(&["batch", "put", "b", "1", "b", "2"], 2, "b").await?;
    ensure!(client.get("b").await?.is_none(), "it was written");
    terminal.prints(&["batch", "delete", "a", "z"]).await?;
    ensure!(client.get("a").await?.is_none(), "it is still there");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_at_the_terminal() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let terminal = Terminal { endpoints: cluster.endpoints().join(","), home: home.path() };
    client.put("a", "1").await?;
    let first = terminal.prints(&["txn", "begin"]).await?;
    let second = terminal.prints(&["txn", "begin", "--isolation", "snapshot"]).await?;
    ensure!(terminal.prints(&["txn", "get", "a", "--id", &first]).await? == "1");
    terminal.prints(&["txn", "put", "z", "first", "--id", &first]).await?;
    terminal.prints(&["txn", "put", "z", "second", "--id", &second]).await?;
    ensure!(
        terminal.prints(&["txn", "range", "", "", "--id", &second]).await? == "a\t1\nz\tsecond"
    );
    // The value that the first transaction read has changed.
    client.put("a", "2").await?;
    terminal.fails(&["txn", "commit", "--id", &first], 1, "").await?;
    terminal.prints(&["txn", "rollback", "--id", &second]).await?;
    terminal.fails(&["txn", "commit", "--id", &second], 2, "txn begin").await?;
    ensure!(client.get("z").await?.is_none(), "neither was committed");
    let held = terminal.prints(&["txn", "begin", "--pessimistic"]).await?;
    terminal.prints(&["txn", "delete", "a", "--id", &held]).await?;
    terminal.prints(&["txn", "rollback"]).await?;
    // Its locks are released.
    terminal.prints(&["--timeout", "3s", "put", "a", "3"]).await?;
    cluster.finish(&[]).await
}

/// A put for one cluster is not committed on another one, nor in another shell.
#[tokio::test(flavor = "multi_thread")]
async fn the_current_transaction_belongs_to_one_cluster_and_shell() -> Result<()> {
    let (own, client) = InProcessCluster::start_split_at(1, &[]).await?;
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let other = ProcessCluster::start(topology).await?;
    let home = tempfile::tempdir()?;
    let at =
        |endpoints: Vec<String>| Terminal { endpoints: endpoints.join(","), home: home.path() };
    let (own_terminal, other_terminal) = (at(own.endpoints()), at(other.endpoints()));
    let first = own_terminal.prints(&["txn", "begin"]).await?;
    other_terminal.fails(&["txn", "put", "k", "v"], 2, "on this cluster").await?;
    let second = other_terminal.prints(&["txn", "begin"]).await?;
    own_terminal.prints(&["txn", "put", "k", "own"]).await?;
    other_terminal.prints(&["txn", "put", "k", "other"]).await?;
    other_terminal.fails(&["txn", "commit", "--id", &first], 2, "another cluster").await?;

    let in_another_shell = async |arguments: &[&str]| {
        let arguments =
            ["--endpoints", &own_terminal.endpoints].into_iter().chain(arguments.iter().copied());
        let arguments: Vec<String> = arguments.map(str::to_owned).collect();
        run_in_new_session("rangedb-cli", &arguments, home.path(), LIMIT).await
    };
    let refused = in_another_shell(&["txn", "commit"]).await?;
    ensure!(refused.code == Some(2) && refused.stderr.contains(&first), "{refused:?}");
    let range = in_another_shell(&["txn", "range", "--prefix", "k", "--id", &first]).await?;
    ensure!(range.stdout == "k\town\n", "{range:?}");

    own_terminal.prints(&["txn", "commit"]).await?;
    other_terminal.prints(&["txn", "commit", "--id", &second]).await?;
    for (client, value) in [(&client, "own"), (&other.client().await?, "other")] {
        let found = client.get("k").await?.context("it was committed")?;
        ensure!(found.value == value, "{found:?}, not {value}");
    }
    other.finish(&[]).await?;
    own.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_and_batches_delete_spans_at_the_terminal() -> Result<()> {
    let (cluster, _) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let terminal = Terminal { endpoints: cluster.endpoints().join(","), home: home.path() };
    terminal.prints(&["batch", "put", "a/1", "v", "b", "v", "n", "v", "x", "v"]).await?;
    terminal.prints(&["txn", "begin"]).await?;
    terminal.fails(&["txn", "delete", "--prefix", ""], 2, "may be empty").await?;
    terminal.prints(&["txn", "delete", "--prefix", "a/"]).await?;
    terminal.prints(&["txn", "delete", "--range", "c", "o"]).await?;
    ensure!(terminal.prints(&["txn", "range", "a", "z", "--keys-only"]).await? == "b\nx");
    terminal.prints(&["txn", "commit"]).await?;
    ensure!(terminal.prints(&["range", "a", "z", "--keys-only"]).await? == "b\nx");
    let file = home.path().join("writes");
    let lines = r#"{"op":"put","key":"b","value":"2"}
{"op":"delete_range","key":"b","end":"z"}
"#;
    std::fs::write(&file, lines)?;
    terminal.prints(&["batch", "apply", file.to_str().context("the path is UTF-8")?]).await?;
    ensure!(terminal.prints(&["range", "a", "z"]).await? == "b\t2");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_selected_by_a_key_or_prefix() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let terminal = Terminal { endpoints: cluster.endpoints().join(","), home: home.path() };
    for key in ["a", "a/1", "a/2", "a0"] {
        client.put(key, "v").await?;
    }
    let found = terminal.prints(&["range", "--prefix", "a/", "--keys-only"]).await?;
    ensure!(found == "a/1\na/2", "{found}");
    terminal.prints(&["admin", "ranges", "split", "--at", "t", "--wait"]).await?;
    let ranges = rangedb_tests::admin::ranges(&client).await?;
    let starts: Vec<_> = ranges.iter().map(|range| &range.start[..]).collect();
    ensure!(starts == [&b""[..], b"m", b"t"], "{starts:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_of_a_dead_worker_is_done_by_another_one() -> Result<()> {
    let (cluster, _) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let endpoint = cluster.endpoints().first().context("there is a gateway")?.clone();
    let arguments = |arguments: &[&str]| -> Vec<String> {
        std::iter::once(&endpoint[..]).chain(arguments.iter().copied()).map(str::to_owned).collect()
    };
    let run = async |arguments: &[String]| {
        run_with_state("examples/jobs", arguments, home.path(), LIMIT).await
    };
    for round in 0..rounds(3) {
        let added = run(&arguments(&["add", &format!("job {round}")])).await?;
        ensure!(added.code == Some(0), "{added:?}");
        let (log, doing) =
            (home.path().join(format!("{round}.log")), format!("doing: job {round}"));
        let mut worker = Child::spawn("examples/jobs", &arguments(&["work", "60000"]), &log)?;
        wait::until("a worker has the job", LIMIT, async || {
            let printed = std::fs::read_to_string(&log)?;
            ensure!(printed.contains(&doing), "{printed}");
            Ok(())
        })
        .await?;
        worker.kill()?;
        let other = run(&arguments(&["work"])).await?;
        ensure!(other.code == Some(0) && other.stdout.contains(&doing), "{round}: {other:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_do_what_they_say() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let home = tempfile::tempdir()?;
    let endpoint = cluster.endpoints().first().context("there is a gateway")?.clone();
    let run = async |example: &str, arguments: &[&str]| -> Result<Output> {
        let arguments = std::iter::once(&endpoint[..]).chain(arguments.iter().copied());
        let arguments: Vec<String> = arguments.map(str::to_owned).collect();
        run_with_state(&format!("examples/{example}"), &arguments, home.path(), LIMIT).await
    };
    for amount in ["10", "20"] {
        let moved = run("bank", &["alice", "bob", amount]).await?;
        ensure!(moved.code == Some(0), "{moved:?}");
    }
    let refused = run("bank", &["alice", "bob", "1000"]).await?;
    ensure!(refused.stdout.contains("alice has only 70"), "{refused:?}");
    for (who, balance) in [("alice", "70"), ("bob", "130")] {
        let found = client.get(format!("balance/{who}")).await?.context("moved")?;
        ensure!(found.value == balance, "{who}: {found:?}");
    }
    for job in ["sweep", "mop"] {
        let added = run("jobs", &["add", job]).await?;
        ensure!(added.code == Some(0), "{added:?}");
    }
    let (one, other) = tokio::join!(run("jobs", &["work"]), run("jobs", &["work"]));
    let printed = format!("{}{}", one?.stdout, other?.stdout);
    for job in ["sweep", "mop"] {
        ensure!(printed.matches(&format!("doing: {job}")).count() == 1, "{printed}");
    }
    cluster.finish(&[]).await
}
