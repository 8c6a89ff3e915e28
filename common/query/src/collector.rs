//! Evaluates a query on the rows of one page, on a storage node.
//!
//! Invariant: the result stays within the bytes of the page, unless it has only one row.

use crate::aggregate::{Aggregate, State};
use crate::dialect::Dialect;
use crate::encoding::encode_exact;
use crate::error::ResultError;
use crate::evaluation::Input;
use crate::expression::{Expression, Source};
use crate::fields::FieldPath;
use crate::framing::write_part;
use crate::limits::ROW_BYTES_MAX;
use crate::mixture::{OrderedTypes, terms};
use crate::partial::{Groups, OVERHEAD_BYTES, SortedRows};
use crate::query::{Query, Shape, Sort};
use crate::stop::Stop;
use crate::types::FieldTypes;
use crate::value::Value;
use rangedb_types::key::is_lock_key;

/// What has become of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It is dealt with, whether it matches or not.
    Taken,
    /// It is taken, and no more rows are wanted.
    Complete,
    /// The page ends before it, because it has no room, or because of [`Collector::row_error`].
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
    ordered_types: OrderedTypes,
    row_error: Option<String>,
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
            ordered_types: OrderedTypes::default(),
            row_error: None,
            key: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// Adds the next row. Their order matters only to a query in key order. The keys of locks are no rows.
    pub fn add(&mut self, key: &[u8], value: &[u8], version: u64) -> Result<Progress, ResultError> {
        let query = self.query;
        if query.dialect() == Dialect::Sixth && is_lock_key(key) {
            return Ok(Progress::Taken);
        }
        let input = query.input(key, value, version);
        self.types.add_row(&input.fields, query.fields.paths().len());
        match self.evaluate(query, &input).map_err(|stop| stop.into_error(query, Some(key))) {
            Err(ResultError::Data(message)) => {
                self.row_error = Some(message);
                Ok(Progress::Full)
            }
            result => result,
        }
    }

    fn evaluate<'a>(&mut self, query: &'a Query, input: &Input<'a>) -> Result<Progress, Stop<'a>> {
        if !query.filter.holds(input).is_true()? {
            return Ok(Progress::Taken);
        }
        let progress = match &query.shape {
            Shape::Rows { cells, order } if order.is_empty() => self.list(input, cells)?,
            Shape::Rows { cells, order } => {
                write_sort_key(input, order, &mut self.key, &mut self.ordered_types)?;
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
        self.types.bytes.clone()
    }

    /// The bytes for [`Merger::add_ordered_types`](crate::Merger::add_ordered_types).
    pub fn ordered_types(&self) -> Vec<u8> {
        match self.query.dialect() {
            Dialect::Fifth => Vec::new(),
            Dialect::Sixth => self.ordered_types.0.clone(),
        }
    }

    /// Notes that a walk leaves out rows in which a field is within one of the [`mixture_spans`](crate::mixture_spans).
    pub fn add_unread(&mut self, path: &FieldPath, is_number: bool) {
        let query = self.query;
        let source = query.fields.paths().iter().position(|it| it == path).map(Source::Field);
        for (at, term) in terms(query).into_iter().enumerate() {
            if source.is_some() && term.and_then(Expression::source) == source {
                self.ordered_types.add_unread(at, is_number);
            }
        }
    }

    /// Why the last row was not taken, if it does not fit the query. It is an error unless a `LIMIT` ends before that row.
    pub fn row_error(&self) -> Option<&str> {
        self.row_error.as_deref()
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

    fn list<'a>(
        &mut self,
        input: &Input<'a>,
        cells: &'a [Expression],
    ) -> Result<Progress, Stop<'a>> {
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
    fn sort<'a>(
        &mut self,
        input: &Input<'a>,
        cells: &'a [Expression],
    ) -> Result<Progress, Stop<'a>> {
        let limit = self.query.rows_kept();
        if !self.sorted.admits(&self.key, limit) {
            // An error must not depend on the rows that came before.
            for cell in
                cells.iter().filter(|it| it.source().is_none() || input.fields.has_lost_fields())
            {
                cell.value(input)?;
            }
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

    fn group<'a>(
        &mut self,
        input: &Input<'a>,
        by: &'a [Expression],
        aggregates: &'a [Aggregate],
    ) -> Result<Progress, Stop<'a>> {
        self.key.clear();
        for (term, expression) in by.iter().enumerate() {
            let value = expression.value(input)?;
            self.ordered_types.add(term, &value);
            encode_exact(&value, &mut self.key);
            check_row(self.key.len())?;
        }
        let growth =
            |it: &'a Aggregate| State::growth_max(it, || it.of.value(input).unwrap_or(Value::Null));
        let bytes = Groups::empty_bytes(&self.key, aggregates.len())
            + aggregates.iter().map(growth).sum::<usize>();
        if !self.has_room_for(self.groups.bytes + bytes) {
            return Ok(Progress::Full);
        }
        let (scratch, types) = (&mut self.scratch, &mut self.ordered_types);
        let (mut row_bytes, mut term, mut stop) = (self.key.len(), by.len(), Stop::RowTooLarge);
        let updated = self.groups.update(&self.key, aggregates, |aggregate, state| {
            let value = aggregate.operand(input).map_err(|misfit| stop = misfit.into()).ok()?;
            types.add(term, &value);
            state.add(aggregate, &value, scratch);
            (row_bytes, term) = (row_bytes + state.bytes(), term + 1);
            (row_bytes <= ROW_BYTES_MAX).then_some(())
        });
        updated.map(|()| Progress::Taken).ok_or(stop)
    }
}

/// Replaces `key` by bytes that sort as the row or group does, and adds its values to `types`.
pub(crate) fn write_sort_key<'a>(
    input: &Input<'a>,
    order: &'a [Sort],
    key: &mut Vec<u8>,
    types: &mut OrderedTypes,
) -> Result<(), Stop<'a>> {
    key.clear();
    for (term, sort) in order.iter().enumerate() {
        let value = sort.by.value(input)?;
        types.add(term, &value);
        sort.encode(&value, key);
        check_row(key.len())?;
    }
    Ok(())
}

/// Replaces `row` by a part for each cell.
pub(crate) fn write_cells<'a>(
    input: &Input<'a>,
    cells: &'a [Expression],
    row: &mut Vec<u8>,
) -> Result<(), Stop<'a>> {
    row.clear();
    for cell in cells {
        let mut written = Ok(());
        write_part(row, |out| written = cell.write_json(input, out));
        written?;
        check_row(row.len())?;
    }
    Ok(())
}

const fn check_row(bytes: usize) -> Result<usize, Stop<'static>> {
    if bytes > ROW_BYTES_MAX { Err(Stop::RowTooLarge) } else { Ok(bytes) }
}
