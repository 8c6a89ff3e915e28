//! The Rust program of the benchmark of clients. `deploy/bench/languages.py` describes its input and its works.

#[cfg(feature = "postgres")]
mod postgres;
mod rangedb;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use rand::random_range;
use serde::Deserialize;
use std::io::stdin;
use std::sync::Arc;
use std::time::{Duration, Instant};

const BALANCE: i64 = 1000;
const SPAN: i64 = 100;

#[derive(Deserialize)]
struct Setup {
    system: String,
    address: String,
    keys: i64,
    text: String,
    callers_max: usize,
}

#[derive(Deserialize)]
struct Round {
    work: Work,
    callers: usize,
    seconds: f64,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Work {
    Get,
    Put,
    Transfer,
    Scan,
    Query,
}

/// What one caller uses.
trait Store: Send + Sync + 'static {
    /// Returns the length of the value.
    fn get(&self, id: i64) -> impl Future<Output = Result<usize>> + Send;
    fn put(&self, id: i64, text: &str) -> impl Future<Output = Result<()>> + Send;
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
        let Round { work, callers, seconds } = serde_json::from_str(&line?)?;
        let end = Instant::now() + Duration::from_secs_f64(seconds);
        let tasks = stores.split_off(stores.len() - callers).into_iter();
        let tasks = tasks.map(|store| tokio::spawn(repeat(store, work, Arc::clone(&setup), end)));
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
    work: Work,
    setup: Arc<Setup>,
    end: Instant,
) -> Result<(S, u64)> {
    let mut count = 0;
    while Instant::now() < end {
        perform(&mut store, work, &setup).await?;
        count += 1;
    }
    Ok((store, count))
}

async fn perform<S: Store>(store: &mut S, work: Work, setup: &Setup) -> Result<()> {
    let pairs = setup.keys / 2;
    let (pair, first) = (random_range(0..pairs), random_range(0..setup.keys - SPAN));
    match work {
        Work::Get => {
            let id = random_range(0..setup.keys);
            ensure!(store.get(id).await? >= setup.text.len(), "the value of {id} is short");
        }
        Work::Put => store.put(2 * pair + 1, &setup.text).await?,
        Work::Transfer => {
            let other = (pair + random_range(1..pairs)) % pairs;
            store.transfer(2 * pair, 2 * other).await?;
        }
        Work::Scan => ensure!(store.scan(first).await? == SPAN as usize, "a scan lacks rows"),
        Work::Query => ensure!(store.query(first).await? == SPAN, "a query lacks rows"),
    }
    Ok(())
}
