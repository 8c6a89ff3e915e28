//! Transactions and batches that delete spans and put keys, also inside those spans, where they increment too.
//! They have keys of their own.

use super::single_calls::timed;
use super::table::below;
use crate::journal;
use anyhow::Result;
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use rangedb_checkers::deleted_spans::{Read, Transaction, Values, find_violation};
use rangedb_checkers::isolation::Outcome;
use rangedb_client::proto::transaction_write::{DeleteRange, Increment, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BatchRequest, BeginRequest, CommitRequest, Isolation, ReadSpan,
    RollbackRequest, TakeSnapshotRequest, TransactionReads, TransactionWrite,
};
use rangedb_client::{Client, RangeQuery, Version};
use rangedb_proto::error::detail_of;
use rangedb_sim_world::random;
use std::cell::RefCell;
use std::fmt::Display;
use std::ops::Range;
use tonic::{Code, Status};

pub(super) const KEYS: u32 = 12;
const PREFIX: &str = "transactions/spans/keys/";
const RECEIPTS: &str = "transactions/spans/receipts/";

#[derive(Default)]
pub struct SpanHistory {
    transactions: RefCell<Vec<Transaction>>,
    reads: RefCell<Vec<Read>>,
}

pub fn split_keys() -> [String; 2] {
    [KEYS / 3, 2 * KEYS / 3].map(name)
}

pub(super) fn name(key: u32) -> String {
    format!("{PREFIX}{key:02}")
}

pub(super) fn parse_entry(key: &[u8], value: &[u8]) -> Result<(u32, u64)> {
    Ok((str::from_utf8(&key[PREFIX.len()..])?.parse()?, str::from_utf8(value)?.parse()?))
}

pub(super) fn fail(violation: impl Display) -> ! {
    journal::fail("transactions", &[PREFIX.as_bytes()], violation)
}

/// A version above those of all commits that have ended.
pub(super) async fn present(client: &Client) -> Result<u64> {
    let request = timed(client, BeginRequest::default());
    Ok(TransactionsClient::new(client.channel()).begin(request).await?.into_inner().id)
}

fn pick_span() -> Range<u32> {
    let start = below(KEYS);
    start..start + 1 + below(KEYS - start)
}

fn write(key: String, write_op: WriteOp) -> TransactionWrite {
    TransactionWrite { key: key.into(), write_op: Some(write_op), ttl_ms: 0 }
}

/// The deletions of a transaction, and its puts with the receipt. An increment inside a deleted span starts from
/// nothing, so it may stand for a put.
fn writes_of(
    number: usize,
    transaction: &Transaction,
    may_increment: bool,
) -> [Vec<TransactionWrite>; 2] {
    let deletions = transaction.deleted.iter().map(|span| {
        let deletion = DeleteRange { end: name(span.end).into(), ..Default::default() };
        write(name(span.start), WriteOp::DeleteRange(deletion))
    });
    let put = || WriteOp::Put(number.to_string().into());
    let increment = || WriteOp::Increment(Increment { delta: number as i64, check: false });
    let puts = transaction.puts.keys().map(|key| {
        let is_deleted = transaction.deleted.iter().any(|span| span.contains(key));
        let is_increment = may_increment && is_deleted && number > 0 && random::one_in(2);
        write(name(*key), if is_increment { increment() } else { put() })
    });
    [deletions.collect(), puts.chain([write(format!("{RECEIPTS}{number}"), put())]).collect()]
}

impl SpanHistory {
    /// Runs one transaction or batch. Failures are left to the receipts, unless the gateway has found the call wrong.
    pub async fn run(&self, client: &Client) {
        let number = self.transactions.borrow().len();
        let transaction = Transaction {
            deleted: (0..*random::pick(&[0, 1, 1, 2])).map(|_| pick_span()).collect(),
            puts: (0..below(4)).map(|_| (below(KEYS), number as u64)).collect(),
            snapshot: None,
            checked: 0..0,
            outcome: Outcome::Unknown,
            version: None,
        };
        journal::record(PREFIX, format_args!("S{number} begins: {transaction:?}"));
        let is_batch = random::one_in(4);
        let pessimistic = !is_batch && random::one_in(3);
        // Acquire takes no increments.
        let writes = writes_of(number, &transaction, !pessimistic);
        self.transactions.borrow_mut().push(transaction);
        let result = if is_batch {
            let request = timed(client, BatchRequest { writes: writes.concat() });
            client.key_value().batch(request).await.map(|answer| answer.into_inner().version)
        } else {
            self.transact(client, number, writes, pessimistic).await
        };
        journal::record(PREFIX, format_args!("S{number} ends: {result:?}"));
        self.transactions.borrow_mut()[number].outcome = match result {
            Ok(version) => Outcome::Committed(version),
            // A status without a detail comes from the transport.
            Err(status) => match detail_of(&status).map(|_| status.code()) {
                Some(Code::Aborted) => Outcome::Aborted,
                Some(Code::InvalidArgument) => fail(status),
                _ => Outcome::Unknown,
            },
        };
    }

    async fn transact(
        &self,
        client: &Client,
        number: usize,
        [mut writes, puts]: [Vec<TransactionWrite>; 2],
        pessimistic: bool,
    ) -> Result<u64, Status> {
        let mut rpc = TransactionsClient::new(client.channel());
        let isolation = *random::pick(&[Isolation::Snapshot, Isolation::Serializable]);
        let span = pick_span();
        let request =
            BeginRequest { isolation: isolation.into(), pessimistic, ..Default::default() };
        let begun = rpc.begin(timed(client, request)).await?.into_inner();
        let (mut token, mut snapshot) = (begun.token, begun.id);
        if pessimistic {
            let request = timed(client, TakeSnapshotRequest { token });
            let taken = rpc.take_snapshot(request).await?.into_inner();
            (token, snapshot) = (taken.token, taken.version);
        }
        self.transactions.borrow_mut()[number].snapshot = Some(snapshot);
        // Nothing depends on the get, so its failure does not matter.
        drop(self.get(client, below(KEYS), snapshot).await);
        let mut reads = TransactionReads::default();
        if self.read(client, span.clone(), snapshot).await.is_ok()
            && isolation == Isolation::Serializable
        {
            reads
                .spans
                .push(ReadSpan { start: name(span.start).into(), end: name(span.end).into() });
            self.transactions.borrow_mut()[number].checked = span;
        }
        if pessimistic {
            let request = AcquireRequest { token, writes: puts, read: false };
            token = rpc.acquire(timed(client, request)).await?.into_inner().token;
        } else {
            writes.extend(puts);
        }
        let request =
            CommitRequest { token: token.clone(), writes, reads: Some(reads), first_attempt: true };
        let committed = rpc.commit(timed(client, stream::iter([request]))).await;
        if pessimistic && committed.is_err() {
            // Locks that stay expire.
            drop(rpc.rollback(timed(client, RollbackRequest { token, key: Bytes::new() })).await);
        }
        Ok(committed?.into_inner().version)
    }

    async fn get(&self, client: &Client, key: u32, version: u64) -> Result<()> {
        let entry = client.get_at(name(key), Version(version)).await?;
        let found = entry.map(|it| parse_entry(name(key).as_bytes(), &it.value)).transpose()?;
        self.record_read(key..key + 1, version, &Values::from_iter(found));
        Ok(())
    }

    pub(super) async fn read(
        &self,
        client: &Client,
        span: Range<u32>,
        version: u64,
    ) -> Result<Values> {
        let query = RangeQuery::between(name(span.start), name(span.end)).at(Version(version));
        let (mut entries, mut found) = (client.range(query).await?, Values::new());
        while let Some(entry) = entries.try_next().await? {
            let (key, value) = parse_entry(&entry.key, &entry.value)?;
            found.insert(key, value);
        }
        self.record_read(span, version, &found);
        Ok(found)
    }

    pub(super) fn record_read(&self, span: Range<u32>, version: u64, found: &Values) {
        self.reads.borrow_mut().push(Read { span, version, found: found.clone() });
    }

    /// Reads all keys and receipts at one version, after the last transaction has ended, and checks the history.
    pub async fn check(&self, client: &Client) -> Result<()> {
        let version = present(client).await?;
        self.read(client, 0..KEYS, version).await?;
        let mut receipts = client.range(RangeQuery::prefix(RECEIPTS).at(Version(version))).await?;
        while let Some(receipt) = receipts.try_next().await? {
            let number: usize = str::from_utf8(&receipt.value)?.parse()?;
            self.transactions.borrow_mut()[number].version = Some(receipt.version.0);
        }
        let (transactions, reads) = (self.transactions.borrow(), self.reads.borrow());
        if let Some(violation) = find_violation(&transactions, &reads) {
            fail(violation);
        }
        journal::checked(reads.len() as u64);
        if transactions.iter().any(|it| it.version.is_some() && !it.deleted.is_empty()) {
            journal::reached("transactions: a span was deleted");
        }
        Ok(())
    }
}
