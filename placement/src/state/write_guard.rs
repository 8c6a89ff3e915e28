//! The prefixes in which storage nodes restrict writes, because they are replicated between clusters.
//!
//! They are not stored: they follow from the records of links and exports.

use super::{Eviction, State};
use rangedb_types::Span;

/// What applications may not do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardKind {
    /// Write or lock keys.
    ReadOnly,
    /// Delete spans.
    TwoWay,
}

/// A prefix in which writes are restricted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuardedPrefix {
    pub prefix: Vec<u8>,
    pub kind: GuardKind,
    /// The link that may still write. 0: none.
    pub link_id: u64,
    /// Of the link or the export.
    pub name: String,
}

impl State {
    /// The guarded prefixes. They may overlap.
    #[must_use]
    pub fn guarded_prefixes(&self) -> Vec<GuardedPrefix> {
        let links = self.links().into_iter().filter(|link| !link.is_promoted());
        let links = links.map(|link| GuardedPrefix {
            kind: if link.is_two_way() { GuardKind::TwoWay } else { GuardKind::ReadOnly },
            prefix: link.prefix,
            link_id: link.id,
            name: link.name,
        });
        let frozen = self.exports().into_iter().filter(|export| export.frozen.is_some());
        let frozen = frozen.map(|export| GuardedPrefix {
            prefix: export.prefix,
            kind: GuardKind::ReadOnly,
            link_id: 0,
            name: export.name,
        });
        links.chain(frozen).collect()
    }

    /// The parts of a prefix that links copy: all but the key spaces that evict.
    #[must_use]
    pub fn guarded_spans(&self, prefix: &[u8]) -> Vec<Span> {
        let caches = self.keyspaces().filter(|it| it.eviction != Eviction::None);
        let caches: Vec<_> = caches.map(|it| Span::of_prefix(&it.prefix.0)).collect();
        Span::of_prefix(prefix).without(&caches)
    }
}
