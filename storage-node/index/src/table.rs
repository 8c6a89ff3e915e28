//! The builds of a node, by index and by key.
//!
//! The builds of one index overlap while one replaces another. They are sorted by their starts, and each position
//! knows the farthest end up to it. A search begins at the last build that starts early enough, and goes back until no
//! earlier one reaches the key.

use crate::build::{Build, Index};
use rangedb_mvcc::SpanBounds;
use std::sync::Arc;

/// The builds of one index.
pub(crate) struct IndexBuilds {
    pub index: Arc<Index>,
    builds: Vec<Arc<Build>>,
    /// For each position: that of the build with the greatest end up to it.
    farthest: Vec<usize>,
}

impl IndexBuilds {
    /// The builds that contain an encoded key, with or without a version.
    pub fn containing<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Arc<Build>> {
        self.ending_after(self.builds.partition_point(|it| it.bounds.lower.as_slice() <= key), key)
    }

    pub fn overlapping<'a>(
        &'a self,
        bounds: &'a SpanBounds,
    ) -> impl Iterator<Item = &'a Arc<Build>> {
        let count = self.builds.partition_point(|it| it.bounds.lower < bounds.upper);
        self.ending_after(count, &bounds.lower)
    }

    /// Those of the first `count` builds that end after the key.
    fn ending_after<'a>(
        &'a self,
        count: usize,
        key: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<Build>> {
        let ends_after = move |at: usize| self.builds[at].bounds.upper.as_slice() > key;
        let reaching = (0..count).rev().take_while(move |at| ends_after(self.farthest[*at]));
        reaching.filter(move |at| ends_after(*at)).map(move |at| &self.builds[at])
    }

    fn update_farthest(&mut self) {
        self.farthest.clear();
        let mut farthest = 0;
        for (at, build) in self.builds.iter().enumerate() {
            if build.bounds.upper > self.builds[farthest].bounds.upper {
                farthest = at;
            }
            self.farthest.push(farthest);
        }
    }
}

/// All builds that get entries.
#[derive(Default)]
pub(crate) struct Table {
    /// Ordered by name. Each has a build.
    pub indexes: Vec<IndexBuilds>,
}

impl Table {
    pub fn builds(&self) -> impl Iterator<Item = &Arc<Build>> {
        self.indexes.iter().flat_map(|it| &it.builds)
    }

    pub fn of_index(&self, index: &Index) -> Option<&IndexBuilds> {
        self.indexes.iter().find(|it| it.index.definition == index.definition)
    }

    pub fn by_version(&self) -> Option<&IndexBuilds> {
        // Its name is empty.
        self.indexes.first().filter(|own| own.index.is_by_version())
    }

    pub fn insert(&mut self, build: Arc<Build>) {
        let definition = &build.index.definition;
        let known = self.indexes.iter().position(|it| it.index.definition == *definition);
        let at = known.unwrap_or_else(|| {
            let at = self.indexes.partition_point(|it| it.index.definition.name < definition.name);
            let index = Arc::clone(&build.index);
            self.indexes
                .insert(at, IndexBuilds { index, builds: Vec::new(), farthest: Vec::new() });
            at
        });
        let own = &mut self.indexes[at];
        let at = own.builds.partition_point(|it| it.bounds.lower <= build.bounds.lower);
        own.builds.insert(at, build);
        own.update_farthest();
    }

    pub fn retain(&mut self, keep: impl Fn(&Build) -> bool) {
        for own in &mut self.indexes {
            own.builds.retain(|build| keep(build));
            own.update_farthest();
        }
        self.indexes.retain(|own| !own.builds.is_empty());
    }
}

/// A part of a span, and the build that serves it.
pub(crate) type Piece = (Arc<Build>, SpanBounds);

/// Divides a span among builds, in key order, and prefers newer ones. `None` if they leave a gap.
pub(crate) fn cover(builds: &[Arc<Build>], bounds: &SpanBounds) -> Option<Vec<Piece>> {
    let (mut pieces, mut lower) = (Vec::new(), bounds.lower.clone());
    while lower < bounds.upper {
        let containing =
            builds.iter().filter(|it| it.bounds.lower <= lower && lower < it.bounds.upper);
        let build = containing.max_by_key(|it| it.id)?;
        let upper = (&build.bounds.upper).min(&bounds.upper).clone();
        pieces.push((Arc::clone(build), SpanBounds { lower, upper: upper.clone() }));
        lower = upper;
    }
    Some(pieces)
}
