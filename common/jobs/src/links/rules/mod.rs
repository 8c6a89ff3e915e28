//! The rules by which placement accepts changes.

mod exports;
mod links;
mod progress;

use crate::links::change::{Change, Rejection};
use crate::links::export::{Export, later};
use crate::links::link::{Link, LinkState};
use rangedb_types::Timestamp;
use rangedb_types::text::excerpt;
use std::time::Duration;

/// Of links, and of exports.
pub(crate) const RECORDS_MAX: usize = 16;
/// Two outdated folders that are accepted within this time count as one.
const OUTDATED_MARGIN: Duration = Duration::from_secs(1);

/// All links and exports of a cluster, each ordered by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    pub links: Vec<Link>,
    pub exports: Vec<Export>,
}

/// What the rules need to know about the cluster.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// A timestamp of the oracle.
    pub now: Timestamp,
    /// Older versions may be removed.
    pub oldest_kept: Timestamp,
    /// The oracle has returned no timestamp above it.
    pub timestamps_until: Timestamp,
    /// Feature level 3 is active.
    pub has_third_level: bool,
    /// For a new record.
    pub next_id: u64,
    /// The prefixes of the stores of the etcd API.
    pub etcd_stores: Vec<Vec<u8>>,
    /// The prefixes that restores and rewinds write, with the ids of their jobs.
    pub job_targets: Vec<(u64, Vec<u8>)>,
}

fn overlaps(a: &[u8], b: &[u8]) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

fn refuse<T>(why: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::Refused(why.into()))
}

impl Context {
    /// The revisions of a store are versions of its cluster, so its records mean nothing in another one.
    fn check_no_store(&self, prefix: &[u8]) -> Result<(), Rejection> {
        match self.etcd_stores.iter().find(|store| overlaps(store, prefix)) {
            Some(store) => refuse(format!(
                "the prefix overlaps the etcd store `{}`, which cannot be replicated; choose prefixes that exclude it",
                excerpt(store)
            )),
            None => Ok(()),
        }
    }

    fn check_no_job(&self, prefix: &[u8]) -> Result<(), Rejection> {
        match self.job_targets.iter().find(|(_, target)| overlaps(target, prefix)) {
            Some((id, _)) => refuse(format!(
                "job {id} restores or rewinds these keys; wait for it, or end it with `admin backup cancel {id}`"
            )),
            None => Ok(()),
        }
    }
}

impl Records {
    /// The records after a change.
    ///
    /// # Errors
    /// The rule that the change violates.
    pub fn after(mut self, change: &Change, context: &Context) -> Result<Self, Rejection> {
        match change {
            Change::Allow { name, prefix, hold_time } => {
                self.allow(name, prefix, *hold_time, context)?;
            }
            Change::Hold { id, target_cluster_id, version } => {
                self.hold(*id, target_cluster_id, *version, context)?;
            }
            Change::Send { id, after, version } => self.send(*id, *after, *version),
            Change::AcceptOutdated { since } => self.accept_outdated(*since, context.now),
            Change::Freeze { name, switch_id, version } => {
                self.freeze(name, *switch_id, *version, context)?;
            }
            Change::Thaw { name, switch_id } => self.thaw(name, *switch_id)?,
            Change::Create(new) => self.create(new, context)?,
            Change::Claim { id, generation, holder, gateway } => {
                self.link_with(*id)?.claim(*generation, *holder, gateway, context)?;
            }
            Change::Report(report) => self.link_with(report.id)?.report(report, context)?,
            Change::Pause { name } => self.pause(name)?,
            Change::Resume { name } => self.resume(name, context.now)?,
            Change::Resync { id, copy } => self.resync(*id, *copy, context)?,
            Change::BeginPromotion { id, copy, switch_id } => {
                self.link_with(*id)?.begin_promotion(*copy, *switch_id)?;
            }
            Change::EndPromotion { id, source_version, local_version } => {
                self.link_with(*id)?.end_promotion(*source_version, *local_version)?;
            }
            Change::Remove { id } => {
                self.links.retain(|link| link.id != *id);
                self.exports.retain(|export| export.id != *id);
            }
        }
        self.sort();
        Ok(self)
    }

    /// The records after a recovery, which may have lost writes that a link has applied or an export has sent.
    /// `history_id` is greater than all earlier ones.
    #[must_use]
    pub fn after_recovery(mut self, history_id: u64) -> Self {
        self.exports.iter_mut().for_each(|export| export.interrupt(history_id));
        self.links.iter_mut().for_each(|link| link.interrupt(history_id, "a recovery"));
        self
    }

    /// Interrupts the links and exports that began before a storage node took an outdated folder. The node reports that
    /// at each registration, with a time that grows by a millisecond at each of its starts.
    fn accept_outdated(&mut self, since: Timestamp, now: Timestamp) {
        let history_id = later(since, OUTDATED_MARGIN).max(now).0;
        for export in self.exports.iter_mut().filter(|it| it.history_id < since.0) {
            export.interrupt(history_id);
        }
        // A copy has the number of its interruption.
        for link in self.links.iter_mut().filter(|it| it.since.0.max(it.copy) < since.0) {
            link.interrupt(history_id, "an outdated data folder");
        }
    }

    fn sort(&mut self) {
        self.links.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        self.exports.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    }

    /// # Errors
    /// `UnknownLink`.
    pub fn link(&self, name: &str) -> Result<&Link, Rejection> {
        let link = self.links.iter().find(|link| link.name == name);
        link.ok_or_else(|| Rejection::UnknownLink(excerpt(name.as_bytes())))
    }

    /// # Errors
    /// `UnknownExport`.
    pub fn export(&self, name: &str) -> Result<&Export, Rejection> {
        let export = self.exports.iter().find(|export| export.name == name);
        export.ok_or_else(|| Rejection::UnknownExport(excerpt(name.as_bytes())))
    }

    /// Checks that a restore, a rewind or a new link may write keys with this prefix.
    ///
    /// # Errors
    /// A link writes some of them, or a switch has made them read-only.
    pub fn check_writable(&self, prefix: &[u8]) -> Result<(), Rejection> {
        if let Some(Link { name, prefix, .. }) = self.link_at(prefix) {
            return refuse(format!(
                "the prefix overlaps `{}`, which the link `{name}` writes; choose another prefix, or promote or remove that link first",
                excerpt(prefix)
            ));
        }
        match self.exports.iter().find(|it| it.frozen.is_some() && overlaps(&it.prefix, prefix)) {
            Some(Export { name, .. }) => refuse(format!(
                "a switch of `{name}` has made these keys read-only; complete or abort it first"
            )),
            None => Ok(()),
        }
    }

    /// Checks that a store of the etcd API may have this prefix.
    ///
    /// # Errors
    /// Some of its keys are replicated.
    pub fn check_unreplicated(&self, prefix: &[u8]) -> Result<(), Rejection> {
        let export = self.exports.iter().find(|export| overlaps(&export.prefix, prefix));
        match export.map(|it| &it.name).or(self.link_at(prefix).map(|it| &it.name)) {
            Some(name) => refuse(format!(
                "the prefix is replicated by `{name}`, and an etcd store cannot be; choose another prefix"
            )),
            None => Ok(()),
        }
    }

    /// Checks that a key space may begin or cease to evict. Links leave out those that do.
    ///
    /// # Errors
    /// The keys of the two clusters would differ, and no link would report it.
    pub fn check_eviction_change(&self, prefix: &[u8], evicts: bool) -> Result<(), Rejection> {
        // A link compares the key spaces of both clusters when it is resumed.
        let is_ready = |it: &Link| match it.state {
            LinkState::NeedsResync | LinkState::Damaged | LinkState::Promoted { .. } => true,
            _ => evicts && it.is_paused,
        };
        let link = self.links.iter().find(|it| !is_ready(it) && overlaps(&it.prefix, prefix));
        let export = self.exports.iter().find(|it| !evicts && overlaps(&it.prefix, prefix));
        match (link.map(|it| &it.name), export.map(|it| &it.name)) {
            (Some(name), _) if evicts => refuse(format!(
                "the link `{name}` writes these keys; pause it, let the key space evict in both clusters, and resume it"
            )),
            (Some(name), _) | (_, Some(name)) => refuse(format!(
                "`{name}` leaves this key space out because it evicts, so its keys would need a new copy; first end the replication with `admin replication remove {name}`"
            )),
            (None, None) => Ok(()),
        }
    }

    /// A link that writes keys with this prefix.
    fn link_at(&self, prefix: &[u8]) -> Option<&Link> {
        self.links.iter().find(|link| !link.is_promoted() && overlaps(&link.prefix, prefix))
    }

    fn link_with(&mut self, id: u64) -> Result<&mut Link, Rejection> {
        self.links.iter_mut().find(|link| link.id == id).ok_or(Rejection::Superseded)
    }

    fn export_with(&mut self, id: u64) -> Result<&mut Export, Rejection> {
        self.exports.iter_mut().find(|export| export.id == id).ok_or(Rejection::Superseded)
    }
}
