//! Writes of every kind, in bursts.

use super::recorder::Recorder;
use crate::context::RunContext;
use crate::workloads::answers::outcome;
use crate::workloads::callers::{Caller, Callers};
use crate::{journal, pace};
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use rangedb_checkers::watch_history::{Operation, Outcome};
use rangedb_client::{Client, Error, Isolation, TransactionOptions, Version};
use rangedb_sim_world::random;
use rangedb_types::Span;
use rangedb_types::key::{next_key, prefix_end};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

pub const PREFIX: &[u8] = b"watches/";
/// It is deleted at the beginning, and not written again until the end.
pub const QUIET_KEY: &[u8] = b"watches/quiet";
const WRITES_PER_SECOND: u64 = 15;

pub struct Writers<'a> {
    context: &'static RunContext,
    recorder: &'a Recorder,
    keys: Vec<Bytes>,
    /// One in this many writes deletes a span.
    span_odds: u64,
    /// Makes each value unique.
    puts: Cell<u64>,
}

impl<'a> Writers<'a> {
    pub fn new(context: &'static RunContext, recorder: &'a Recorder) -> Self {
        let keys: Vec<Bytes> =
            (0..random::number(4..=24)).map(|key| format!("watches/{key:02}").into()).collect();
        for _ in 0..random::number(2..=5) {
            context.cluster().offer_split_key(random::pick(&keys).clone());
        }
        context.cluster().offer_split_key(QUIET_KEY);
        context.cluster().offer_split_key(prefix_end(PREFIX));
        Self {
            context,
            recorder,
            keys,
            span_odds: *random::pick(&[30, 100, 300]),
            puts: Cell::new(0),
        }
    }

    pub fn any_key(&self) -> Bytes {
        random::pick(&self.keys).clone()
    }

    /// It ends at a key, where a range may end too, or just behind it.
    pub fn any_span(&self) -> Span {
        let mut bounds = [self.any_key().to_vec(), self.any_key().to_vec()];
        bounds.sort();
        let [start, end] = bounds;
        let end = if start == end || random::one_in(2) { next_key(&end) } else { end };
        Span { start, end }
    }

    /// Returns the version of a write that concerns every watch.
    pub async fn put_all_keys(&self) -> Result<u64> {
        let caller = Caller::new(0, self.context.cluster().client());
        let attempt = async || {
            let keys = self.keys.iter().cloned().chain([QUIET_KEY.into()]);
            match self.write(&caller, keys.map(|key| self.put(key, 0)).collect()).await? {
                Outcome::Committed(version) => Ok(version),
                outcome => bail!("{outcome:?}"),
            }
        };
        self.context.eventually("all keys are written", attempt).await
    }

    pub async fn run(&self) -> Result<()> {
        let deletion = Operation::Delete { key: QUIET_KEY.into() };
        self.write(&Caller::new(0, self.context.cluster().client()), vec![deletion]).await?;
        let write = async |caller: &Caller| {
            if let Err(error) = self.write(caller, self.choose()).await {
                journal::fail("watches", &[], format_args!("a write failed: {error:#}"));
            }
        };
        Callers::new(self.context).run(WRITES_PER_SECOND, write).await;
        Ok(())
    }

    fn choose(&self) -> Vec<Operation> {
        if random::one_in(self.span_odds) {
            return vec![Operation::DeleteRange(self.any_span())];
        }
        let count = if random::one_in(8) { random::number(2..=5) } else { 1 };
        let keys: BTreeSet<Bytes> = (0..count).map(|_| self.any_key()).collect();
        // A write of several keys needs a put, by whose value the checker recognises it.
        let put_at = (count > 1).then(|| random::below(keys.len()));
        let operations = keys.into_iter().enumerate().map(|(at, key)| match random::below(4) {
            0 if put_at != Some(at) => Operation::Delete { key },
            1 => self.put(key, random::number(1..=1500)),
            _ => self.put(key, 0),
        });
        operations.collect()
    }

    fn put(&self, key: Bytes, ttl_ms: u64) -> Operation {
        self.puts.update(|puts| puts + 1);
        // Long values are stored apart from their write records.
        let width = if random::one_in(10) { random::below(2000) } else { 0 };
        Operation::Put { key, value: format!("{:width$}", self.puts.get()).into(), ttl_ms }
    }

    async fn write(&self, caller: &Caller, operations: Vec<Operation>) -> Result<Outcome> {
        let number = self.recorder.begin_write(operations.clone());
        let written = send(caller, operations.clone()).await;
        let outcome = outcome(written).with_context(|| format!("{operations:?}"))?;
        self.recorder.end_write(number, outcome);
        Ok(outcome)
    }
}

async fn send(caller: &Caller, operations: Vec<Operation>) -> Result<Version, Error> {
    let (client, ttl) = (&caller.client, Duration::from_millis);
    let operation = match <[Operation; 1]>::try_from(operations) {
        Ok([operation]) => operation,
        Err(several) => return commit(client, several).await,
    };
    match (operation, caller.maybe_pipeline()) {
        (Operation::Put { key, value, ttl_ms: 0 }, None) => client.put(key, value).await,
        (Operation::Put { key, value, ttl_ms: 0 }, Some(pipeline)) => {
            pipeline.put(key, value).await
        }
        (Operation::Put { key, value, ttl_ms }, None) => {
            client.put_with_ttl(key, value, ttl(ttl_ms)).await
        }
        (Operation::Put { key, value, ttl_ms }, Some(pipeline)) => {
            pipeline.put_with_ttl(key, value, ttl(ttl_ms)).await
        }
        (Operation::Delete { key }, None) => client.delete(key).await,
        (Operation::Delete { key }, Some(pipeline)) => pipeline.delete(key).await,
        (Operation::DeleteRange(span), _) => client.delete_range(span.start, span.end).await,
    }
}

async fn commit(client: &Client, operations: Vec<Operation>) -> Result<Version, Error> {
    // At the stricter level the removal of an expired key may cause a conflict.
    let is_strict = pace::is_stress() && random::one_in(2);
    let isolation = if is_strict { Isolation::Serializable } else { Isolation::ReadCommitted };
    let transaction = client.begin(TransactionOptions { isolation, ..Default::default() }).await?;
    for operation in operations {
        match operation {
            Operation::Put { key, value, ttl_ms: 0 } => transaction.put(key, value),
            Operation::Put { key, value, ttl_ms } => {
                transaction.put_with_ttl(key, value, Duration::from_millis(ttl_ms))
            }
            Operation::Delete { key } => transaction.delete(key),
            Operation::DeleteRange(_) => unreachable!("a transaction deletes single keys"),
        }
    }
    transaction.commit().await
}
