//! The table of claims on prefixes (`rangedb_jobs::claims`), and the write guards by which storage nodes enforce them.
//! Neither is stored: both follow from the records of their owners.

use super::etcd_store::removes_or_refuses_keys;
use super::{Eviction, State};
use rangedb_jobs::backup::Job;
use rangedb_jobs::claims::{Claim, ClaimKind};
use rangedb_jobs::links::Link;
use rangedb_types::{FeatureLevel, Span};

impl State {
    /// The claims of all owners but links and exports, which `Records::claims_with` adds.
    pub(super) fn local_claims(&self) -> Vec<Claim> {
        let mut claims: Vec<_> = self.backup_jobs.iter().filter_map(Job::claim).collect();
        for store in &self.etcd_stores() {
            claims.push(Claim::new(ClaimKind::EtcdStore, &store.prefix.0));
        }
        for keyspace in self.keyspaces().filter(|it| removes_or_refuses_keys(it)) {
            claims.push(Claim::new(ClaimKind::LimitedKeyspace, &keyspace.prefix.0));
        }
        claims
    }

    /// The ids and targets of the jobs that have closed their targets. Below feature level 3 a node may not know their
    /// guards, so there are none.
    fn guarded_jobs(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let jobs = self.backup_jobs.iter().filter(|_| self.levels.active >= FeatureLevel::THIRD);
        jobs.filter_map(|job| Some((job.id, job.closed_prefix()?)))
    }

    /// The links whose copies nodes guard like the targets of jobs. Links and jobs take their ids from one sequence.
    pub fn guarded_links(&self) -> Vec<Link> {
        if self.levels.active >= FeatureLevel::SIXTH { self.links() } else { Vec::new() }
    }

    fn closed_links(&self) -> impl Iterator<Item = Link> {
        self.guarded_links().into_iter().filter(|link| link.closed_prefix().is_some())
    }

    pub fn guarded_job_ids(&self) -> Vec<u64> {
        let links = self.closed_links().map(|link| link.id);
        self.guarded_jobs().map(|(id, _)| id).chain(links).collect()
    }

    /// The keys that only one job or link may use, with its id. Only the rewind after a recovery can overlap links, and it
    /// leaves their keys to them.
    pub fn job_guards(&self) -> impl Iterator<Item = (u64, Vec<Span>)> {
        let links = self.closed_links().map(|link| (link.id, self.guarded_spans(&link.prefix)));
        self.guarded_jobs()
            .map(|(id, target)| (id, Span::of_prefix(target).without(&self.linked_spans())))
            .chain(links)
    }

    /// The jobs whose targets are guarded, or were half written at some versions, with these targets.
    pub fn job_targets(&self) -> impl Iterator<Item = (&Job, &[u8])> {
        let guarded = self.guarded_job_ids();
        let jobs = self.backup_jobs.iter();
        jobs.filter(move |job| job.opened.is_some() || guarded.contains(&job.id))
            .filter_map(|job| Some((job, job.task.target()?)))
    }

    /// The keys that links write, in key order.
    pub(super) fn linked_spans(&self) -> Vec<Span> {
        let mut linked: Vec<_> =
            self.unpromoted_links().iter().map(|link| Span::of_prefix(&link.prefix)).collect();
        linked.sort_by(|one, other| one.start.cmp(&other.start));
        linked
    }

    /// The parts of a prefix that links copy: all but the key spaces that evict.
    pub fn guarded_spans(&self, prefix: &[u8]) -> Vec<Span> {
        let caches = self.keyspaces().filter(|it| it.eviction != Eviction::None);
        let caches: Vec<_> = caches.map(|it| Span::of_prefix(&it.prefix.0)).collect();
        Span::of_prefix(prefix).without(&caches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use rangedb_jobs::backup::Change;
    use rangedb_types::Timestamp;

    #[test]
    fn a_closed_target_is_guarded_from_the_third_level_until_its_job_ends() {
        let (mut state, now) = (State::default(), Timestamp::new(1_000, 0));
        state.backup_jobs.push(Job::awaiting_recovery(7, 1, now));
        state.levels.active = FeatureLevel::SECOND;
        assert!(state.guarded_job_ids().is_empty());
        state.levels.active = FeatureLevel::THIRD;
        assert_eq!(Vec::from_iter(state.job_guards()), [(7, vec![Span::all()])]);
        state.apply(&Command::ChangeBackupJob { change: Box::new(Change::Cancel { id: 7 }), now });
        assert!(state.guarded_job_ids().is_empty());
    }
}
