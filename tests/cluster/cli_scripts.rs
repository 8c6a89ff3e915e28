//! The command line as scripts use it: paths in every spelling, and input that is far too large.

use crate::import_export::Shell;
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::{InProcessCluster, child};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
/// Runs its arguments, prints their largest resident memory in MiB, and exits as they did.
const MEASURE: &str = "import resource, subprocess, sys
code = subprocess.call(sys.argv[1:], stdout=subprocess.DEVNULL)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10)
sys.exit(code)";
/// Ends in `here`, where `link` leads to `../far/deep`.
const FOLDERS: &str =
    "mkdir -p home here/a far/deep; export HOME=$PWD/home; cd here; ln -sfn ../far/deep link";

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_goes_where_the_shell_would_write() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let shell = Shell::new(&cluster.endpoints())?;
    shell.succeeds("cli put k v").await?;
    let mut wrong = Vec::new();
    for (written, meant) in [
        ("../backups", "backups"),
        ("'./a/..//b %41#7?/.'", "here/b %41#7?"),
        ("link/../c/", "far/c"),
        ("'~/d'", "home/d"),
        ("file://localhost$PWD/new/../e", "here/e"),
    ] {
        let script = format!(
            "{FOLDERS}; cli admin backup create {written} --wait; cli admin backup list {written}
             ls '../{meant}'/*/"
        );
        let output = shell.run(&script).await?;
        wrong.extend((output.code != Some(0)).then(|| format!("{written}: {output:?}")));
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    let restored = shell
        .succeeds(
            "cd here; cli admin backup verify ../backups >&2
             cli admin backup restore ../backups --prefix k --into copy >&2; cli get copy",
        )
        .await?;
    ensure!(restored.stdout == "v\n", "{restored:?}");
    shell
        .succeeds(
            "cli admin backup metadata ./backups m; cli admin backup metadata ./backups - | cmp m",
        )
        .await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_commands_take_a_path_in_the_same_forms() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let shell = Shell::new(&cluster.endpoints())?;
    shell.succeeds("cli put k v").await?;
    let mut wrong = Vec::new();
    for script in [
        "cli export file://$PWD/a%41.csv; test -s a%41.csv; cli import file://./a%41.csv",
        "cli export 'link/..//b #?.csv'; cli import '../far/b #?.csv'",
        "ln -s a/new.csv dangling.csv; cli export dangling.csv; test -s a/new.csv",
        "echo w >$HOME/value; echo 'PUT l --value-file ~/value' | cli shell",
        "cli cert create-ca --certs-dir='~/certs'; test -s $HOME/certs/ca.crt",
        "cli cert create-client ann --certs-dir $HOME/certs// --out file://$PWD/ann/.; test -s ann/client.crt",
        "cli man-pages man/.; test -s man/rangedb-cli.1",
        "echo kept >a/old; ln -s a/old last.tgz; cli admin debug bundle last.tgz; tar tzf last.tgz; grep -x kept a/old",
        "cli admin debug bundle >(cat >piped.tgz); wait $!; tar tzf piped.tgz",
        "for name in - /dev/stdout; do cli admin debug bundle $name | gzip -t; done; test ! -e ./-",
        "cli admin debug bundle new/ 2>said || grep folder said; test ! -e new.new",
    ] {
        let output = shell.run(&format!("{FOLDERS}; {script}")).await?;
        wrong.extend((output.code != Some(0)).then(|| format!("{script}: {}", output.stderr)));
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    shell.refuses("cli export s3://bucket/a.csv", "a file or folder is needed").await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_huge_batch_line_is_refused_before_it_takes_much_memory() -> Result<()> {
    check_refusals([("shell", line("BATCH PUT", " a/k v", 1_000_000), "twice", 100)]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_input_is_refused_before_it_takes_much_memory() -> Result<()> {
    let value = "v".repeat(4 << 20);
    let transaction: String = (0..19).map(|key| format!("PUT k{key} {value}\n")).collect();
    check_refusals([
        ("shell", line("GET", " k", 1_000_000), "too many words", 100),
        ("shell", line("PUT k", " value", 2_000_000), "8 MiB", 150),
        ("shell", line("SELECT a FROM $1", " --param x", 1_000_000), "too many options", 100),
        ("shell", line("GET k --at ", "x", 38 << 20), "too long", 200),
        ("shell", line("BEGIN\n", &transaction, 1), "a transaction writes at most", 250),
        ("batch apply", line("", "{\"op\":\"delete\",\"key\":\"k\"}\n", 500_000), "line 2: ", 100),
    ])
    .await
}

fn line(start: &str, word: &str, count: usize) -> String {
    format!("{start}{}\n", word.repeat(count))
}

/// A case is a command, its file, a part of its refusal, and the most MiB that it may take.
async fn check_refusals<const N: usize>(cases: [(&str, String, &str, u32); N]) -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let shell = Shell::new(&cluster.endpoints())?;
    let (program, input) = (child::program("rangedb-cli")?, shell.path("input"));
    let (program, endpoints) = (program.display().to_string(), cluster.endpoints().join(","));
    let mut wrong = Vec::new();
    for (command, text, cause, mebibytes_max) in cases {
        shell.write("input", text)?;
        let start = ["-c", MEASURE, &program, "--endpoints", &endpoints].into_iter();
        let words: Vec<_> = start.chain(command.split(' ')).chain(input.to_str()).collect();
        let output = child::run_installed("python3", &words, LIMIT).await?.context("no python3")?;
        let mebibytes: u32 = output.stdout.trim().parse()?;
        println!("{cause}: {mebibytes} MiB");
        let is_refused = output.code == Some(2) && output.stderr.contains(cause);
        if !is_refused || mebibytes > mebibytes_max {
            wrong.push(format!(
                "{cause}: {mebibytes} MiB, {:?}, {:.200}",
                output.code, output.stderr
            ));
        }
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    cluster.finish(&[]).await
}
