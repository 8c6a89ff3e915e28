//! The transactions of `bench transfer` and `bench queue`. An attempt returns false if it has lost a conflict.

use super::keys::Keys;
use super::target::{Answer, BenchTarget, OperationError};
use crate::support::exit::{Exit, Failure};
use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::TransactionScope;
use std::time::UNIX_EPOCH;

const OPENING_BALANCE: i64 = 1_000;
/// Amounts differ, so that two lost updates rarely cancel each other in the total.
const AMOUNT_MAX: i64 = 100;

/// Accounts may be overdrawn, so that every transfer writes.
pub struct Transfer {
    accounts: Vec<Bytes>,
    amount: i64,
}

impl Transfer {
    pub fn choose(keys: &Keys, has_neighbours: bool, random: &mut SmallRng) -> Self {
        let numbers = if has_neighbours {
            let first = keys.choose(random).min(keys.existing() - 2);
            vec![first, first + 1]
        } else {
            keys.choose_different(2, random)
        };
        let accounts = numbers.into_iter().map_to_vec(|it| keys.name(it));
        Self { accounts, amount: random.random_range(1..=AMOUNT_MAX) }
    }

    pub async fn attempt(&self, target: &BenchTarget, value_bytes: usize) -> Answer<bool> {
        let attempt = target.begin_with_keys(self.accounts.clone()).await?;
        let found = attempt.found.iter().map_to_vec(|it| it.value.clone());
        let balances = self.new_balances(&found, value_bytes)?.map(Some);
        let writes = attempt.found.iter().map(|it| it.key.clone()).zip(balances).collect();
        target.commit(attempt, writes).await
    }

    /// The same in a transaction of the Rust client, which commits it.
    pub async fn run(&self, txn: TransactionScope, value_bytes: usize) -> Answer<()> {
        let found = txn.get_many(self.accounts.clone()).await?;
        let found: Vec<_> = found.into_iter().flatten().collect();
        for (key, balance) in self.accounts.iter().zip(self.new_balances(&found, value_bytes)?) {
            txn.put(key.clone(), balance);
        }
        Ok(())
    }

    fn new_balances(&self, found: &[Bytes], value_bytes: usize) -> Answer<[Bytes; 2]> {
        let [from, to] = found else {
            return Err(OperationError::failed(
                "an account is missing; with --no-fill, all accounts must exist already",
            ));
        };
        let add = |value: &Bytes, change: i64| {
            decode_balance(value)
                .and_then(|balance| balance.checked_add(change))
                .map(|balance| encode_balance(balance, value_bytes))
                .ok_or_else(|| OperationError::failed("the value of an account is no balance"))
        };
        Ok([add(from, -self.amount)?, add(to, self.amount)?])
    }
}

/// Fails unless the accounts have the total with which they began.
pub async fn check_total(target: &BenchTarget, keys: &Keys) -> Result<(), Failure> {
    let mut total = 0;
    let add = |value: &[u8]| total += i128::from(decode_balance(value).unwrap_or_default());
    target.scan(keys.name(0), keys.name(keys.existing()), add).await.map_err(|error| {
        Failure::new(Exit::Unavailable, format!("could not check the total: {}", error.message))
    })?;
    let expected = i128::from(keys.existing()) * i128::from(OPENING_BALANCE);
    if total != expected {
        return Err(Failure::not_met(format!(
            "the accounts have a total of {total} instead of {expected}"
        )));
    }
    Ok(())
}

pub fn opening_balance(value_bytes: usize) -> Bytes {
    encode_balance(OPENING_BALANCE, value_bytes)
}

/// A decimal number, padded with spaces.
fn encode_balance(balance: i64, value_bytes: usize) -> Bytes {
    let mut value = balance.to_string().into_bytes();
    value.resize(value.len().max(value_bytes), b' ');
    value.into()
}

fn decode_balance(value: &[u8]) -> Option<i64> {
    str::from_utf8(value.trim_ascii_end()).ok()?.parse().ok()
}

/// A prefix for one run, so that it begins without deleted keys, and deletes no keys of others.
pub fn new_queue_prefix(prefix: &str) -> String {
    let now = rangedb_host::wall_time().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{prefix}{}/", now.as_micros())
}

/// Reads from the start of the queue, as a worker must: a job with an earlier key may commit later.
pub async fn take_first_job(target: &BenchTarget, keys: &Keys) -> Answer<bool> {
    let attempt = target.begin_with_first(keys.name(0), keys.end()).await?;
    let job = attempt.found.first().ok_or_else(|| OperationError::failed("the queue is empty"))?;
    let deletion = (job.key.clone(), None);
    target.commit(attempt, vec![deletion]).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::keys::Distribution;
    use rand::SeedableRng as _;
    use std::collections::BTreeSet;

    #[test]
    fn neighbours_are_consecutive_accounts_that_exist() {
        let (keys, mut random) =
            (Keys::new("", 4, Distribution::Uniform), SmallRng::seed_from_u64(1));
        let chosen: BTreeSet<_> =
            (0..100).map(|_| Transfer::choose(&keys, true, &mut random).accounts).collect();
        assert_eq!(
            chosen,
            BTreeSet::from([0, 1, 2].map(|it| vec![keys.name(it), keys.name(it + 1)]))
        );
    }
}
