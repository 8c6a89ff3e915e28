//! Evaluates a query on the rows of one page, on a storage node.
//!
//! Invariant: the result stays within the bytes of the page, unless it has only one row.

use crate::aggregate::{Aggregate, State};
use crate::encoding::encode_exact;
use crate::error::ResultError;
use crate::expression::{Expression, Input};
use crate::framing::write_part;
use crate::limits::ROW_BYTES_MAX;
use crate::partial::{Groups, OVERHEAD_BYTES, SortedRows};
use crate::query::{Query, Shape, Sort};
use crate::types::FieldTypes;

/// What has become of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It is dealt with, whether it matches or not.
    Taken,
    /// It is taken, and no more rows are wanted.
    Complete,
    /// It does not fit, and begins the next page.
    Full,
}

/// The result of one page. Only one of `listed`, `sorted` and `groups` is used, by the shape of the query.
pub struct Collector<'q> {
    query: &'q Query,
    bytes_max: usize,
    rows_max: u64,
    /// The matching rows that were taken.
    matched: u64,
    listed: Vec<u8>,
    sorted: SortedRows,
    groups: Groups,
    types: FieldTypes,
    invalid_json_key: Vec<u8>,
    /// The sort key or the group of the present row.
    key: Vec<u8>,
    scratch: Vec<u8>,
}

impl<'q> Collector<'q> {
    /// `rows_max` applies to a query in key order; 0 is no limit.
    pub fn new(query: &'q Query, bytes_max: usize, rows_max: u64) -> Self {
        Self {
            query,
            bytes_max: bytes_max.min(ROW_BYTES_MAX),
            rows_max,
            matched: 0,
            listed: Vec::new(),
            sorted: SortedRows::default(),
            groups: Groups::default(),
            types: FieldTypes::default(),
            invalid_json_key: Vec::new(),
            key: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// Adds the next row. Their order matters only to a query in key order.
    pub fn add(&mut self, key: &[u8], value: &[u8], version: u64) -> Result<Progress, ResultError> {
        let input = self.query.input(key, value, version);
        let fields = self.query.fields.paths().len();
        self.types.add_row(&input.fields, fields);
        if self.query.fields.are_lost_in(&input.fields) && self.invalid_json_key.is_empty() {
            self.invalid_json_key.extend_from_slice(key);
        }
        let progress = self.evaluate(&input);
        self.types.add_cuts(input.cut.get(), fields);
        progress
    }

    fn evaluate(&mut self, input: &Input<'_>) -> Result<Progress, ResultError> {
        let query = self.query;
        if query.filter.holds(input) != Some(true) {
            return Ok(Progress::Taken);
        }
        let progress = match &query.shape {
            Shape::Rows { cells, order } if order.is_empty() => self.list(input, cells)?,
            Shape::Rows { cells, order } => {
                write_sort_key(input, order, &mut self.key)?;
                if query.paging.has_passed(&self.key) {
                    return Ok(Progress::Taken);
                }
                self.sort(input, cells)?
            }
            Shape::Groups { by, aggregates, .. } => self.group(input, by, aggregates)?,
        };
        self.matched += u64::from(progress != Progress::Full);
        Ok(progress)
    }

    /// The rows so far that match the filter and follow the cursor.
    pub const fn matched(&self) -> u64 {
        self.matched
    }

    /// The bytes for [`FieldTypes::add_page`].
    pub fn field_types(&self) -> Vec<u8> {
        self.types.to_page(self.query.fields.paths().len())
    }

    /// The first key for [`notice_of_invalid_json`](crate::notice_of_invalid_json); empty if there is none.
    pub fn invalid_json_key(&self) -> &[u8] {
        &self.invalid_json_key
    }

    /// The bytes for [`Merger::add`](crate::Merger::add).
    pub fn finish(self) -> Vec<u8> {
        let mut page = self.listed;
        self.sorted.write(&mut page);
        if let Shape::Groups { aggregates, .. } = &self.query.shape {
            self.groups.write(aggregates, &mut page);
        }
        page
    }

    const fn has_room_for(&self, total_bytes: usize) -> bool {
        self.matched == 0 || total_bytes <= self.bytes_max
    }

    fn list(&mut self, input: &Input<'_>, cells: &[Expression]) -> Result<Progress, ResultError> {
        write_cells(input, cells, &mut self.scratch)?;
        // The gateway makes a string of each cell, within the memory that it has reserved for the page.
        let overhead = (self.matched as usize + 1) * (cells.len() + 1) * OVERHEAD_BYTES;
        if !self.has_room_for(self.listed.len() + self.scratch.len() + overhead) {
            return Ok(Progress::Full);
        }
        self.listed.extend_from_slice(&self.scratch);
        Ok(if self.matched + 1 == self.rows_max { Progress::Complete } else { Progress::Taken })
    }

    /// `key` is the row's sort key.
    fn sort(&mut self, input: &Input<'_>, cells: &[Expression]) -> Result<Progress, ResultError> {
        let limit = self.query.rows_kept();
        if !self.sorted.admits(&self.key, limit) {
            return Ok(Progress::Taken);
        }
        write_cells(input, cells, &mut self.scratch)?;
        let bytes = check_row(SortedRows::row_bytes(&self.key, &self.scratch))?;
        if !self.has_room_for(self.sorted.bytes + bytes) {
            return Ok(Progress::Full);
        }
        self.sorted.insert(&self.key, &self.scratch, limit);
        Ok(Progress::Taken)
    }

    fn group(
        &mut self,
        input: &Input<'_>,
        by: &[Expression],
        aggregates: &[Aggregate],
    ) -> Result<Progress, ResultError> {
        self.key.clear();
        for expression in by {
            encode_exact(&expression.value(input), &mut self.key);
            check_row(self.key.len())?;
        }
        let growth = |it: &Aggregate| State::growth_max(it, || it.of.value(input));
        let bytes = Groups::empty_bytes(&self.key, aggregates.len())
            + aggregates.iter().map(growth).sum::<usize>();
        if !self.has_room_for(self.groups.bytes + bytes) {
            return Ok(Progress::Full);
        }
        let (scratch, mut row_bytes) = (&mut self.scratch, self.key.len());
        let updated = self.groups.update(&self.key, aggregates, |aggregate, state| {
            state.add(aggregate, &aggregate.of.value(input), scratch);
            row_bytes += state.bytes();
            (row_bytes <= ROW_BYTES_MAX).then_some(())
        });
        updated.map(|()| Progress::Taken).ok_or(ResultError::RowTooLarge)
    }
}

/// Replaces `key` by bytes that sort as the row or group does.
pub(crate) fn write_sort_key(
    input: &Input<'_>,
    order: &[Sort],
    key: &mut Vec<u8>,
) -> Result<(), ResultError> {
    key.clear();
    for sort in order {
        sort.encode(&sort.by.value(input), key);
        check_row(key.len())?;
    }
    Ok(())
}

/// Replaces `row` by a part for each cell.
pub(crate) fn write_cells(
    input: &Input<'_>,
    cells: &[Expression],
    row: &mut Vec<u8>,
) -> Result<(), ResultError> {
    row.clear();
    for cell in cells {
        write_part(row, |out| cell.write_json(input, out));
        check_row(row.len())?;
    }
    Ok(())
}

const fn check_row(bytes: usize) -> Result<usize, ResultError> {
    if bytes > ROW_BYTES_MAX { Err(ResultError::RowTooLarge) } else { Ok(bytes) }
}
