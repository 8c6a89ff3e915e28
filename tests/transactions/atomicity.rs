//! Every acknowledged commit is complete: all of its writes exist, in every range, at its version.
//!
//! In each round the leader of one range is paused until another node leads. Transactions lock their keys at the
//! new leader, through gateways that know it. Their Commits go through gateways whose route still names the old
//! leader, which resumes at that moment, isolated from the other nodes: for up to an election timeout it acts
//! as the leader.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::{join_all, try_join_all};
use rangedb_client::{
    Client, Error, Isolation, Options, PessimisticTransaction, RangeQuery, RetryAdvice,
    SavedTransaction, Transaction, TransactionOptions, Version,
};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::Process;
use rangedb_tests::{ProcessCluster, Topology, admin, seconds, wait};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Start keys of the ranges. A transaction writes one key in each, or three keys in one.
const STARTS: [&str; 3] = ["a", "m", "t"];
/// Least number of acknowledged commits.
const COMMITS: usize = 1_000;
/// Transactions of a round.
const TRANSACTIONS: usize = 180;
/// Timeout of one call: longer than an election and the lifetime of abandoned locks.
const CALL_LIMIT: Duration = Duration::from_secs(20);
/// A leader without a quorum steps down after a second.
const ISOLATED_FOR: Duration = Duration::from_millis(1_500);
/// Time for the Commits to reach the paused leader.
const COMMIT_DELAY: Duration = Duration::from_millis(150);
const ELECTED_WITHIN: Duration = Duration::from_secs(20);
/// Violations that are printed.
const PRINTED_MAX: usize = 5;

/// The outcome of a transaction as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Committed(Version),
    Refused,
    Unknown,
    RolledBack,
}

#[derive(Debug)]
struct Attempt {
    keys: [String; 3],
    pessimistic: bool,
    outcome: Outcome,
}

/// One client for each of four gateways. The first two learn of a new leader, the others keep the stale route.
struct Clients(Vec<Client>);

impl Clients {
    async fn connect(cluster: &ProcessCluster) -> Result<Self> {
        let options = Options { timeout: CALL_LIMIT, ..Options::default() };
        let connect = |address| Client::connect_with([address], options);
        Ok(Self(try_join_all(cluster.endpoints().into_iter().map(connect)).await?))
    }

    fn fresh(&self, number: usize) -> &Client {
        &self.0[number % 2]
    }

    /// A client with a stale route, and the other one, which repeats its Commits.
    fn stale(&self, number: usize) -> [&Client; 2] {
        let first = 2 + number % 2;
        [&self.0[first], &self.0[5 - first]]
    }

    /// Makes every gateway learn the current leaders.
    async fn refresh_routes(&self) -> Result<()> {
        for client in &self.0 {
            client.batch_get(STARTS).await?;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_acknowledged_commit_is_complete_after_leader_changes() -> Result<()> {
    let topology = Topology { placement: 1, gateways: 4, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let clients = Clients::connect(&cluster).await?;
    let client = clients.fresh(0);
    admin::set_config(client, "range_merge_size", "0B").await?;
    for start in &STARTS[1..] {
        admin::split_at(client, start.as_bytes()).await?;
    }
    let (begun, length) = (Instant::now(), seconds(0));
    let (mut attempts, mut committed) = (Vec::new(), 0);
    while committed < COMMITS || begun.elapsed() < length {
        let of_round = round(&mut cluster, &clients, attempts.len() / TRANSACTIONS).await?;
        let committed_now =
            of_round.iter().filter(|of| matches!(of.outcome, Outcome::Committed(_))).count();
        ensure!(committed_now > 0, "nothing was committed: {:?}", of_round[0]);
        committed += committed_now;
        attempts.extend(of_round);
    }
    check_outcomes(client, &attempts).await?;
    println!("{committed} of {} commits were acknowledged, and are whole", attempts.len());
    admin::verify_replicas(client).await?;
    cluster.finish(UNDER_FAULTS).await
}

async fn round(
    cluster: &mut ProcessCluster,
    clients: &Clients,
    round: usize,
) -> Result<Vec<Attempt>> {
    cluster.wait_until_replicated().await?;
    clients.refresh_routes().await?;
    let range = round % STARTS.len();
    // Placement reports no leader while the leadership is being transferred.
    let leader = async || leader_of(cluster, clients.fresh(0), STARTS[range]).await;
    let old = wait::until("the leader is known", ELECTED_WITHIN, leader).await?;
    let network = cluster.network()?;
    let nodes: Vec<Process> =
        cluster.nodes.iter().map(rangedb_tests::ServerProcess::process).collect();
    let paused = cluster.nodes.iter_mut().find(|node| node.process() == old).context("a node")?;
    paused.child()?.signal("-STOP")?;
    for fresh in 0..2 {
        wait::until("another node leads", ELECTED_WITHIN, async || {
            Ok(clients.fresh(fresh).put(STARTS[range], "led").await?)
        })
        .await?;
    }
    let begin = (0..TRANSACTIONS).map(|number| begin(clients, (round, range), number));
    let prepared = try_join_all(begin).await?;

    let others = nodes.into_iter().filter(|node| *node != old);
    let cut = network.cut(others.flat_map(|other| [(old, other), (other, old)]));
    let commits = join_all(prepared.into_iter().enumerate().map(|(number, (keys, saved))| {
        let pessimistic = saved.locks.is_some();
        async move {
            let outcome = end(clients, number, saved).await?;
            anyhow::Ok(Attempt { keys, pessimistic, outcome })
        }
    }));
    let resume = async {
        wait::let_run(COMMIT_DELAY).await;
        paused.child()?.signal("-CONT")?;
        wait::let_run(ISOLATED_FOR).await;
        drop(cut);
        anyhow::Ok(())
    };
    let (attempts, resumed) = tokio::join!(commits, resume);
    resumed?;
    attempts.into_iter().collect()
}

async fn leader_of(cluster: &ProcessCluster, client: &Client, start: &str) -> Result<Process> {
    let ranges = admin::ranges(client).await?;
    let after = |range: &&rangedb_client::proto::RangeStatus| range.start <= *start.as_bytes();
    let range = ranges.iter().rev().find(after).context("no such range")?;
    let nodes = admin::nodes(client).await?;
    let leader = nodes.iter().find(|node| node.node_id == range.leader_node_id);
    let address = &leader.context("it is a node")?.address;
    let server = cluster.nodes.iter().find(|node| node.grpc == *address);
    Ok(server.context("it is one of ours")?.process())
}

/// Prepares a transaction up to its Commit, with calls at two gateways. Every other one is pessimistic; every fifth
/// writes only to the range whose leader was replaced.
async fn begin(
    clients: &Clients,
    (round, range): (usize, usize),
    number: usize,
) -> Result<([String; 3], SavedTransaction)> {
    let keys = [0, 1, 2].map(|at| {
        let start = if number % 5 == 4 { range } else { at };
        format!("{}/{round:04}/{number:04}/{at}", STARTS[start])
    });
    let (here, there) = (clients.fresh(number), clients.fresh(number + 1));
    let options =
        TransactionOptions { isolation: Isolation::Snapshot, ..TransactionOptions::default() };
    if number.is_multiple_of(2) {
        let mut txn = here.begin_pessimistic(options).await?;
        for key in &keys {
            txn.put(key.clone(), key.clone()).await?;
            txn = there.resume_pessimistic(txn.save());
        }
        return Ok((keys, txn.save()));
    }
    let txn = there.resume(here.begin(options).await?.save());
    txn.get(keys[0].clone()).await?;
    keys.iter().for_each(|key| txn.put(key.clone(), key.clone()));
    Ok((keys, txn.save()))
}

enum Handle {
    Optimistic(Transaction),
    Pessimistic(PessimisticTransaction),
}

impl Handle {
    fn resume(client: &Client, saved: SavedTransaction) -> Self {
        if saved.locks.is_some() {
            Self::Pessimistic(client.resume_pessimistic(saved))
        } else {
            Self::Optimistic(client.resume(saved))
        }
    }

    async fn commit(self) -> Result<Version, Error> {
        match self {
            Self::Optimistic(txn) => txn.commit().await,
            Self::Pessimistic(txn) => txn.commit().await,
        }
    }

    async fn roll_back(self) -> Result<(), Error> {
        match self {
            Self::Optimistic(txn) => txn.rollback().await,
            Self::Pessimistic(txn) => txn.rollback().await,
        }
    }
}

/// Ends a transaction at a gateway with a stale route: rolls it back, or commits it, and repeats some of the Commits at
/// another gateway.
async fn end(clients: &Clients, number: usize, saved: SavedTransaction) -> Result<Outcome> {
    let [here, there] = clients.stale(number / 2);
    let txn = Handle::resume(here, saved.clone());
    if number % 20 < 2 {
        txn.roll_back().await?;
        return Ok(Outcome::RolledBack);
    }
    let version = match txn.commit().await {
        Ok(version) => version,
        Err(error) if error.retry_advice() == RetryAdvice::Safe => return Ok(Outcome::Refused),
        Err(Error::TransactionUnknown { .. }) => return Ok(Outcome::Unknown),
        Err(error) => return Err(error).context("a commit"),
    };
    if number % 4 < 2 {
        let again = Handle::resume(there, saved).commit().await.context("a commit repeated")?;
        ensure!(again == version, "one commit is at {version}, and repeated at {again}");
    }
    Ok(Outcome::Committed(version))
}

/// All writes of a committed transaction exist at its version, none of a refused or rolled back one; with an unknown
/// outcome there are all or none.
async fn check_outcomes(client: &Client, attempts: &[Attempt]) -> Result<()> {
    let mut found = HashMap::new();
    for start in STARTS {
        let entries = client.range(RangeQuery::prefix(format!("{start}/"))).await?;
        let entries: Vec<_> = entries.try_collect().await?;
        found.extend(entries.into_iter().map(|entry| (entry.key, (entry.value, entry.version))));
    }
    let broken: Vec<(&Attempt, _)> = attempts
        .iter()
        .filter_map(|attempt| {
            let versions = attempt.keys.each_ref().map(|key| {
                let (value, version) = found.get(key.as_bytes())?;
                (*value == *key).then_some(*version)
            });
            let same = versions.iter().all(|version| *version == versions[0]);
            let right = match attempt.outcome {
                Outcome::Committed(version) => versions[0] == Some(version),
                Outcome::Refused | Outcome::RolledBack => versions[0].is_none(),
                Outcome::Unknown => true,
            };
            (!(same && right)).then_some((attempt, versions))
        })
        .collect();
    let lines = broken.iter().take(PRINTED_MAX);
    let lines: Vec<_> = lines.map(|(attempt, found)| format!("{attempt:?}: {found:?}")).collect();
    ensure!(
        broken.is_empty(),
        "{} of {} transactions differ from their answers, {} of them pessimistic:\n{}",
        broken.len(),
        attempts.len(),
        broken.iter().filter(|(attempt, _)| attempt.pessimistic).count(),
        lines.join("\n")
    );
    Ok(())
}
