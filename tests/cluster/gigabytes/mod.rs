//! Gigabytes rest in one range, move in pieces, and make no work cost more than its slices.
//!
//! `RANGEDB_TEST_ROUNDS` is the size of the data in MiB. From 4,096 on, pieces and slices have their default size. Below
//! that they are scaled, so that the data has at least 16 of them.

mod costs;
mod database;
mod moves;

use anyhow::{Result, ensure};
use costs::Costs;
use database::{Database, LIMIT, Scale, key};
use futures::future::try_join;
use rangedb_client::{Error, TransactionOptions};
use rangedb_tests::{full, wait};
use std::time::Duration;

/// How long after a load the data may be in several ranges.
const MERGE_TIME_MAX: Duration = Duration::from_secs(120);
const PROPOSALS: &str = "rangedb_node_proposals_total";
/// The commits whose proposals are counted together.
const COMMITS: u32 = 10;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_range_rests_whole_and_moves_in_pieces() -> Result<()> {
    let mut database = fill(Scale::given(), 3).await?;
    check_proposals(&database).await?;
    Box::pin(moves::check(&mut database)).await?;
    database.check_data().await?;
    database.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_work_in_a_large_range_goes_by_slices() -> Result<()> {
    let scale = Scale::given();
    let tenth = Box::pin(costs_on_one_node(scale.tenth()));
    if !full() {
        // Most of the time passes in waits, so the short form runs both sizes at once.
        let (small, large) = try_join(tenth, Box::pin(costs_on_one_node(scale))).await?;
        return large.compare(&small, scale);
    }
    let small = tenth.await?;
    let mut database = fill(scale, 3).await?;
    let large = Box::pin(Costs::measure(&mut database, Some(&small))).await?;
    database.finish().await?;
    large.compare(&small, scale)
}

async fn costs_on_one_node(scale: Scale) -> Result<Costs> {
    let mut database = fill(scale, 1).await?;
    let costs = Costs::measure(&mut database, None).await?;
    database.finish().await?;
    Ok(costs)
}

/// Writes three quarters of the data by batches, and imports the rest.
async fn fill(scale: Scale, nodes: usize) -> Result<Database> {
    let mut database = Database::start(scale, nodes).await?;
    let imported = scale.keys() / 4;
    database.append(scale.keys() - imported).await?;
    let after_load = database.wait_for_one_range().await?;
    database.import(imported).await?;
    let after_import = database.wait_for_one_range().await?;
    println!(
        "{scale}: one range {after_load:.1?} after the load, {after_import:.1?} after the import"
    );
    ensure!(!full() || after_load.max(after_import) <= MERGE_TIME_MAX, "the merges took too long");
    Ok(database)
}

/// A transfer and a batch whose keys lie at both ends of the data are one proposal each.
async fn check_proposals(database: &Database) -> Result<()> {
    let client = &database.client;
    let transfer = async || {
        let transfer = client.transact(TransactionOptions::default(), |txn| async move {
            for account in ["account", "the other account"] {
                let balance = txn.get(account).await?.unwrap_or_default();
                txn.put(account, [&balance[..], b"+"].concat());
            }
            Ok::<_, Error>(())
        });
        transfer.await
    };
    let batch = async || {
        let numbers = (0..10).map(|part| part * (database.keys - 1) / 9);
        let write = |number| (key(number), Some(database.value(number)));
        client.batch(numbers.map(write)).await
    };
    // A count is repeated if it includes a proposal of the nodes' own work.
    wait::until("each commit is one proposal", LIMIT / 10, async || {
        let before = database.sum(PROPOSALS).await?;
        for _ in 0..COMMITS / 2 {
            transfer().await?;
            batch().await?;
        }
        let proposals = database.sum(PROPOSALS).await? - before;
        ensure!(proposals == f64::from(COMMITS), "{proposals} proposals for {COMMITS} commits");
        Ok(())
    })
    .await
}
