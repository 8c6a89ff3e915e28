//! A secondary index changes no answer (`docs/internals/indexes.md`), while rows are written in all ways, indexes come
//! and go, and ranges split, merge and move. Each query is compared with a model of the rows that a scan finds at its
//! version.

mod answers;
mod table;

use super::callers::Callers;
use crate::context::RunContext;
use crate::excuses::{has_outlasted_retention, is_refusal, is_unknown};
use crate::journal;
use anyhow::{Result, ensure};
use rangedb_checkers::queries::{PREFIX, key};
use rangedb_client::Client;
use rangedb_client::proto::{CreateIndexRequest, DropIndexRequest, ListIndexesRequest};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use table::Table;
use tokio::time::{sleep, timeout};

/// The name of an index lists its fields.
const LASTING_INDEX: &str = "a";
const CHANGING_INDEXES: [&str; 2] = ["b.c", "b.c-a"];
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const CALLS_PER_SECOND: u64 = 2;
const RANGES_MAX: usize = 4;

pub async fn run(context: &'static RunContext) -> Result<()> {
    let (table, client) = (Table::random(), context.cluster().client());
    for part in 1..RANGES_MAX {
        context.cluster().offer_split_key(key(part * table.keys / RANGES_MAX));
    }
    context.eventually("the rows are written", async || Ok(table.fill(&client).await?)).await?;
    let callers = Callers::new(context);
    let (changed, ()) = tokio::join!(
        change_indexes(context),
        callers.run(CALLS_PER_SECOND, async |caller| write_or_query(&table, &caller.client).await),
    );
    changed?;
    // Deletions may have left no row to look up.
    let put = async || Ok(client.put(key(table.keys), r#"{"a": 100}"#).await?);
    context.eventually("a last row is written", put).await?;
    context.eventually("all indexes are built", async || check_ready(&client).await).await?;
    context.eventually("every row is looked up", async || answers::check_all(&client).await).await
}

async fn write_or_query(table: &Table, client: &Client) {
    let oldest_read = now().saturating_sub(answers::STALE_AGE);
    let result = if random::one_in(4) {
        answers::check_some(client, table.keys).await
    } else {
        table.write(client).await
    };
    if let Err(error) = result
        && !(is_refusal(&error)
            || is_unknown(&error)
            || has_outlasted_retention(&error, oldest_read))
    {
        journal::fail("indexes", &[], format_args!("an unexpected error: {error:?}"));
    }
}

async fn change_indexes(context: &RunContext) -> Result<()> {
    let create_lasting = async || create(&context.cluster().client(), LASTING_INDEX).await;
    context.eventually("an index is created", create_lasting).await?;
    let pause_ms_max = *random::pick(&[1500, 6000]);
    while context.is_working() {
        let (client, name) = (context.cluster().client(), *random::pick(&CHANGING_INDEXES));
        // The answers must be right whichever indexes exist.
        let _changed = timeout(CHANGE_TIMEOUT, drop_or_create(&client, name)).await;
        context.workloads_end.run_until_cancelled(sleep(random::millis(0..=pause_ms_max))).await;
    }
    Ok(())
}

async fn drop_or_create(client: &Client, name: &str) -> Result<()> {
    if client.admin().drop_index(DropIndexRequest { name: name.to_owned() }).await.is_ok() {
        journal::reached("indexes: an index is dropped");
        // Nodes may learn of both changes at once.
        if !random::one_in(3) {
            return Ok(());
        }
    }
    create(client, name).await
}

async fn create(client: &Client, name: &str) -> Result<()> {
    let fields = name.split('-').map(str::to_owned).collect();
    let request = CreateIndexRequest { name: name.to_owned(), prefix: PREFIX.into(), fields };
    client.admin().create_index(request).await?;
    journal::reached("indexes: an index is created");
    Ok(())
}

async fn check_ready(client: &Client) -> Result<()> {
    let indexes = client.admin().list_indexes(ListIndexesRequest {}).await?.into_inner().indexes;
    ensure!(!indexes.is_empty() && indexes.iter().all(|index| index.ready), "{indexes:?}");
    Ok(())
}
