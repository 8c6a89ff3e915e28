//! The links and exports of replication between clusters. Feature level 2.
//!
//! Owns: where they are stored. Must not know: which changes are allowed (`rangedb_replication`). Invariant: holds and
//! credentials change in the same command as their record.

use super::command::Rejection;
use super::hold::{HOLD_TTL_MAX, Hold};
use super::meta::{Change, put};
use super::{HOLDS, NEXT_ID, State};
use rangedb_replication::{
    Change as ReplicationChange, Context, Credentials, Export, Link, LinkState, Records,
};
use rangedb_types::Timestamp;

/// Links, by id.
pub const LINKS: &str = "_/cluster/replication/links/";
/// Exports, by id.
pub(super) const EXPORTS: &str = "_/cluster/replication/exports/";
/// The credentials of links, by id.
pub(super) const LINK_CREDENTIALS: &str = "_/cluster/secrets/links/";

impl State {
    /// All links, ordered by name.
    #[must_use]
    pub fn links(&self) -> Vec<Link> {
        let mut links: Vec<Link> = self.checked_records(LINKS);
        links.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        links
    }

    /// All exports, ordered by name. A hold that an administrator has released counts as expired.
    #[must_use]
    pub fn exports(&self) -> Vec<Export> {
        let mut exports: Vec<Export> = self.checked_records(EXPORTS);
        for export in &mut exports {
            export.hold_expires = self.hold(export.id).map_or(Timestamp::ZERO, |hold| hold.expires);
        }
        exports.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        exports
    }

    #[must_use]
    pub fn replication(&self) -> Records {
        Records { links: self.links(), exports: self.exports() }
    }

    #[must_use]
    pub fn link_credentials(&self, link_id: u64) -> Option<Credentials> {
        self.record(&format!("{LINK_CREDENTIALS}{link_id}"))
    }

    fn checked_records<T: serde::de::DeserializeOwned>(&self, prefix: &str) -> Vec<T> {
        let read = |json: &str| serde_json::from_str(json).expect("stored records were checked");
        self.meta_list(prefix, "").map(|entry| read(&entry.value)).collect()
    }

    pub(super) fn change_replication(
        &self,
        change: &ReplicationChange,
        now: Timestamp,
    ) -> Result<Vec<Change>, Rejection> {
        let jobs = self.backup_jobs.values().filter(|job| job.is_active());
        let context = Context {
            now,
            oldest_kept: self.oldest_kept_version(now),
            next_id: self.next_id.max(1),
            etcd_stores: self.etcd_stores().into_iter().map(|store| store.prefix.0).collect(),
            job_targets: jobs.filter_map(|it| Some((it.id, it.task.target()?.to_vec()))).collect(),
        };
        let old = self.replication();
        let new = old.clone().after(change, &context).map_err(Rejection::Replication)?;
        let mut changes = changed_records(&old, &new);
        let mut ids = new.links.iter().map(|it| it.id).chain(new.exports.iter().map(|it| it.id));
        if ids.any(|id| id == context.next_id) {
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
        let renewed = new.exports.iter().filter(|it| it.is_held(now) && !old.exports.contains(it));
        changes.extend(renewed.map(|export| {
            let (version, expires) = (export.held_version, export.hold_expires);
            let purpose = format!("export {}", export.name);
            put_hold(&Hold { hold_id: export.id, version, expires, purpose })
        }));
        Ok(changes)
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
