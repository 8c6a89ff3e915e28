//! Transfers between accounts under all kinds of faults keep the total balance.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::{
    Client, Error, Isolation, Options, RangeQuery, RetryAdvice, TransactionOptions,
};
use rangedb_tests::admin::{check_contiguous_ranges, split_at};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::spread::{CommitOutcome, Gateways, SpreadTransaction, is_too_old};
use rangedb_tests::{ProcessCluster, Topology, admin, chaos, queries, seconds, seed, wait};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const ACCOUNTS: usize = 1_000;
const CLIENTS: usize = 32;
const RANGES: usize = 20;
const BALANCE: i64 = 1_000;
/// The run time in continuous integration.
const SECONDS: u64 = 15;
/// Limit of one call, including retries during faults.
const CALL_LIMIT: Duration = Duration::from_secs(30);

fn account(number: usize) -> String {
    format!("account/{number:04}")
}

/// Counters shared by all clients.
#[derive(Default)]
struct Counts {
    done: AtomicU64,
    refused: AtomicU64,
    unknown: AtomicU64,
    audits_done: AtomicU64,
    sums_done: AtomicU64,
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_keep_the_total_balance() -> Result<()> {
    let topology = Topology { nodes: 4, gateways: 4, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let options = Options { timeout: CALL_LIMIT, ..Options::default() };
    let client = Client::connect_with(cluster.endpoints(), options).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    // Old versions are collected during the test.
    admin::set_config(&client, "gc_retention", "10s").await?;
    admin::set_config(&client, "transaction_lifetime_max", "10s").await?;
    let all: Vec<String> = (0..ACCOUNTS).map(account).collect();
    let opening = all.iter().map(|key| (Bytes::from(key.clone()), Some(encode(BALANCE))));
    client.batch(opening).await?;
    for number in (0..ACCOUNTS).step_by(ACCOUNTS / RANGES) {
        split_at(&client, account(number).as_bytes()).await?;
    }
    let seed = seed();
    let (counts, stop) = (Arc::new(Counts::default()), Arc::new(AtomicBool::new(false)));
    let gateways = Gateways::connect(cluster.endpoints(), options).await?;
    let mut tasks = Vec::new();
    for number in 0..CLIENTS {
        let random = StdRng::seed_from_u64(seed ^ number as u64);
        let (gateways, counts, stop) =
            (Arc::clone(&gateways), Arc::clone(&counts), Arc::clone(&stop));
        tasks.push(tokio::spawn(transfers(gateways, number, random, counts, stop)));
    }
    let auditor =
        tokio::spawn(audit_repeatedly(client.clone(), Arc::clone(&counts), Arc::clone(&stop)));
    let adder =
        tokio::spawn(sum_repeatedly(cluster.endpoints(), Arc::clone(&counts), Arc::clone(&stop)));
    chaos::inject(&mut cluster, seed, seconds(SECONDS), &all).await?;
    stop.store(true, Ordering::Relaxed);
    let mut transfers = Transfers::default();
    for task in tasks {
        let Transfers { acknowledged, refused } = task.await??;
        transfers.acknowledged.extend(acknowledged);
        transfers.refused.extend(refused);
    }
    auditor.await??;
    adder.await??;
    let summary = check_balances(&client, &transfers).await?;
    println!(
        "{} transfers, {} refused, {} unknown, {} audits, {} sums; {summary} transfers in total",
        counts.done.load(Ordering::Relaxed),
        counts.refused.load(Ordering::Relaxed),
        counts.unknown.load(Ordering::Relaxed),
        counts.audits_done.load(Ordering::Relaxed),
        counts.sums_done.load(Ordering::Relaxed)
    );
    check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

fn encode(amount: i64) -> Bytes {
    Bytes::from(amount.to_string())
}

fn decode(value: &[u8]) -> Result<i64> {
    Ok(std::str::from_utf8(value)?.parse()?)
}

/// The names of transfers with a known outcome.
#[derive(Default)]
struct Transfers {
    acknowledged: Vec<String>,
    refused: Vec<String>,
}

/// Runs transfers until the test stops.
async fn transfers(
    gateways: Arc<Gateways>,
    number: usize,
    mut random: StdRng,
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
) -> Result<Transfers> {
    let mut transfers = Transfers::default();
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (from, to) = (random.random_range(0..ACCOUNTS), random.random_range(0..ACCOUNTS));
        let amount = random.random_range(1..=10_i64);
        if from == to {
            continue;
        }
        let name = format!("transfer/{number:02}/{turn:08}");
        let serializable = random.random_range(0..8) == 0;
        let isolation = if serializable { Isolation::Serializable } else { Isolation::Snapshot };
        let options = TransactionOptions { isolation, ..TransactionOptions::default() };
        let pessimistic = random.random_bool(0.5);
        let begun = SpreadTransaction::begin(&gateways, number + turn, pessimistic, options).await;
        let ended = match begun {
            Ok(txn) => {
                transfer(txn, (from, to, amount), &name).await.with_context(|| name.clone())?
            }
            Err(error) => CommitOutcome::Refused(documented(error)?),
        };
        let count = match ended {
            CommitOutcome::Committed(_) => {
                transfers.acknowledged.push(name);
                &counts.done
            }
            CommitOutcome::Refused(_) => {
                transfers.refused.push(name);
                &counts.refused
            }
            CommitOutcome::Unknown => &counts.unknown,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(transfers)
}

/// Moves an amount and writes a record of the transfer.
async fn transfer(
    mut txn: SpreadTransaction,
    (from, to, amount): (usize, usize, i64),
    name: &str,
) -> Result<CommitOutcome> {
    let moved = async {
        for (number, change) in [(from, -amount), (to, amount)] {
            let value = txn.get(account(number), true).await?;
            let balance = value.as_deref().map_or(Ok(0), decode);
            let balance = balance.map_err(|_| Error::Protocol("no number"))?;
            txn.put(account(number), (balance + change).to_string()).await?;
        }
        txn.put(name.to_owned(), format!("{from} {to} {amount}")).await
    };
    match moved.await {
        Ok(()) => txn.commit().await,
        Err(error) => {
            txn.roll_back().await;
            Ok(CommitOutcome::Refused(documented(error)?))
        }
    }
}

/// Before its Commit, a transaction may fail only with errors that mean that nothing was applied.
fn documented(error: Error) -> Result<Error> {
    ensure!(is_refusal(&error), "a call before the commit answered: {error}");
    Ok(error)
}

/// True if the whole transaction can be repeated; under faults it may also have outlived the retention of old
/// versions.
fn is_refusal(error: &Error) -> bool {
    error.retry_advice() == RetryAdvice::Safe || is_too_old(error)
}

/// Reads all accounts at one version, repeatedly.
async fn audit_repeatedly(
    client: Client,
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let mut total = 0;
        let mut found = 0;
        let mut entries = match client.range(RangeQuery::prefix("account/")).await {
            Err(error) if is_refusal(&error) => continue,
            entries => entries?,
        };
        loop {
            match entries.try_next().await {
                Ok(Some(entry)) => {
                    total += decode(&entry.value)?;
                    found += 1;
                }
                Ok(None) => break,
                // A read that could not continue is repeated.
                Err(error) if is_refusal(&error) => {
                    found = 0;
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        if found > 0 {
            ensure!(found == ACCOUNTS, "{found} accounts at version {}", entries.version());
            let expected = BALANCE * i64::try_from(ACCOUNTS)?;
            ensure!(total == expected, "{total} in all at version {}", entries.version());
            counts.audits_done.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Lets the nodes add up the accounts and count the transfers, through each gateway in turn, until that has succeeded at
/// least once and the test stops.
async fn sum_repeatedly(
    endpoints: Vec<String>,
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
) -> Result<()> {
    let channels = endpoints.iter().map(|it| queries::channel(it)).collect::<Result<Vec<_>>>()?;
    let expected = format!("{ACCOUNTS},{}", BALANCE * i64::try_from(ACCOUNTS)?);
    let mut late_attempts = 0;
    for channel in channels.iter().cycle() {
        late_attempts += usize::from(stop.load(Ordering::Relaxed));
        if late_attempts > 0 && counts.sums_done.load(Ordering::Relaxed) > 0 {
            break;
        }
        let rows = |sql: &'static str| {
            let channel = channel.clone();
            async move {
                let result = queries::run(&channel, queries::request(sql));
                anyhow::Ok(tokio::time::timeout(CALL_LIMIT, result).await??.rows.concat())
            }
        };
        let acknowledged = counts.done.load(Ordering::Relaxed);
        let sum = rows("SELECT count(*), sum(_value) FROM 'account/'").await;
        match (sum, rows("SELECT count(*) FROM 'transfer/'").await) {
            (Ok(sum), Ok(noted)) => {
                ensure!(sum == expected, "the number of accounts and their sum are {sum}");
                ensure!(
                    noted.parse::<u64>()? >= acknowledged,
                    "{noted} of {acknowledged} transfers"
                );
                counts.sums_done.fetch_add(1, Ordering::Relaxed);
            }
            (Err(error), _) | (_, Err(error)) => {
                ensure!(late_attempts < 20, "no query succeeded: {error}")
            }
        }
        wait::pause().await;
    }
    Ok(())
}

/// The balances match the records of the transfers. Every acknowledged transfer has a record, and no refused one
/// has.
async fn check_balances(client: &Client, transfers: &Transfers) -> Result<usize> {
    // Everything is read at one version, because transfers of unknown outcome may still be decided.
    let accounts = client.range(RangeQuery::prefix("account/")).await?;
    let version = accounts.version();
    let accounts: Vec<_> = accounts.try_collect().await?;
    let notes = client.range(RangeQuery::prefix("transfer/").at(version)).await?;
    let notes: Vec<_> = notes.try_collect().await?;
    let mut balances: BTreeMap<usize, i64> = (0..ACCOUNTS).map(|at| (at, BALANCE)).collect();
    for note in &notes {
        let text = std::str::from_utf8(&note.value)?;
        let numbers: Vec<i64> =
            text.split(' ').map(str::parse).collect::<Result<_, _>>().context("a note")?;
        let [from, to, amount] = numbers[..] else { anyhow::bail!("a note: {text}") };
        *balances.entry(usize::try_from(from)?).or_default() -= amount;
        *balances.entry(usize::try_from(to)?).or_default() += amount;
    }
    let names: BTreeSet<&[u8]> = notes.iter().map(|note| &note.key[..]).collect();
    let noted = |name: &&String| names.contains(name.as_bytes());
    let lost: Vec<_> = transfers.acknowledged.iter().filter(|name| !noted(name)).collect();
    ensure!(lost.is_empty(), "{} acknowledged transfers are lost, such as {}", lost.len(), lost[0]);
    let applied: Vec<_> = transfers.refused.iter().filter(noted).collect();
    ensure!(
        applied.is_empty(),
        "{} refused transfers were applied, such as {}",
        applied.len(),
        applied[0]
    );
    for (entry, (number, balance)) in accounts.iter().zip(&balances) {
        let found = decode(&entry.value)?;
        ensure!(found == *balance, "account {number} has {found}, its transfers make {balance}");
    }
    Ok(notes.len())
}
