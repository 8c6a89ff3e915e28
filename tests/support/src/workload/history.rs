//! The history of writes of each key, with their outcomes.

use parking_lot::Mutex;
use rangedb_client::Version;
use std::time::Instant;

/// One write of one key.
#[derive(Clone, Copy, Debug)]
pub struct WriteStep {
    pub deletes: bool,
    pub begun: Instant,
    pub outcome: Outcome,
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// In progress, or not resolved yet.
    Pending,
    /// It was applied, and was acknowledged (or found by CommitStatus) at this moment.
    Applied { version: Version, at: Instant },
    /// It was not applied, and will not be.
    NotApplied,
}

/// The histories of all keys. Steps are numbered from 1; 0 means "never written".
pub struct Keys {
    keys: Vec<Mutex<Vec<WriteStep>>>,
}

impl Keys {
    pub fn new(count: usize) -> Self {
        Self { keys: (0..count).map(|_| Mutex::default()).collect() }
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// The common prefix of all keys.
    pub const PREFIX: &str = "workload/";

    /// The name of a key in the database. The names are distributed, so that ranges can split between them.
    pub fn name(index: usize) -> String {
        format!("{}{:02x}/key-{index:05}", Self::PREFIX, (index * 37) % 256)
    }

    /// The value that a step writes. It contains key and step, so every value is unique.
    pub fn value(index: usize, step: usize, bytes: usize) -> String {
        let value = format!("{index}:{step}:");
        format!("{value:.<bytes$}")
    }

    /// The step that wrote this value.
    pub fn step_of(index: usize, value: &[u8]) -> Option<usize> {
        let mut parts = std::str::from_utf8(value).ok()?.split(':');
        let key: usize = parts.next()?.parse().ok()?;
        (key == index).then(|| parts.next()?.parse().ok())?
    }

    /// Adds a step; returns its number.
    pub fn begin(&self, index: usize, deletes: bool) -> usize {
        let mut steps = self.keys[index].lock();
        steps.push(WriteStep { deletes, begun: Instant::now(), outcome: Outcome::Pending });
        steps.len()
    }

    pub fn set_outcome(&self, index: usize, step: usize, outcome: Outcome) {
        self.keys[index].lock()[step - 1].outcome = outcome;
    }

    pub fn history(&self, index: usize) -> Vec<WriteStep> {
        self.keys[index].lock().clone()
    }

    /// The last step known to be applied; 0 if there is none.
    pub fn last_applied(&self, index: usize) -> usize {
        let steps = self.keys[index].lock();
        let done = |step: &WriteStep| matches!(step.outcome, Outcome::Applied { .. });
        steps.iter().rposition(done).map_or(0, |at| at + 1)
    }
}

/// Checks the result of a read against the key's history: it must be the state after step `low`, or after a later
/// step begun before the read ended.
pub fn check_read(
    index: usize,
    history: &[WriteStep],
    low: usize,
    found: Option<(&[u8], Version)>,
) -> Result<(), String> {
    let name = Keys::name(index);
    let possible = |step: usize| step >= low && history[step - 1].outcome != Outcome::NotApplied;
    let Some((value, version)) = found else {
        let absent = (low == 0 || history[low - 1].deletes)
            || (low + 1..=history.len()).any(|step| possible(step) && history[step - 1].deletes);
        return if absent {
            Ok(())
        } else {
            Err(format!("{name}: not found, but step {low} was acknowledged"))
        };
    };
    let Some(step) = Keys::step_of(index, value).filter(|step| (1..=history.len()).contains(step))
    else {
        return Err(format!("{name}: a value that was never written: {value:?}"));
    };
    if history[step - 1].deletes || !possible(step) {
        return Err(format!(
            "{name}: the value of step {step} ({:?}), but step {low} was acknowledged before",
            history[step - 1]
        ));
    }
    match history[step - 1].outcome {
        Outcome::Applied { version: acknowledged, .. } if acknowledged != version => Err(format!(
            "{name}: step {step} was acknowledged as {acknowledged} and is read as {version}"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(deletes: bool, outcome: Outcome) -> WriteStep {
        WriteStep { deletes, begun: Instant::now(), outcome }
    }

    fn done(version: u64) -> Outcome {
        Outcome::Applied { version: Version(version), at: Instant::now() }
    }

    fn check(history: &[WriteStep], low: usize, found: Option<(usize, u64)>) -> bool {
        let value = found.map(|(step, version)| (Keys::value(7, step, 20), Version(version)));
        let found = value.as_ref().map(|(value, version)| (value.as_bytes(), *version));
        check_read(7, history, low, found).is_ok()
    }

    #[test]
    fn lost_resurrected_and_unwritten_values_are_found() {
        let history = [step(false, done(10)), step(true, done(20)), step(false, Outcome::Pending)];
        assert!(check(&history, 2, None));
        assert!(check(&history, 2, Some((3, 30))), "the open step may have taken effect");
        assert!(!check(&history, 2, Some((1, 10))), "a deleted value is visible again");
        assert!(!check(&history[..1], 1, None), "an acknowledged value is lost");
        assert!(!check(&history[..1], 1, Some((1, 11))), "another version");
        assert!(!check(&history, 2, Some((4, 40))), "a value that was never written");
        let refused = [step(false, done(10)), step(false, Outcome::NotApplied)];
        assert!(!check(&refused, 1, Some((2, 20))), "a refused write is visible");
        assert!(check_read(7, &history, 2, Some((b"noise", Version(1)))).is_err());
        assert!(check(&[], 0, None));
    }
}
