//! Combines the responses of a watch into complete versions.
//!
//! Invariants:
//! * Each change is returned once, in the order of versions.
//! * The changes of one version are returned together, after all of them have arrived.

use super::change::Change;
use crate::{Error, Version};
use rangedb_proto::v1::WatchResponse;

/// The next step of a watch.
#[derive(Debug, PartialEq, Eq)]
pub struct Progress {
    /// All changes of one version; may be empty.
    pub changes: Vec<Change>,
    /// With `changes`, everything at or below this version has been returned.
    pub reached: Version,
}

#[derive(Debug)]
pub struct Assembly {
    /// Everything at or below it has been returned. Zero: the watch has not begun.
    position: Version,
    /// The changes of a version that the next response continues. The servers limit the size of a transaction.
    incomplete: Vec<Change>,
}

impl Assembly {
    pub const fn after(position: Version) -> Self {
        Self { position, incomplete: Vec::new() }
    }

    /// The version after which another stream continues this one.
    pub const fn position(&self) -> Version {
        self.position
    }

    /// Handles the end of a stream. The next one begins after `position` and repeats the incomplete version.
    pub fn end_stream(&mut self) {
        self.incomplete.clear();
    }

    /// Adds a response. Returns the versions that are complete now.
    ///
    /// # Errors
    /// `Protocol` for a kind of change that this client does not know.
    pub fn add(&mut self, response: WatchResponse) -> Result<Vec<Progress>, Error> {
        for change in response.changes {
            let change = Change::try_from(change)?;
            if change.version > self.position {
                self.incomplete.push(change);
            }
        }
        let reached = match (response.version, self.incomplete.last()) {
            (0, None) => self.position,
            // Only the last version is incomplete.
            (0, Some(last)) => last.version.prev(),
            (version, _) => Version(version),
        };
        let complete = self.incomplete.partition_point(|change| change.version <= reached);
        let mut steps: Vec<Progress> = Vec::new();
        for change in self.incomplete.drain(..complete) {
            match steps.last_mut() {
                Some(step) if step.reached == change.version => step.changes.push(change),
                _ => steps.push(Progress { reached: change.version, changes: vec![change] }),
            }
        }
        if reached > self.position {
            self.position = reached;
            match steps.last_mut() {
                Some(step) => step.reached = reached,
                None => steps.push(Progress { changes: Vec::new(), reached }),
            }
        }
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::{self, ChangeKind};

    fn response(changes: &[(u64, &'static str)], version: u64) -> WatchResponse {
        let put = |(version, key): &(u64, &'static str)| v1::Change {
            kind: ChangeKind::Put.into(),
            key: (*key).into(),
            version: *version,
            ..v1::Change::default()
        };
        WatchResponse { changes: changes.iter().map(put).collect(), version }
    }

    /// The keys of each version, and the version reached with them.
    fn add(
        assembly: &mut Assembly,
        changes: &[(u64, &'static str)],
        version: u64,
    ) -> Vec<(String, u64)> {
        let steps = assembly.add(response(changes, version)).unwrap();
        let keys = |step: &Progress| {
            step.changes.iter().map(|change| String::from_utf8_lossy(&change.key)).collect()
        };
        steps.iter().map(|step| (keys(step), step.reached.0)).collect()
    }

    fn steps(expected: &[(&str, u64)]) -> Vec<(String, u64)> {
        expected.iter().map(|(keys, reached)| ((*keys).to_owned(), *reached)).collect()
    }

    #[test]
    fn changes_of_one_version_are_returned_together() {
        let mut watch = Assembly::after(Version(4));
        let found = add(&mut watch, &[(5, "a"), (5, "b"), (7, "a"), (8, "c")], 9);
        assert_eq!(found, steps(&[("ab", 5), ("a", 7), ("c", 9)]));
        assert_eq!(add(&mut watch, &[], 12), steps(&[("", 12)]));
        assert_eq!(add(&mut watch, &[], 12), steps(&[]), "no news");
        assert_eq!(watch.position(), Version(12));
    }

    #[test]
    fn a_large_transaction_waits_until_it_is_complete() {
        let mut watch = Assembly::after(Version(4));
        assert_eq!(add(&mut watch, &[(5, "a"), (7, "b")], 0), steps(&[("a", 6)]));
        assert_eq!(add(&mut watch, &[(7, "c")], 0), steps(&[]));
        assert_eq!(add(&mut watch, &[(7, "d"), (8, "e")], 9), steps(&[("bcd", 7), ("e", 9)]));
    }

    #[test]
    fn an_interrupted_transaction_is_neither_torn_nor_doubled() {
        let mut watch = Assembly::after(Version(4));
        add(&mut watch, &[(7, "a"), (7, "b")], 0);
        watch.end_stream();
        assert_eq!(watch.position(), Version(6));
        let found = add(&mut watch, &[(7, "a"), (7, "b"), (7, "c")], 7);
        assert_eq!(found, steps(&[("abc", 7)]));
    }

    #[test]
    fn repeated_changes_are_dropped() {
        let mut watch = Assembly::after(Version(4));
        add(&mut watch, &[(5, "a"), (6, "b")], 6);
        watch.end_stream();
        assert_eq!(add(&mut watch, &[(5, "a"), (6, "b"), (7, "c")], 8), steps(&[("c", 8)]));
    }

    #[test]
    fn a_watch_from_now_on_has_a_position_after_its_first_response() {
        let mut watch = Assembly::after(Version::ZERO);
        assert_eq!(add(&mut watch, &[], 5), steps(&[("", 5)]));
        let mut watch = Assembly::after(Version::ZERO);
        assert_eq!(add(&mut watch, &[(7, "a")], 0), steps(&[("", 6)]));
        assert_eq!(
            watch.position(),
            Version(6),
            "the changes of version 7 are not lost at a break"
        );
    }
}
