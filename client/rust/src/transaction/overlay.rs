//! Merges the writes of a transaction into the results of its range reads.

use crate::Version;
use crate::range::{Entry, RangeQuery};
use bytes::Bytes;
use rangedb_types::planted;

/// Whether the commit of a serializable transaction checks a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Read {
    Checked,
    WithoutConflict,
}

impl Read {
    pub fn is_checked(self) -> bool {
        self == Self::Checked || planted!("every-read-conflicts")
    }
}

/// The writes of a transaction in a span of keys, in key order; `None` is a delete.
pub(crate) type OwnWrites = Vec<(Bytes, Option<Bytes>)>;

/// Increases the limit of a query: each own write can hide one entry.
pub(crate) fn widen_limit(query: RangeQuery, limit: usize, own: &OwnWrites) -> RangeQuery {
    let asked = if limit == usize::MAX { 0 } else { limit + own.len() };
    query.limit(u32::try_from(asked).unwrap_or(0))
}

/// Applies the transaction's own writes to the entries that were read.
pub(crate) fn overlay(
    mut entries: Vec<Entry>,
    own: OwnWrites,
    limit: usize,
    reverse: bool,
) -> Vec<Entry> {
    entries.retain(|entry| own.binary_search_by(|(key, _)| key.cmp(&entry.key)).is_err());
    for (key, value) in own {
        if let Some(value) = value {
            entries.push(Entry { key, value, version: Version::ZERO, expires_in: None });
        }
    }
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    if reverse {
        entries.reverse();
    }
    entries.truncate(limit);
    // The read was wider than the limit, by the number of own writes.
    entries.shrink_to(limit);
    entries
}

/// The span that a range read depends on. If a read without a delimiter reached its limit, the span ends at the last
/// entry.
pub(crate) fn read_span(
    all: &RangeQuery,
    entries: &[Entry],
    limit: usize,
    reverse: bool,
) -> (Bytes, Bytes) {
    let (start, end) = all.bounds();
    match entries.last().filter(|_| entries.len() >= limit && !all.is_delimited()) {
        Some(last) if reverse => (last.key.clone(), end),
        Some(last) => (start, [&last.key[..], &[0]].concat().into()),
        None => (start, end),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, value: &str) -> Entry {
        Entry {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            version: Version(7),
            expires_in: None,
        }
    }

    fn keys(entries: &[Entry]) -> Vec<String> {
        entries.iter().map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect()
    }

    #[test]
    fn own_writes_replace_the_entries_read() {
        let found = vec![entry("a", "1"), entry("b", "2"), entry("d", "4")];
        let own: OwnWrites = vec![
            ("b".into(), None),
            ("c".into(), Some("3".into())),
            ("d".into(), Some("5".into())),
        ];
        let all = overlay(found.clone(), own.clone(), usize::MAX, false);
        assert_eq!(keys(&all), ["a", "c", "d"]);
        assert_eq!((&all[2].value[..], all[2].version), (&b"5"[..], Version::ZERO));
        assert_eq!(keys(&overlay(found, own, 2, true)), ["d", "c"]);
    }

    #[test]
    fn a_read_with_a_limit_depends_on_nothing_beyond_its_last_entry() {
        let all = RangeQuery::between("a", "z");
        let found = [entry("b", ""), entry("c", "")];
        let span = |limit, reverse| read_span(&all, &found, limit, reverse);
        assert_eq!(span(2, false), ("a".into(), Bytes::from_static(b"c\0")));
        assert_eq!(span(2, true), ("c".into(), "z".into()));
        assert_eq!(span(3, false), ("a".into(), "z".into()), "there was nothing more");
    }
}
