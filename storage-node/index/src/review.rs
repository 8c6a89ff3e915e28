//! Decides which builds a node keeps and which it makes, from the spans of its replicas.
//!
//! A build belongs to its keys, not to a replica: after a split both halves use the old build, and after a merge the
//! range uses both. New builds are made for keys without one, and in place of builds that have become too costly.

use crate::build::{Build, Index};
use crate::table::{Table, cover};
use rangedb_mvcc::bounds;
use rangedb_mvcc::state::BuildId;
use rangedb_types::Span;
use std::collections::HashSet;
use std::sync::Arc;

/// A build that has grown beyond so many slices is divided.
const BUILD_SLICES_MAX: u64 = 2;
/// A query seeks in each build, so a replica with more builds joins the small ones.
const UNJOINED_BUILDS_MAX: usize = 16;
/// So many small builds fit into a slice.
const SMALL_BUILDS_PER_SLICE: u64 = 4;

/// Measures the data of a node.
#[derive(Clone, Copy)]
pub(crate) struct SpanSizes<'a> {
    pub slice_bytes: u64,
    pub bytes_of: &'a dyn Fn(&Span) -> u64,
}

/// How far a node has built one index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexProgress {
    /// Zero for the index by version, which placement does not know.
    pub index_id: u64,
    /// The replicas with keys of the prefix, and those of them in which queries can use the index.
    pub replicas: u64,
    pub ready_replicas: u64,
    /// An upper estimate.
    pub entries: u64,
    /// Some replicas wait for space on the disk.
    pub needs_space: bool,
}

/// A span that is to get a build for each of its slices.
#[derive(Clone)]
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
    /// Builds outside all replicas. The list of replicas may lack one that a split or merge is changing, so they are
    /// to be kept while the engine has their keys.
    pub orphans: Vec<Arc<Build>>,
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
    sizes: SpanSizes<'_>,
) -> Review {
    let mut review = Review::default();
    let is_usable = |build: &Arc<Build>| has_space || (build.is_ready() && !build.is_worn());
    for index in defined {
        let own = table.of_index(index);
        let builds_in = |span: &Span| -> Vec<Arc<Build>> {
            let bounds = bounds(span);
            let present = own.into_iter().flat_map(|own| own.overlapping(&bounds));
            present.filter(|build| is_usable(build)).cloned().collect()
        };
        let mut progress = IndexProgress { index_id: index.definition.id, ..Default::default() };
        let mut in_replicas = HashSet::new();
        for span in replicas.iter().flat_map(|replica| index.parts_of(replica)) {
            let present = builds_in(&span);
            in_replicas.extend(present.iter().map(|build| build.id));
            let (ready, running): (Vec<_>, Vec<_>) =
                present.into_iter().partition(|build| build.is_ready());
            let gaps = without(&span, ready.iter().map(|build| &build.span));
            let served = served_spans(&ready, span.clone().without(&gaps));
            for build in served.iter().map(|(build, _)| build).chain(&running) {
                if review.kept.insert(build.id) {
                    progress.entries += build.entries();
                }
            }
            progress.replicas += 1;
            progress.ready_replicas += u64::from(gaps.is_empty());
            let mut settled = settled_spans(&served, sizes);
            settled.extend(running.iter().map(|build| &build.span));
            for span in without(&span, settled).into_iter().filter(|_| has_space) {
                let is_replacement = !gaps.iter().any(|gap| gap.overlaps(&span));
                review.wanted.push(WantedBuild { index: Arc::clone(index), span, is_replacement });
            }
        }
        let is_orphan = |build: &Arc<Build>| !in_replicas.contains(&build.id) && !build.is_worn();
        review.orphans.extend(index.spans.iter().flat_map(builds_in).filter(is_orphan));
        progress.needs_space = !has_space && progress.ready_replicas < progress.replicas;
        review.progress.push(progress);
    }
    review.wanted.sort_by_key(|wanted| wanted.is_replacement);
    review
}

/// The parts of a span outside all others, which may overlap.
pub(crate) fn without<'a>(span: &Span, others: impl IntoIterator<Item = &'a Span>) -> Vec<Span> {
    let mut others: Vec<Span> = others.into_iter().cloned().collect();
    others.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    span.clone().without(&others)
}

/// Divides spans without gaps among the builds, as a query does.
fn served_spans(ready: &[Arc<Build>], covered: Vec<Span>) -> Vec<(Arc<Build>, Span)> {
    let mut served = Vec::new();
    for mut rest in covered {
        for (build, _) in cover(ready, &bounds(&rest)).expect("the gaps are left out") {
            let span = rest.intersect(&build.span).expect("the build has the next key");
            rest.start.clone_from(&span.end);
            served.push((build, span));
        }
    }
    served
}

/// The spans in one replica that need no new build.
fn settled_spans<'a>(served: &'a [(Arc<Build>, Span)], sizes: SpanSizes<'_>) -> Vec<&'a Span> {
    let SpanSizes { slice_bytes, bytes_of } = sizes;
    let may_join = served.len() > UNJOINED_BUILDS_MAX;
    let is_small = |span: &Span| may_join && bytes_of(span) < slice_bytes / SMALL_BUILDS_PER_SLICE;
    let small: Vec<bool> = served.iter().map(|(_, span)| is_small(span)).collect();
    let mut settled = Vec::new();
    for (at, (build, span)) in served.iter().enumerate() {
        let is_whole = build.span == *span;
        if is_whole {
            // These queries chose a part of the replica, which no other build would make cheaper.
            build.forget_partial_reads();
        }
        let has_small_neighbour = (at > 0 && small[at - 1]) || small.get(at + 1) == Some(&true);
        let is_costly = build.is_worn()
            || (!is_whole && build.is_worth_dividing())
            || (small[at] && has_small_neighbour)
            || has_outgrown(build, sizes);
        if !is_costly {
            settled.push(span);
        }
    }
    settled
}

/// Measuring reads the properties of the engine's files, so a build within the limit is measured once for each doubling.
fn has_outgrown(build: &Build, sizes: SpanSizes<'_>) -> bool {
    if !build.has_doubled() {
        return false;
    }
    let is_too_large = (sizes.bytes_of)(&build.span) / BUILD_SLICES_MAX > sizes.slice_bytes;
    if !is_too_large {
        build.set_measured();
    }
    is_too_large
}
