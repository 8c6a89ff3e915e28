//! The definitions of secondary indexes, stored under `_/indexes/<name>`. Feature level 2.
//!
//! Invariant: no index overlaps a key space that evicts, because its entries would exceed that disk bound.

use super::meta::{Change, put};
use super::{Eviction, Keyspace, Rejection, State, StoredKey};
use rangedb_jobs::claims::overlaps;
use rangedb_types::key::SYSTEM_PREFIX;
use serde::{Deserialize, Serialize};

/// The indexes, by name.
pub const INDEXES: &str = "_/indexes/";
const INDEXES_MAX: usize = 100;
/// Each one makes a put of the key slower.
const INDEXES_PER_KEY_MAX: usize = 8;
const FIELDS_MAX: usize = 4;
const NAME_BYTES_MAX: usize = 64;
const KEY_LOOKUP: &str = "_key";
/// Of the prefix, and of a field.
const PART_BYTES_MAX: usize = 256;

/// What an administrator has defined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexDefinition {
    pub name: String,
    pub prefix: StoredKey,
    /// Paths as queries write them.
    pub fields: Vec<String>,
}

/// A stored index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// The revision of the metadata at which it was created.
    pub id: u64,
    pub definition: IndexDefinition,
}

impl IndexDefinition {
    /// Why it is not allowed, whatever other indexes there are; `None` if it is.
    fn validation_error(&self) -> Option<String> {
        let Self { name, prefix: StoredKey(prefix), fields } = self;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        let repeated = fields.iter().enumerate().find(|(at, field)| fields[..*at].contains(field));
        Some(if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
            format!(
                "the name of an index has from 1 to {NAME_BYTES_MAX} letters, digits, `_`, `-` and `.`"
            )
        } else if name == KEY_LOOKUP {
            format!("plans use the name `{KEY_LOOKUP}` for lookups of keys; choose another one")
        } else if prefix.starts_with(SYSTEM_PREFIX) {
            "keys that begin with `_/` belong to the system; choose another prefix".to_owned()
        } else if !(1..=FIELDS_MAX).contains(&fields.len()) {
            format!("an index has from 1 to {FIELDS_MAX} fields; this one has {}", fields.len())
        } else if prefix.len() > PART_BYTES_MAX || fields.iter().any(|it| it.len() > PART_BYTES_MAX)
        {
            format!("the prefix and each field of an index have at most {PART_BYTES_MAX} bytes")
        } else {
            format!("the field `{}` is given twice", repeated?.1)
        })
    }
}

fn meta_key(name: &str) -> String {
    format!("{INDEXES}{name}")
}

impl State {
    /// All indexes, ordered by name.
    pub fn indexes(&self) -> impl Iterator<Item = &Index> {
        self.indexes.iter()
    }

    pub(super) fn index_position(&self, name: &str) -> Result<usize, usize> {
        self.indexes.binary_search_by(|it| it.definition.name.as_str().cmp(name))
    }

    /// The same definition again changes nothing.
    pub(super) fn create_index(&self, definition: &IndexDefinition) -> Result<Change, Rejection> {
        if let Some(why) = definition.validation_error() {
            return Err(Rejection::InvalidIndex { why });
        }
        let key = meta_key(&definition.name);
        if let Some(same) = self.indexes().find(|index| index.definition == *definition) {
            return Ok(put(key, same));
        }
        if let Some(why) = self.index_conflict(definition) {
            return Err(Rejection::IndexConflict { why });
        }
        Ok(put(key, &Index { id: self.revision() + 1, definition: definition.clone() }))
    }

    /// Why the present indexes and key spaces allow no such index; `None` if they do.
    fn index_conflict(&self, new: &IndexDefinition) -> Option<String> {
        let mut all: Vec<_> = self.indexes().map(|index| &index.definition).collect();
        all.push(new);
        let others = &all[..self.indexes.len()];
        let on_keys_of = |inner: &IndexDefinition| {
            all.iter().filter(|outer| inner.prefix.0.starts_with(&outer.prefix.0)).count()
        };
        let mut caches = self.keyspaces().filter(|keyspace| keyspace.eviction != Eviction::None);
        Some(if others.iter().any(|other| other.name == new.name) {
            format!(
                "the index `{}` exists with another prefix or other fields; drop it first, or choose another name",
                new.name
            )
        } else if let Some(same) =
            others.iter().find(|other| other.prefix == new.prefix && other.fields == new.fields)
        {
            format!("the index `{}` has the same prefix and fields already", same.name)
        } else if let Some(cache) = caches.find(|cache| overlaps(&new.prefix.0, &cache.prefix.0)) {
            format!(
                "the prefix overlaps the key space `{}`, which evicts keys and can have no index; queries scan it",
                cache.prefix.0.escape_ascii()
            )
        } else if all.iter().any(|inner| on_keys_of(inner) > INDEXES_PER_KEY_MAX) {
            format!("a key can be in at most {INDEXES_PER_KEY_MAX} indexes; drop one first")
        } else if self.indexes.len() >= INDEXES_MAX {
            format!("there are too many indexes; at most {INDEXES_MAX} are allowed")
        } else {
            return None;
        })
    }

    pub(super) fn drop_index(&self, name: &str) -> Result<Change, Rejection> {
        if self.index_position(name).is_ok() {
            Ok((meta_key(name), None))
        } else {
            Err(Rejection::UnknownIndex { name: name.chars().take(NAME_BYTES_MAX).collect() })
        }
    }

    /// Refuses rules that would evict keys of an index.
    pub(super) fn check_beside_indexes(&self, keyspace: &Keyspace) -> Result<(), Rejection> {
        match self.indexes().find(|it| overlaps(&it.definition.prefix.0, &keyspace.prefix.0)) {
            Some(index) if keyspace.eviction != Eviction::None => Err(Rejection::IndexConflict {
                why: format!(
                    "the prefix overlaps the index `{}`, and a key space that evicts can have no index; drop it first",
                    index.definition.name
                ),
            }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Response};

    fn apply(state: &mut State, command: &Command) -> String {
        match state.apply(command).0 {
            Response::Rejected(rejection) => rejection.to_string(),
            _ => "done".to_owned(),
        }
    }

    fn create(state: &mut State, name: &str, prefix: &str, fields: &str) -> String {
        let (name, prefix) = (name.to_owned(), StoredKey(prefix.into()));
        let fields = fields.split_whitespace().map(str::to_owned).collect();
        apply(state, &Command::CreateIndex(IndexDefinition { name, prefix, fields }))
    }

    fn cache(prefix: &str) -> Command {
        let rules = Keyspace::new(StoredKey(prefix.into()));
        Command::SetKeyspace(Keyspace { bytes_max: 1 << 20, eviction: Eviction::Lru, ..rules })
    }

    #[test]
    fn an_index_keeps_its_id_until_it_is_dropped() {
        let mut state = State::default();
        let ids = |state: &State| state.indexes().map(|index| index.id).collect::<Vec<_>>();
        assert_eq!(create(&mut state, "i", "orders/", "a b"), "done");
        let first = ids(&state);
        assert_eq!(create(&mut state, "i", "orders/", "a b"), "done");
        assert_eq!((ids(&state), state.revision()), (first.clone(), 1));
        let drop = Command::DropIndex { name: "i".to_owned() };
        assert_eq!(apply(&mut state, &drop), "done");
        assert!(apply(&mut state, &drop).contains("no index `i`"));
        create(&mut state, "i", "orders/", "a b");
        assert!(ids(&state) > first);
    }

    #[test]
    fn a_definition_that_is_not_allowed_is_refused_with_its_reason() {
        let mut state = State::default();
        create(&mut state, "i", "orders/", "a");
        apply(&mut state, &cache("cache/"));
        for (name, prefix, fields, words) in [
            ("", "p", "a", "from 1 to 64"),
            ("a/b", "p", "a", "letters"),
            ("_key", "p", "a", "choose another"),
            ("j", "_/x", "a", "system"),
            ("j", "p", "", "has 0"),
            ("j", "p", "a b c d e", "has 5"),
            ("j", "p", "a b a", "`a` is given twice"),
            ("j", "p".repeat(257).as_str(), "a", "256 bytes"),
            ("i", "orders/", "b", "drop it first"),
            ("j", "orders/", "a", "`i` has the same"),
            ("j", "", "a", "`cache/`"),
            ("j", "cache/x", "a", "`cache/`"),
        ] {
            let why = create(&mut state, name, prefix, fields);
            assert!(why.contains(words), "{name} {prefix} {fields}: {why}");
        }
        assert!(apply(&mut state, &cache("ord")).contains("the index `i`"));
        assert_eq!(state.indexes().count(), 1);
    }

    #[test]
    fn only_indexes_that_share_a_key_count_for_its_limit() {
        let mut state = State::default();
        for name in (0..INDEXES_PER_KEY_MAX).map(|number| format!("f{number}")) {
            assert_eq!(create(&mut state, &name, "a/1/", &name), "done");
        }
        for prefix in ["a/", "a/1/", "a/1/x"] {
            assert!(create(&mut state, "more", prefix, "x").contains("at most 8"), "{prefix}");
        }
        assert_eq!(create(&mut state, "more", "a/2/", "x"), "done");
    }
}
