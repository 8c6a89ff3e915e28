//! Key spaces: the rules for all keys with a prefix, stored under `_/keyspaces/<prefix>`.
//!
//! Invariant: no key belongs to two key spaces.

use super::meta::{Change, put};
use super::{KEYSPACES, KeyspaceHistory, Rejection, State, StoredKey};
use rangedb_jobs::claims::overlaps;
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::limits::{KEY_BYTES_MAX, TTL_MS_MAX};
use rangedb_types::{Span, Tier};
use serde::{Deserialize, Serialize};

/// Maximum number of key spaces.
pub const KEYSPACES_MAX: usize = 1_000;
/// The smallest byte limit of a key space.
const BYTES_MAX_MIN: u64 = 1 << 20;
const TTL_MS_MIN: u64 = 1_000;

/// What happens when a key space reaches its byte limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Eviction {
    /// New data is refused.
    #[default]
    None,
    /// The keys that were not used for the longest time are removed.
    Lru,
    /// The keys that expire first are removed.
    Ttl,
}

/// The rules for all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyspace {
    pub prefix: StoredKey,
    /// Maximum size of the keys and their present values; 0 without a limit.
    pub bytes_max: u64,
    pub eviction: Eviction,
    /// The time to live of puts without one; 0 if they do not expire.
    pub ttl_default_ms: u64,
    /// The tier to which its ranges are pinned. Feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    /// `None`: versions are kept for the cluster's retention. Feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<KeyspaceHistory>,
}

impl Keyspace {
    /// A key space without any rule.
    pub const fn new(prefix: StoredKey) -> Self {
        Self {
            prefix,
            bytes_max: 0,
            eviction: Eviction::None,
            ttl_default_ms: 0,
            tier: None,
            history: None,
        }
    }

    /// True if it is pinned to a tier, and has no other rule.
    pub const fn has_only_tier(&self) -> bool {
        self.tier.is_some()
            && self.bytes_max == 0
            && self.ttl_default_ms == 0
            && self.history.is_none()
    }
}

/// The key of the metadata. Escaped, because a prefix may have any bytes.
pub(super) fn meta_key(prefix: &[u8]) -> String {
    format!("{KEYSPACES}{}", prefix.escape_ascii())
}

impl State {
    /// All key spaces, ordered by prefix.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        self.keyspaces.iter()
    }

    /// The key space with this prefix.
    pub fn keyspace(&self, prefix: &[u8]) -> Option<&Keyspace> {
        self.keyspaces.get(self.keyspace_position(prefix).ok()?)
    }

    pub(super) fn keyspace_position(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.keyspaces.binary_search_by(|it| it.prefix.0.as_slice().cmp(prefix))
    }

    /// The keys at which ranges must begin, because a range has one retention and one tier: the bounds of key spaces
    /// with a byte limit, a tier or a history, and of stores of the etcd API. In order, each once.
    pub fn keyspace_bounds(&self) -> Vec<Vec<u8>> {
        let mut bounds: Vec<Vec<u8>> = Vec::new();
        let mut add = |prefix: &StoredKey| {
            let Span { start, end } = Span::of_prefix(&prefix.0);
            bounds.extend([start, end]);
        };
        for keyspace in &self.keyspaces {
            if keyspace.bytes_max > 0 || keyspace.tier.is_some() || keyspace.history.is_some() {
                add(&keyspace.prefix);
            }
        }
        for store in &self.etcd_stores() {
            add(&store.prefix);
        }
        bounds.retain(|bound| !bound.is_empty());
        bounds.sort_unstable();
        bounds.dedup();
        bounds
    }

    /// The key space that contains the whole span.
    pub fn keyspace_of(&self, span: &Span) -> Option<&Keyspace> {
        let after = self.keyspaces.partition_point(|it| it.prefix.0 <= span.start);
        let keyspace = self.keyspaces[..after].last()?;
        Span::of_prefix(&keyspace.prefix.0).covers(span).then_some(keyspace)
    }

    /// The tier of the key space that contains the whole span, if that is pinned to one.
    pub fn pinned_tier(&self, span: &Span) -> Option<Tier> {
        self.keyspace_of(span)?.tier
    }

    pub(super) fn set_keyspace(&self, rules: &Keyspace) -> Result<Change, Rejection> {
        self.check_keyspace(rules)?;
        self.check_replicated_eviction(&rules.prefix.0, rules.eviction)?;
        let tier = self.keyspace(&rules.prefix.0).and_then(|known| known.tier);
        let history = self.history_to_store(rules);
        Ok(put(meta_key(&rules.prefix.0), &Keyspace { tier, history, ..rules.clone() }))
    }

    pub(super) fn set_keyspace_tier(
        &self,
        prefix: &StoredKey,
        tier: Option<Tier>,
    ) -> Result<Change, Rejection> {
        if self.levels.active < rangedb_types::FeatureLevel::SECOND {
            let why = "tiers need feature level 2; run `rangedb-cli admin upgrade finalise` first";
            return Err(Rejection::InvalidKeyspace { why: why.to_owned() });
        }
        let rules = match (self.keyspace(&prefix.0), tier) {
            (Some(known), None) if known.has_only_tier() => return Ok((meta_key(&prefix.0), None)),
            (Some(known), _) => known.clone(),
            (None, Some(_)) => Keyspace::new(prefix.clone()),
            // The call may be a repetition.
            (None, None) => return Ok((meta_key(&prefix.0), None)),
        };
        self.check_keyspace(&rules)?;
        Ok(put(meta_key(&prefix.0), &Keyspace { tier, ..rules }))
    }

    pub(super) fn check_keyspace(&self, keyspace: &Keyspace) -> Result<(), Rejection> {
        if let Some(why) = validation_error(keyspace) {
            return Err(Rejection::InvalidKeyspace { why });
        }
        self.check_history(keyspace)?;
        self.check_beside_etcd_stores(keyspace)?;
        self.check_beside_indexes(keyspace)?;
        let prefix = &keyspace.prefix.0;
        let collides =
            |other: &&Keyspace| other.prefix.0 != *prefix && overlaps(&other.prefix.0, prefix);
        if let Some(other) = self.keyspaces.iter().find(collides) {
            return Err(Rejection::KeyspacesOverlap {
                prefix: prefix.escape_ascii().to_string(),
                other: other.prefix.0.escape_ascii().to_string(),
            });
        }
        if self.keyspace(prefix).is_none() && self.keyspaces.len() >= KEYSPACES_MAX {
            return Err(Rejection::TooManyKeyspaces);
        }
        Ok(())
    }
}

/// Why the rules are not allowed, whatever other key spaces there are; `None` if they are.
fn validation_error(keyspace: &Keyspace) -> Option<String> {
    let Keyspace { prefix: StoredKey(prefix), bytes_max, eviction, ttl_default_ms, .. } = keyspace;
    if prefix.is_empty() || prefix.len() > KEY_BYTES_MAX {
        return Some(format!(
            "the prefix of a key space has from 1 to {KEY_BYTES_MAX} bytes; this one has {}",
            prefix.len()
        ));
    }
    let why = if prefix.starts_with(SYSTEM_PREFIX) || SYSTEM_PREFIX.starts_with(prefix) {
        "keys that begin with `_/` belong to the system; choose a prefix that excludes them"
    } else if *bytes_max != 0 && *bytes_max < BYTES_MAX_MIN {
        "the byte limit of a key space is at least 1 MiB, or 0 for no limit"
    } else if *bytes_max == 0 && *eviction != Eviction::None {
        "eviction needs a byte limit; set one (`--bytes-max 1GiB`), or evict nothing"
    } else if *ttl_default_ms != 0 && !(TTL_MS_MIN..=TTL_MS_MAX).contains(ttl_default_ms) {
        "the default time to live is from 1 second to ten years, or 0 for none"
    } else {
        return None;
    };
    Some(why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, MetaEntry, Response};

    const MIB: u64 = 1 << 20;

    fn cache(prefix: &[u8]) -> Keyspace {
        Keyspace {
            prefix: StoredKey(prefix.to_vec()),
            bytes_max: MIB,
            eviction: Eviction::Lru,
            ttl_default_ms: 0,
            tier: None,
            history: None,
        }
    }

    fn set(state: &mut State, keyspace: Keyspace) -> Result<(), String> {
        match state.apply(&Command::SetKeyspace(keyspace)).0 {
            Response::Done { .. } => Ok(()),
            Response::Rejected(rejection) => Err(rejection.to_string()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_rules_are_refused_with_advice() {
        let mut state = State::default();
        let with_ttl = |ttl_default_ms| Keyspace { ttl_default_ms, ..cache(b"c/") };
        for (keyspace, words) in [
            (cache(b""), "1 to"),
            (cache(&[b'a'; KEY_BYTES_MAX + 1]), "1 to"),
            (cache(b"_"), "system"),
            (cache(b"_/cache/"), "system"),
            (Keyspace { bytes_max: MIB - 1, ..cache(b"c/") }, "at least 1 MiB"),
            (Keyspace { bytes_max: 0, ..cache(b"c/") }, "--bytes-max"),
            (with_ttl(999), "1 second"),
            (with_ttl(TTL_MS_MAX + 1), "ten years"),
        ] {
            let why = set(&mut state, keyspace.clone()).expect_err("refused");
            assert!(why.contains(words), "{keyspace:?}: {why}");
        }
        assert_eq!((state.keyspaces().count(), state.revision()), (0, 0));
        for keyspace in [with_ttl(1_000), with_ttl(TTL_MS_MAX), cache(b"_c"), cache(b"\xff")] {
            assert_eq!(set(&mut state, keyspace), Ok(()));
        }
        let unlimited = Keyspace { bytes_max: 0, eviction: Eviction::None, ..with_ttl(5_000) };
        assert_eq!(set(&mut state, unlimited.clone()), Ok(()));
        assert_eq!(state.keyspace(b"c/"), Some(&unlimited), "the rules are replaced");
    }

    #[test]
    fn an_overlapping_key_space_is_refused_and_the_other_one_named() {
        let mut state = State::default();
        set(&mut state, cache(b"a/b/")).unwrap();
        for prefix in ["a", "a/", "a/b/c"] {
            let why = set(&mut state, cache(prefix.as_bytes())).expect_err("refused");
            assert!(why.contains("`a/b/`"), "{why}");
        }
        for prefix in ["a/c/", "a/b0", "b"] {
            assert_eq!(set(&mut state, cache(prefix.as_bytes())), Ok(()));
        }
        let remove = Command::RemoveKeyspace { prefix: StoredKey(b"a/b/".to_vec()) };
        assert!(matches!(state.apply(&remove).0, Response::Done { .. }));
        let unknown = Rejection::UnknownKeyspace { prefix: "a/b/".to_owned() };
        assert_eq!(state.apply(&remove).0, Response::Rejected(unknown));
        assert_eq!(set(&mut state, cache(b"a/b/c")), Ok(()));
    }

    #[test]
    fn key_spaces_are_restored_from_the_metadata() {
        let mut state = State::default();
        for prefix in [&b"\xff"[..], b"cache/", b"\\xff", b"\"\n"] {
            set(&mut state, cache(prefix)).unwrap();
        }
        let stored: Vec<MetaEntry> = state.meta_list(KEYSPACES, "").collect();
        assert!(stored.iter().any(|entry| entry.key == "_/keyspaces/cache/"), "{stored:?}");
        let mut restored = State::restore(9, stored).unwrap();
        assert!(restored.keyspaces().eq(state.keyspaces()));
        assert_eq!(restored.keyspaces().count(), 4);
        restored.apply(&Command::RemoveKeyspace { prefix: StoredKey(b"\xff".to_vec()) });
        assert_eq!(restored.keyspace(b"\xff"), None);
        assert!(restored.keyspace(b"\\xff").is_some(), "its text is not that of the other one");
    }

    #[test]
    fn only_key_spaces_with_a_byte_limit_have_bounds() {
        let mut state = State::default();
        set(&mut state, cache(b"c/")).unwrap();
        set(&mut state, cache(b"c0")).unwrap();
        set(&mut state, cache(b"\xff")).unwrap();
        let unlimited = Keyspace { bytes_max: 0, eviction: Eviction::None, ..cache(b"d/") };
        set(&mut state, unlimited).unwrap();
        let bounds = state.keyspace_bounds();
        assert_eq!(bounds, [b"c/".to_vec(), b"c0".to_vec(), b"c1".to_vec(), b"\xff".to_vec()]);
    }

    #[test]
    fn a_tier_and_the_other_rules_are_set_independently() {
        let mut state = State::default();
        let pin = |state: &mut State, prefix: &[u8], tier| {
            let prefix = StoredKey(prefix.to_vec());
            match state.apply(&Command::SetKeyspaceTier { prefix, tier }).0 {
                Response::Rejected(rejection) => rejection.to_string(),
                _ => String::new(),
            }
        };
        assert!(pin(&mut state, b"c/", Some(Tier::Cold)).contains("finalise"));
        let level = rangedb_types::FeatureLevel::SECOND;
        state.apply(&Command::SetTargetLevel { level });
        state.apply(&Command::ActivateLevel { level });
        assert_eq!(pin(&mut state, b"c/", Some(Tier::Cold)), "");
        assert_eq!(state.keyspace_bounds(), [b"c/", b"c0"]);
        let tier = |start: &str, end: &str| {
            state.pinned_tier(&Span { start: start.into(), end: end.into() })
        };
        assert_eq!([tier("c/", "c0"), tier("c/5", "c/7")], [Some(Tier::Cold); 2]);
        assert_eq!([tier("", "c/5"), tier("c/5", ""), tier("c0", "d")], [None; 3]);
        assert!(pin(&mut state, b"c/old/", Some(Tier::Hot)).contains("`c/`"));
        set(&mut state, cache(b"c/")).unwrap();
        let both = Keyspace { tier: Some(Tier::Cold), ..cache(b"c/") };
        assert_eq!(state.keyspace(b"c/"), Some(&both));
        assert_eq!(pin(&mut state, b"c/", None), "");
        assert_eq!(state.keyspace(b"c/"), Some(&cache(b"c/")));
        assert!(!state.meta(&meta_key(b"c/")).unwrap().value.contains("tier"));
        assert_eq!(pin(&mut state, b"d/", Some(Tier::Hot)), "");
        assert_eq!([pin(&mut state, b"d/", None), pin(&mut state, b"d/", None)], ["", ""]);
        assert_eq!(state.keyspace(b"d/"), None);
    }

    #[test]
    fn key_spaces_are_bounded() {
        let mut state = State::default();
        for number in 0..KEYSPACES_MAX {
            set(&mut state, cache(format!("{number}/").as_bytes())).unwrap();
        }
        let why = set(&mut state, cache(b"one more")).expect_err("refused");
        assert!(why.contains("1000"), "{why}");
        assert_eq!(set(&mut state, Keyspace { bytes_max: 2 * MIB, ..cache(b"7/") }), Ok(()));
    }
}
