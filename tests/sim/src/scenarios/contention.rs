//! Many clients transfer money among ten accounts. A commit costs few lost attempts and proposals, every client commits, and
//! large transactions on the same keys commit too.

use super::{conclude, setup};
use crate::cluster::Cluster;
use crate::counters;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{BatchRequest, TransactionWrite};
use rangedb_client::{Client, Error, RangeQuery, TransactionOptions, TransactionScope};
use rangedb_sim_world::{now, random};
use std::cell::Cell;
use std::num::NonZeroUsize;
use std::time::Duration;
use tokio::time::sleep;

const ACCOUNTS: usize = 10;
const COMMITS: u64 = 2000;
const COMMITS_ALONE: u64 = 50;
const LOST_PER_COMMIT_MAX: u64 = 4;
const PROPOSALS_PER_COMMIT_MAX: u64 = 15;
const BATCH_KEYS: usize = 200;
const LONG_TRANSACTION: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const PROPOSALS: &str = "rangedb_node_proposals_total";
const STEPS: &str = "rangedb_node_requests_total transaction_step";

#[derive(Clone, Copy, clap::Args)]
pub struct Contenders {
    /// For contention: the number of clients
    #[arg(long, default_value = "64", requires = "scenario")]
    contenders: usize,
    /// For contention: the number of gateways among which the clients are divided
    #[arg(long, default_value = "1", requires = "scenario")]
    contended_gateways: NonZeroUsize,
    /// For contention: keep all accounts in one range
    #[arg(long, requires = "scenario")]
    one_range: bool,
    /// For contention: the clients use `transact`, and do not simply begin again at once
    #[arg(long, requires = "scenario")]
    transact: bool,
}

/// The clients, and what they have done so far.
struct Bank {
    /// One for each gateway.
    connections: Vec<Client>,
    uses_transact: bool,
    /// Of each client.
    commits: Vec<Cell<u64>>,
    lost: Cell<u64>,
    longest_attempt: Cell<Duration>,
    is_closed: Cell<bool>,
}

pub async fn run(options: Contenders, sync_time: Option<Duration>) -> Result<()> {
    let mut plan = setup::plan();
    plan.shape.gateways = options.contended_gateways.get() as u64;
    let cluster = setup::start(&plan).await?;
    let client = cluster.client();
    for number in (1..ACCOUNTS).filter(|_| !options.one_range) {
        setup::split(&client, account(number)).await?;
    }
    client.batch((0..ACCOUNTS).map(|number| (account(number), Some("0".into())))).await?;
    cluster.servers().iter().for_each(|server| server.disk().set_sync_time(sync_time));

    let alone = Bank::new(&cluster, Contenders { contenders: 1, ..options });
    let (rate_alone, summary) = alone.serve_beside(alone.measure(COMMITS_ALONE)).await?;
    println!("alone: {summary}");
    let bank = Bank::new(&cluster, options);
    let work = async {
        let (rate, summary) = bank.measure(COMMITS).await?;
        ensure!(2.0 * rate >= rate_alone, "less than half of one client's rate: {summary}");
        commit_large_transactions(&client).await.context(summary.clone())?;
        Ok(summary)
    };
    let summary = bank.serve_beside(work).await?;
    let longest = bank.longest_attempt.get();
    ensure!(longest < client.options().timeout * 9 / 10, "an attempt has taken {longest:?}");
    conclude(&[], format!("{summary}; longest attempt {longest:.1?}"))
}

impl Bank {
    fn new(cluster: &Cluster, options: Contenders) -> Self {
        let gateways = 0..options.contended_gateways.get();
        Self {
            connections: gateways.map(|gateway| cluster.client_of(gateway)).collect(),
            uses_transact: options.transact,
            commits: vec![Cell::new(0); options.contenders],
            lost: Cell::default(),
            longest_attempt: Cell::default(),
            is_closed: Cell::default(),
        }
    }

    /// Runs the clients until the work is done. Any error but a conflict fails the run.
    async fn serve_beside<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let clients = self.commits.iter().zip(self.connections.iter().cycle());
        let clients = try_join_all(clients.map(async |(commits, client)| {
            while !self.is_closed.get() {
                self.transfer(client).await.context("a transfer")?;
                commits.update(|count| count + 1);
            }
            anyhow::Ok(())
        }));
        let work = async { work.await.inspect(|_| self.is_closed.set(true)) };
        Ok(futures::try_join!(clients, Box::pin(work))?.1)
    }

    async fn transfer(&self, client: &Client) -> Result<(), Error> {
        let from = random::below(ACCOUNTS);
        let accounts = [from, (from + 1 + random::below(ACCOUNTS - 1)) % ACCOUNTS];
        let (options, is_repeated) = (TransactionOptions::default(), &Cell::new(false));
        let count_attempt = || self.lost.update(|lost| lost + u64::from(is_repeated.replace(true)));
        if self.uses_transact {
            let attempt = |txn| async move {
                count_attempt();
                move_money(&txn, accounts).await
            };
            return client.transact(options, attempt).await;
        }
        loop {
            count_attempt();
            let (began, txn) = (now(), client.begin(options).await?);
            move_money(&txn, accounts).await?;
            let result = txn.commit().await;
            self.longest_attempt.update(|longest| longest.max(now().saturating_sub(began)));
            if !matches!(result, Err(Error::Conflict { .. })) {
                return result.map(drop);
            }
        }
    }

    /// Waits for the first `wanted` commits, and checks what they have cost. Returns their rate, and a description.
    async fn measure(&self, wanted: u64) -> Result<(f64, String)> {
        let (began, before) = (now(), [PROPOSALS, STEPS].map(counters::metric));
        let commits = || self.commits.iter().map(Cell::get);
        let lost_max = LOST_PER_COMMIT_MAX * wanted;
        // A client that still waits for its turn has lost an attempt that is not counted yet.
        let lost = || self.lost.get() + self.commits.len() as u64 - 1;
        while commits().sum::<u64>() < wanted && lost() <= lost_max {
            sleep(POLL_INTERVAL).await;
        }
        let count = commits().sum::<u64>() as f64;
        let rate = count / now().saturating_sub(began).as_secs_f64();
        let proposals = counters::metric(PROPOSALS) - before[0];
        let summary = format!(
            "{rate:.0} commits a second, each with {:.2} lost attempts, {:.2} proposals and {:.1} steps",
            lost() as f64 / count,
            proposals as f64 / count,
            (counters::metric(STEPS) - before[1]) as f64 / count,
        );
        ensure!(lost() <= lost_max, "too many lost attempts: {summary}");
        ensure!((1..=PROPOSALS_PER_COMMIT_MAX * wanted).contains(&proposals), "{summary}");
        let starved = commits().filter(|count| *count == 0).count();
        ensure!(starved == 0, "{starved} clients have no commit: {summary}");
        Ok((rate, format!("{summary}; each client has at least {}", commits().min().unwrap_or(0))))
    }
}

async fn move_money(txn: &TransactionScope, accounts: [usize; 2]) -> Result<(), Error> {
    let values = txn.get_many(accounts.map(account)).await?;
    for ((number, value), change) in accounts.into_iter().zip(values).zip([-1, 1]) {
        txn.put(account(number), (value.map_or(0, |it| balance(&it)) + change).to_string());
    }
    Ok(())
}

/// Each has its default timeout, and leaves the total at zero.
async fn commit_large_transactions(client: &Client) -> Result<()> {
    let audit = client.transact(TransactionOptions::default(), |txn| async move {
        let accounts = txn.range(RangeQuery::prefix("bank/")).await?;
        let total: i64 = accounts.iter().map(|entry| balance(&entry.value)).sum();
        ensure!(total == 0 && accounts.len() == ACCOUNTS, "the accounts are {accounts:?}");
        sleep(LONG_TRANSACTION).await;
        txn.put("bank/total", "0");
        Ok(())
    });
    audit.await.context("a long transaction")?;

    let keys = || (0..BATCH_KEYS).map(account);
    client.batch(keys().map(|key| (key, Some("0".into())))).await.context("a client's batch")?;
    let write_op = || Some(WriteOp::Put("0".into()));
    let writes = keys().map(|key| TransactionWrite { key, write_op: write_op(), ttl_ms: 0 });
    let batch = BatchRequest { writes: writes.collect() };
    client.key_value().batch(batch).await.context("a gateway's batch")?;
    client.delete_range("bank/", "bank0").await.context("a deletion")?;
    Ok(())
}

fn account(number: usize) -> Bytes {
    format!("bank/{number}").into()
}

fn balance(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().expect("only numbers are written")
}
