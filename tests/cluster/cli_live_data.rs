//! Watches, times to live and counts at the terminal, run as a user runs them.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::child::{self, Child, Output};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, wait};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn arguments(endpoints: &[String], command: &[&str]) -> Vec<String> {
    let options = ["--endpoints".to_owned(), endpoints.join(",")];
    options.into_iter().chain(command.iter().map(|&word| word.to_owned())).collect()
}

/// Returns the output of a successful command.
async fn prints(cluster: &InProcessCluster, command: &[&str]) -> Result<String> {
    let output = run(cluster, command).await?;
    ensure!(output.code == Some(0), "{command:?}: {output:?}");
    Ok(output.stdout.trim_end().to_owned())
}

async fn run(cluster: &InProcessCluster, command: &[&str]) -> Result<Output> {
    child::run("rangedb-cli", &arguments(&cluster.endpoints(), command), LIMIT).await
}

/// Waits until a watch has printed this many lines, which must be JSON.
async fn lines(output: &Path, count: usize) -> Result<Vec<Value>> {
    wait::until("the changes are printed", LIMIT, async || {
        let printed = std::fs::read_to_string(output)?;
        ensure!(printed.lines().count() >= count && printed.ends_with('\n'), "{printed}");
        let parsed = printed.lines().map(serde_json::from_str).collect::<Result<Vec<_>, _>>();
        parsed.with_context(|| printed.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_prints_every_kind_of_change() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["k/m"]).await?;
    let folder = tempfile::tempdir()?;
    let output = folder.path().join("changes");
    let begin = client.put("k/a", "0").await?.to_string();
    let watch = ["watch", "k/", "--from", &begin, "--previous", "--output", "json"];
    let watch = arguments(&cluster.endpoints(), &watch);
    let mut watch = Child::spawn("rangedb-cli", &watch, &output)?;

    let put = prints(&cluster, &["put", "k/a", "1", "--ttl", "1h"]).await?;
    prints(&cluster, &["put", "outside", "1"]).await?;
    let batch = prints(&cluster, &["batch", "put", "k/b", "2", "k/z", "3"]).await?;
    let delete = prints(&cluster, &["delete", "k/a"]).await?;
    prints(&cluster, &["put", "k/z", "4", "--ttl", "100ms"]).await?;
    let found = lines(&output, 6).await?;
    let delete_range = prints(&cluster, &["delete", "--range", "k/", "k/x"]).await?;
    let found = [&found[..], &lines(&output, 7).await?[6..]].concat();

    let expected = [
        json!({ "kind": "put", "key": "k/a", "value": "1", "version": put, "ttl_ms": 3_600_000,
            "previous": { "value": "0", "version": begin } }),
        json!({ "kind": "put", "key": "k/b", "value": "2", "version": batch }),
        json!({ "kind": "put", "key": "k/z", "value": "3", "version": batch }),
        json!({ "kind": "delete", "key": "k/a", "version": delete,
            "previous": { "value": "1", "version": put } }),
    ];
    ensure!(found[..4] == expected, "{found:#?}");
    ensure!(found[4]["value"] == "4" && found[4]["ttl_ms"] == 100, "{}", found[4]);
    // At its end the value was invisible already.
    ensure!(found[5]["kind"] == "expire" && found[5]["previous"].is_null(), "{}", found[5]);
    let last =
        json!({ "kind": "delete_range", "key": "k/", "end": "k/x", "version": delete_range });
    ensure!(found[6..] == [last], "{:#?}", &found[6..]);
    watch.is_running()?;
    watch.kill()?;
    cluster.finish(&[]).await
}

/// Writes keys with these numbers.
async fn write(client: &Client, numbers: std::ops::Range<usize>) -> Result<()> {
    for number in numbers {
        client.put(format!("k/{number:03}"), number.to_string()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_on_at_another_gateway_without_a_lost_or_repeated_line() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 2, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let output = cluster.folder().join("changes");
    let begin = client.put("begin", "").await?.to_string();
    let watch = ["watch", "k/", "--from", &begin, "--output", "json"];
    let mut watch = Child::spawn("rangedb-cli", &arguments(&cluster.endpoints(), &watch), &output)?;
    write(&client, 0..50).await?;
    lines(&output, 50).await?;
    // The watch may use any gateway, so each of them is killed once.
    for (gateway, written) in [(0, 50), (1, 100)] {
        cluster.gateways[gateway].kill()?;
        write(&client, written..written + 50).await?;
        lines(&output, written + 50).await?;
        cluster.gateways[gateway].start()?;
        cluster.gateways[gateway].wait_until_ready().await?;
    }
    let found = lines(&output, 150).await?;
    let values: Vec<_> = found.iter().map(|change| change["value"].clone()).collect();
    let expected: Vec<_> = (0..150).map(|number| Value::from(number.to_string())).collect();
    ensure!(values == expected, "{values:?}");
    watch.is_running()?;
    watch.kill()?;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_the_reader_of_its_output() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?;
    let begin = client.put("k/a", "0").await?;
    let version = client.put("k/a", "1\t2").await?;
    let program = child::program("rangedb-cli")?;
    let script = format!(
        "{} --endpoints {} watch k/ --from {begin} | head -n 1; echo ${{PIPESTATUS[0]}}",
        program.display(),
        cluster.endpoints().join(",")
    );
    // No further change is written, so the end of `head` itself must end the watch.
    let output = child::run_installed("bash", &["-c", &script], LIMIT).await?;
    let output = output.context("bash is required")?;
    ensure!(output.stdout == format!("{version}\tput\tk/a\t1\\t2\n0\n"), "{output:?}");
    ensure!(output.stderr.is_empty(), "{output:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_a_version_that_is_gone_names_the_oldest_one() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?;
    let gone = client.put("k", "old").await?.to_string();
    client.put("k", "new").await?;
    prints(&cluster, &["admin", "reclaim", "k", "--yes"]).await?;
    let refused = run(&cluster, &["watch", "k", "--from", &gone]).await?;
    ensure!(refused.code == Some(2) && refused.stdout.is_empty(), "{refused:?}");
    let (_, rest) = refused.stderr.split_once("after version ").context("the oldest version")?;
    let oldest: String = rest.chars().take_while(char::is_ascii_digit).collect();
    ensure!(oldest.parse::<u64>()? > gone.parse::<u64>()?, "{refused:?}");
    ensure!(refused.stderr.contains("without --from"), "{refused:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_and_are_counted() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["k/m"]).await?;
    let expires_in_ms = async |key: &str| -> Result<Option<u64>> {
        let found = prints(&cluster, &["get", key, "--output", "json"]).await?;
        Ok(serde_json::from_str::<Value>(&found)?["expires_in_ms"].as_u64())
    };
    prints(&cluster, &["put", "k/a", "1"]).await?;
    ensure!(expires_in_ms("k/a").await?.is_none());
    prints(&cluster, &["put", "k/a", "--keep-value", "--ttl", "1h"]).await?;
    ensure!(expires_in_ms("k/a").await?.is_some_and(|left| (1..=3_600_000).contains(&left)));
    ensure!(prints(&cluster, &["get", "k/a"]).await? == "1");
    prints(&cluster, &["batch", "put", "k/b", "2", "k/z", "3", "--ttl", "1h"]).await?;
    ensure!(expires_in_ms("k/z").await?.is_some());
    ensure!(prints(&cluster, &["range", "--prefix", "k/", "--count"]).await? == "3");
    let counted = prints(&cluster, &["range", "k/b", "", "--count", "--output", "json"]).await?;
    ensure!(counted == r#"{"count":2}"#, "{counted}");

    prints(&cluster, &["put", "k/a", "1", "--ttl", "100ms"]).await?;
    wait::until("the key has expired", LIMIT, async || {
        ensure!(client.get("k/a").await?.is_none(), "it is still there");
        Ok(())
    })
    .await?;
    ensure!(prints(&cluster, &["range", "--prefix", "k/", "--count"]).await? == "2");
    let absent = run(&cluster, &["put", "k/a", "--keep-value", "--ttl", "1h"]).await?;
    ensure!(absent.code == Some(1) && absent.stderr.contains("does not exist"), "{absent:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_values_are_never_taken_for_options_or_terminal_commands() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let refused = run(&cluster, &["put", "k", "-host=db"]).await?;
    ensure!(refused.code == Some(2) && refused.stderr.contains("`--`"), "{refused:?}");
    let value = "-host=\x1b]0;\u{9b}\u{202e}\\\nend";
    prints(&cluster, &["put", "--", "k", value]).await?;
    ensure!(prints(&cluster, &["get", "k"]).await? == value, "a pipe gets the value itself");
    let escaped = r"-host=\x1b]0;\xc2\x9b\xe2\x80\xae\";
    ensure!(
        prints(&cluster, &["range", "--prefix", "k"]).await? == format!("k\t{escaped}\\\\nend")
    );
    let json = prints(&cluster, &["get", "k", "--output", "json"]).await?;
    ensure!(json.is_ascii() && serde_json::from_str::<Value>(&json)?["value"] == value, "{json}");

    let program = child::program("rangedb-cli")?;
    let get = format!("'{}' --endpoints {} get k", program.display(), cluster.endpoints()[0]);
    match child::run_installed("script", &["-qec", &get, "/dev/null"], LIMIT).await? {
        Some(shown) => ensure!(shown.stdout == format!("{escaped}\r\nend\r\n"), "{shown:?}"),
        None => rangedb_tests::skip("`script` is not installed, so no terminal was tested")?,
    }
    cluster.finish(&[]).await
}
