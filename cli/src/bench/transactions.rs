//! The transactions of `bench transfer` and `bench queue`. An attempt returns false if it has lost a conflict.

use super::keys::Keys;
use super::target::{Answer, BenchTarget, OperationError};
use crate::support::exit::{Exit, Failure};
use bytes::Bytes;
use rand::Rng as _;
use rand::rngs::SmallRng;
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
    pub fn choose(keys: &Keys, random: &mut SmallRng) -> Self {
        let accounts =
            keys.choose_different(2, random).into_iter().map(|it| keys.name(it)).collect();
        Self { accounts, amount: random.random_range(1..=AMOUNT_MAX) }
    }

    pub async fn attempt(&self, target: &BenchTarget, value_bytes: usize) -> Answer<bool> {
        let attempt = target.begin_with_keys(self.accounts.clone()).await?;
        let [from, to] = &attempt.found[..] else {
            return Err(OperationError::failed(
                "an account is missing; with --no-fill, all accounts must exist already",
            ));
        };
        let mut writes = Vec::new();
        for (account, change) in [(from, -self.amount), (to, self.amount)] {
            let balance = decode_balance(&account.value)
                .and_then(|balance| balance.checked_add(change))
                .ok_or_else(|| OperationError::failed("the value of an account is no balance"))?;
            writes.push((account.key.clone(), Some(encode_balance(balance, value_bytes))));
        }
        target.commit(attempt, writes).await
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
