//! Prints the rows of a query as CSV or TSV.
//!
//! A result gets a column of marks only if a cell was changed for spreadsheets. The header depends on that, so the rows
//! are kept back until the last one.

use crate::support::exit::Failure;
use crate::support::output::Output;
use crate::support::progress::Progress;
use crate::support::temporary::Spool;
use futures::StreamExt as _;
use rangedb_cli_formats::{SheetFormat, SheetRow};
use rangedb_client::Rows;
use std::io::BufRead as _;

/// Ends a line and its marks in the spool. Both formats escape it in cells.
const END: u8 = 0;

/// Returns the number of rows.
pub async fn print(rows: &mut Rows, format: SheetFormat) -> Result<u64, Failure> {
    let progress = Progress::spinner("running the query");
    let (mut spool, mut count) = (Spool::default(), 0);
    let mut has_marks = format.changes_names(rows.columns());
    while let Some(row) = rows.next().await.transpose()? {
        let SheetRow { line, marks } = format.row(row.cells());
        has_marks |= !marks.is_empty();
        count += 1;
        let parts = [line.as_bytes(), &[END], marks.as_bytes(), &[END]];
        spool.append(&parts.concat()).map_err(Failure::other)?;
    }
    drop(progress);
    let mut output = Output::default();
    output.line(format.header(rows.columns(), has_marks).as_bytes())?;
    let mut parts = spool.reader().split(END);
    while let (Some(line), Some(marks)) = (parts.next(), parts.next()) {
        let mut line = line?;
        if has_marks {
            line.extend(format.separator().bytes().chain(marks?));
        }
        output.line(&line)?;
    }
    output.flush()?;
    Ok(count)
}
