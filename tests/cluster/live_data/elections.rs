//! Two holders of a lock never both succeed with guarded writes: not if one is stopped beyond its time or killed.
//!
//! The holders are processes of `client/rust/examples/leader_election.rs`. Each writes its token to a key of its own, so
//! that only the guard can refuse a write. A watch yields all acquisitions and writes in the order of their versions.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Change, ChangeKind, Changes, Client, Version, WatchQuery};
use rangedb_tests::child::Child;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, wait};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

const TOKEN_KEY: &str = "election/leader/.lock/token";
const RESULTS: &str = "election/results/";
const END_KEY: &str = "election/the-end";
/// Limit for a change of the leader, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

struct Candidate {
    name: &'static str,
    process: Child,
    log: PathBuf,
}

impl Candidate {
    fn printed(&self) -> Result<String> {
        Ok(std::fs::read_to_string(&self.log)?)
    }

    fn losses(&self) -> Result<usize> {
        Ok(self.printed()?.matches("no longer leads").count())
    }

    /// Stops the process inside a guarded transaction, after it has checked its lock. Returns the token of that lock.
    fn stop_in_task(&self) -> Result<Version> {
        self.process.signal("-STOP")?;
        let printed = self.printed()?;
        let token = printed.lines().last().and_then(|line| line.split_once("with token "));
        if token.is_none() {
            self.process.signal("-CONT")?;
        }
        Ok(Version(token.context("it is between two tasks")?.1.parse()?))
    }
}

/// The changes of the election so far.
#[derive(Debug, Default)]
struct History {
    /// The version of the token key.
    token: Option<Version>,
    /// The name and the token of the last holder that has written.
    writer: Option<(String, Version)>,
}

impl History {
    /// Fails for a write of a process that is not the holder at its version.
    fn add(&mut self, change: &Change) -> Result<()> {
        if change.affects(TOKEN_KEY.as_bytes()) {
            self.token = (change.kind == ChangeKind::Put).then_some(change.version);
        } else if let Some(name) = change.key.strip_prefix(RESULTS.as_bytes()) {
            let token = Version(std::str::from_utf8(&change.value)?.parse()?);
            ensure!(Some(token) == self.token, "two holders: {change:?} in {self:?}");
            let name = String::from_utf8(name.to_vec())?;
            let is_shared = |(other, its): &(String, Version)| *its == token && *other != name;
            ensure!(
                !self.writer.as_ref().is_some_and(is_shared),
                "one token: {change:?}, {self:?}"
            );
            self.writer = Some((name, token));
        }
        Ok(())
    }
}

struct Contest {
    client: Client,
    candidates: Vec<Candidate>,
    changes: Changes,
    history: History,
}

impl Contest {
    async fn start(cluster: &ProcessCluster, names: &[&'static str], task_ms: u64) -> Result<Self> {
        let client = cluster.client().await?.with_timeout(LIMIT);
        admin::split_at(&client, RESULTS.as_bytes()).await?;
        let changes = client.watch(WatchQuery::prefix("election/")).await?;
        let mut candidates = Vec::new();
        for &name in names {
            let arguments = [cluster.endpoints().join(","), name.to_owned(), task_ms.to_string()];
            let log = cluster.folder().join(format!("{name}.txt"));
            let process = Child::spawn("examples/leader_election", &arguments, &log)?;
            candidates.push(Candidate { name, process, log });
        }
        Ok(Self { client, candidates, changes, history: History::default() })
    }

    async fn next_change(&mut self) -> Result<Change> {
        let change = self.changes.try_next().await?.context("a watch has no end")?;
        self.history.add(&change)?;
        Ok(change)
    }

    /// Waits for a write with a greater token. Returns the index of the writer, and its token.
    async fn writer_after(&mut self, token: Version) -> Result<(usize, Version)> {
        let written = timeout(LIMIT, async {
            loop {
                match self.history.writer.clone() {
                    Some((name, newer)) if newer > token => return anyhow::Ok((name, newer)),
                    _ => self.next_change().await?,
                };
            }
        });
        let (name, token) = written.await.context("no other candidate took over")??;
        let index = self.candidates.iter().position(|candidate| candidate.name == name);
        Ok((index.context("an unknown writer")?, token))
    }

    /// Stops the leader until another candidate has written. Then the earlier leader continues its
    /// transaction, and must notice its loss. Returns the index and the token of its successor.
    async fn outlast_leader(&mut self) -> Result<(usize, Version)> {
        let election = self.client.elect("election/leader");
        let (stopped, token) = wait::until("the leader is stopped", LIMIT, async || {
            let leader = election.leader().await?.context("there is none")?;
            let index = self.candidates.iter().position(|it| leader.value == it.name);
            let index = index.context("an unknown leader")?;
            Ok((index, self.candidates[index].stop_in_task()?.max(leader.token)))
        })
        .await?;
        let losses = self.candidates[stopped].losses()?;
        let successor = self.writer_after(token).await?;
        let stopped = &self.candidates[stopped];
        stopped.process.signal("-CONT")?;
        wait::until("the earlier leader notices its loss", LIMIT, async || {
            ensure!(stopped.losses()? > losses, "{}", stopped.printed()?);
            Ok(())
        })
        .await?;
        Ok(successor)
    }

    /// Kills the candidates, and checks the rest of the history.
    async fn finish(mut self) -> Result<()> {
        self.candidates.clear();
        self.client.put(END_KEY, "").await?;
        while timeout(LIMIT, self.next_change()).await??.key != END_KEY {}
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_holder_writes_nothing_and_a_killed_one_is_replaced() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let mut contest = Contest::start(&cluster, &["alice", "bob"], 200).await?;
    let (successor, token) = contest.outlast_leader().await?;
    contest.candidates[successor].process.kill()?;
    contest.writer_after(token).await?;
    contest.finish().await?;
    cluster.finish(UNDER_FAULTS).await
}

#[test]
fn a_write_of_an_earlier_holder_is_detected() {
    let put = |key: String, value: &'static str, version| Change {
        kind: ChangeKind::Put,
        key: key.into(),
        value: value.into(),
        version: Version(version),
        end: "".into(),
        previous: None,
        ttl: None,
    };
    let mut history = History::default();
    history.add(&put(TOKEN_KEY.into(), "", 1)).unwrap();
    history.add(&put(format!("{RESULTS}alice"), "1", 2)).unwrap();
    assert!(history.add(&put(format!("{RESULTS}bob"), "1", 3)).is_err());
    history.add(&put(TOKEN_KEY.into(), "", 4)).unwrap();
    assert!(history.add(&put(format!("{RESULTS}alice"), "1", 5)).is_err());
}
