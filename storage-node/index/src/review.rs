//! Decides which builds a node keeps and which it makes, from the spans of its replicas. Pure.
//!
//! The aim is one build for each index and replica. Whatever covers a replica meanwhile is kept: after a split both
//! halves use the old build, and after a merge the range uses both.

use crate::build::{Build, Index};
use crate::table::{Table, cover};
use rangedb_mvcc::bounds;
use rangedb_mvcc::state::BuildId;
use rangedb_types::Span;
use std::collections::HashSet;
use std::sync::Arc;

/// How far a node has built one index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexProgress {
    pub index_id: u64,
    /// The replicas with keys of the prefix, and those of them in which queries can use the index.
    pub replicas: u64,
    pub ready_replicas: u64,
    /// An upper estimate.
    pub entries: u64,
    /// Some replicas wait for space on the disk.
    pub needs_space: bool,
}

/// A build that is to be made.
pub(crate) struct WantedBuild {
    pub index: Arc<Index>,
    pub span: Span,
    /// Other builds serve the span meanwhile.
    is_replacement: bool,
}

/// The result of a review.
#[derive(Default)]
pub(crate) struct Review {
    /// All other builds are to be removed.
    pub kept: HashSet<BuildId>,
    /// The most urgent one first.
    pub wanted: Vec<WantedBuild>,
    pub progress: Vec<IndexProgress>,
}

/// `replicas` are in the order of their urgency. Without space no build is made, and worn ones are removed.
pub(crate) fn review(
    table: &Table,
    defined: &[Arc<Index>],
    replicas: &[Span],
    has_space: bool,
) -> Review {
    let mut review = Review::default();
    for index in defined {
        let (own, prefix) = (table.of_index(index), Span::of_prefix(&index.definition.prefix));
        let mut progress = IndexProgress { index_id: index.definition.id, ..Default::default() };
        for span in replicas.iter().filter_map(|replica| replica.intersect(&prefix)) {
            let bounds = bounds(&span);
            let present = own.into_iter().flat_map(|own| own.overlapping(&bounds)).cloned();
            let (ready, unfinished): (Vec<_>, Vec<_>) = present
                .filter(|build| has_space || (build.is_ready() && !build.is_worn()))
                .partition(|build| build.is_ready());
            let pieces = cover(&ready, &bounds).unwrap_or_default();
            let running = unfinished.iter().find(|build| build.span == span);
            for build in pieces.iter().map(|(build, _)| build).chain(running) {
                if review.kept.insert(build.id) {
                    progress.entries += build.entries();
                }
            }
            progress.replicas += 1;
            progress.ready_replicas += u64::from(!pieces.is_empty());
            let is_settled = |build: &Build| build.span == span && !build.is_worn();
            if has_space && running.is_none() && !pieces.iter().any(|(it, _)| is_settled(it)) {
                let is_replacement = !pieces.is_empty();
                review.wanted.push(WantedBuild { index: Arc::clone(index), span, is_replacement });
            }
        }
        progress.needs_space = !has_space && progress.ready_replicas < progress.replicas;
        review.progress.push(progress);
    }
    review.wanted.sort_by_key(|wanted| wanted.is_replacement);
    review
}
