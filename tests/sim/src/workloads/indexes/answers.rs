//! Compares the answers of queries with a scan at the same version.

use crate::{journal, pace};
use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_checkers::queries::{PREFIX, RandomQuery, Rows};
use rangedb_client::{Client, Consistency, Entry, Error, Query, RangeQuery, Version};
use rangedb_sim_world::random;
use std::collections::BTreeMap;
use std::iter::zip;
use std::time::Duration;
use tokio::time::sleep;

/// Every replica has its own index, so followers are asked, too.
const CONSISTENCIES: [Consistency; 2] = [Consistency::Linearizable, Consistency::Follower];
pub const STALE_AGE: Duration = Duration::from_secs(5);
const STALE: Consistency = Consistency::Stale(STALE_AGE);
const QUERIES_PER_SCAN: usize = 4;
/// Over long links, one lookup after the other would outlast the retention.
const LOOKUPS_AT_ONCE: usize = 16;

/// The first query chooses the version, and so meets the intents of running transactions. The others read the past.
pub async fn check_some(client: &Client, keys: usize) -> Result<(), Error> {
    let random_query = || RandomQuery::new(random::number(0..=u64::MAX), keys);
    let first = random_query();
    let consistency = if random::one_in(4) { STALE } else { *random::pick(&CONSISTENCIES) };
    let answer = Answer::of(client, &first, Version::ZERO, consistency).await?;
    let (version, rows) = scan(client, answer.version).await?;
    answer.check(&first, &rows);
    if pace::rarely(8) {
        sleep(random::millis(0..=8000)).await;
    }
    let mut lookups = rows.lookups();
    for _ in 0..QUERIES_PER_SCAN {
        let is_random = lookups.is_empty() || random::one_in(3);
        let query = if is_random {
            random_query()
        } else {
            lookups.swap_remove(random::below(lookups.len()))
        };
        Answer::of(client, &query, version, *random::pick(&CONSISTENCIES))
            .await?
            .check(&query, &rows);
    }
    Ok(())
}

/// Looks up every value of every field. Fails if that uses no index.
pub async fn check_all(client: &Client) -> Result<()> {
    let (version, rows) = scan(client, Version::ZERO).await?;
    let lookups: BTreeMap<_, _> = rows.lookups().into_iter().map(|it| (it.sql(), it)).collect();
    let mut uses_index = false;
    for queries in Vec::from_iter(lookups.values()).chunks(LOOKUPS_AT_ONCE) {
        let ask = |query| Answer::of(client, query, version, *random::pick(&CONSISTENCIES));
        for (query, answer) in zip(queries, try_join_all(queries.iter().copied().map(ask)).await?) {
            answer.check(query, &rows);
            uses_index |= !answer.indexes.is_empty();
        }
    }
    ensure!(uses_index, "none of {} lookups has used an index", lookups.len());
    Ok(())
}

async fn scan(client: &Client, at: Version) -> Result<(Version, Rows), Error> {
    let entries = client.range(RangeQuery::prefix(PREFIX).at(at)).await?;
    let version = entries.version();
    let entries: Vec<Entry> = entries.try_collect().await?;
    Ok((version, Rows::new(&entries)))
}

#[derive(Debug)]
struct Answer {
    /// Each is its cells, separated by spaces.
    rows: Vec<String>,
    version: Version,
    consistency: Consistency,
    /// Those that at least one range has used.
    indexes: Vec<String>,
}

impl Answer {
    async fn of(
        client: &Client,
        query: &RandomQuery,
        at: Version,
        consistency: Consistency,
    ) -> Result<Self, Error> {
        let mut stream =
            client.query(Query::new(query.sql()).at(at).consistency(consistency)).await?;
        let rows = (&mut stream).map_ok(|row| row.cells().join(" ")).try_collect().await?;
        let indexes = stream.statistics().expect("the query has ended").indexes.clone();
        Ok(Self { rows, version: stream.version(), consistency, indexes })
    }

    fn check(&self, query: &RandomQuery, rows: &Rows) {
        let (sql, expected) = (query.sql(), query.answer(rows));
        journal::record(PREFIX, format_args!("{sql}: {self:?}"));
        if self.rows != expected {
            let differs = |row: &&String| self.rows.contains(row) != expected.contains(row);
            let wrong = self.rows.iter().chain(&expected).filter(differs);
            let keys: Vec<_> =
                wrong.filter_map(|row| row.split('"').nth(1)).map(str::as_bytes).collect();
            journal::fail(
                "indexes",
                &keys,
                format_args!("{sql}: {self:?}, but a scan gives {expected:?}"),
            );
        }
        journal::checked(1);
        journal::reached(match (self.indexes.is_empty(), self.consistency) {
            (true, _) => "indexes: a query scans",
            (false, Consistency::Linearizable) => "indexes: a query uses the index of a leader",
            (false, _) => "indexes: a query uses the index of any replica",
        });
    }
}
