//! At one version, random queries give the same rows with indexes, without them, and in a model. Meanwhile all kinds of
//! writes go on, and indexes are built and dropped. The nodes have all three engines.

use super::{LIMIT, indexes, query};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_checkers::queries::{self, PREFIX, RandomQuery, Rows, key};
use rangedb_client::proto::{CreateIndexRequest, DropIndexRequest};
use rangedb_client::{Client, Entry, Error, RangeQuery, TransactionOptions};
use rangedb_tests::spread::Gateways;
use rangedb_tests::{ProcessCluster, Topology, admin, seed, wait};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

const ENGINES: [&str; 3] = ["rocksdb", "btree", "memory"];
const KEYS: usize = 1_200;
const WRITERS: u64 = 3;
const READERS: u64 = 2;
/// The queries that are compared with one read of all rows.
const QUERIES_PER_VERSION: usize = 12;
const CALL_LIMIT: Duration = Duration::from_secs(4);
const WRITE_PAUSE: Duration = Duration::from_millis(25);
const READ_PAUSE: Duration = Duration::from_millis(100);
/// How long an index stays after it is created, and stays away.
const INDEX_PAUSE_MS: std::ops::Range<u64> = 100..2_500;
/// Those that come and go. The index of `a` stays.
const CHANGING_INDEXES: [(&str, &[&str]); 2] = [("c", &["b.c"]), ("c-a", &["b.c", "a"])];

/// What a busy machine causes: a timeout, overload, an intent that is resolved late, and a version that was collected.
const BUSY_CODES: [Code; 6] = [
    Code::DeadlineExceeded,
    Code::Cancelled,
    Code::Unavailable,
    Code::ResourceExhausted,
    Code::Aborted,
    Code::OutOfRange,
];

/// What the tasks of a test share. They run on one thread.
struct Run {
    gateways: Arc<Gateways>,
    seed: u64,
    stop: Cell<bool>,
    writes: Cell<usize>,
    /// Compared answers, and those of them with rows that an index has found.
    answers: Cell<usize>,
    indexed_answers: Cell<usize>,
}

fn count(counter: &Cell<usize>, happened: bool) {
    counter.set(counter.get() + usize::from(happened));
}

fn new_value(random: &mut StdRng) -> String {
    queries::value(random.random(), usize::MAX)
}

/// Up to `count` neighbouring keys with new values.
fn new_rows(
    random: &mut StdRng,
    first: usize,
    count: usize,
) -> Vec<(Bytes, Bytes, Option<Duration>)> {
    let numbers = first..KEYS.min(first + count);
    numbers.map(|number| (key(number).into(), new_value(random).into(), None)).collect()
}

async fn write_once(client: &Client, random: &mut StdRng) -> Result<(), Error> {
    let (number, value) = (random.random_range(0..KEYS), new_value(random));
    match random.random_range(0..20) {
        0..7 => client.put(key(number), value).await,
        7..10 => client.put_with_ttl(key(number), value, Duration::from_secs(1)).await,
        10..14 => {
            let write = |part: usize| {
                let key = Bytes::from(key((number + part * KEYS / 3) % KEYS));
                (key, Some(Bytes::from(new_value(random))))
            };
            client.batch((0..3).map(write)).await
        }
        14..16 => {
            let transaction = client.begin_pessimistic(TransactionOptions::default()).await?;
            // The second value replaces the intent of the first.
            transaction.put(key(number), new_value(random)).await?;
            transaction.put(key(number), value).await?;
            transaction.commit().await
        }
        16 => client.delete(key(number)).await,
        17 => client.delete_range(key(number), key(number + 15)).await,
        _ => client.put_many(new_rows(random, number, 20)).await,
    }
    .map(drop)
}

impl Run {
    /// Starts a cluster with rows in two ranges, and an index that may still be unfinished.
    async fn start(mut cluster: ProcessCluster) -> Result<(ProcessCluster, Self)> {
        for (node, engine) in cluster.nodes.iter_mut().zip(ENGINES.into_iter().cycle()) {
            node.arguments.extend(["--engine".to_owned(), engine.to_owned()]);
        }
        let cluster = cluster.start_all().await?;
        cluster.wait_until_replicated().await?;
        let (client, seed) = (cluster.client().await?.with_timeout(LIMIT), seed());
        // Old versions are collected soon, so that builds are replaced.
        for (name, value) in [
            ("range_merge_size", "0B"),
            ("transaction_lifetime_max", "10s"),
            ("gc_retention", "10s"),
        ] {
            admin::set_config(&client, name, value).await?;
        }
        client.put_many(new_rows(&mut StdRng::seed_from_u64(seed), 0, KEYS)).await?;
        admin::split_at(&client, key(KEYS / 2).as_bytes()).await?;
        indexes(&cluster, &format!("create a --prefix {PREFIX} --field a")).await?;
        let options = rangedb_client::Options { timeout: CALL_LIMIT, ..Default::default() };
        let gateways = Gateways::connect(cluster.endpoints(), options).await?;
        let [writes, answers, indexed_answers] = [0; 3].map(Cell::new);
        Ok((
            cluster,
            Self { gateways, seed, stop: Cell::new(false), writes, answers, indexed_answers },
        ))
    }

    fn random(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_add(1 + task))
    }

    /// Runs writers, readers and changes of indexes until `events` has ended.
    async fn during(&self, events: impl Future<Output = Result<()>>) -> Result<()> {
        let events = async {
            let ended = events.await;
            self.stop.set(true);
            ended
        };
        let writers = try_join_all((0..WRITERS).map(|task| self.write(task)));
        let readers = try_join_all((0..READERS).map(|task| self.compare(WRITERS + task)));
        tokio::try_join!(Box::pin(events), writers, readers, Box::pin(self.change_indexes()))?;
        let [writes, answers, indexed] =
            [&self.writes, &self.answers, &self.indexed_answers].map(Cell::get);
        println!(
            "{writes} writes; {answers} answers were compared, {indexed} with rows from an index"
        );
        Ok(())
    }

    /// The outcome of a write does not matter: the model reads what there is.
    async fn write(&self, task: u64) -> Result<()> {
        let mut random = self.random(task);
        while !self.stop.get() {
            let client = self.gateways.client(task as usize).await;
            count(&self.writes, write_once(&client, &mut random).await.is_ok());
            wait::let_run(WRITE_PAUSE).await;
        }
        Ok(())
    }

    async fn change_indexes(&self) -> Result<()> {
        let mut random = self.random(WRITERS + READERS);
        while !self.stop.get() {
            let (name, fields) = CHANGING_INDEXES[random.random_range(0..CHANGING_INDEXES.len())];
            let mut admin = self.gateways.client(0).await.admin();
            let change = async {
                if admin.drop_index(DropIndexRequest { name: name.to_owned() }).await.is_err() {
                    let fields = fields.iter().map(|field| (*field).to_owned()).collect();
                    let (name, prefix) = (name.to_owned(), PREFIX.into());
                    // A later round repeats a change that has failed.
                    let _ = admin.create_index(CreateIndexRequest { name, prefix, fields }).await;
                }
            };
            let _ = timeout(CALL_LIMIT, change).await;
            wait::let_run(Duration::from_millis(random.random_range(INDEX_PAUSE_MS))).await;
        }
        Ok(())
    }

    async fn compare(&self, task: u64) -> Result<()> {
        let mut random = self.random(task);
        while !self.stop.get() {
            let client = self.gateways.client(task as usize).await;
            // The first query chooses the version, and so meets the intents of running transactions.
            let (mut version, mut rows) = (0, None);
            for _ in 0..QUERIES_PER_VERSION {
                let asked = RandomQuery::new(random.random(), KEYS);
                let sql = asked.sql();
                let Some(indexed) = answer(&client, &sql, version, false).await? else { break };
                version = indexed.version;
                let Some(scanned) = answer(&client, &sql, version, true).await? else { break };
                if rows.is_none() {
                    rows = read_rows(&client, version).await.ok();
                }
                let Some(expected) = rows.as_ref().map(|rows| asked.answer(rows)) else { break };
                ensure!(
                    indexed.rows == expected && scanned.rows == expected,
                    "{sql}\nthe model has {expected:?}\n{indexed:?}\n{scanned:?}"
                );
                ensure!(scanned.statistics.indexes.is_empty(), "{sql}: {scanned:?}");
                let has_rows = expected.first().is_some_and(|row| !row.starts_with("0 "));
                count(&self.answers, true);
                count(&self.indexed_answers, has_rows && !indexed.statistics.indexes.is_empty());
            }
            wait::let_run(READ_PAUSE).await;
        }
        Ok(())
    }

    /// Waits for more writes, and for so many more answers from indexes.
    async fn wait_for_answers(&self, more: usize) -> Result<()> {
        let (writes, answers) = (self.writes.get() + more, self.indexed_answers.get() + more);
        wait::until("enough answers come from indexes", LIMIT, async || {
            let now = (self.writes.get(), self.indexed_answers.get());
            ensure!(now.0 >= writes && now.1 >= answers, "{now:?}");
            Ok(())
        })
        .await
    }
}

/// `None` after an error that a busy machine explains.
async fn answer(
    client: &Client,
    sql: &str,
    at: u64,
    no_index: bool,
) -> Result<Option<super::Answer>> {
    match timeout(CALL_LIMIT, query(client, sql, at, no_index)).await {
        Ok(Err(status)) if !BUSY_CODES.contains(&status.code()) => {
            bail!("{sql}: {status}")
        }
        answered => Ok(answered.ok().and_then(Result::ok)),
    }
}

async fn read_rows(client: &Client, version: u64) -> Result<Rows> {
    let rows = RangeQuery::prefix(PREFIX).at(rangedb_client::Version(version));
    let entries: Vec<Entry> =
        timeout(CALL_LIMIT, client.range(rows).await?.try_collect()).await??;
    Ok(Rows::new(&entries))
}

#[tokio::test(flavor = "multi_thread")]
async fn indexes_change_no_answer_while_they_are_built_and_ranges_split() -> Result<()> {
    let topology = Topology { placement: 1, gateways: 1, ..Topology::default() };
    let (cluster, run) = Run::start(ProcessCluster::prepare(&topology)?).await?;
    let client = cluster.client().await?;
    run.during(async {
        run.wait_for_answers(10).await?;
        admin::split_at(&client, key(KEYS / 4).as_bytes()).await?;
        run.wait_for_answers(10).await
    })
    .await?;
    cluster.finish(&[]).await
}
