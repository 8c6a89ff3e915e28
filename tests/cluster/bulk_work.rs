//! Imports and restores keep their keys apart only while they run, and long reads of one range go by slices.

use crate::backup::commands::{Administrator, folder_of, smallest};
use crate::import_export::Shell;
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rangedb_client::proto::{ListRangesRequest, SplitAtKeysRequest};
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::SLICE_BYTES_VARIABLE;
use rangedb_tests::queries::{self, request};
use rangedb_tests::{ProcessCluster, Topology, admin, wait};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SLICE_BYTES: usize = 2 << 20;
/// With 4 KiB each, enough for an import to be split off.
const ROWS: usize = 12_000;
/// The field `n` is text in these rows, and a number in all others.
const MISFITS: [usize; 2] = [7_001, 11_001];

fn key(id: usize) -> String {
    format!("data/{id:06}")
}

/// The first third of the rows, which is too much for an index, and few others.
const fn is_open(id: usize) -> bool {
    id < ROWS / 3 || id.is_multiple_of(1_000)
}

fn rows() -> String {
    let mut random = StdRng::seed_from_u64(0);
    let row = |id: usize| {
        let text: String = (0..128).map(|_| format!("{:016x}", random.next_u64())).collect();
        let state = if is_open(id) { "open" } else { "done" };
        let n = if MISFITS.contains(&id) { r#""one""# } else { "1" };
        let value = format!(r#"{{"id":{id},"state":"{state}","n":{n},"text":"x{text}{text}"}}"#);
        format!("{}\t{value}\n", key(id))
    };
    (0..ROWS).map(row).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_and_restores_end_in_one_range_which_is_read_by_slices() -> Result<()> {
    let node_settings = format!("write_buffer = \"{SLICE_BYTES}\"\n");
    let mut cluster = ProcessCluster::prepare(&Topology { nodes: 3, node_settings, ..smallest() })?;
    for node in &mut cluster.nodes {
        node.environment.push((SLICE_BYTES_VARIABLE.to_owned(), SLICE_BYTES.to_string()));
    }
    let cluster = cluster.start_all().await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let (shell, admin) =
        (Shell::new(&cluster.endpoints())?, Administrator::of(&cluster.endpoints()));
    shell.write("rows.tsv", rows())?;

    shell.succeeds("head -n 2000 rows.tsv | sed s/^data/few/ | cli import - --format tsv").await?;
    try_join(shell.succeeds("cli import rows.tsv"), await_bound(&client, "data/")).await?;
    ensure!(!starts(&client).await?.iter().any(|it| it.starts_with("few")), "a small import");
    back_up_and_restore(&client, &admin, &folder_of(&cluster)).await?;
    admin.run("indexes create by-state --prefix data/ --field state --wait").await?;
    only_wanted_bounds_stay(&client).await?;

    shell.succeeds("cli export --format tsv --start data/ --end data0 | cmp - rows.tsv").await?;
    check_queries(&cluster).await?;
    cluster.finish(UNDER_FAULTS).await
}

async fn starts(client: &Client) -> Result<Vec<String>> {
    let ranges = admin::ranges(client).await?;
    Ok(ranges.iter().map(|range| range.start.escape_ascii().to_string()).collect())
}

async fn await_bound(client: &Client, prefix: &str) -> Result<()> {
    wait::until("the written keys are split off", LIMIT, async || {
        wait::let_run(POLL_INTERVAL).await;
        let starts = starts(client).await?;
        ensure!(starts.iter().any(|it| it.starts_with(prefix)), "{starts:?}");
        Ok(())
    })
    .await
}

async fn back_up_and_restore(client: &Client, admin: &Administrator, folder: &str) -> Result<()> {
    wait::until("the slices of the imported keys are listed", LIMIT, async || {
        wait::let_run(POLL_INTERVAL).await;
        let (start, end) = (key(0).into(), key(ROWS).into());
        let request = ListRangesRequest { start, end, limit: 0, with_slices: true };
        let bounds = client.admin().list_ranges(request).await?.into_inner().slice_bounds;
        ensure!(bounds.len() >= 16 && bounds.is_sorted(), "{bounds:?}");
        Ok(())
    })
    .await?;
    admin.run(&format!("backup create {folder}")).await?;
    ensure!(has_folder(Path::new(folder), "data/4")?, "the backup has few parts");
    let restore = format!("backup restore {folder} --prefix data/ --into copy/");
    try_join(admin.run(&restore), await_bound(client, "copy/0")).await?;
    ensure!(client.count(RangeQuery::prefix("copy/")).await? == ROWS as u64);
    Ok(())
}

fn has_folder(folder: &Path, name: &str) -> Result<bool> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() && (path.ends_with(name) || has_folder(&path, name)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// An administrator's bound and one that is renewed outlast those of the import and the restore.
async fn only_wanted_bounds_stay(client: &Client) -> Result<()> {
    let split = async |key: &'static str, temporary| {
        let request = SplitAtKeysRequest { keys: vec![key.into()], dry_run: false, temporary };
        anyhow::Ok(client.admin().split_at_keys(request).await?.into_inner())
    };
    for (key, temporary) in [("x", true), ("y", true), ("z", false)] {
        wait::until("the range is split", LIMIT, async || {
            ensure!(split(key, temporary).await?.missing_keys == 0);
            Ok(())
        })
        .await?;
    }
    let mut was_merged = false;
    wait::until("the other ranges merge", LIMIT, async || {
        wait::let_run(POLL_INTERVAL).await;
        was_merged |= split("x", true).await?.existing_keys == 0;
        let starts = starts(client).await?;
        ensure!(starts == ["", "x", "z"], "{starts:?}");
        Ok(())
    })
    .await?;
    ensure!(!was_merged, "a bound has ended although it was renewed");
    Ok(())
}

async fn check_queries(cluster: &ProcessCluster) -> Result<()> {
    let channel = queries::channel(&cluster.endpoints()[0])?;
    let run = async |sql: &str| {
        let mut request = tonic::Request::new(request(sql));
        request.set_timeout(LIMIT);
        queries::run(&channel, request).await
    };
    let open = run("SELECT id, text FROM 'data/' WHERE state = 'open'").await?;
    let ids = open.rows.iter().map(|row| row.split(',').next().and_then(|it| it.parse().ok()));
    ensure!(ids.eq((0..ROWS).filter(|id| is_open(*id)).map(Some)), "{} rows", open.rows.len());
    // The first slices are scanned, and the later ones use the index.
    let statistics = open.statistics;
    ensure!(statistics.indexes == ["by-state"] && statistics.ranges == 1, "{statistics:?}");
    ensure!(statistics.rows_examined < ROWS as u64 / 2, "{statistics:?}");

    let groups = run("SELECT count(*), sum(id) FROM 'data/' WHERE id < 3000 GROUP BY text").await?;
    let mut sums = groups.rows;
    sums.sort_by_key(|row| (row.len(), row.clone()));
    ensure!(sums.into_iter().eq((0..3_000).map(|id| format!("1,{id}"))));
    for sql in ["SELECT text FROM 'data/' WHERE n > 0", "SELECT count(*) FROM 'data/' WHERE n > 0"]
    {
        let error = run(sql).await.err().context("a misfit is an error")?;
        ensure!(error.message().contains(&key(MISFITS[0])), "{sql}: {error}");
    }
    Ok(())
}
