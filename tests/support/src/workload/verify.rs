//! Compares the final state of the database with the recorded outcomes.

use super::Shared;
use super::history::{Keys, Outcome, check_read};
use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_client::{Client, RangeQuery, Version};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The gets of the final check that run together.
const GETS_AT_A_TIME: usize = 32;

/// Maximum number of violations printed; there may be thousands.
const PRINTED_MAX: usize = 10;

/// A workload that has stopped.
pub struct FinishedWorkload {
    shared: Arc<Shared>,
}

/// The numbers of writes compared.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    pub acknowledged: usize,
    /// Of the acknowledged writes, those acknowledged by the call itself, not by CommitStatus after an error.
    pub answered: usize,
    pub refused: usize,
    pub keys: usize,
}

impl FinishedWorkload {
    pub(super) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Reads all keys and checks: no acknowledged write is lost, no deleted key exists, every value was written,
    /// versions grow with every step of a key, and a write that began after another one was acknowledged has the
    /// higher version.
    pub async fn verify(&self, client: &Client) -> Result<Summary> {
        let violations = self.violations(client).await?;
        let printed: Vec<_> = violations.iter().take(PRINTED_MAX).cloned().collect();
        ensure!(violations.is_empty(), "{} violations:\n{}", violations.len(), printed.join("\n"));
        let (answered, keys) = (self.shared.acknowledged.count(), self.shared.keys.len());
        let mut summary = Summary { acknowledged: 0, answered, refused: 0, keys };
        for index in 0..self.shared.keys.len() {
            for step in self.shared.keys.history(index) {
                match step.outcome {
                    Outcome::Applied { .. } => summary.acknowledged += 1,
                    _ => summary.refused += 1,
                }
            }
        }
        ensure!(summary.acknowledged > 0, "no write was acknowledged");
        Ok(summary)
    }

    /// Returns all violations.
    pub async fn violations(&self, client: &Client) -> Result<Vec<String>> {
        let mut violations = self.order_violations();
        let query = RangeQuery::prefix(Keys::PREFIX);
        let entries: Vec<_> = client.range(query).await?.try_collect().await?;
        let mut found: BTreeMap<Vec<u8>, _> =
            entries.into_iter().map(|entry| (entry.key.to_vec(), entry)).collect();
        let mut gets = Vec::new();
        for first in (0..self.shared.keys.len()).step_by(GETS_AT_A_TIME) {
            let indexes = first..self.shared.keys.len().min(first + GETS_AT_A_TIME);
            gets.extend(try_join_all(indexes.map(|index| client.get(Keys::name(index)))).await?);
        }
        for (index, got) in gets.into_iter().enumerate() {
            let scanned = found.remove(Keys::name(index).as_bytes());
            let history = self.shared.keys.history(index);
            let low = self.shared.keys.last_applied(index);
            let got = got.as_ref().map(|got| (&got.value[..], got.version));
            let scanned = scanned.as_ref().map(|entry| (&entry.value[..], entry.version));
            violations.extend(check_read(index, &history, low, got).err());
            violations.extend(check_read(index, &history, low, scanned).err());
        }
        violations.extend(found.keys().map(|key| format!("a key that was never written: {key:?}")));
        Ok(violations)
    }

    /// Checks that versions follow the order of real time.
    fn order_violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let mut begun: Vec<(Instant, usize, Version)> = Vec::new();
        let mut ended: Vec<(Instant, Version)> = Vec::new();
        for index in 0..self.shared.keys.len() {
            let mut last = Version::ZERO;
            for step in self.shared.keys.history(index) {
                let Outcome::Applied { version, at } = step.outcome else { continue };
                if version <= last {
                    violations.push(format!("{}: {version} after {last}", Keys::name(index)));
                }
                last = version;
                begun.push((step.begun, index, version));
                ended.push((at, version));
            }
        }
        begun.sort();
        ended.sort();
        let mut ended = ended.into_iter().peekable();
        let mut newest = Version::ZERO;
        for (moment, index, version) in begun {
            while let Some((_, known)) = ended.next_if(|(at, _)| *at < moment) {
                newest = newest.max(known);
            }
            if version <= newest {
                violations.push(format!(
                    "{}: begun after {newest} was acknowledged, and is {version}",
                    Keys::name(index)
                ));
            }
        }
        violations
    }
}
