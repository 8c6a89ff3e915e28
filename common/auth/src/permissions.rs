//! What an identity may do with which keys.

use crate::{Action, Grant};
use rangedb_types::Span;

/// The end of a span of keys, exclusive. A separate variant for "all following keys" cannot be confused with a key, as
/// an empty end could.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End<'a> {
    Before(&'a [u8]),
    Unbounded,
}

impl<'a> End<'a> {
    /// The end as wire messages and `rangedb_types::Span` have it: empty if there is none.
    pub const fn from_wire(end: &'a [u8]) -> Self {
        if end.is_empty() { Self::Unbounded } else { Self::Before(end) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Allowed {
    start: Vec<u8>,
    /// `None`: all following keys.
    end: Option<Vec<u8>>,
}

impl Allowed {
    fn reaches(&self, end: End<'_>) -> bool {
        match (&self.end, end) {
            (None, _) => true,
            (Some(_), End::Unbounded) => false,
            (Some(own), End::Before(end)) => end <= own.as_slice(),
        }
    }
}

/// All permissions of an identity. For each action: disjoint spans in key order, which do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions([Vec<Allowed>; Action::ALL.len()]);

impl Permissions {
    /// The permissions that these grants give together.
    pub fn new<'a>(grants: impl IntoIterator<Item = &'a Grant>) -> Self {
        Self::of_spans(grants.into_iter().flat_map(|grant| {
            let included = Action::ALL.into_iter().filter(|action| *action <= grant.action);
            included.map(|action| (action, Span::of_prefix(&grant.prefix)))
        }))
    }

    /// Permits exactly these actions, each on its span.
    pub(crate) fn of_spans(spans: impl IntoIterator<Item = (Action, Span)>) -> Self {
        let mut permissions = Self::default();
        for (action, Span { start, end }) in spans {
            let end = Some(end).filter(|end| !end.is_empty());
            permissions.0[action as usize].push(Allowed { start, end });
        }
        for spans in &mut permissions.0 {
            spans.sort_by(|one, other| one.start.cmp(&other.start));
            let mut merged: Vec<Allowed> = Vec::with_capacity(spans.len());
            for span in spans.drain(..) {
                match merged.last_mut() {
                    Some(last) if last.end.as_ref().is_none_or(|end| span.start <= *end) => {
                        last.end = match (last.end.take(), span.end) {
                            (Some(one), Some(other)) => Some(one.max(other)),
                            _ => None,
                        };
                    }
                    _ => merged.push(span),
                }
            }
            *spans = merged;
        }
        permissions
    }

    fn around(&self, action: Action, key: &[u8]) -> Option<&Allowed> {
        let spans = &self.0[action as usize];
        let after = spans.partition_point(|span| span.start.as_slice() <= key);
        spans.get(after.checked_sub(1)?)
    }

    pub fn allows_key(&self, action: Action, key: &[u8]) -> bool {
        let is_before = |end: &Vec<u8>| key < end.as_slice();
        self.around(action, key).is_some_and(|span| span.end.as_ref().is_none_or(is_before))
    }

    /// True if the action is allowed for every key from `start` to `end`.
    pub fn allows_span(&self, action: Action, start: &[u8], end: End<'_>) -> bool {
        // If `start` is beyond the end of the permission, so is `end`, or the span has no key.
        self.around(action, start).is_some_and(|span| span.reaches(end))
    }

    /// The first key from `start` on for which the action is not allowed. `None` if there is none before `end`.
    pub fn first_denied<'a>(
        &'a self,
        action: Action,
        start: &'a [u8],
        end: End<'_>,
    ) -> Option<&'a [u8]> {
        if self.allows_span(action, start, end) {
            return None;
        }
        let end_of_allowed = self.around(action, start).and_then(|span| span.end.as_deref());
        Some(end_of_allowed.map_or(start, |key| key.max(start)))
    }

    /// True if the action is allowed for at least one key from `start` to before `end`.
    pub fn allows_some(&self, action: Action, start: &[u8], end: &[u8]) -> bool {
        let begins_inside = |span: &Allowed| (start..end).contains(&span.start.as_slice());
        self.allows_key(action, start) || self.0[action as usize].iter().any(begins_inside)
    }

    /// True if the action is allowed for all keys.
    pub fn allows_all(&self, action: Action) -> bool {
        self.allows_span(action, b"", End::Unbounded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn permissions(grants: &[(&str, &[u8])]) -> Permissions {
        let grants: Vec<_> = grants
            .iter()
            .map(|(action, prefix)| Grant {
                action: action.parse().unwrap(),
                prefix: prefix.to_vec(),
            })
            .collect();
        Permissions::new(&grants)
    }

    #[test]
    fn open_ends_and_edges_are_not_permitted() {
        let own = permissions(&[("write", b"a/"), ("read", b"\xff\xff")]);
        let span = |action, start: &[u8], end| own.allows_span(action, start, end);
        assert!(span(Action::Read, b"a/", End::Before(b"a0")));
        assert!(!span(Action::Read, b"a/", End::Unbounded));
        assert!(!span(Action::Read, b"a/", End::Before(b"a0\0")));
        assert!(!span(Action::Write, b"a", End::Before(b"a0")));
        assert!(!span(Action::Admin, b"a/", End::Before(b"a/x")));
        assert!(span(Action::Read, b"\xff\xff", End::Unbounded));
        assert!(!own.allows_key(Action::Write, b"\xff\xff\x01"));
        assert!(
            own.allows_some(Action::Write, b"a", b"b")
                && own.allows_some(Action::Write, b"a/x", b"a/y")
        );
        assert!(
            !own.allows_some(Action::Write, b"", b"a/")
                && !own.allows_some(Action::Write, b"a0", b"z")
        );
        assert!(!own.allows_all(Action::Read) && !own.allows_key(Action::Read, b""));
        assert!(permissions(&[("admin", b"")]).allows_all(Action::Write));
    }

    #[test]
    fn adjacent_prefixes_permit_a_span_over_both() {
        let both = permissions(&[("read", b"a"), ("read", b"b"), ("read", b"ab")]);
        assert!(both.allows_span(Action::Read, b"a", End::Before(b"c")));
        assert!(!both.allows_span(Action::Read, b"a", End::Before(b"c\0")));
        let apart = permissions(&[("read", b"a"), ("read", b"c")]);
        assert!(!apart.allows_span(Action::Read, b"a", End::Before(b"d")));
    }

    proptest! {
        /// A span is permitted exactly if all of its keys are. Short keys of four letters stand for all; the last letter
        /// is in no prefix.
        #[test]
        fn a_span_is_permitted_if_all_its_keys_are(
            prefixes in prop::collection::vec(prop::collection::vec(0_u8..3, 0..3), 0..4),
            start in prop::collection::vec(0_u8..3, 0..4),
            end in prop::collection::vec(0_u8..3, 1..4),
        ) {
            let grants: Vec<_> =
                prefixes.into_iter().map(|prefix| Grant { action: Action::Read, prefix }).collect();
            let permissions = Permissions::new(&grants);
            let mut keys = vec![Vec::new()];
            for length in 0..4 {
                let longer: Vec<Vec<u8>> = keys
                    .iter()
                    .filter(|key| key.len() == length)
                    .flat_map(|key| (0..4).map(move |next| [key.as_slice(), &[next]].concat()))
                    .collect();
                keys.extend(longer);
            }
            let inside: Vec<_> = keys.iter().filter(|key| start <= **key && **key < end).collect();
            let expected = inside.iter().all(|key| grants.iter().any(|it| key.starts_with(&it.prefix)));
            let allowed = permissions.allows_span(Action::Read, &start, End::Before(&end));
            // An empty span may be refused: the services refuse it as well.
            prop_assert!(allowed == expected || start >= end, "{inside:?}");
            let denied = permissions.first_denied(Action::Read, &start, End::Before(&end));
            prop_assert_eq!(denied.is_none(), allowed);
            if let Some(denied) = denied.filter(|_| start < end) {
                let first = inside.iter().filter(|key| !permissions.allows_key(Action::Read, key)).min();
                prop_assert_eq!(Some(denied), first.map(|key| key.as_slice()));
            }
            for key in keys {
                let expected = grants.iter().any(|it| key.starts_with(&it.prefix));
                prop_assert_eq!(permissions.allows_key(Action::Read, &key), expected);
            }
        }
    }
}
