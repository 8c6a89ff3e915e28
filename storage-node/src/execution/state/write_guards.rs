//! The spans in which links, switches, restores and rewinds restrict writes, as placement last sent them.
//!
//! Invariant: a write is checked after it has fetched its timestamp. So every write that passes without a guard has a
//! timestamp from before the node confirmed that guard, and a read at a later timestamp waits for it. A node that
//! starts accepts no write until placement has sent the guards, so they need no file.
//!
//! A restore or a rewind does not wait for a node that is down, although that node may only be paused or cut off.
//! Therefore every batch of timestamps names the jobs that have guards, and a node that lacks one of them accepts no
//! write. The guard of a job that is no longer named has ended, even if the list without it has not arrived yet.
//!
//! The guard of such a job refuses reads too. A node knows of the job before it has any of its writes: a leader from their
//! timestamps, and a follower from the leader's frames. So a read shows none of them if no guard refused it when it began,
//! and no job was added until it ended. After the job, reads at versions from its time are refused.

use crate::execution::error::RequestError;
use parking_lot::RwLock;
use rangedb_placement_client::GuardedJobs;
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, Timestamp, planted};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const NOT_KNOWN: RequestError =
    RequestError::NotReady("the node is starting, and does not know yet which keys are read-only");
const JOB_NOT_KNOWN: RequestError = RequestError::NotReady(
    "the node does not know yet which keys a restore or a rewind has closed",
);

/// A span that applications may not write, or not delete as a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteGuard {
    pub span: Span,
    /// True for a span that is replicated both ways. Only deletions of spans are refused there.
    pub is_two_way: bool,
    /// The link whose transactions pass the guard.
    pub link_id: Option<u64>,
    /// The name of the link or the export, for error messages.
    pub name: String,
}

/// The keys of a restore or a rewind, and the versions between which they may be half written.
#[derive(Clone, Debug)]
pub struct JobTarget {
    pub job_id: u64,
    pub span: Span,
    pub began: Timestamp,
    /// `None` while the keys are closed.
    pub opened: Option<Timestamp>,
}

/// The targets that placement has listed last.
struct ListedTargets {
    targets: Vec<JobTarget>,
    /// A job with a higher id has begun after the list was made.
    job_id_max: u64,
}

/// The guards of a node. The default has none.
pub struct WriteGuards {
    /// `None` until placement has sent the guards.
    guards: RwLock<Option<Vec<WriteGuard>>>,
    /// True if `guards` is known to be empty, so that writes usually take no lock.
    is_empty: AtomicBool,
    /// The id of each of the few restores and rewinds, and the spans that only it may write.
    job_spans: RwLock<Vec<(u64, Vec<Span>)>>,
    listed: RwLock<ListedTargets>,
    guarded_jobs: Arc<GuardedJobs>,
}

impl Default for WriteGuards {
    fn default() -> Self {
        Self {
            guards: RwLock::new(Some(Vec::new())),
            is_empty: AtomicBool::new(true),
            ..Self::unknown(Arc::default())
        }
    }
}

impl WriteGuards {
    /// Refuses all writes until [`Self::replace`].
    pub const fn unknown(guarded_jobs: Arc<GuardedJobs>) -> Self {
        Self {
            guards: RwLock::new(None),
            is_empty: AtomicBool::new(false),
            job_spans: RwLock::new(Vec::new()),
            listed: RwLock::new(ListedTargets { targets: Vec::new(), job_id_max: 0 }),
            guarded_jobs,
        }
    }

    pub fn replace(&self, new: Vec<WriteGuard>) {
        let mut guards = self.guards.write();
        self.is_empty.store(new.is_empty(), Ordering::SeqCst);
        *guards = Some(new);
    }

    /// Keeps the spans of a job that is still named, or its end would close all keys until the next timestamp.
    pub fn replace_jobs(&self, new: Vec<(u64, Vec<Span>)>) {
        let (ids, mut spans) = (self.guarded_jobs.ids(), self.job_spans.write());
        spans.retain(|(job_id, _)| ids.contains(job_id) && new.iter().all(|(id, _)| id != job_id));
        spans.extend(new);
    }

    pub fn replace_targets(&self, targets: Vec<JobTarget>) {
        // Placement does not list every job that has ended.
        let (named, (ended_id, _)) = (self.guarded_jobs.ids(), self.guarded_jobs.ended());
        let known_max = named.into_iter().fold(ended_id, u64::max);
        let mut listed = self.listed.write();
        listed.job_id_max =
            targets.iter().fold(listed.job_id_max.max(known_max), |id, it| id.max(it.job_id));
        listed.targets = targets;
    }

    /// The jobs whose guards are in force.
    pub fn jobs(&self) -> &Arc<GuardedJobs> {
        &self.guarded_jobs
    }

    /// Checks a read of an application. `reads` tells whether it has keys of a span.
    pub fn check_read(&self, reads: impl Fn(&Span) -> bool) -> Result<(), RequestError> {
        if self.guarded_jobs.is_empty() { Ok(()) } else { self.check_jobs(None, &reads) }
    }

    /// Refuses a version at which a job had written only some of the keys of a read. Call after [`Self::check_read`].
    pub fn check_version(
        &self,
        version: Timestamp,
        reads: impl Fn(&Span) -> bool,
    ) -> Result<(), RequestError> {
        let (listed, (ended_id, ended_before)) = (self.listed.read(), self.guarded_jobs.ended());
        if ended_id > listed.job_id_max && version < ended_before {
            return Err(JOB_NOT_KNOWN);
        }
        let unfinished = listed.targets.iter().find(|it| {
            it.began < version && it.opened.is_none_or(|at| version < at) && reads(&it.span)
        });
        unfinished.map_or(Ok(()), |target| {
            Err(target.opened.map_or(JOB_NOT_KNOWN, |oldest| RequestError::TooOld { oldest }))
        })
    }

    /// True if no guard can refuse a write.
    pub fn is_empty(&self) -> bool {
        self.is_empty.load(Ordering::SeqCst)
            && (self.guarded_jobs.is_empty() || planted!("guard-forgets-jobs"))
    }

    /// Checks a write or a lock of one key. `link_id` is that of the link or the job that makes it. Fails with
    /// `NotReady` while the guards are not known.
    pub fn check_key(&self, key: &[u8], link_id: Option<u64>) -> Result<(), RequestError> {
        if self.is_empty() || is_system_key(key) {
            return Ok(());
        }
        self.check(link_id, &|guard| !guard.is_two_way && guard.span.contains(key))?;
        self.check_jobs(link_id, &|closed| closed.contains(key))
    }

    /// Checks the deletion of a span.
    pub fn check_span(&self, span: &Span, link_id: Option<u64>) -> Result<(), RequestError> {
        self.check(link_id, &|guard| {
            guard.span.overlaps(span) && !planted!("guard-passes-span-deletes")
        })?;
        self.check_jobs(link_id, &|closed| closed.overlaps(span))
    }

    fn check_jobs(
        &self,
        own_id: Option<u64>,
        applies: &dyn Fn(&Span) -> bool,
    ) -> Result<(), RequestError> {
        let (ids, spans) = (self.guarded_jobs.ids(), self.job_spans.read());
        for job_id in ids.into_iter().filter(|id| Some(*id) != own_id) {
            let (_, closed) = spans.iter().find(|(id, _)| *id == job_id).ok_or(JOB_NOT_KNOWN)?;
            if closed.iter().any(applies) {
                return Err(RequestError::Closed { job_id });
            }
        }
        Ok(())
    }

    fn check(
        &self,
        link_id: Option<u64>,
        applies: &dyn Fn(&WriteGuard) -> bool,
    ) -> Result<(), RequestError> {
        let guards = self.guards.read();
        let refuses =
            |guard: &&WriteGuard| applies(guard) && (link_id.is_none() || guard.link_id != link_id);
        match guards.as_ref().ok_or(NOT_KNOWN)?.iter().find(refuses) {
            Some(guard) => Err(RequestError::ReadOnly(guard.refusal())),
            None => Ok(()),
        }
    }
}

impl WriteGuard {
    fn refusal(&self) -> String {
        let name = &self.name;
        if self.is_two_way {
            return format!(
                "DeleteRange is refused, because the link `{name}` replicates these keys both ways; nothing was written; delete the keys one by one or in batches"
            );
        }
        let cause = match self.link_id {
            Some(_) => format!("this cluster is their standby (link `{name}`)"),
            None => format!("they were switched to another cluster (`{name}`)"),
        };
        format!(
            "these keys are read-only, because {cause}; nothing was written; write to the other cluster, or see `rangedb-cli admin replication status`"
        )
    }
}
