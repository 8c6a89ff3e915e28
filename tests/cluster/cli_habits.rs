//! What users of other command lines expect: short forms, times, dry runs, questions, progress, completions, man pages.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, RangeQuery, Version};
use rangedb_tests::child::{self, Output};
use rangedb_tests::pty::{CTRL_C, CTRL_D, Terminal};
use rangedb_tests::{InProcessCluster, wait};
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(60);
const QUESTION: &str = "[y/N]";

/// The command line of a user, for one gateway.
struct Cli {
    endpoint: String,
    home: TempDir,
}

impl Cli {
    fn new(endpoint: String) -> Result<Self> {
        Ok(Self { endpoint, home: tempfile::tempdir()? })
    }

    async fn start() -> Result<(Self, InProcessCluster, Client)> {
        let cluster = InProcessCluster::start(1, 1, 1).await?;
        let client = cluster.client().await?;
        Ok((Self::new(cluster.endpoints().join(","))?, cluster, client.with_timeout(LIMIT)))
    }

    fn words(&self, line: &str) -> Vec<String> {
        let line = format!("--endpoints {} --timeout 10m {line}", self.endpoint);
        line.split(' ').map(|word| word.replace("''", "")).collect()
    }

    /// The command as it is written in a shell.
    fn shell_line(&self, line: &str) -> Result<String> {
        let program = child::program("rangedb-cli")?;
        Ok(format!("'{}' --endpoints {} {line}", program.display(), self.endpoint))
    }

    async fn run(&self, line: &str) -> Result<Output> {
        child::run("rangedb-cli", &self.words(line), LIMIT).await
    }

    async fn prints(&self, line: &str) -> Result<String> {
        let output = self.run(line).await?;
        ensure!(output.code == Some(0), "{line}: {output:?}");
        Ok(output.stdout)
    }

    async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.prints(&format!("--output json {line}")).await?)?)
    }

    async fn refuses(&self, line: &str, why: &str) -> Result<()> {
        let output = self.run(line).await?;
        ensure!(output.code == Some(2) && output.stderr.contains(why), "{line}: {output:?}");
        Ok(())
    }

    fn on_terminal(&self, line: &str) -> Result<Terminal> {
        Terminal::spawn("rangedb-cli", &self.words(line), self.home.path())
    }

    /// Returns the exit code after the answer to this question.
    async fn answer(&self, line: &str, question: &str, keys: &str) -> Result<Option<i32>> {
        let mut terminal = self.on_terminal(line)?;
        let asked = terminal.expect(QUESTION).await?;
        ensure!(asked.contains(question), "{line}: {asked}");
        terminal.send(keys)?;
        terminal.exit_code().await
    }
}

async fn write(client: &Client, keys: &[&str]) -> Result<Version> {
    let writes = keys.iter().map(|&key| (key.to_owned().into(), Some("1".into())));
    Ok(client.batch(writes).await?)
}

async fn count(client: &Client, prefix: &'static str) -> Result<u64> {
    Ok(client.count(RangeQuery::prefix(prefix)).await?)
}

/// Waits until the clock of the cluster is this far past a version, and returns a version from then.
async fn later(client: &Client, version: Version, time: Duration) -> Result<Version> {
    wait::until("the time of the cluster advances", LIMIT, async || {
        let now = client.delete("clock").await?;
        ensure!(now.since(version) >= time);
        Ok(now)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_read_and_deleted_in_short_forms() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    write(&client, &["a", "k", "k/a", "k/z", "k0"]).await?;
    ensure!(cli.prints("range --keys-only").await? == "a\nk\nk/a\nk/z\nk0\n");
    ensure!(cli.prints("range --start k/b").await? == "k/z\t1\nk0\t1\n");
    cli.refuses("delete --prefix ''", "the prefix is empty").await?;
    cli.prints("delete --prefix k/").await?;
    cli.prints("del a").await?;
    ensure!(cli.prints("range --keys-only").await? == "k\nk0\n");

    let bytes: Vec<u8> = (0..=255).chain(*b"\r\n").collect();
    client.put("bytes", bytes.clone()).await?;
    let mut get = child::command("rangedb-cli", &cli.words("get bytes --raw --output json"))?;
    let printed = tokio::task::spawn_blocking(move || get.output()).await??;
    ensure!(printed.status.success() && printed.stdout == bytes, "{printed:?}");
    ensure!(cli.prints("get k --raw").await? == "1" && cli.prints("get k").await? == "1\n");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_is_a_time_with_its_zone_or_a_time_ago() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    let (first, age) = (client.put("k/a", "old").await?, Duration::from_millis(200));
    let between = later(&client, first, age).await?;
    let second = client.put("k/a", "new").await?;
    // The same moment on a clock that is two hours ahead of UTC.
    let local = UNIX_EPOCH + Duration::from_millis(between.physical_ms() + 7_200_000);
    let local = humantime::format_rfc3339_millis(local).to_string().replace('Z', "");
    ensure!(cli.prints(&format!("get k/a --at {local}+02:00")).await? == "old\n");
    ensure!(cli.prints(&format!("range --at {local}+02:00")).await? == "k/a\told\n");
    ensure!(cli.json(&format!("export --at {local}+02:00")).await?["value"] == "old");
    let mut watch = cli.on_terminal(&format!("watch k/ --from {local}+02:00"))?;
    watch.expect(&format!("{second}\tput\tk/a\tnew")).await?;
    drop(watch);
    cli.refuses(&format!("get k/a --at {local}"), "the time has no zone").await?;
    cli.refuses(&format!("get k/a --at {local}Z"), "future").await?;

    ensure!(cli.prints("get k/a --at now").await? == "new\n");
    let before = client.delete("clock").await?;
    let hold = cli.json("admin holds create --at 200ms").await?;
    let after = client.delete("clock").await?;
    let held = Version(hold["version"].as_str().context("no version")?.parse()?);
    ensure!(before.since(held) <= age && after.since(held) >= age, "{before} {held} {after}");

    cli.prints("admin holds create --ttl 1s").await?;
    wait::until("the expired hold is not listed", LIMIT, async || {
        let listed = cli.json("admin holds list").await?;
        ensure!(listed.as_array().is_some_and(|it| it.len() == 1), "{listed}");
        Ok(())
    })
    .await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_counts_what_the_rewind_then_changes() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    cli.prints("admin keyspaces set k/cache/ --bytes-max 1MiB --evict lru").await?;
    // More than is read at a time.
    client
        .put_many(
            (0..10_050).map(|number| (format!("k/many/{number:05}").into(), "1".into(), None)),
        )
        .await?;
    let before = write(&client, &["k/changed", "k/expires", "k/same", "k/zero"]).await?;
    client.delete_range("k/many/09990", "k/many/10020").await?;
    client.put("k/changed", "2").await?;
    client.put_with_ttl("k/expires", "1", Duration::from_secs(3_600)).await?;
    write(&client, &["k/\x1b[2J", "k/cache/page", "k/same", "outside"]).await?;

    let rewind = format!("admin rewind k/ --to {before}");
    let plan = cli.json(&format!("{rewind} --dry-run")).await?;
    let counts = ["deleted", "restored", "changed", "unchanged"].map(|name| plan[name].clone());
    ensure!(
        counts == [1, 30, 2, 10_022].map(Value::from) && plan["skips_caches"] == true,
        "{plan}"
    );
    ensure!(plan["examples"][1] == json!({ "action": "change", "key": "k/changed" }), "{plan}");
    let text = cli.prints(&format!("{rewind} --dry-run")).await?;
    ensure!(text.starts_with("delete  k/\\x1b[2J\n") && text.contains("13 keys more"), "{text}");
    let question = "delete 1 key, restore 30 keys and change 2 keys";
    ensure!(text.contains(question), "{text}");
    ensure!(cli.answer(&rewind, "Rewind the keys with the prefix `k/`", "n\r").await? == Some(1));
    ensure!(count(&client, "k/many/").await? == 10_020, "nothing is written yet");

    let done = cli.prints(&format!("{rewind} --yes")).await?;
    ensure!(done.contains("33 keys were changed"), "{done}");
    cli.refuses("admin rewind k/ --to 2999-01-01T00:00Z --dry-run", "in the past").await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_lists_every_key_with_its_old_and_new_version() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    // More than is read at a time.
    let many = || (0..10_050).map(|number| format!("k/many/{number:05}"));
    client.put_many(many().map(|key| (key.into(), "1".into(), None))).await?;
    client.put("k/same", "1").await?;
    let before = client.put("k/changed", "1").await?.to_string();
    client.delete_range("k/many/", "k/many0").await?;
    let changed = client.put("k/changed", "2").await?.to_string();
    let added = client.put("k/added", "3").await?.to_string();

    let list = format!("admin rewind k/ --to {before} --dry-run --list");
    let printed = cli.prints(&format!("--output json {list}")).await?;
    let lines = printed.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(lines.len() == 10_052, "{} lines", lines.len());
    let entry = |value: &str, version: &str| json!({ "value": value, "version": version });
    let (old, new) = (entry("1", &before), entry("2", &changed));
    let first = [
        json!({ "action": "delete", "key": "k/added", "old": null, "new": entry("3", &added) }),
        json!({ "action": "change", "key": "k/changed", "old": old, "new": new }),
    ];
    ensure!(lines[..2] == first, "{:?}", &lines[..2]);
    for (line, key) in lines[2..].iter().zip(many()) {
        ensure!(line["action"] == "restore" && line["key"] == key, "{line}");
        ensure!(line["old"]["value"] == "1" && line["new"].is_null(), "{line}");
    }
    let text = cli.run(&format!("admin rewind k/a --to {before} --dry-run --list")).await?;
    ensure!(text.stdout == format!("delete\tk/added\t-\t{added}\n"), "{text:?}");
    ensure!(text.stderr.contains("would delete 1 key, restore 0 keys"), "{text:?}");
    cli.refuses(&format!("admin rewind k/ --to {before} --yes --list"), "--dry-run").await?;
    ensure!(count(&client, "k/").await? == 3, "nothing is written");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_is_asked_before_many_keys_are_deleted() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    write(&client, &["k/a", "k/z", "other"]).await?;
    let (delete, question) = ("delete --prefix k/", "Delete 2 keys with the prefix `k/`?");
    for (keys, code) in [("\r", Some(1)), ("no\r", Some(1)), (CTRL_D, Some(1)), (CTRL_C, None)] {
        ensure!(cli.answer(delete, question, keys).await? == code, "{keys:?}");
    }
    for (line, question) in [
        ("delete --all", "Delete 3 keys in the whole database?"),
        ("admin reclaim k/", "Remove the old versions of all keys with the prefix `k/`"),
        ("admin keyspaces set k/ --bytes-max 1MiB --evict lru", "Make 2 keys with the prefix"),
        ("admin backup delete backups 1000000000000000000", "Delete the backup of 2090-"),
    ] {
        ensure!(cli.answer(line, question, "n\r").await? == Some(1), "{line}");
    }
    ensure!(count(&client, "").await? == 3);
    ensure!(cli.json("admin keyspaces list").await? == json!([]));

    let interactive = ["--norc", "-i"].map(str::to_owned);
    let mut bash = Terminal::spawn("/bin/bash", &interactive, cli.home.path())?;
    bash.send(&format!("{}; exit\r", cli.shell_line(delete)?))?;
    bash.expect(question).await?;
    bash.send("y\r")?;
    ensure!(bash.exit_code().await? == Some(0) && count(&client, "").await? == 1);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_is_not_asked_even_on_a_terminal() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    write(&client, &["script/a", "script/b", "yes/a", "yes/b", "single"]).await?;
    let script = format!("{}; exit $?", cli.shell_line("delete --range script/ script0")?);
    for mut terminal in [
        Terminal::spawn("/bin/bash", &["-c".to_owned(), script], cli.home.path())?,
        cli.on_terminal("delete --prefix yes/ --yes")?,
        cli.on_terminal("delete --prefix missing/")?,
        cli.on_terminal("delete single")?,
    ] {
        ensure!(terminal.exit_code().await? == Some(0), "{}", terminal.shown());
        ensure!(!terminal.shown().contains(QUESTION), "{}", terminal.shown());
    }
    ensure!(count(&client, "").await? == 0);
    let script = format!("{}; exit $?", cli.shell_line("admin reclaim script/")?);
    let mut refused = Terminal::spawn("/bin/bash", &["-c".to_owned(), script], cli.home.path())?;
    ensure!(refused.exit_code().await? == Some(2), "{}", refused.shown());
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn long_work_shows_its_progress_only_on_a_terminal() -> Result<()> {
    // The system accepts the connections, and no call is ever answered.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let cli = Cli::new(silent.local_addr()?.to_string())?;
    let bundle = format!("admin debug bundle {}", cli.home.path().join("bundle").display());
    let mut terminals = Vec::new();
    for (line, message) in [
        ("admin reclaim k/ --yes", "removing old versions"),
        ("admin ranges verify 1", "verifying ranges"),
        ("admin backup list backups", "listing backups"),
        ("admin rewind k/ --to 1000000000000000000 --dry-run", "comparing keys"),
        ("admin upgrade finalise", "finalising the upgrade"),
        (bundle.as_str(), "collecting from all processes"),
    ] {
        terminals.push((cli.on_terminal(line)?, message));
    }
    let words = ["--endpoints", &cli.endpoint, "--timeout", "1s", "admin", "reclaim", "k/", "-y"];
    let piped = child::run("rangedb-cli", &words.map(str::to_owned), LIMIT).await?;
    ensure!(piped.code == Some(3) && !piped.stderr.contains("removing"), "{piped:?}");
    for (terminal, message) in &mut terminals {
        terminal.expect(message).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_may_be_a_flag_beside_the_key() -> Result<()> {
    let (cli, cluster, client) = Cli::start().await?;
    let before = client.delete("clock").await?;
    write(&client, &["k/a", "k/b", "z"]).await?;
    for line in ["get k/ --prefix", "get --prefix k/", "range k/ --prefix"] {
        ensure!(cli.prints(&format!("{line} --keys-only")).await? == "k/a\nk/b\n", "{line}");
    }
    let changes = cli.prints(&format!("watch --prefix k/ --from {before} --limit 1")).await?;
    ensure!(changes.contains("\tput\tk/"), "{changes}");
    let script = b"GET k/ --prefix --limit 1\nBEGIN\nGET k/ --PREFIX --count\nROLLBACK\n";
    let shell = child::run_with_input("rangedb-cli", &cli.words("shell"), script, LIMIT).await?;
    ensure!(shell.stdout == "k/a\t1\n2\n", "{shell:?}");
    cli.refuses("incr k/ --prefix", "this command takes no --prefix").await?;
    cli.refuses("del '' --prefix", "the prefix is empty").await?;
    cli.prints("del k/ --prefix").await?;
    ensure!(count(&client, "").await? == 1);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_at_a_prompt_leaves_the_terminal_as_it_was() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (cli, mut raw) = (Cli::new(cluster.endpoints().join(","))?, Vec::new());
    for (line, prompt, signals) in [
        ("shell", "rangedb> ", &["-TERM", "-HUP", "-QUIT"][..]),
        ("auth user create ann", "password of ann: ", &["-TERM", "-INT"]),
    ] {
        for signal in signals {
            // SIGQUIT must leave no core file.
            let line = format!("ulimit -c 0; exec {}", cli.shell_line(line)?);
            let mut terminal =
                Terminal::spawn("/bin/bash", &["-c".to_owned(), line], cli.home.path())?;
            terminal.expect(prompt).await?;
            wait::until("the terminal is raw", LIMIT, async || {
                ensure!(!terminal.is_cooked()?);
                Ok(())
            })
            .await?;
            terminal.signal(signal)?;
            ensure!(terminal.exit_code().await?.is_none(), "the signal ends it");
            let written = terminal.written();
            let is_pasting = written.rfind("\x1b[?2004h") > written.rfind("\x1b[?2004l");
            raw.extend((!terminal.is_cooked()? || is_pasting).then_some((prompt, signal)));
        }
    }
    ensure!(raw.is_empty(), "{raw:?}");
    cluster.finish(&[]).await
}

#[tokio::test]
async fn the_switches_of_import_list_yes_and_no() -> Result<()> {
    let help = child::run("rangedb-cli", &["import", "-h"].map(str::to_owned), LIMIT).await?.stdout;
    let listed = help.matches("[possible values: yes, no]").count();
    ensure!(listed > 0 && listed == help.matches("<yes|no>").count(), "{help}");
    Ok(())
}

async fn script_for(shell: &str) -> Result<String> {
    let words = ["completions", shell].map(str::to_owned);
    let output = child::run("rangedb-cli", &words, LIMIT).await?;
    ensure!(output.code == Some(0), "{output:?}");
    Ok(output.stdout)
}

#[tokio::test]
async fn commands_and_flags_are_completed_under_both_names() -> Result<()> {
    let script = tempfile::NamedTempFile::new()?;
    std::fs::write(&script, script_for("bash").await?)?;
    // Calls the function that is registered for the first word, as bash does after a tab.
    let complete = r#"source "$0"; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
        [[ $(complete -p "$1") =~ -F\ ([^ ]+) ]] && "${BASH_REMATCH[1]}" "$1" "${@: -1}" "${@: -2:1}"
        echo "${COMPREPLY[@]}""#;
    for (line, expected) in [
        ("rangedb-cli ra", "range"),
        ("rangedb del --pre", "--prefix"),
        ("rangedb-cli admin ranges transfer-leader --dr", "--dry-run"),
        ("rangedb-cli get --output j", "json"),
    ] {
        let mut bash = Command::new("bash");
        let output =
            bash.args(["-c", complete]).arg(script.path()).args(line.split(' ')).output()?;
        ensure!(String::from_utf8_lossy(&output.stdout).trim() == expected, "{line}: {output:?}");
    }
    let zsh = script_for("zsh").await?;
    ensure!(zsh.starts_with("#compdef rangedb rangedb-cli\n") && zsh.contains("'--raw["));
    ensure!(zsh.contains("compdef _rangedb rangedb rangedb-cli\n"));
    let fish = script_for("fish").await?;
    ensure!(fish.contains("__fish_seen_subcommand_from drain' -l wait "), "{fish}");
    ensure!(fish.contains("function __fish_rangedb_using_subcommand"), "{fish}");
    Ok(())
}

#[tokio::test]
async fn every_command_has_a_man_page() -> Result<()> {
    let home = tempfile::tempdir()?;
    let folder = home.path().join("man/man1");
    let words = ["man-pages".to_owned(), folder.display().to_string()];
    let output = child::run("rangedb-cli", &words, LIMIT).await?;
    ensure!(output.code == Some(0), "{output:?}");
    for (page, text) in [
        ("rangedb-cli.1", "RANGEDB_ENDPOINTS"),
        ("rangedb-cli.1", "a write whose outcome is unknown"),
        ("rangedb-cli-get.1", r"\-\-raw"),
        ("rangedb-cli-admin-nodes-drain.1", r"rangedb\-cli admin nodes drain"),
    ] {
        let written = std::fs::read_to_string(folder.join(page)).context(page)?;
        ensure!(written.contains(text), "{page} lacks {text}: {written}");
    }
    Ok(())
}
