//! A *walk* reads the rows of a span in the order of a query, and ends when no further row can be in the result.
//!
//! A row counts only at the entry that has the fields of its visible version, so it counts once. When enough rows have
//! matched, the walk reads the rest of the last one's *tie*: the entries whose order the index does not decide.
//!
//! Invariant: a walk may begin again or give way to another plan at any page, because a row that arrives twice changes
//! neither sorted rows nor a minimum or maximum.

use crate::build::{UNPARSED, encode_fields};
use crate::current_keys::has_entries;
use crate::entries::{self, FAMILY, HEAD_BYTES};
use crate::index_order::{IndexOrder, encodings};
use crate::intervals::Interval;
use crate::outdated::{EntrySkipper, PageSource, UnreadEntries};
use rangedb_engine::Iter;
use rangedb_mvcc::key::{KEY_SPACE_END, decode_key};
use rangedb_mvcc::{Result, SpanBounds, bounds};
use rangedb_query::{Collector, Dialect, RowOrder, mixture_spans};
use rangedb_types::Span;
use rangedb_types::key::{next_key, prefix_end};
use std::sync::Arc;

/// The entries of other spans that one backward move passes.
const SKIPPED_MAX: usize = 256;

/// The plan of a page that walks.
#[derive(Clone, Debug)]
pub struct Walk {
    /// The span of the page, up to the end of its first build on the replicas that have read for the walk.
    pub span: Span,
    pub order: RowOrder,
    /// `None`: the order is that of the keys.
    pub index: Option<IndexOrder>,
    /// False if the query needs another walk of the span, as `min(a), max(a)` does.
    pub is_last: bool,
    /// At the start of the page.
    pub progress: WalkProgress,
}

/// How far the walks of a span have come. It names no build, so any replica can continue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalkProgress {
    /// Identifies the span and the indexes for which the other fields hold.
    pub plan: Vec<u8>,
    /// The position among the orders of the query.
    pub order: u32,
    pub interval: u32,
    /// The next entry without its head, or the bound of the remaining keys. Empty at the start.
    pub position: Vec<u8>,
    pub matched: u64,
    pub examined: u64,
    /// How the entries begin that tie with the last matching row. Empty if none does.
    pub tie: Vec<u8>,
}

impl WalkProgress {
    /// The start of the next walk of the same span.
    pub fn next_order(self) -> Self {
        Self { plan: self.plan, order: self.order + 1, ..Self::default() }
    }
}

/// The entries of a walk. Those with the same fields come in key order, in either direction.
pub struct WalkEntries<'a> {
    skipper: EntrySkipper<'a>,
    index: &'a IndexOrder,
    order: &'a RowOrder,
    keys: SpanBounds,
    /// Its position is the present entry.
    progress: &'a mut WalkProgress,
    /// On the present entry, with the bounds of its interval.
    iter: Option<(Box<dyn Iter + 'a>, SpanBounds)>,
    /// The present entry up to its key.
    fields: Vec<u8>,
    /// The previous entry had the same fields.
    repeats_fields: bool,
}

impl<'a> WalkEntries<'a> {
    /// `index` is that of the walk.
    pub fn new(
        source: PageSource<'a>,
        walk: &'a Walk,
        index: &'a IndexOrder,
        progress: &'a mut WalkProgress,
    ) -> Self {
        Self {
            skipper: EntrySkipper::new(source),
            index,
            order: &walk.order,
            keys: bounds(&walk.span),
            progress,
            iter: None,
            fields: Vec::new(),
            repeats_fields: false,
        }
    }

    /// Moves to the next entry, or at first to that of the progress. False at the end of the walk.
    pub fn advance(&mut self) -> Result<bool> {
        let has_enough = self.progress.matched >= self.order.rows;
        if has_enough && self.progress.tie.is_empty() {
            return Ok(false);
        }
        while let Some(interval) = self.index.intervals.get(self.progress.interval as usize) {
            let (iter, within, is_valid) = if let Some((mut iter, within)) = self.iter.take() {
                let is_valid = self.step(&mut *iter, &within)?;
                (iter, within, is_valid)
            } else {
                let (lower, upper) =
                    (self.with_head(&interval.start), self.with_head(&interval.end));
                let snapshot = self.skipper.source.snapshot;
                let mut iter = snapshot.iterator(FAMILY, &lower, &upper)?;
                let within = SpanBounds { lower, upper };
                let is_valid = self.enter(&mut *iter, &within)?;
                (iter, within, is_valid)
            };
            self.progress.position.clear();
            if is_valid {
                let (fields, _) = entries::split(iter.key(), iter.value())?;
                self.repeats_fields = self.fields == fields;
                fields.clone_into(&mut self.fields);
                self.progress.position.extend_from_slice(&iter.key()[HEAD_BYTES..]);
                self.iter = Some((iter, within));
                return Ok(!has_enough || self.progress.position.starts_with(&self.progress.tie));
            }
            self.progress.interval += 1;
        }
        Ok(false)
    }

    /// True if outdated entries have used up the page. The next one begins with the present entry.
    pub const fn ends_page(&self) -> bool {
        self.skipper.ends_page()
    }

    /// The key of the entry; `None` if it is outside the span.
    pub fn key(&self) -> Result<Option<Vec<u8>>> {
        let key = self.encoded_key();
        self.is_inside(key).then(|| decode_key(FAMILY, key)).transpose()
    }

    /// True if the entry belongs to another value of its key.
    pub fn is_outdated(&self, value: &[u8]) -> bool {
        self.parsed_fields().is_some_and(|fields| {
            let mut present = Vec::with_capacity(fields.len());
            encode_fields(&self.index.fields, value, &mut present);
            present != fields
        })
    }

    /// Records that the entry's row matches. An unparsed value has no place in the order, and does not count.
    pub fn count_match(&mut self, collector: &mut Collector<'_>) -> Result<()> {
        let Some(fields) = self.parsed_fields() else { return Ok(()) };
        let is_last = self.progress.matched + 1 == self.order.rows;
        if is_last && self.index.fields.dialect() == Dialect::Sixth {
            self.report_unread(fields, collector)?;
        }
        self.progress.tie = self.index.tie(fields).unwrap_or_default().to_vec();
        self.progress.matched += 1;
        Ok(())
    }

    /// Tells the collector whether the index has numbers, or text that may be a number, in place of a sorted field of the
    /// last row. Such rows may belong before that row.
    fn report_unread(&self, fields: &[u8], collector: &mut Collector<'_>) -> Result<()> {
        let (piece, mut start) = ((Arc::clone(&self.index.build), self.keys.clone()), 0);
        for (at, field) in encodings(fields).enumerate().take(self.index.sorted.end) {
            for (span, is_number) in mixture_spans().iter().zip([true, false]) {
                let interval = Interval::after(&fields[..start], span, false);
                if self.index.sorted.contains(&at)
                    && (span.contains(field)
                        || has_entries(self.skipper.source, &piece, &interval)?)
                {
                    collector.add_unread(&self.index.fields.paths()[at], is_number);
                }
            }
            start += field.len();
        }
        Ok(())
    }

    fn parsed_fields(&self) -> Option<&[u8]> {
        Some(&self.fields[HEAD_BYTES..]).filter(|fields| *fields != [UNPARSED])
    }

    fn encoded_key(&self) -> &[u8] {
        &self.progress.position[self.fields.len() - HEAD_BYTES..]
    }

    fn is_inside(&self, key: &[u8]) -> bool {
        self.keys.lower.as_slice() <= key && key < self.keys.upper.as_slice()
    }

    fn with_head(&self, entry: &[u8]) -> Vec<u8> {
        [&entries::head(self.index.build.id)[..], entry].concat()
    }

    /// Moves a new iterator to the first entry of its interval that has not been read.
    fn enter(&mut self, iter: &mut dyn Iter, within: &SpanBounds) -> Result<bool> {
        if self.progress.position.is_empty() {
            if self.order.is_descending {
                iter.seek_to_last()?;
                return self.rewind(iter, within, within.upper.clone());
            }
            iter.seek_to_first()?;
            return self.skip_outdated(iter, &within.lower, &within.upper, false);
        }
        // This replica may lack the entry, if it is outdated or of another span.
        self.fields = self.with_head(self.index.fields_of(&self.progress.position));
        let from = self.with_head(&self.progress.position).max(within.lower.clone());
        iter.seek(&from)?;
        self.follow_direction(iter, within, &from)
    }

    fn step(&mut self, iter: &mut dyn Iter, within: &SpanBounds) -> Result<bool> {
        let (key, mut from) = (self.encoded_key(), next_key(iter.key()));
        if self.repeats_fields && !self.is_inside(key) {
            let is_before = key < self.keys.lower.as_slice();
            let target: &[u8] = if is_before { &self.keys.lower } else { &[KEY_SPACE_END] };
            from = [&self.fields[..], target].concat();
            iter.seek(&from)?;
        } else {
            iter.next()?;
        }
        self.follow_direction(iter, within, &from)
    }

    /// Goes on from the first entry at or after `from`. When the present fields have no more, a descending walk continues
    /// with the fields before them.
    fn follow_direction(
        &mut self,
        iter: &mut dyn Iter,
        within: &SpanBounds,
        from: &[u8],
    ) -> Result<bool> {
        if !self.order.is_descending {
            return self.skip_outdated(iter, from, &within.upper, false);
        }
        let end = prefix_end(&self.fields).min(within.upper.clone());
        Ok(self.skip_outdated(iter, from, &end, false)?
            || (within.lower < self.fields
                && iter.seek_for_prev(&self.fields)?
                && self.rewind(iter, within, self.fields.clone())?))
    }

    /// Moves back from the last entry before `end`, past outdated entries and those of other spans, and then to the first
    /// entry with the same fields.
    fn rewind(
        &mut self,
        iter: &mut dyn Iter,
        within: &SpanBounds,
        mut end: Vec<u8>,
    ) -> Result<bool> {
        while self.skip_outdated(iter, &within.lower, &end, true)? {
            for _ in 0..SKIPPED_MAX {
                if self.is_inside(entries::split(iter.key(), iter.value())?.1) {
                    break;
                }
                if !iter.prev()? {
                    return Ok(false);
                }
            }
            let after_last = next_key(iter.key());
            let first = entries::split(iter.key(), iter.value())?.0.max(&within.lower[..]).to_vec();
            iter.seek(&first)?;
            if self.skip_outdated(iter, &first, &after_last, false)? {
                return Ok(true);
            }
            if first == within.lower {
                break;
            }
            iter.seek_for_prev(&first)?;
            end = first;
        }
        Ok(false)
    }

    fn skip_outdated(
        &mut self,
        iter: &mut dyn Iter,
        lower: &[u8],
        upper: &[u8],
        reverse: bool,
    ) -> Result<bool> {
        let build = &*self.index.build;
        let may_record = build.bounds == self.keys;
        if !may_record {
            build.count_partial_reads(1);
        }
        self.skipper.skip(iter, UnreadEntries { build, lower, upper, reverse, may_record })
    }
}
