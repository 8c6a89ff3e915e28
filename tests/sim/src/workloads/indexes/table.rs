//! Writes rows by every route that adds entries to an index. The outcomes do not matter: the checker scans the rows.

use crate::{journal, pace};
use bytes::Bytes;
use rangedb_checkers::queries::{self, key};
use rangedb_client::{Client, Error, Isolation, TransactionOptions, Version};
use rangedb_sim_world::random;
use std::ops::Range;

pub struct Table {
    pub keys: usize,
    padding_bytes_max: usize,
}

impl Table {
    pub fn random() -> Self {
        // Values that are too long for an index make a run slow.
        let padding_bytes_max = if random::one_in(8) { usize::MAX } else { 300 };
        Self { keys: *random::pick(&[16, 48, 120]), padding_bytes_max }
    }

    pub async fn fill(&self, client: &Client) -> Result<Version, Error> {
        self.put_many(client, 0..self.keys).await
    }

    pub async fn write(&self, client: &Client) -> Result<(), Error> {
        let number = random::below(self.keys);
        let (row, end) = (key(number), self.keys.min(number + 1 + random::below(12)));
        let (how, written) = match random::below(16) {
            0..4 => ("put", client.put(row, self.value()).await),
            4..6 => {
                let ttl = random::millis(1000..=5000);
                ("put with a time to live", client.put_with_ttl(row, self.value(), ttl).await)
            }
            6..10 => ("batch", self.put_far_apart(client, number).await),
            10..12 => ("pessimistic transaction", self.put_twice(client, row).await),
            12 => ("delete", client.delete(row).await),
            13 => ("deletion of a span", client.delete_range(row, key(end)).await),
            _ => ("put of many", self.put_many(client, number..end).await),
        };
        journal::record(key(number), format_args!("{how}: {written:?}"));
        written.map(drop)
    }

    fn value(&self) -> Bytes {
        queries::value(random::number(0..=u64::MAX), self.padding_bytes_max).into()
    }

    async fn put_many(&self, client: &Client, numbers: Range<usize>) -> Result<Version, Error> {
        client.put_many(numbers.map(|number| (key(number).into(), self.value(), None))).await
    }

    async fn put_far_apart(&self, client: &Client, first: usize) -> Result<Version, Error> {
        let rows = (0..3).map(|part| key((first + part * self.keys / 3) % self.keys));
        client.batch(rows.map(|row| (row.into(), Some(self.value())))).await
    }

    /// The second value replaces the intent of the first.
    async fn put_twice(&self, client: &Client, row: String) -> Result<Version, Error> {
        let mut options = TransactionOptions::default();
        if !pace::is_stress() {
            // The removal of an expired row must cause no conflict.
            options.isolation = Isolation::ReadCommitted;
        }
        let transaction = client.begin_pessimistic(options).await?;
        transaction.put(row.clone(), self.value()).await?;
        transaction.put(row, self.value()).await?;
        transaction.commit().await
    }
}
