//! The links and exports of replication between clusters. Feature level 2.
//!
//! Invariant: holds and credentials change in the same command as their record.

use super::command::Rejection;
use super::hold::{HOLD_TTL_MAX, Hold};
use super::meta::{Change, put};
use super::{Eviction, HOLDS, NEXT_ID, State};
use rangedb_jobs::links::{
    Change as ReplicationChange, Context, Credentials, Export, Link, LinkState, Records,
};
use rangedb_types::{FeatureLevel, Timestamp};
use std::cmp::Reverse;

/// Links, by id.
pub const LINKS: &str = "_/cluster/replication/links/";
/// The latest links that were removed after they had written a standby, by id, each as if it was promoted. Gateways refuse
/// watches from their source's versions. Feature level 6.
pub const REMOVED_LINKS: &str = "_/cluster/replication/removed_links/";
const REMOVED_LINKS_MAX: usize = 32;
/// Exports, by id.
pub(super) const EXPORTS: &str = "_/cluster/replication/exports/";
/// The credentials of links, by id.
pub(super) const LINK_CREDENTIALS: &str = "_/cluster/secrets/links/";

impl State {
    /// All links, ordered by name.
    pub fn links(&self) -> Vec<Link> {
        let mut links: Vec<Link> = self.checked_records(LINKS);
        links.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        links
    }

    /// All exports, ordered by name. A hold that an administrator has released counts as expired.
    pub fn exports(&self) -> Vec<Export> {
        let mut exports: Vec<Export> = self.checked_records(EXPORTS);
        for export in &mut exports {
            export.hold_expires = self.hold(export.id).map_or(Timestamp::ZERO, |hold| hold.expires);
        }
        exports.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        exports
    }

    pub fn replication(&self) -> Records {
        Records { links: self.links(), exports: self.exports() }
    }

    pub fn link_credentials(&self, link_id: u64) -> Option<Credentials> {
        self.record(&format!("{LINK_CREDENTIALS}{link_id}"))
    }

    pub(super) fn checked_records<T: serde::de::DeserializeOwned>(&self, prefix: &str) -> Vec<T> {
        let read = |json: &str| serde_json::from_str(json).expect("stored records were checked");
        self.meta_list(prefix, "").map(|entry| read(&entry.value)).collect()
    }

    /// The change that the leader proposes for a request: a report stops a link whose deletions were reclaimed. Members of
    /// feature level 2 know only the safe point of the whole cluster, so this is not decided when the command is applied.
    pub fn checked_replication_change(
        &self,
        change: ReplicationChange,
        now: Timestamp,
    ) -> ReplicationChange {
        if let ReplicationChange::Report(report) = &change
            && let Some(link) = self.links().iter().find(|link| link.id == report.id)
        {
            let reclaimed = self.reclaimed_version(&link.prefix);
            return ReplicationChange::Report(link.checked(report, reclaimed, now));
        }
        change
    }

    pub(super) fn change_replication(
        &self,
        change: &ReplicationChange,
        now: Timestamp,
    ) -> Result<Vec<Change>, Rejection> {
        let context = Context {
            now,
            oldest_kept: self.oldest_kept_version(now),
            has_history: self.has_history(b""),
            timestamps_until: self.timestamps_until,
            has_third_level: self.levels.active >= FeatureLevel::THIRD,
            next_id: self.next_id.max(1),
            other_claims: self.local_claims(),
        };
        let old = self.replication();
        let new = old.clone().after(change, &context).map_err(Rejection::Replication)?;
        let mut changes = changed_records(&old, &new);
        if let Some(link) = old.links.iter().find(|old| new.links.iter().all(|it| it.id != old.id))
            && (link.is_standby() || link.is_promoted())
            && self.levels.active >= FeatureLevel::SIXTH
        {
            changes.extend(self.record_removal(link, now));
        }
        let is_next = |id| id == context.next_id;
        if new.links.iter().any(|it| is_next(it.id)) || new.exports.iter().any(|it| is_next(it.id))
        {
            changes.push(put(NEXT_ID, &(context.next_id + 1)));
        }
        if let ReplicationChange::Create(created) = change
            && let Ok(link) = new.link(&created.name)
        {
            changes.push(put(format!("{LINK_CREDENTIALS}{}", link.id), &created.credentials));
        }
        for link in new.links.iter().filter(|link| !old.links.contains(link)) {
            changes.extend(self.hold_of_link(link, &context));
        }
        for export in new.exports.iter().filter(|it| it.is_held(now) && !old.exports.contains(it)) {
            let (version, expires) = (export.held_version, export.hold_expires);
            let purpose = format!("export {}", export.name);
            changes.push(put_hold(&Hold { hold_id: export.id, version, expires, purpose }));
        }
        Ok(changes)
    }

    /// The removal of a standby's link makes its keys writable, as a promotion does.
    fn record_removal(&self, link: &Link, now: Timestamp) -> Vec<Change> {
        let key_of = |link: &Link| format!("{REMOVED_LINKS}{}", link.id);
        let mut earlier: Vec<Link> = self.checked_records(REMOVED_LINKS);
        earlier.sort_unstable_by_key(|it| Reverse(it.id));
        let mut changes = Vec::new();
        for dropped in earlier.iter().skip(REMOVED_LINKS_MAX - 1) {
            changes.push((key_of(dropped), None));
        }
        let state = if link.is_promoted() {
            link.state
        } else {
            LinkState::Promoted { local_version: now }
        };
        changes.push(put(key_of(link), &Link { state, ..link.clone() }));
        changes
    }

    /// The hold of a link that fails is not renewed, so it keeps versions for a day at most.
    fn hold_of_link(&self, link: &Link, context: &Context) -> Option<Change> {
        let Some(version) = link.held_version(context.now) else {
            return Some((format!("{HOLDS}{}", link.id), None));
        };
        let expires = Timestamp::new(context.now.physical_ms() + HOLD_TTL_MAX.as_secs() * 1_000, 0);
        let purpose = format!("link {}", link.name);
        let is_renewed = link.progress.error.is_empty() || self.hold(link.id).is_none();
        (is_renewed && version >= context.oldest_kept)
            .then(|| put_hold(&Hold { hold_id: link.id, version, expires, purpose }))
    }

    /// Checks the eviction that a key space is to have; `Eviction::None` also for its removal.
    pub(super) fn check_replicated_eviction(
        &self,
        prefix: &[u8],
        eviction: Eviction,
    ) -> Result<(), Rejection> {
        let evicts = eviction != Eviction::None;
        if evicts == self.keyspace(prefix).is_some_and(|it| it.eviction != Eviction::None) {
            return Ok(());
        }
        self.replication().check_eviction_change(prefix, evicts).map_err(Rejection::Replication)
    }

    /// Stops the links and exports that must not continue across a recovery.
    pub(super) fn interrupt_replication(&self) -> Vec<Change> {
        let old = self.replication();
        let newest = old.exports.iter().map(|export| export.history_id).max().unwrap_or_default();
        let history_id = self.timestamps_until.0.max(newest) + 1;
        changed_records(&old, &old.clone().after_recovery(history_id))
    }
}

fn put_hold(hold: &Hold) -> Change {
    put(format!("{HOLDS}{}", hold.hold_id), hold)
}

/// Stores the records that differ, and removes what belongs to those that are gone.
fn changed_records(old: &Records, new: &Records) -> Vec<Change> {
    let mut changes = Vec::new();
    for link in new.links.iter().filter(|link| !old.links.contains(link)) {
        changes.push(put(format!("{LINKS}{}", link.id), link));
    }
    for export in new.exports.iter().filter(|export| !old.exports.contains(export)) {
        changes.push(put(format!("{EXPORTS}{}", export.id), export));
    }
    for link in old.links.iter().filter(|link| new.links.iter().all(|it| it.id != link.id)) {
        changes.extend([LINKS, LINK_CREDENTIALS].map(|at| (format!("{at}{}", link.id), None)));
        // The keys that an unfinished copy has replaced can be rewound until its hold expires.
        if link.state != LinkState::Copying {
            changes.push((format!("{HOLDS}{}", link.id), None));
        }
    }
    for export in old.exports.iter().filter(|old| new.exports.iter().all(|it| it.id != old.id)) {
        changes.extend([EXPORTS, HOLDS].map(|at| (format!("{at}{}", export.id), None)));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Response, StoredKey};
    use rangedb_jobs::backup::{Change as JobChange, StoredEncryptionKey, Task};
    use rangedb_jobs::links::{NewLink, Source, Start};
    use std::time::Duration;

    const fn at(seconds: u64) -> Timestamp {
        Timestamp::new(seconds * 1_000, 0)
    }

    fn apply(state: &mut State, seconds: u64, change: ReplicationChange) {
        let command = Command::ChangeReplication { change: Box::new(change), now: at(seconds) };
        let (response, _) = state.apply(&command);
        assert!(matches!(response, Response::Done { .. }), "{response:?}");
    }

    fn create(state: &mut State, start: Start) -> u64 {
        let source = Source { cluster_id: "east".to_owned(), endpoints: Vec::new() };
        let credentials = Credentials { api_key: "s3cret".to_owned(), ..Credentials::default() };
        let (name, prefix, start) = ("l".to_owned(), b"a/".to_vec(), Some(start));
        let new = NewLink { name, prefix, source, credentials, start, two_way: false };
        apply(state, 1_000, ReplicationChange::Create(new));
        state.links()[0].id
    }

    #[test]
    fn an_export_keeps_versions_until_its_hold_ends_or_it_is_removed() {
        let mut state = State::default();
        let (name, hold_time) = ("e".to_owned(), Duration::from_secs(2_000));
        let allow = ReplicationChange::Allow { name, prefix: Vec::new(), hold_time };
        apply(&mut state, 1_000, allow.clone());
        assert_eq!(state.safe_point(at(2_999)), at(1_000));
        assert_eq!(state.safe_point(at(3_000)), at(2_400));
        let id = state.exports()[0].id;
        state.apply(&Command::ReleaseHold { hold_id: id });
        assert!(!state.exports()[0].is_held(at(1_001)));
        apply(&mut state, 1_002, allow);
        assert_eq!(state.safe_point(at(2_999)), at(1_002));
        apply(&mut state, 1_003, ReplicationChange::Remove { id });
        assert_eq!(state.holds().count(), 0);
    }

    #[test]
    fn credentials_are_in_no_backup_and_end_with_their_link() {
        let mut state = State::default();
        let id = create(&mut state, Start::Overwrite);
        assert_eq!(state.link_credentials(id).unwrap().api_key, "s3cret");
        let backup = String::from_utf8_lossy(&state.export(true, false)).into_owned();
        assert!(!backup.contains("s3cret") && !backup.contains(LINKS), "{backup}");
        apply(&mut state, 1_001, ReplicationChange::Remove { id });
        assert_eq!((state.link_credentials(id), state.links()), (None, Vec::new()));
        assert_eq!(state.safe_point(at(5_000)), at(1_000), "the replaced keys can be rewound");
    }

    #[test]
    fn the_latest_removed_links_are_kept_from_the_sixth_level_on() {
        for (level, kept) in [(FeatureLevel::FIFTH, 0), (FeatureLevel::SIXTH, REMOVED_LINKS_MAX)] {
            let (mut state, mut id) = (State::default(), 0);
            state.levels.active = level;
            for _ in 0..=REMOVED_LINKS_MAX {
                id = create(&mut state, Start::Empty);
                apply(&mut state, 1_000, ReplicationChange::Remove { id });
            }
            let removed: Vec<Link> = state.checked_records(REMOVED_LINKS);
            assert_eq!(removed.len(), kept);
            assert_eq!(removed.iter().any(|it| it.id == id && it.is_promoted()), kept > 0);
        }
    }

    #[test]
    fn the_prefix_of_a_link_is_not_rewound_and_gets_no_etcd_store() {
        let mut state = State::default();
        create(&mut state, Start::Empty);
        let (task, key) =
            (Task::Rewind { prefix: Vec::new(), to: at(999) }, StoredEncryptionKey::default());
        let change = Box::new(JobChange::Start { request: 1, task, bytes_per_second: 0, key });
        let prefix = StoredKey(b"a/e/".to_vec());
        let store = Command::AddEtcdStore { prefix, retention_ms: 0, new_id: false };
        for command in [Command::ChangeBackupJob { change, now: at(1_001) }, store] {
            let (response, _) = state.apply(&command);
            assert!(
                matches!(response, Response::Rejected(Rejection::Replication(_))),
                "{response:?}"
            );
        }
    }
}
