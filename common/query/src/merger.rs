//! Joins the pages of a query to its result, on a gateway.

use crate::aggregate::{Aggregate, State};
use crate::collector::{write_cells, write_sort_key};
use crate::cursor::{ANY_LIMIT, Position};
use crate::encoding::decode_exact;
use crate::error::ResultError;
use crate::evaluation::Input;
use crate::framing::take_part;
use crate::limits::{GROUP_TEXT_BYTES_MAX, GROUPS_PER_STEP_MAX, HELD_BYTES_MAX, SORTED_ROWS_MAX};
use crate::mixture::OrderedTypes;
use crate::partial::{Groups, OVERHEAD_BYTES, SortedRows};
use crate::query::{Query, Shape};
use crate::stop::Stop;
use crate::value::Value;
use rangedb_types::Timestamp;
use std::collections::{BTreeSet, btree_map};
use std::iter::{Enumerate, Peekable};
use std::sync::Arc;

/// One row of a result: the JSON of each column.
pub type Cells = Vec<String>;

/// The result of a query. The pages of a query in key order must be added in that order; others in any.
#[derive(Debug)]
pub struct Merger {
    query: Arc<Query>,
    /// The rows that `LIMIT` still allows, with `rows_to_skip`.
    rows_left: u64,
    /// What is left of `OFFSET`.
    rows_to_skip: u64,
    /// After the rows that were returned or skipped.
    position: Position,
    /// `LIMIT` has left rows of the last page unread.
    is_page_cut: bool,
    sorted: SortedRows,
    groups: Groups,
    ordered_types: OrderedTypes,
    /// Present between the steps that turn the groups into sorted rows.
    sorting: Option<GroupSorting>,
}

#[derive(Debug)]
struct GroupSorting {
    /// The groups that were not evaluated yet, each with its position among all.
    rest: Peekable<Enumerate<btree_map::IntoIter<Vec<u8>, Vec<State>>>>,
    text_bytes_left: usize,
    /// The rows so far of a `SELECT DISTINCT`.
    distinct: BTreeSet<Vec<u8>>,
    distinct_bytes: usize,
}

impl Merger {
    pub fn new(query: Arc<Query>) -> Self {
        let (rows_left, rows_to_skip) = (query.rows_kept(), query.offset);
        Self {
            position: Position { from: query.paging.from.clone(), skip: 0 },
            is_page_cut: false,
            query,
            rows_left,
            rows_to_skip,
            sorted: SortedRows::default(),
            groups: Groups::default(),
            ordered_types: OrderedTypes::default(),
            sorting: None,
        }
    }

    /// The number of matching rows after which no more pages are needed. `None`: all pages are.
    pub fn rows_wanted(&self) -> Option<u64> {
        self.query.rows_wanted().map(|_| self.rows_left)
    }

    /// The memory of the groups or sorted rows.
    pub const fn held_bytes(&self) -> usize {
        self.sorted.bytes + self.groups.bytes
    }

    /// The number of groups or sorted rows.
    pub fn held_rows(&self) -> u64 {
        (self.sorted.rows.len() + self.groups.states.len()) as u64
    }

    /// Adds the [`Collector::ordered_types`](crate::Collector::ordered_types) of a page.
    pub fn add_ordered_types(&mut self, bytes: &[u8]) {
        self.ordered_types.add_page(bytes);
    }

    /// True if the result of a walk cannot be trusted, because numbers may be sorted together with numbers as text.
    pub fn may_be_mixed(&self) -> bool {
        self.ordered_types.may_be_mixed(&self.query)
    }

    /// After the last row: the cursor for the rest of the result at this version. `None` unless `LIMIT` was reached.
    pub fn cursor(&self, version: Timestamp) -> Option<String> {
        let query = &self.query;
        let has_rows = !query.is_explain && !query.is_describe && query.rows_kept() > 0;
        (has_rows && self.rows_left == 0)
            .then(|| query.paging.encode(ANY_LIMIT, version, &self.position))
    }

    /// For a query in key order: names the key that follows the last page, so that a cursor need not read that page
    /// again. Empty: there is none.
    pub fn end_page_at(&mut self, key: &[u8]) {
        if !self.is_page_cut && !key.is_empty() {
            self.position = Position { from: key.to_vec(), skip: 0 };
        }
    }

    /// Adds a page. Returns its rows if the query is in key order; otherwise all rows come from [`Self::take_rows`].
    /// Fails if a limit is exceeded, or the page is malformed.
    pub fn add(&mut self, mut page: &[u8]) -> Result<Vec<Cells>, ResultError> {
        let mut rows = Vec::new();
        while !page.is_empty() && self.rows_left > 0 {
            self.add_element(&mut page, &mut rows).ok_or(ResultError::Malformed)?;
            if self.sorted.rows.len() as u64 > SORTED_ROWS_MAX {
                return Err(ResultError::TooManySortedRows);
            }
        }
        self.is_page_cut = !page.is_empty();
        self.check_size(0).map(|()| rows)
    }

    fn add_element(&mut self, page: &mut &[u8], rows: &mut Vec<Cells>) -> Option<()> {
        match &self.query.shape {
            Shape::Rows { cells, order } if order.is_empty() => {
                let row = take_cells(page, cells.len())?;
                match self.rows_to_skip {
                    0 => rows.push(row),
                    _ => self.rows_to_skip -= 1,
                }
                self.rows_left -= 1;
                self.position.skip += 1;
            }
            Shape::Rows { .. } => {
                let (sort_key, cells) = (take_part(page)?, take_part(page)?);
                if self.sorted.admits(sort_key, self.rows_left) {
                    self.sorted.insert(sort_key, cells, self.rows_left);
                }
            }
            Shape::Groups { aggregates, .. } => {
                let group = take_part(page)?;
                self.groups.update(group, aggregates, |it, state| state.merge(it, page))?;
            }
        }
        Some(())
    }

    const fn check_size(&self, other_bytes: usize) -> Result<(), ResultError> {
        if self.held_bytes() + other_bytes > HELD_BYTES_MAX {
            Err(ResultError::TooLarge)
        } else {
            Ok(())
        }
    }

    /// Does all of [`Self::finish_step`] at once.
    pub fn finish(&mut self) -> Result<(), ResultError> {
        while !self.finish_step()? {}
        Ok(())
    }

    /// Turns some groups into sorted rows, and at the end applies `OFFSET`. Call it after the last page, until it
    /// returns true.
    pub fn finish_step(&mut self) -> Result<bool, ResultError> {
        self.ordered_types.check(&self.query)?;
        self.sort_next_groups()?;
        if self.sorting.is_some() {
            return Ok(false);
        }
        while self.rows_to_skip > 0 && self.pass_sorted_row().is_some() {
            self.rows_to_skip -= 1;
        }
        Ok(true)
    }

    /// Removes the first sorted row, and returns its cells.
    fn pass_sorted_row(&mut self) -> Option<Vec<u8>> {
        let (sort_key, cells) = self.sorted.pop_first()?;
        self.position.pass(&sort_key);
        self.rows_left -= 1;
        Some(cells)
    }

    fn begin_sorting(&mut self, has_group_by: bool, aggregates: &[Aggregate]) -> GroupSorting {
        if !has_group_by {
            // Aggregates without GROUP BY have a result also if no row matches.
            self.groups.update(&[], aggregates, |_, _| Some(()));
        }
        GroupSorting {
            rest: std::mem::take(&mut self.groups).states.into_iter().enumerate().peekable(),
            text_bytes_left: GROUP_TEXT_BYTES_MAX,
            distinct: BTreeSet::new(),
            distinct_bytes: 0,
        }
    }

    fn sort_next_groups(&mut self) -> Result<(), ResultError> {
        let query = Arc::clone(&self.query);
        let Shape::Groups { by, aggregates, having, is_distinct, cells, order } = &query.shape
        else {
            return Ok(());
        };
        let begun = self.sorting.take();
        let GroupSorting { mut rest, mut text_bytes_left, mut distinct, mut distinct_bytes } =
            begun.unwrap_or_else(|| self.begin_sorting(!by.is_empty(), aggregates));
        let (mut sort_key, mut row) = (Vec::new(), Vec::new());
        let failed = |stop: Stop<'_>| stop.into_error(&query, None);
        for (position, (group, states)) in rest.by_ref().take(GROUPS_PER_STEP_MAX) {
            let slots = group_slots(&group, by.len(), aggregates, states);
            let slots = slots.as_deref().ok_or(ResultError::Malformed)?;
            let input = Input::of_group(slots, text_bytes_left, query.dialect());
            if having.holds(&input).is_true().map_err(|misfit| failed(misfit.into()))? {
                // The values of rows from which these come were checked for mixtures.
                let unchecked = &mut OrderedTypes::default();
                write_sort_key(&input, order, &mut sort_key, unchecked).map_err(failed)?;
                sort_key.extend_from_slice(&position.to_be_bytes());
                write_cells(&input, cells, &mut row).map_err(failed)?;
                if !is_distinct || distinct.insert(row.clone()) {
                    distinct_bytes += if *is_distinct { row.len() } else { 0 };
                    if !query.paging.has_passed(&sort_key) {
                        self.sorted.insert(&sort_key, &row, self.rows_left);
                    }
                }
            }
            self.check_size(distinct_bytes)?;
            text_bytes_left = input.text_bytes_left.get();
            if text_bytes_left == 0 {
                return Err(ResultError::TooMuchText);
            }
        }
        if rest.peek().is_some() {
            self.sorting = Some(GroupSorting { rest, text_bytes_left, distinct, distinct_bytes });
        }
        Ok(())
    }

    /// After [`Self::finish`]: the next rows, within so many bytes of memory, but at least one. None at the end.
    pub fn take_rows(&mut self, bytes_max: usize) -> Result<Vec<Cells>, ResultError> {
        let (mut rows, mut bytes, columns) = (Vec::new(), 0, self.query.columns.len());
        while let Some(first) = self.sorted.rows.values().next() {
            bytes += first.len() + (columns + 1) * OVERHEAD_BYTES;
            if bytes > bytes_max && !rows.is_empty() {
                break;
            }
            let cells = self.pass_sorted_row().expect("there is a first row");
            rows.push(take_cells(&mut &cells[..], columns).ok_or(ResultError::Malformed)?);
        }
        Ok(rows)
    }
}

fn take_cells(bytes: &mut &[u8], columns: usize) -> Option<Cells> {
    let mut cells = Vec::with_capacity(columns);
    for _ in 0..columns {
        cells.push(str::from_utf8(take_part(bytes)?).ok()?.to_owned());
    }
    Some(cells)
}

/// The results of the aggregates, and then the values by which the rows are grouped.
fn group_slots(
    mut group: &[u8],
    count: usize,
    aggregates: &[Aggregate],
    states: Vec<State>,
) -> Option<Vec<Value<'static>>> {
    let results = aggregates.iter().zip(states).map(|(it, state)| state.into_result(it));
    results.chain((0..count).map(|_| decode_exact(&mut group))).collect()
}
