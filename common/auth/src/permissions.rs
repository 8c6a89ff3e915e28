//! What an identity may do with which keys.

use crate::{Action, Grant};
use rangedb_types::{Span, SpanSet};

/// All permissions of an identity: the allowed keys for each action.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions([SpanSet; Action::ALL.len()]);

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
        for (action, span) in spans {
            permissions.0[action as usize].insert(&span);
        }
        permissions
    }

    /// The keys for which the action is allowed.
    pub fn spans(&self, action: Action) -> impl Iterator<Item = Span> {
        self.0[action as usize].iter()
    }

    pub fn allows_key(&self, action: Action, key: &[u8]) -> bool {
        self.0[action as usize].contains(key)
    }

    /// The first key from `start` on for which the action is not allowed. `None` if there is none before `end`.
    pub fn first_denied<'a>(
        &'a self,
        action: Action,
        start: &'a [u8],
        end: &[u8],
    ) -> Option<&'a [u8]> {
        self.0[action as usize].first_missing(start, end)
    }

    /// True if the action is allowed for at least one key from `start` to before `end`.
    pub fn allows_some(&self, action: Action, start: &[u8], end: &[u8]) -> bool {
        self.allows_key(action, start) || self.0[action as usize].overlaps(&Span { start, end })
    }

    /// True if the action is allowed for all keys.
    pub fn allows_all(&self, action: Action) -> bool {
        self.first_denied(action, b"", b"").is_none()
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
        let span =
            |action, start: &[u8], end: &[u8]| own.first_denied(action, start, end).is_none();
        assert!(span(Action::Read, b"a/", b"a0"));
        assert!(!span(Action::Read, b"a/", b""));
        assert!(!span(Action::Read, b"a/", b"a0\0"));
        assert!(!span(Action::Write, b"a", b"a0"));
        assert!(!span(Action::Admin, b"a/", b"a/x"));
        assert!(span(Action::Read, b"\xff\xff", b""));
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
        assert!(both.first_denied(Action::Read, b"a", b"c").is_none());
        assert!(both.first_denied(Action::Read, b"a", b"c\0").is_some());
        let apart = permissions(&[("read", b"a"), ("read", b"c")]);
        assert!(apart.first_denied(Action::Read, b"a", b"d").is_some());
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
            let denied = permissions.first_denied(Action::Read, &start, &end);
            // An empty span may be refused: the services refuse it as well.
            prop_assert!(denied.is_none() == expected || start >= end, "{inside:?}");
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
