//! Joins the pages of a query to its result, on a gateway.

use crate::aggregate::{Aggregate, State};
use crate::collector::check_row;
use crate::encoding::{decode_exact, encode_sorted};
use crate::error::ResultError;
use crate::framing::{take_part, write_part};
use crate::limits::{GROUPS_MAX, HELD_BYTES_MAX};
use crate::partial::{Groups, OVERHEAD_BYTES, SortedRows};
use crate::query::{Query, Shape};
use crate::value::Value;
use std::sync::Arc;

/// One row of a result: the JSON of each column.
pub type Cells = Vec<String>;

/// The result of a query. The pages of a query in key order must be added in that order; others in any.
#[derive(Debug)]
pub struct Merger {
    query: Arc<Query>,
    /// The rows that `LIMIT` still allows.
    rows_left: u64,
    sorted: SortedRows,
    groups: Groups,
}

impl Merger {
    #[must_use]
    pub fn new(query: Arc<Query>) -> Self {
        let rows_left = query.limit.unwrap_or(u64::MAX);
        Self { query, rows_left, sorted: SortedRows::default(), groups: Groups::default() }
    }

    /// The number of matching rows after which no more pages are needed. `None`: all pages are.
    #[must_use]
    pub fn rows_wanted(&self) -> Option<u64> {
        self.query.rows_wanted().map(|_| self.rows_left)
    }

    /// The memory of the groups or sorted rows.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.sorted.bytes + self.groups.bytes
    }

    /// Adds a page. Returns its rows if the query is in key order; otherwise all rows come from [`Self::take_rows`].
    ///
    /// # Errors
    /// A limit is exceeded, or the page is malformed.
    pub fn add(&mut self, mut page: &[u8]) -> Result<Vec<Cells>, ResultError> {
        let mut rows = Vec::new();
        while !page.is_empty() && self.rows_left > 0 {
            self.add_element(&mut page, &mut rows).ok_or(ResultError::Malformed)?;
            if self.groups.states.len() > GROUPS_MAX {
                return Err(ResultError::TooManyGroups);
            }
        }
        self.check_size().map(|()| rows)
    }

    fn add_element(&mut self, page: &mut &[u8], rows: &mut Vec<Cells>) -> Option<()> {
        match &self.query.shape {
            Shape::Rows { cells, order } if order.is_empty() => {
                rows.push(take_cells(page, cells.len())?);
                self.rows_left -= 1;
            }
            Shape::Rows { .. } => {
                let (sort_key, cells) = (take_part(page)?, take_part(page)?);
                if self.sorted.admits(sort_key, self.rows_left) {
                    self.sorted.insert(sort_key, cells, self.rows_left);
                }
            }
            Shape::Groups { aggregates, .. } => {
                let group = take_part(page)?;
                self.groups
                    .update(group, aggregates, |it, state| state.merge(it.function, page))?;
            }
        }
        Some(())
    }

    const fn check_size(&self) -> Result<(), ResultError> {
        if self.held_bytes() > HELD_BYTES_MAX { Err(ResultError::TooLarge) } else { Ok(()) }
    }

    /// Turns the groups into sorted rows. Call it once, after the last page.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn finish(&mut self) -> Result<(), ResultError> {
        let query = Arc::clone(&self.query);
        let Shape::Groups { by, aggregates, cells, order } = &query.shape else { return Ok(()) };
        if by.is_empty() {
            // Aggregates without GROUP BY have a result also if no row matches.
            self.groups.update(&[], aggregates, |_, _| Some(()));
        }
        let groups = std::mem::take(&mut self.groups).states;
        for (position, (group, states)) in groups.into_iter().enumerate() {
            let values = group_values(&group, by.len(), aggregates, &states);
            let values = values.ok_or(ResultError::Malformed)?;
            let (mut sort_key, mut row) = (Vec::new(), Vec::new());
            for sort in order {
                encode_sorted(&values[sort.by], sort.is_descending, &mut sort_key);
                check_row(sort_key.len())?;
            }
            sort_key.extend_from_slice(&position.to_be_bytes());
            for cell in cells {
                write_part(&mut row, |out| values[*cell].write_json(out));
                check_row(row.len())?;
            }
            self.sorted.insert(&sort_key, &row, self.rows_left);
            self.check_size()?;
        }
        Ok(())
    }

    /// After [`Self::finish`]: the next rows, within so many bytes of memory, but at least one. None at the end.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn take_rows(&mut self, bytes_max: usize) -> Result<Vec<Cells>, ResultError> {
        let (mut rows, mut bytes, columns) = (Vec::new(), 0, self.query.columns.len());
        while let Some(first) = self.sorted.rows.first_entry() {
            bytes += first.get().len() + (columns + 1) * OVERHEAD_BYTES;
            if bytes > bytes_max && !rows.is_empty() {
                break;
            }
            let (sort_key, cells) = first.remove_entry();
            self.sorted.bytes -= SortedRows::row_bytes(&sort_key, &cells);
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

/// The values by which rows are grouped, and then the results of the aggregates.
fn group_values(
    mut group: &[u8],
    count: usize,
    aggregates: &[Aggregate],
    states: &[State],
) -> Option<Vec<Value<'static>>> {
    let mut values = (0..count).map(|_| decode_exact(&mut group)).collect::<Option<Vec<_>>>()?;
    values.extend(aggregates.iter().zip(states).map(|(it, state)| state.result(it.function)));
    Some(values)
}
