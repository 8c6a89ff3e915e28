//! The `_/` namespace as administrators read it: the stored metadata, and entries that are computed.
//!
//! The computed entries are
//! - `_/cluster/config/<name>` for every setting that was never changed, with its default;
//! - `_/raft/groups/<range id>`, the Raft group of each range: members, and leader and term as far as they are known;
//! - `_/backups/`, which is empty.
//!
//! Invariants: secrets are not shown; entries are ordered by key, so that a list can continue after any of them.

use super::convert::{json, role_name};
use crate::leader::view::View;
use crate::state::{CONFIG, MetaEntry, RANGES, State, is_secret};
use rangedb_types::{MonotonicTime, NodeId, RangeDescriptor, RangeId};
use serde::Serialize;

const GROUPS: &str = "_/raft/groups/";
const BACKUPS: &str = "_/backups/";
/// Maximum number of bytes in one page, which has at least one entry.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The value of `_/raft/groups/<range id>`.
#[derive(Serialize)]
struct Group {
    range_id: u64,
    /// `None` if the leader is not known.
    leader_node_id: Option<u64>,
    term: Option<u64>,
    members: Vec<Member>,
}

#[derive(Serialize)]
struct Member {
    node_id: u64,
    replica_id: u64,
    role: &'static str,
}

/// The namespace at one moment.
#[derive(Clone, Copy)]
pub(super) struct Namespace<'a> {
    pub state: &'a State,
    pub view: &'a View,
    pub now: MonotonicTime,
}

/// The name of a setting, which may also be given as its key.
pub(super) fn setting_name(name: &str) -> &str {
    name.strip_prefix(CONFIG).unwrap_or(name)
}

/// The note for an empty list.
pub(super) fn empty_list_note(prefix: &str) -> &'static str {
    if prefix.starts_with(BACKUPS) { "there are no backups" } else { "" }
}

/// True if all entries with the prefix are computed, so that their changes cannot be watched.
pub(super) fn is_computed(prefix: &str) -> bool {
    prefix.starts_with(GROUPS)
}

impl Namespace<'_> {
    /// One entry.
    pub(super) fn get(self, key: &str) -> Option<MetaEntry> {
        if let Some(id) = key.strip_prefix(GROUPS) {
            return self.group(&self.state.meta(&format!("{RANGES}{id}"))?);
        }
        let stored = self.state.meta(key).filter(|_| !is_secret(key));
        stored.or_else(|| self.defaults().find(|entry| entry.key == key))
    }

    /// At most `limit` entries with a prefix after a key, and whether there are more.
    pub(super) fn page(self, prefix: &str, after: &str, limit: usize) -> (Vec<MetaEntry>, bool) {
        let stored = self.state.meta_list(prefix, after).filter(|entry| !is_secret(&entry.key));
        let wanted =
            |entry: &MetaEntry| entry.key.starts_with(prefix) && entry.key.as_str() > after;
        let settings = merged(stored, self.defaults().filter(wanted));
        // Groups have the keys of their ranges with another prefix, and therefore the same order.
        let in_ranges = in_ranges(prefix, after);
        let ranges =
            in_ranges.iter().flat_map(|(prefix, after)| self.state.meta_list(prefix, after));
        let groups = ranges.filter_map(|range| self.group(&range));
        let mut listed = merged(settings, groups).peekable();

        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = listed.next_if(|entry| {
            let fits = bytes + entry.key.len() + entry.value.len() <= PAGE_BYTES_MAX;
            entries.is_empty() || (entries.len() < limit && fits)
        }) {
            bytes += entry.key.len() + entry.value.len();
            entries.push(entry);
        }
        let more = listed.peek().is_some();
        (entries, more)
    }

    /// The settings that were never changed, in the order of their keys.
    fn defaults(self) -> impl Iterator<Item = MetaEntry> {
        let unchanged = self.state.settings().filter(|setting| setting.version == 0);
        unchanged.map(|setting| MetaEntry {
            key: format!("{CONFIG}{}", setting.name),
            value: json(&setting.value),
            revision: 0,
        })
    }

    /// The Raft group of a stored range.
    fn group(self, stored: &MetaEntry) -> Option<MetaEntry> {
        let id = stored.key.strip_prefix(RANGES)?;
        let range = self.state.range(RangeId(id.parse().ok()?))?;
        let range: &RangeDescriptor = super::lookup::newest_descriptor(self.view, range);
        let group = Group {
            range_id: range.range_id.get(),
            leader_node_id: self.view.leader_of(range.range_id, self.now).map(NodeId::get),
            term: self.view.range(range.range_id).map(|reported| reported.term),
            members: range
                .replicas
                .iter()
                .map(|replica| Member {
                    node_id: replica.node_id.get(),
                    replica_id: replica.replica_id.get(),
                    role: role_name(replica.role),
                })
                .collect(),
        };
        let (key, value) = (format!("{GROUPS}{id}"), json(&group));
        Some(MetaEntry { key, value, revision: stored.revision })
    }
}

/// The prefix and the last key of the ranges whose groups belong to a list; `None` if none do.
fn in_ranges(prefix: &str, after: &str) -> Option<(String, String)> {
    let id = if GROUPS.starts_with(prefix) { "" } else { prefix.strip_prefix(GROUPS)? };
    let after = match after.strip_prefix(GROUPS) {
        Some(last) if !last.is_empty() => format!("{RANGES}{last}"),
        None if after > GROUPS => return None,
        _ => String::new(),
    };
    Some((format!("{RANGES}{id}"), after))
}

/// Merges two lists that are ordered by key.
fn merged(
    one: impl Iterator<Item = MetaEntry>,
    other: impl Iterator<Item = MetaEntry>,
) -> impl Iterator<Item = MetaEntry> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some(first), Some(second)) if first.key > second.key => other.next(),
        (None, _) => other.next(),
        _ => one.next(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use rangedb_types::{Epoch, Replica, ReplicaId, ReplicaRole, Span};

    fn range(id: u64, start: &str, end: &str) -> RangeDescriptor {
        let (replica_id, node_id) = (ReplicaId(id * 10), NodeId(1));
        RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: vec![Replica { replica_id, node_id, role: ReplicaRole::Voter }],
        }
    }

    /// Ranges whose ids are ordered differently as text and as numbers.
    fn state() -> State {
        let mut state = State::default();
        let ranges = vec![range(9, "", "g"), range(10, "g", "p"), range(100, "p", "")];
        state.apply(&Command::ReportRanges(ranges));
        assert_eq!(state.range_count(), 3, "they are stored");
        let (name, value) = ("replication_factor".to_owned(), "5".to_owned());
        state.apply(&Command::SetConfig { name, value, expected_version: 0 });
        state
    }

    fn keys(namespace: Namespace<'_>, prefix: &str, limit: usize) -> Vec<String> {
        let (mut keys, mut after) = (Vec::new(), String::new());
        loop {
            let (page, more) = namespace.page(prefix, &after, limit);
            assert!(page.len() <= limit.max(1));
            keys.extend(page.into_iter().map(|entry| entry.key));
            match keys.last().filter(|_| more) {
                Some(last) => after.clone_from(last),
                None => return keys,
            }
        }
    }

    #[test]
    fn every_setting_and_every_group_is_listed_in_pages_of_any_size() {
        let (state, view) = (state(), View::new(MonotonicTime::default()));
        let namespace = Namespace { state: &state, view: &view, now: MonotonicTime::default() };
        for limit in [1, 2, 1000] {
            let groups = keys(namespace, "_/raft/groups/", limit);
            assert_eq!(groups, ["_/raft/groups/10", "_/raft/groups/100", "_/raft/groups/9"]);
            assert_eq!(keys(namespace, "_/raft/groups/1", limit).len(), 2);
            let settings = keys(namespace, "_/cluster/config/", limit);
            let all = state.settings().map(|setting| format!("_/cluster/config/{}", setting.name));
            assert_eq!(settings, all.collect::<Vec<_>>());
            let whole = keys(namespace, "_/", limit);
            assert!(whole.is_sorted() && whole.len() > groups.len() + settings.len());
            assert!(whole.contains(&groups[2]) && whole.contains(&settings[0]));
            assert!(keys(namespace, "_/backups/", limit).is_empty());
        }
    }

    #[test]
    fn a_setting_has_its_value_and_a_group_its_members() {
        let (state, view) = (state(), View::new(MonotonicTime::default()));
        let namespace = Namespace { state: &state, view: &view, now: MonotonicTime::default() };
        let get = |key: &str| namespace.get(key).map(|entry| (entry.value, entry.revision > 0));
        assert_eq!(get("_/cluster/config/replication_factor"), Some(("\"5\"".to_owned(), true)));
        assert_eq!(get("_/cluster/config/gc_retention"), Some(("\"10m\"".to_owned(), false)));
        assert_eq!(get("_/cluster/config/none"), None);
        let group = get("_/raft/groups/9").unwrap().0;
        let members = r#""members":[{"node_id":1,"replica_id":90,"role":"voter"}]"#;
        assert!(group.contains(members) && group.contains(r#""leader_node_id":null"#), "{group}");
        assert_eq!(get("_/raft/groups/8"), None);
        assert_eq!(setting_name("_/cluster/config/replication_factor"), "replication_factor");
        assert_eq!(setting_name("replication_factor"), "replication_factor");
    }
}
