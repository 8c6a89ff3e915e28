//! `rangedb-cli shell`, on a terminal and from a pipe.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::child::{self, Child, Output};
use rangedb_tests::pty::{CTRL_C, CTRL_D, Terminal, UP};
use rangedb_tests::{InProcessCluster, wait};
use serde_json::Value;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const PROMPT: &str = "rangedb> ";
const JOHN: &str = r#"{"name":"John","age":30}"#;

async fn start() -> Result<(InProcessCluster, Client)> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?;
    Ok((cluster, client))
}

fn arguments(cluster: &InProcessCluster, more: &[&str]) -> Vec<String> {
    let endpoints = cluster.endpoints().join(",");
    ["shell", "--endpoints", &endpoints].iter().chain(more).map(|&word| word.to_owned()).collect()
}

async fn piped(cluster: &InProcessCluster, more: &[&str], script: &str) -> Result<Output> {
    child::run_with_input("rangedb-cli", &arguments(cluster, more), script.as_bytes(), LIMIT).await
}

async fn open(cluster: &InProcessCluster, home: &Path) -> Result<Terminal> {
    let mut terminal = Terminal::spawn("rangedb-cli", &arguments(cluster, &[]), home)?;
    terminal.expect(PROMPT).await?;
    Ok(terminal)
}

/// Types a line, and returns what it prints before the next prompt, which must be `prompt`.
async fn enter_until(terminal: &mut Terminal, line: &str, prompt: &str) -> Result<String> {
    terminal.send(&format!("{line}\r"))?;
    terminal.expect("\n").await?;
    terminal.expect(prompt).await
}

async fn enter(terminal: &mut Terminal, line: &str) -> Result<String> {
    enter_until(terminal, line, PROMPT).await
}

fn has(text: &str, parts: &[&str]) -> Result<()> {
    parts.iter().try_for_each(|part| {
        text.find(part).map(drop).with_context(|| format!("no {part:?} in {text}"))
    })
}

async fn stored(client: &Client, key: &'static str) -> Result<Option<String>> {
    Ok(client.get(key).await?.map(|found| String::from_utf8_lossy(&found.value).into_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lines_of_the_manual_work_on_a_terminal() -> Result<()> {
    let ((cluster, client), home) = (start().await?, tempfile::tempdir()?);
    let terminal = &mut open(&cluster, home.path()).await?;
    has(&enter(terminal, &format!("PUT user:1 {JOHN}")).await?, &["OK, version ", "s)\n"])?;
    ensure!(stored(&client, "user:1").await?.as_deref() == Some(JOHN));
    has(&enter(terminal, "gEt user:1").await?, &[JOHN])?;
    client.put("k3", "old").await?;
    enter(terminal, "BATCH PUT k1 v1 PUT k2 v2 DELETE k3").await?;
    has(&enter(terminal, "RANGE").await?, &["k1\tv1\nk2\tv2\nuser:1\t"])?;
    enter(terminal, "DELETE k1").await?;
    has(&enter(terminal, "GET k1").await?, &["(not found)"])?;
    has(&enter(terminal, "INCR visits 5").await?, &["5\n"])?;

    enter_until(terminal, "BEGIN", "rangedb (txn)> ").await?;
    enter_until(terminal, "PUT k2 in the transaction", "rangedb (txn)> ").await?;
    ensure!(stored(&client, "k2").await?.as_deref() == Some("v2"));
    enter_until(terminal, "begin second", "rangedb (txn second, 2 open)> ").await?;
    enter_until(terminal, "delete user:1", "open)> ").await?;
    enter_until(terminal, "ROLLBACK", "rangedb (txn)> ").await?;
    enter(terminal, "COMMIT").await?;
    ensure!(stored(&client, "k2").await?.as_deref() == Some("in the transaction"));

    let report = enter(terminal, "BENCHMARK 10000 bench_key_ 256").await?;
    has(&report, &["10000 keys from bench_key_0000000000", "per second", "p99"])?;
    ensure!(client.count(RangeQuery::prefix("bench_key_")).await? == 10_000);
    let stats = enter(terminal, "STATS").await?;
    has(
        &stats,
        &["keys         10003\n", "memory", "connections", "leaders", "per second", "p99"],
    )?;
    ensure!(!stats.contains("not known"), "{stats}");

    has(&enter(terminal, "HELP").await?, &["BATCH PUT", "admin"])?;
    has(&enter(terminal, "Admin Nodes List").await?, &["LEADERS"])?;
    has(&enter(terminal, "GTE k").await?, &["error: `GTE` is not a command"])?;
    terminal.send("QUIT\r")?;
    ensure!(terminal.exit_code().await? == Some(0));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lines_of_the_manual_work_from_a_pipe() -> Result<()> {
    let (cluster, client) = start().await?;
    let before = client.put("k3", "old").await?;
    let script = format!(
        "\u{feff}# A comment\nPUT user:1 {JOHN}\nget user:1\n\nBATCH PUT k1 v1 PUT k2 v2 DELETE k3\nDELETE k1\nGET k1\n\
         BEGIN\nPUT a 1\nROLLBACK\nBEGIN mine\nput \"b\\xff\" two  words --ttl 1h\nCOMMIT\nRANGE\n\
         WATCH --from {before} --limit 1\nBENCHMARK 10000 bench_key_ 256\nSTATS --output json\nHELP\nEXIT\nPUT late 1\n"
    );
    let output = piped(&cluster, &[], &script.replace('\n', "\r\n")).await?;
    ensure!(
        output.code == Some(0) && output.stderr == "rangedb-cli: line 7: not found\n",
        "{output:?}"
    );
    let range = format!("\nb\\xff\ttwo  words\nk2\tv2\nuser:1\t{JOHN}\n");
    let change = format!("\tput\tuser:1\t{JOHN}\n");
    has(&output.stdout, &[&format!("\n{JOHN}\n"), &range, &change, "10000 keys", "BATCH PUT"])?;
    ensure!(client.get(&b"b\xff"[..]).await?.context("it exists")?.expires_in.is_some());
    ensure!(client.get("bench_key_0000009999").await?.context("it exists")?.value.len() == 256);
    ensure!(stored(&client, "late").await?.is_none());

    let stats = output.stdout.lines().find(|line| line.starts_with(r#"{"keys""#));
    let stats: Value = serde_json::from_str(stats.context("STATS prints JSON")?)?;
    let is_positive = |figure: &Value| figure.as_u64().is_some_and(|figure| figure > 0);
    let mut requests = stats["requests"].as_array().into_iter().flatten();
    let puts = requests.find(|it| it["kind"] == "put").with_context(|| stats.to_string())?;
    ensure!(stats["keys"] == 10_003 && puts["total"].as_u64() >= Some(10_001), "{stats}");
    let figures =
        [&stats["memory_bytes"], &stats["connections"], &stats["ranges"], &puts["p99_us"]];
    ensure!(figures.into_iter().all(is_positive) && stats["nodes"][0]["state"] == "up", "{stats}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_stops_at_its_first_failure_and_commits_no_part_of_a_transaction() -> Result<()> {
    let (cluster, client) = start().await?;
    for (flag, script, code, words) in [
        (None, "PUT a 1\n\nPUT a 2 --if-absent\nPUT x 1\n", 1, "line 3: "),
        (None, "BEGIN\nPUT x 1\nGTE x\nCOMMIT\n", 2, "line 3: `GTE`"),
        (None, "BEGIN mine --pessimistic\nPUT x 1", 1, "`mine` was still open, and is rolled back"),
        (None, "BEGIN\nINCR x\n", 2, "line 2: INCR does not run in a transaction"),
        (None, "COMMIT\n", 2, "line 1: no transaction is open"),
        (None, "put x --value-file -\nPUT y 1\n", 2, "line 1: stdin is the script"),
        (
            Some("--keep-going"),
            "COMMIT\nPUT b 1\nBEGIN\nPUT x 1\nCOMMIT y\nCOMMIT\n",
            2,
            "line 5: ",
        ),
        (Some("--keep-going"), "BEGIN;\nPUT x 1\nROLLBACK\n", 2, "line 1: "),
        (Some("--keep-going"), "BEGIN --timeout 1h\nPUT x 1\nROLLBACK\n", 2, "line 1: "),
    ] {
        let output = piped(&cluster, flag.as_slice(), script).await?;
        ensure!(output.code == Some(code) && output.stderr.contains(words), "{script}: {output:?}");
    }
    ensure!(piped(&cluster, &[], "RANGE").await?.stdout == "a\t1\nb\t1\n");

    let script = "BEGIN one\nGET a\nBATCH PUT a 2 PUT c 2 DELETE b\nRANGE\nBEGIN two\nGET a\nPUT a 3\nUSE\nGET c\n\
                  USE one\nRANGE --count\nCOMMIT\nCOMMIT\n";
    let output = piped(&cluster, &[], script).await?;
    ensure!(
        output.code == Some(1) && output.stdout.starts_with("1\na\t2\nc\t2\n1\n2\n"),
        "{output:?}"
    );
    has(&output.stderr, &["line 9: not found", "line 13: ", "`two` has ended"])?;
    ensure!(stored(&client, "a").await?.as_deref() == Some("2"));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipe_that_stays_open_gets_each_answer_and_a_signal_ends_only_a_watch() -> Result<()> {
    let ((cluster, client), folder) = (start().await?, tempfile::tempdir()?);
    let (path, (reader, mut input)) = (folder.path().join("output"), std::io::pipe()?);
    let (mut command, output) =
        (child::command("rangedb-cli", &arguments(&cluster, &[]))?, std::fs::File::create(&path)?);
    let mut shell = Child::start(
        command.stdin(reader).stderr(output.try_clone()?).stdout(output),
        "the shell",
    )?;
    let prints = async |text: &str| {
        wait::until("the shell prints", LIMIT, async || {
            has(&std::fs::read_to_string(&path)?, &[text])
        })
        .await
    };
    let before = client.put("k", "first").await?;
    writeln!(input, "WATCH k --from {before}\nGET k")?;
    client.put("k", "second").await?;
    prints("put\tk\tsecond\n").await?;
    shell.signal("-INT")?;
    prints("\nsecond\n").await?;
    shell.signal("-INT")?;
    ensure!(shell.wait_for_exit(LIMIT).await?.code() == Some(5));
    prints("line 3: interrupted").await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_ends_only_the_command_and_stored_control_characters_stay_text() -> Result<()> {
    let ((cluster, client), home) = (start().await?, tempfile::tempdir()?);
    let terminal = &mut open(&cluster, home.path()).await?;
    enter_until(terminal, "WATCH", "watching").await?;
    client.put("odd\x1b]0;key\x07", "\x1b]0;value\x07\u{9b}").await?;
    terminal.expect(r"\x1b]0;value").await?;
    terminal.send(CTRL_C)?;
    ensure!(!terminal.expect(PROMPT).await?.contains("error"));
    for line in ["RANGE", "GET odd\t", "GET --raw odd\t", "export"] {
        has(&enter(terminal, line).await?, &["]0;value"])?;
    }
    ensure!(!terminal.written().contains("\x1b]") && !terminal.written().contains('\u{9b}'));

    for (line, running) in [
        ("BENCHMARK 100000000 b 1 --clients 1", "writing keys"),
        ("bench put --seconds 1000 --warmup 0.01 --clients 1 --channels 1", "operations/s"),
        ("DELETE --prefix odd", "[y/N]"),
    ] {
        enter_until(terminal, line, running).await?;
        terminal.send(CTRL_C)?;
        has(&terminal.expect(PROMPT).await?, &["error: "])?;
    }
    terminal.send("DELETE half")?;
    terminal.expect("half").await?;
    terminal.send(CTRL_C)?;
    terminal.expect(&format!("\n{PROMPT}")).await?;
    has(&enter(terminal, "RANGE --prefix odd --count").await?, &["1\n"])?;

    // Lines that are typed ahead, and lines that are pasted.
    terminal
        .send("BEGIN\rPUT t 1\r\x1b[200~COMMIT\rBEGIN open\rPUT t 2\rGTE t\rCOMMIT\x1b[201~\r")?;
    terminal.expect("not run: 1\nrangedb (txn open)> ").await?;
    terminal.send(CTRL_D)?;
    ensure!(terminal.exit_code().await? == Some(0));
    has(&terminal.shown(), &["`open` was still open, and is rolled back"])?;
    ensure!(stored(&client, "t").await?.as_deref() == Some("1"));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_of_several_lines_is_typed_pasted_discarded_and_recalled() -> Result<()> {
    let ((cluster, client), home) = (start().await?, tempfile::tempdir()?);
    client.put("user:1", JOHN).await?;
    let terminal = &mut open(&cluster, home.path()).await?;
    has(&enter(terminal, "SELECT name FROM 'user:'").await?, &["John"])?;
    for end in ["WHERE age = 30;", ""] {
        enter_until(terminal, "SELECT name -- of all", "...> ").await?;
        enter_until(terminal, "FROM 'user:'", "...> ").await?;
        has(&enter(terminal, end).await?, &["John"])?;
    }
    enter_until(terminal, "SELECT age", "...> ").await?;
    terminal.send(CTRL_C)?;
    ensure!(!terminal.expect(PROMPT).await?.contains("error"));
    has(&enter(terminal, UP).await?, &["John"])?;
    terminal.send("\x1b[200~SELECT name FROM 'user:'\rWHERE age = 31;\x1b[201~\r")?;
    ensure!(!terminal.expect("0 rows").await?.contains("John"));
    let history = std::fs::read_to_string(home.path().join(".local/state/rangedb/shell_history"))?;
    has(&history, &["\nSELECT name  FROM 'user:' WHERE age = 30;\n"])?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn tab_completes_and_the_history_lasts_without_secrets() -> Result<()> {
    let ((cluster, client), home) = (start().await?, tempfile::tempdir()?);
    let many = (0..200).map(|number| (format!("many/{number:03}").into(), Some("v".into())));
    client.batch(many.collect::<Vec<(bytes::Bytes, Option<bytes::Bytes>)>>()).await?;
    client.put("a key", "found").await?;
    let terminal = &mut open(&cluster, home.path()).await?;
    has(&enter(terminal, "GE\ta\t").await?, &["found"])?;
    terminal.send("GET m\t\t")?;
    let listed = terminal.expect("many/199").await? + &terminal.expect("GET many/").await?;
    ensure!(listed.contains("many/049") && !listed.contains("many/050"), "{listed}");
    has(&enter(terminal, "150").await?, &["v\n"])?;
    for line in ["hunter2", "login --user ann hunter2", "PUT db/password hunter2", " PUT k hunter2"]
    {
        enter(terminal, line).await?;
    }
    terminal.send(CTRL_D)?;
    terminal.exit_code().await?;
    let history = home.path().join(".local/state/rangedb/shell_history");
    ensure!(std::fs::read_to_string(&history)? == "GET \"a key\" \nGET many/150\n");
    ensure!(history.metadata()?.permissions().mode() & 0o777 == 0o600);

    let terminal = &mut open(&cluster, home.path()).await?;
    has(&enter(terminal, &UP.repeat(2)).await?, &["found"])?;
    // Without a database Tab offers no keys, and the shell goes on.
    cluster.finish(&[]).await?;
    has(&enter(terminal, "GET a\t --timeout 100ms").await?, &["error: "])?;
    terminal.send("exit\r")?;
    ensure!(terminal.exit_code().await? == Some(0));
    Ok(())
}
