//! Chooses a [walk](crate::walk) for a query that needs only the first rows of some order.

use super::{KeyCount, PLAN_CANDIDATES_MAX, Plan, ROWS_PER_CANDIDATE, occupied, ready_in};
use crate::build::{Index, TERMINATOR};
use crate::entries::FAMILY;
use crate::index_order::IndexOrder;
use crate::indexes::Indexes;
use crate::intervals::intervals;
use crate::outdated::PageSource;
use crate::table::cover;
use crate::walk::{Walk, WalkProgress};
use rangedb_mvcc::key::{decode_key, encode_key};
use rangedb_mvcc::{Result, bounds};
use rangedb_query::{Dialect, FieldPath, Fields, Query, RowOrder};
use rangedb_types::Span;

/// A walk of an index may examine as many rows in vain as a lookup may have candidates.
const SURPLUS_ROWS_MAX: usize = PLAN_CANDIDATES_MAX;

impl Indexes {
    /// As [`Self::plan`], but the page may also begin or continue a walk.
    pub fn plan_with_walks(
        &self,
        source: PageSource<'_>,
        query: &Query,
        progress: &WalkProgress,
    ) -> Result<Plan> {
        let Some(walk) = self.walk(source, query, progress)? else {
            return self.plan(source, query, None);
        };
        if walk.progress != *progress {
            // The length of a walk is unknown, so a lookup wins if it uses a condition that the walk cannot use.
            let used = walk.index.as_ref().map_or(&[][..], |it| restricted(&it.fields, query));
            let adds =
                |it: &Index| restricted(&it.fields, query).iter().any(|it| !used.contains(it));
            let lookup = self.plan_among(source, query, None, false, adds)?;
            if matches!(lookup, Plan::Index { .. }) {
                return Ok(lookup);
            }
        }
        Ok(Plan::Walk(Box::new(walk)))
    }

    /// The present walk. `None` if an order of the query has none, if it has cost as much as a scan, or if replicas
    /// could restart it for ever.
    ///
    /// Each page may reach another replica, whose builds have other bounds. So a walk keeps the end with which it began,
    /// and begins again only with a lower one.
    fn walk(
        &self,
        source: PageSource<'_>,
        query: &Query,
        progress: &WalkProgress,
    ) -> Result<Option<Walk>> {
        let (mut span, mut walks, mut plan) = (source.span.clone(), Vec::new(), Vec::new());
        // A walk of the keys has no build, and a descending one must begin at the end of its span.
        let begun = planned_keys(&progress.plan)
            .filter(|keys| query.key_walk().is_none() && keys.overlaps(&span));
        if let Some(common) = begun.as_ref().and_then(|keys| keys.intersect(&span)) {
            span = common;
        }
        for order in query.row_orders() {
            let (mut index, mut surplus_max) = (None, u64::MAX);
            if !order.fields.is_empty() {
                let Some(best) = self.best_index(source, &span, query, &order)? else {
                    return Ok(None);
                };
                plan.extend(encode_key(best.field_names.as_bytes()));
                (index, span, surplus_max) = (Some(best.index), best.span, best.surplus_max);
            }
            walks.push((order, index, surplus_max));
        }
        plan.extend(encode_key(&span.end));
        // A node of 0.4.0, which may run beside those of an older dialect, would begin again with its own end.
        let may_restart =
            begun.is_none_or(|keys| keys.end != span.end && query.dialect() != Dialect::Fifth);
        let progress = match progress.plan == plan {
            true => progress.clone(),
            false if may_restart => WalkProgress { plan, ..WalkProgress::default() },
            false => return Ok(None),
        };
        let mut rest = walks.into_iter().skip(progress.order as usize);
        let Some((order, index, surplus_max)) = rest.next() else { return Ok(None) };
        let (surplus, is_last) =
            (progress.examined.saturating_sub(order.rows), rest.next().is_none());
        Ok((surplus <= surplus_max).then_some(Walk { span, order, index, is_last, progress }))
    }

    /// The index that uses most of the filter, and then most of the order.
    fn best_index(
        &self,
        source: PageSource<'_>,
        span: &Span,
        query: &Query,
        order: &RowOrder,
    ) -> Result<Option<Choice>> {
        let (snapshot, bounds, mut choices) = (source.snapshot, bounds(span), Vec::new());
        // A scan would read all these keys, however few the walk has.
        let scanned = rangedb_mvcc::bounds(source.span);
        let mut keys = KeyCount::new(snapshot, &scanned);
        for (_, builds) in self.builds_around(span, &bounds) {
            let pieces = cover(&ready_in(snapshot, builds, query)?, &bounds).unwrap_or_default();
            if let Some((build, piece)) = pieces.first()
                && let Some(index) = IndexOrder::new(build, query, order)
                && let Some(span) = build.span.intersect(span)
                && !keys.is_small_part(&pieces[..1])?
            {
                // A row on which the filter fails has no place in the order.
                let misfits =
                    intervals(&build.index, query).map(|it| it.misfits).unwrap_or_default();
                if !occupied(source, &pieces[..1], misfits)?.is_empty() {
                    continue;
                }
                let field_names = build.index.definition.fields.join(",");
                // Counting the keys would take longer than a page. The size of a larger build depends on other keys.
                let entries = if build.bounds == *piece { build.entries() } else { u64::MAX };
                let surplus_max =
                    (entries / ROWS_PER_CANDIDATE as u64).min(SURPLUS_ROWS_MAX as u64);
                choices.push(Choice { index, span, field_names, surplus_max });
            }
        }
        Ok(choices.into_iter().max_by_key(|Choice { index, .. }| {
            (restricted(&index.fields, query).len(), index.sorted.len(), index.decides_ties)
        }))
    }
}

/// An index that has an order for the first part of a span.
struct Choice {
    index: IndexOrder,
    span: Span,
    /// Indexes with the same fields have the same entries.
    field_names: String,
    /// The rows that its walk may examine beyond those that the query needs.
    surplus_max: u64,
}

/// The keys below the end that a [`WalkProgress::plan`] names. `None` if it is empty or malformed.
fn planned_keys(plan: &[u8]) -> Option<Span> {
    // The end is the last of several encoded keys.
    let before_last_byte = plan.split_last()?.1;
    let previous = before_last_byte.windows(TERMINATOR.len()).rposition(|it| it == TERMINATOR);
    let end = decode_key(FAMILY, &plan[previous.map_or(0, |at| at + TERMINATOR.len())..]).ok()?;
    Some(Span { start: Vec::new(), end })
}

/// The fields by which the filter narrows the entries of an index.
fn restricted<'a>(fields: &'a Fields, query: &Query) -> &'a [FieldPath] {
    let mut count = 0;
    for restriction in fields.paths().iter().map_while(|path| query.restriction(path)) {
        count += 1;
        if !restriction.is_points {
            break;
        }
    }
    &fields.paths()[..count]
}
