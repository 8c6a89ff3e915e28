//! The Rust program of the benchmark of clients. `deploy/bench/programs.py` describes its input and its works.

#[cfg(feature = "postgres")]
mod postgres;
mod rangedb;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::future::try_join_all;
use rand::random_range;
use serde::Deserialize;
use std::io::stdin;
use std::sync::Arc;
use std::time::{Duration, Instant};

const BALANCE: i64 = 1000;
const SPAN: i64 = 100;
const BATCH_KEYS: usize = 10;
/// The skew of YCSB.
const THETA: f64 = 0.99;
/// A prime above any number of keys.
const SCATTER: i64 = 2_654_435_761;

#[derive(Deserialize)]
struct Setup {
    system: String,
    address: String,
    keys: i64,
    text: String,
    callers_max: usize,
}

#[derive(Clone, Copy, Deserialize)]
struct Round {
    work: Work,
    distribution: Distribution,
    callers: usize,
    seconds: f64,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Work {
    Get,
    Put,
    Batch,
    Transfer,
    Scan,
    Query,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Distribution {
    Uniform,
    Zipfian,
}

impl Distribution {
    /// A number below `count`.
    fn choose(self, count: i64) -> i64 {
        match self {
            Self::Uniform => random_range(0..count),
            Self::Zipfian => {
                let (low, high) =
                    (0.5_f64.powf(1.0 - THETA), (count as f64 + 0.5).powf(1.0 - THETA));
                let point: f64 = random_range(low..high);
                let rank = (point.powf(1.0 / (1.0 - THETA)) - 0.5) as i64;
                rank * SCATTER % count
            }
        }
    }

    /// So many different accounts below `keys` whose numbers have this remainder modulo 2.
    fn different(self, count: usize, remainder: i64, keys: i64) -> Vec<i64> {
        let mut ids = Vec::with_capacity(count);
        while ids.len() < count {
            let id = 2 * self.choose(keys / 2) + remainder;
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        ids
    }
}

/// What one caller uses.
trait Store: Send + Sync + 'static {
    /// Returns the length of the value.
    fn get(&self, id: i64) -> impl Future<Output = Result<usize>> + Send;
    fn put(&self, id: i64, text: &str) -> impl Future<Output = Result<()>> + Send;
    /// Only RangeDB's batches are measured from Rust.
    fn batch(&self, _ids: &[i64], _text: &str) -> impl Future<Output = Result<()>> + Send {
        std::future::ready(Err(anyhow!("this program has no batches for that system")))
    }
    fn transfer(&mut self, payer: i64, payee: i64) -> impl Future<Output = Result<()>> + Send;
    /// Returns the number of rows.
    fn scan(&self, first: i64) -> impl Future<Output = Result<usize>> + Send;
    /// Returns the count of the query.
    fn query(&self, first: i64) -> impl Future<Output = Result<i64>> + Send;
}

#[tokio::main]
async fn main() -> Result<()> {
    let setup: Setup = serde_json::from_str(&stdin().lines().next().context("no input")??)?;
    match setup.system.as_str() {
        "rangedb" => serve(rangedb::connect(&setup).await?, setup).await,
        #[cfg(feature = "postgres")]
        "postgres" => serve(postgres::connect(&setup).await?, setup).await,
        other => bail!("this build has no driver for {other}"),
    }
}

async fn serve<S: Store>(mut stores: Vec<S>, setup: Setup) -> Result<()> {
    let setup = Arc::new(setup);
    for line in stdin().lines() {
        let round: Round = serde_json::from_str(&line?)?;
        let end = Instant::now() + Duration::from_secs_f64(round.seconds);
        let tasks = stores.split_off(stores.len() - round.callers).into_iter();
        let tasks = tasks.map(|store| tokio::spawn(repeat(store, round, Arc::clone(&setup), end)));
        let mut operations = 0;
        for ended in try_join_all(tasks).await? {
            let (store, count) = ended?;
            stores.push(store);
            operations += count;
        }
        println!("{operations}");
    }
    Ok(())
}

async fn repeat<S: Store>(
    mut store: S,
    round: Round,
    setup: Arc<Setup>,
    end: Instant,
) -> Result<(S, u64)> {
    let mut count = 0;
    while Instant::now() < end {
        perform(&mut store, round, &setup).await?;
        count += 1;
    }
    Ok((store, count))
}

async fn perform<S: Store>(store: &mut S, round: Round, setup: &Setup) -> Result<()> {
    let (distribution, keys) = (round.distribution, setup.keys);
    match round.work {
        Work::Get => {
            let id = distribution.choose(keys);
            ensure!(store.get(id).await? >= setup.text.len(), "the value of {id} is short");
        }
        Work::Put => store.put(2 * distribution.choose(keys / 2) + 1, &setup.text).await?,
        Work::Batch => {
            let ids = distribution.different(BATCH_KEYS, 1, keys);
            store.batch(&ids, &setup.text).await?;
        }
        Work::Transfer => {
            let ids = distribution.different(2, 0, keys);
            store.transfer(ids[0], ids[1]).await?;
        }
        Work::Scan => {
            let first = distribution.choose(keys - SPAN);
            ensure!(store.scan(first).await? == SPAN as usize, "a scan lacks rows");
        }
        Work::Query => {
            let first = distribution.choose(keys - SPAN);
            ensure!(store.query(first).await? == SPAN, "a query lacks rows");
        }
    }
    Ok(())
}
