//! The rules by which placement accepts changes.

mod exports;
mod links;
mod progress;

use crate::claims::{Claim, ClaimKind, conflict, overlaps};
use crate::lease::later;
use crate::links::change::{Change, Rejection};
use crate::links::export::Export;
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
    /// Some key space has a history, in which reads reach below `oldest_kept`.
    pub has_history: bool,
    /// The oracle has returned no timestamp above it.
    pub timestamps_until: Timestamp,
    /// Feature level 3 is active.
    pub has_third_level: bool,
    /// For a new record.
    pub next_id: u64,
    /// The claims of all owners but links and exports.
    pub other_claims: Vec<Claim>,
}

fn refuse<T>(why: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::Refused(why.into()))
}

fn check_claim(claims: &[Claim], wanted: ClaimKind, prefix: &[u8]) -> Result<(), Rejection> {
    conflict(claims, wanted, prefix).map_or(Ok(()), |claim| refuse(claim.refusal(wanted)))
}

impl Records {
    /// The records after a change.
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
        self.links.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        self.exports.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(self)
    }

    /// The records after a recovery, which may have lost writes that a link has applied or an export has sent.
    /// `history_id` is greater than all earlier ones.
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

    pub fn link(&self, name: &str) -> Result<&Link, Rejection> {
        let link = self.links.iter().find(|link| link.name == name);
        link.ok_or_else(|| Rejection::UnknownLink(excerpt(name.as_bytes())))
    }

    pub fn export(&self, name: &str) -> Result<&Export, Rejection> {
        let export = self.exports.iter().find(|export| export.name == name);
        export.ok_or_else(|| Rejection::UnknownExport(excerpt(name.as_bytes())))
    }

    /// The claims of these links and exports, followed by `others`.
    pub fn claims_with(&self, others: &[Claim]) -> Vec<Claim> {
        let mut claims = Vec::new();
        let mut add = |kind, prefix: &[u8], id, name: &str| {
            claims.push(Claim { kind, prefix: prefix.to_vec(), id, name: name.to_owned() });
        };
        for link in self.links.iter().filter(|link| !link.is_promoted()) {
            add(ClaimKind::Link, &link.prefix, link.id, &link.name);
        }
        for export in &self.exports {
            add(ClaimKind::Export, &export.prefix, export.id, &export.name);
            if export.frozen.is_some() {
                add(ClaimKind::Switch, &export.prefix, export.id, &export.name);
            }
        }
        claims.extend_from_slice(others);
        claims
    }

    /// Refuses a new claim that one of these links and exports forbids.
    pub fn check_claim(&self, wanted: ClaimKind, prefix: &[u8]) -> Result<(), Rejection> {
        check_claim(&self.claims_with(&[]), wanted, prefix)
    }

    /// Checks that a key space may begin or cease to evict. Links leave out those that do, so after a change the keys
    /// of the two clusters could differ without any link reporting it.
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

    fn link_with(&mut self, id: u64) -> Result<&mut Link, Rejection> {
        self.links.iter_mut().find(|link| link.id == id).ok_or(Rejection::Superseded)
    }

    fn export_with(&mut self, id: u64) -> Result<&mut Export, Rejection> {
        self.exports.iter_mut().find(|export| export.id == id).ok_or(Rejection::Superseded)
    }
}
