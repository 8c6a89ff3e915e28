//! The spans in which replication between clusters restricts writes, as placement last sent them.
//!
//! Invariant: a write is checked after it has fetched its timestamp. So every write that passes without a guard has a
//! timestamp from before the node confirmed that guard, and a read at a later timestamp waits for it. A node that starts
//! accepts no write until placement has sent the guards, so they need no file.

use crate::execution::error::RequestError;
use parking_lot::RwLock;
use rangedb_types::Span;
use rangedb_types::key::is_system_key;
use std::sync::atomic::{AtomicBool, Ordering};

const NOT_KNOWN: RequestError =
    RequestError::NotReady("the node is starting, and does not know yet which keys are read-only");

/// A span that applications may not write, or not delete as a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteGuard {
    pub span: Span,
    /// Only deletions of spans are refused.
    pub is_two_way: bool,
    /// The link whose transactions pass the guard.
    pub link_id: Option<u64>,
    /// Of the link or the export.
    pub name: String,
}

/// The guards of a node. The default has none.
pub struct WriteGuards {
    /// `None`: they are not known.
    guards: RwLock<Option<Vec<WriteGuard>>>,
    /// True if they are known and there are none, so that writes usually take no lock.
    is_empty: AtomicBool,
}

impl Default for WriteGuards {
    fn default() -> Self {
        Self { guards: RwLock::new(Some(Vec::new())), is_empty: AtomicBool::new(true) }
    }
}

impl WriteGuards {
    /// Refuses all writes until [`Self::replace`] or [`Self::mark_known`].
    #[must_use]
    pub const fn unknown() -> Self {
        Self { guards: RwLock::new(None), is_empty: AtomicBool::new(false) }
    }

    /// There are no guards, unless some were sent before.
    pub fn mark_known(&self) {
        let mut guards = self.guards.write();
        self.is_empty.store(guards.get_or_insert_default().is_empty(), Ordering::SeqCst);
    }

    pub fn replace(&self, new: Vec<WriteGuard>) {
        let mut guards = self.guards.write();
        self.is_empty.store(new.is_empty(), Ordering::SeqCst);
        *guards = Some(new);
    }

    /// True if every write passes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.is_empty.load(Ordering::SeqCst)
    }

    /// Checks a write or a lock of one key. `link_id` is the link that makes it.
    ///
    /// # Errors
    /// `ReadOnly`; `NotReady` while the guards are not known.
    pub fn check_key(&self, key: &[u8], link_id: Option<u64>) -> Result<(), RequestError> {
        if self.is_empty() || is_system_key(key) {
            return Ok(());
        }
        self.check(link_id, &|guard| !guard.is_two_way && guard.span.contains(key))
    }

    /// Checks the deletion of a span.
    ///
    /// # Errors
    /// As [`Self::check_key`].
    pub fn check_span(&self, span: &Span, link_id: Option<u64>) -> Result<(), RequestError> {
        self.check(link_id, &|guard| guard.span.overlaps(span))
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
