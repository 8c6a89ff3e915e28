//! The calls of `rangedb-cli` in the documentation: all of them parse, and the routine tasks of docs/operate work.

use super::cli::{Cli, LIMIT};
use super::doctor::wait_until_healthy;
use super::markdown::{DocumentedCommand, commands};
use anyhow::{Context as _, Result, ensure};
use clap::Parser as _;
use clap::error::{ContextKind, ErrorKind};
use rangedb_client::Client;
use rangedb_client::proto::GetRangeRequest;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, in_manual, wait};
use std::path::PathBuf;
use std::time::SystemTime;

/// The sections of docs/operate whose blocks are run, in this order. Sections that need a backup or a
/// disaster are run by the tests of those.
const SECTIONS: [&str; 10] = [
    "Check the cluster",
    "Collect a debug bundle",
    "Restart one server at a time",
    "Upgrade to a new release",
    "Free disk space",
    "Split, move and merge ranges by hand",
    "Limit the size of a cache",
    "Change a cluster setting",
    "Drain and remove a storage node",
    "Replace a placement member",
];
/// Commands that those tests run, in whichever section they are.
const TESTED_ELSEWHERE: [&str; 3] = ["admin backup", "admin recover", "admin rewind"];

/// The Markdown files in a folder of the manual.
fn pages(folder: &str) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(in_manual(folder))? {
        paths.push(entry?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.sort();
    Ok(paths)
}

/// Why the command does not parse. A placeholder may stand for a value of any type.
fn parse_error(command: &DocumentedCommand) -> Option<String> {
    let words = command.arguments.iter().map(String::as_str);
    let arguments = words.take_while(|word| !matches!(*word, "…" | "$@"));
    let is_complete = !command.is_inline && arguments.clone().count() == command.arguments.len();
    let error =
        rangedb_cli::Arguments::try_parse_from(["rangedb-cli"].into_iter().chain(arguments))
            .err()?;
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
    let is_placeholder = value.contains(['$', '…']) || value.starts_with(char::is_uppercase);
    let is_wrong = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => false,
        ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => true,
        _ => is_complete && !is_placeholder,
    };
    is_wrong.then(|| format!("{}: {error}", command.arguments.join(" ")))
}

#[test]
fn every_documented_command_parses() -> Result<()> {
    for wrong in ["admin nodes lost", "admin nodes drain", "admin nodes drain x", "get k --fast"] {
        let found = commands(&format!("```sh\nrangedb-cli {wrong}\n```"));
        ensure!(parse_error(&found[0]).is_some(), "{wrong} is accepted");
    }
    let (mut count, mut errors) = (0, Vec::new());
    for folder in [
        ".",
        "docs/start",
        "docs/develop",
        "docs/operate",
        "docs/reference",
        "docs/internals",
        "client/python",
    ] {
        for page in pages(folder)? {
            let found = commands(&std::fs::read_to_string(&page)?);
            count += found.len();
            let wrong = found.iter().filter_map(parse_error);
            errors.extend(wrong.map(|it| format!("{}: {it}", page.display())));
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    ensure!(count > 80, "only {count} commands were found");
    Ok(())
}

/// Replaces the ids, addresses and paths of the examples by those of this cluster.
async fn adapt(line: &str, cluster: &ProcessCluster, client: &Client) -> Result<String> {
    let request = GetRangeRequest { range_id: 0, key: "user/42".into() };
    let range = client.admin().get_range(request).await?.into_inner().range.context("no range")?;
    let holders: Vec<_> = range.replicas.iter().map(|replica| replica.node_id).collect();
    let follower = holders.iter().find(|id| **id != range.leader_node_id).context("no follower")?;
    let spare = (1..=4).find(|id| !holders.contains(id)).context("a replica is being moved")?;
    let id = range.range_id;
    let replacements = [
        ("split --at", "split --wait --at".to_owned()),
        ("move 12 --from 1 --to 4", format!("move {id} --from {follower} --to {spare} --wait")),
        ("transfer-leader 12 --to 4", format!("transfer-leader {id} --to {follower} --wait")),
        ("merge 12", format!("merge {id} --wait")),
        ("d:8281", cluster.placement[3].grpc.clone()),
        ("$began", humantime::format_rfc3339_seconds(SystemTime::now()).to_string()),
        ("debug.tar.gz", cluster.folder().join("debug.tar.gz").display().to_string()),
        ("bounds.txt", cluster.folder().join("bounds.txt").display().to_string()),
        ("/var/lib/rangedb/node", cluster.nodes[0].data_dir.display().to_string()),
        ("/var/lib/rangedb/server/storage-node", cluster.nodes[0].data_dir.display().to_string()),
    ];
    Ok(replacements.iter().fold(line.to_owned(), |line, (from, to)| line.replace(from, to)))
}

async fn run_documented(line: &str, cluster: &mut ProcessCluster, client: &Client) -> Result<()> {
    let cli = Cli::of(cluster);
    // What the page tells the administrator to do between the commands.
    match line {
        "admin doctor" => return wait_until_healthy(&cli, 9).await,
        "admin nodes remove 3" => {
            let node = admin::nodes(client).await?.into_iter().find(|node| node.node_id == 3);
            let address = node.context("no node 3")?.address;
            cluster.servers().find(|it| it.grpc == address).context("no process")?.stop().await?;
        }
        "admin placement add 4 d:8281" => cluster.placement[3].start()?,
        "admin ranges split --from-file bounds.txt" => {
            std::fs::write(cluster.folder().join("bounds.txt"), "visit/1\nvisit/2\n")?;
        }
        _ => {}
    }
    let mut may_be_done = false;
    // A command is refused while placement itself changes the range.
    wait::until(&format!("`{line}` succeeds"), LIMIT, async || {
        let output = cli.run(&adapt(line, cluster, client).await?).await?;
        println!("$ {line}\n{}{}", output.stdout, output.stderr);
        // After an unknown outcome, as when placement's leader removes itself, nothing may be left to do.
        may_be_done |= output.code == Some(6);
        ensure!(output.code == Some(0) || (may_be_done && output.code == Some(1)), "{output:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_operating_guide_work() -> Result<()> {
    let mut documented = Vec::new();
    for page in pages("docs/operate")? {
        documented.extend(commands(&std::fs::read_to_string(page)?));
    }
    let mut cluster = ProcessCluster::start(Topology { nodes: 4, ..Topology::default() }).await?;
    cluster.wait_until_replicated().await?;
    cluster.add_placement()?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    client.put("user/42", "ann").await?;
    for section in SECTIONS {
        let blocks = documented.iter().filter(|it| it.section == section && !it.is_inline);
        let mut lines: Vec<_> = blocks.map(|command| command.arguments.join(" ")).collect();
        lines.retain(|line| !TESTED_ELSEWHERE.iter().any(|other| line.starts_with(other)));
        ensure!(!lines.is_empty(), "docs/operate has no commands under \"{section}\"");
        for line in lines {
            run_documented(&line, &mut cluster, &client).await?;
        }
    }
    cluster.placement[2].kill()?;
    wait_until_healthy(&Cli::of(&cluster), 8).await?;
    ensure!(client.get("user/42").await?.is_some_and(|found| found.value == "ann"));
    cluster.finish(UNDER_FAULTS).await
}
