//! Callers that break the protocol of pessimistic transactions: they go on after a lost answer, use old tokens, and
//! send several Commits.
//!
//! Any call may be refused, so only answers are judged. A version has all writes that the token of one Commit covers
//! and no others, and that token covers every write that was acknowledged under the same primary.

use super::{conclude, setup};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use rangedb_client::Client;
use rangedb_client::proto::transaction_write::{Check, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BeginRequest, CommitRequest, Isolation, RollbackRequest, TransactionWrite,
};
use rangedb_sim_world::random;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;
use tonic::Code;

const TRANSACTIONS: usize = 400;
/// Longer than the lifetime of a lock.
const EXPIRY: Duration = Duration::from_secs(5);

/// The value of each written key.
type WriteSet = BTreeMap<Bytes, Bytes>;

/// A token, and what the calls that have led to it have done.
#[derive(Clone, Default)]
struct Branch {
    token: Bytes,
    primary: Option<Bytes>,
    locked: BTreeSet<Bytes>,
    puts: Vec<(Bytes, Bytes)>,
}

/// A Commit that was sent.
#[derive(Debug)]
struct Offer {
    writes: WriteSet,
    /// Its token covers all acknowledged writes.
    is_whole: bool,
    answer: Result<u64, Code>,
}

/// One transaction, on keys of its own.
struct Caller<'a> {
    client: &'a Client,
    keys: Vec<Bytes>,
    branches: Vec<Branch>,
}

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = &cluster.client();
    setup::split(client, "m").await?;
    setup::split(client, "z").await?;
    let (mut committed, mut refused) = (0, 0);
    for first in (0..TRANSACTIONS).step_by(20) {
        for offers in join_all((first..first + 20).map(|number| transact(client, number))).await {
            let offers = offers?;
            committed += offers.iter().filter(|it| it.answer.is_ok()).count();
            refused += offers.iter().filter(|it| it.answer.is_err()).count();
        }
    }
    ensure!(committed > 0 && refused > 0, "{committed} Commits succeeded, and {refused} failed");
    conclude(&[], format!("{committed} Commits were applied whole, and {refused} refused"))
}

async fn transact(client: &Client, number: usize) -> Result<Vec<Offer>> {
    // The spans of a token do not tell long keys apart, and then cover keys that it has not locked.
    let padding = "-".repeat(*random::pick(&[0, 100]));
    let places = [("a", 0), ("a", 1), ("m", 0), ("z", 0), ("z", 1)];
    let keys = places.map(|(range, at)| format!("{range}/{number}/{padding}{at}").into()).to_vec();
    let begin = BeginRequest {
        isolation: Isolation::Snapshot.into(),
        pessimistic: true,
        ..Default::default()
    };
    let token = TransactionsClient::new(client.channel()).begin(begin).await?.into_inner().token;
    let mut caller = Caller { client, keys, branches: vec![Branch { token, ..Branch::default() }] };
    for call in 0..random::number(2..=6) {
        caller.acquire(format!("of call {call}").into()).await;
    }
    let commits =
        (0..random::number(1..=3)).map(|call| caller.commit(format!("of Commit {call}").into()));
    let reads = join_all((0..3).map(|_| caller.read(random::millis(0..=30))));
    let (offers, reads) = tokio::join!(join_all(commits), reads);
    let offers: Vec<_> = offers.into_iter().flatten().collect();
    let context = || format!("transaction {number}: {offers:?}");
    for found in reads {
        check_whole(&found?, &offers).with_context(context)?;
    }
    for pause in [Duration::ZERO, EXPIRY] {
        let found = caller.read(pause).await?;
        check_whole(&found, &offers).with_context(context)?;
        for Offer { writes, answer, .. } in offers.iter().filter(|it| !it.writes.is_empty()) {
            let is_kept = answer.ok().is_none_or(|version| found.get(&version) == Some(writes));
            ensure!(is_kept, "an acknowledged Commit is not applied: {found:?}, {}", context());
        }
    }
    Ok(offers)
}

fn check_whole(found: &BTreeMap<u64, WriteSet>, offers: &[Offer]) -> Result<()> {
    for writes in found.values() {
        let is_refused =
            |it: &Offer| matches!(it.answer, Err(Code::InvalidArgument | Code::Aborted));
        let is_offered =
            offers.iter().any(|it| it.is_whole && it.writes == *writes && !is_refused(it));
        ensure!(is_offered, "half a transaction is committed: {writes:?}");
    }
    Ok(())
}

fn some_of<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    keys.into_iter().filter(|_| random::one_in(2)).cloned().collect()
}

/// Puts, or without a value checks.
fn writes(keys: &[Bytes], value: Option<&Bytes>) -> Vec<TransactionWrite> {
    let write_op = Some(value.cloned().map_or(WriteOp::Check(Check {}), WriteOp::Put));
    let write =
        |key: &Bytes| TransactionWrite { key: key.clone(), write_op: write_op.clone(), ttl_ms: 0 };
    keys.iter().map(write).collect()
}

impl Caller<'_> {
    /// The newest token, or any.
    fn branch(&self) -> Branch {
        let newest = self.branches.last().filter(|_| random::one_in(2));
        newest.unwrap_or_else(|| random::pick(&self.branches)).clone()
    }

    async fn acquire(&mut self, value: Bytes) {
        let (mut branch, keys) = (self.branch(), some_of(&self.keys));
        let Some(first) = keys.first().cloned() else { return };
        let value = random::one_in(3).then_some(value);
        let mut rpc = TransactionsClient::new(self.client.channel());
        let token = branch.token.clone();
        let request = AcquireRequest { token, writes: writes(&keys, value.as_ref()), read: false };
        match rpc.acquire(request).await {
            // The other answers are lost.
            Ok(answer) if !random::one_in(4) => {
                branch.token = answer.into_inner().token;
                branch.primary.get_or_insert(first);
                branch
                    .puts
                    .extend(keys.iter().filter_map(|key| Some((key.clone(), value.clone()?))));
                branch.locked.extend(keys);
                self.branches.push(branch);
            }
            _ if random::one_in(4) => {
                let _ended =
                    rpc.rollback(RollbackRequest { token: branch.token, key: first }).await;
            }
            _ => {}
        }
    }

    async fn commit(&self, value: Bytes) -> Option<Offer> {
        let branch = Some(self.branch()).filter(|it| it.primary.is_some())?;
        let keys = some_of(&branch.locked);
        let mut related = self.branches.iter().filter(|it| it.primary == branch.primary);
        let is_whole = related.all(|other| branch.puts.starts_with(&other.puts));
        let request = CommitRequest {
            token: branch.token,
            writes: writes(&keys, Some(&value)),
            reads: None,
            first_attempt: random::one_in(2),
        };
        sleep(random::millis(0..=*random::pick(&[0, 20, 5000]))).await;
        let mut rpc = TransactionsClient::new(self.client.channel());
        let answer = rpc.commit(futures::stream::iter([request])).await;
        let answer = answer.map(|it| it.into_inner().version).map_err(|it| it.code());
        let carried = keys.into_iter().map(|key| (key, value.clone()));
        Some(Offer { writes: branch.puts.into_iter().chain(carried).collect(), is_whole, answer })
    }

    /// Reads all keys at one version after a pause. Returns them by the versions that have written them.
    async fn read(&self, pause: Duration) -> Result<BTreeMap<u64, WriteSet>> {
        sleep(pause).await;
        let values = self.client.batch_get(self.keys.clone()).await?;
        let mut found: BTreeMap<u64, WriteSet> = BTreeMap::new();
        for (key, value) in self.keys.iter().zip(values) {
            if let Some(value) = value {
                found.entry(value.version.0).or_default().insert(key.clone(), value.value);
            }
        }
        Ok(found)
    }
}
