//! Transactions and batches that delete spans and put keys, also inside those spans. They have keys of their own.

use super::single_calls::timed;
use super::table::below;
use crate::journal;
use anyhow::Result;
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use rangedb_checkers::deleted_spans::{Read, Transaction, Values, find_violation};
use rangedb_checkers::isolation::Outcome;
use rangedb_client::proto::transaction_write::{DeleteRange, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BatchRequest, BeginRequest, CommitRequest, Isolation, ReadSpan,
    RollbackRequest, TakeSnapshotRequest, TransactionReads, TransactionWrite,
};
use rangedb_client::{Client, RangeQuery, Version};
use rangedb_proto::error::detail_of;
use rangedb_sim_world::random;
use std::cell::RefCell;
use std::ops::Range;
use tonic::{Code, Status};

const KEYS: u32 = 12;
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

fn name(key: u32) -> String {
    format!("{PREFIX}{key:02}")
}

fn pick_span() -> Range<u32> {
    let start = below(KEYS);
    start..start + 1 + below(KEYS - start)
}

fn write(key: String, write_op: WriteOp) -> TransactionWrite {
    TransactionWrite { key: key.into(), write_op: Some(write_op), ttl_ms: 0 }
}

/// The deletions of a transaction, and its puts with the receipt.
fn writes_of(number: usize, transaction: &Transaction) -> [Vec<TransactionWrite>; 2] {
    let deletions = transaction.deleted.iter().map(|span| {
        let deletion = DeleteRange { end: name(span.end).into(), ..Default::default() };
        write(name(span.start), WriteOp::DeleteRange(deletion))
    });
    let keys = transaction.puts.keys().copied().map(name).chain([format!("{RECEIPTS}{number}")]);
    let puts = keys.map(|key| write(key, WriteOp::Put(number.to_string().into())));
    [deletions.collect(), puts.collect()]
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
        let writes = writes_of(number, &transaction);
        self.transactions.borrow_mut().push(transaction);
        let result = if random::one_in(4) {
            let request = timed(client, BatchRequest { writes: writes.concat() });
            client.key_value().batch(request).await.map(|answer| answer.into_inner().version)
        } else {
            self.transact(client, number, writes).await
        };
        journal::record(PREFIX, format_args!("S{number} ends: {result:?}"));
        self.transactions.borrow_mut()[number].outcome = match result {
            Ok(version) => Outcome::Committed(version),
            // A status without a detail comes from the transport.
            Err(status) => match detail_of(&status).map(|_| status.code()) {
                Some(Code::Aborted) => Outcome::Aborted,
                Some(Code::InvalidArgument) => {
                    journal::fail("transactions", &[PREFIX.as_bytes()], status)
                }
                _ => Outcome::Unknown,
            },
        };
    }

    async fn transact(
        &self,
        client: &Client,
        number: usize,
        [mut writes, puts]: [Vec<TransactionWrite>; 2],
    ) -> Result<u64, Status> {
        let mut rpc = TransactionsClient::new(client.channel());
        let isolation = *random::pick(&[Isolation::Snapshot, Isolation::Serializable]);
        let (pessimistic, span) = (random::one_in(3), pick_span());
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

    async fn read(&self, client: &Client, span: Range<u32>, version: u64) -> Result<()> {
        let query = RangeQuery::between(name(span.start), name(span.end)).at(Version(version));
        let (mut entries, mut found) = (client.range(query).await?, Values::new());
        while let Some(entry) = entries.try_next().await? {
            let key = str::from_utf8(&entry.key[PREFIX.len()..])?.parse()?;
            found.insert(key, str::from_utf8(&entry.value)?.parse()?);
        }
        self.reads.borrow_mut().push(Read { span, version, found });
        Ok(())
    }

    /// Reads all keys and receipts at one version, after the last transaction has ended, and checks the history.
    pub async fn check(&self, client: &Client) -> Result<()> {
        let request = timed(client, BeginRequest::default());
        let version =
            TransactionsClient::new(client.channel()).begin(request).await?.into_inner().id;
        self.read(client, 0..KEYS, version).await?;
        let mut receipts = client.range(RangeQuery::prefix(RECEIPTS).at(Version(version))).await?;
        while let Some(receipt) = receipts.try_next().await? {
            let number: usize = str::from_utf8(&receipt.value)?.parse()?;
            self.transactions.borrow_mut()[number].version = Some(receipt.version.0);
        }
        let (transactions, reads) = (self.transactions.borrow(), self.reads.borrow());
        if let Some(violation) = find_violation(&transactions, &reads) {
            journal::fail("transactions", &[PREFIX.as_bytes()], violation);
        }
        journal::checked(reads.len() as u64);
        if transactions.iter().any(|it| it.version.is_some() && !it.deleted.is_empty()) {
            journal::reached("transactions: a span was deleted");
        }
        Ok(())
    }
}
