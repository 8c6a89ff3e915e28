//! `query`. Runs SQL, and shows where in its text an error is.

mod parameters;
mod sheet;
mod table;

use crate::data::keys::Freshness;
use crate::support::connect::client;
use crate::support::exit::Failure;
use crate::support::moment::{Moment, version_of};
use crate::support::options::Options;
use crate::support::output::{Output, OutputFormat};
use crate::support::progress::Progress;
use crate::support::user_file::unreadable;
use crate::support::{progress, user_file};
use futures::{FutureExt as _, StreamExt as _};
use indicatif::HumanCount;
use parameters::Parameters;
use rangedb_cli_formats::{MapToVec as _, SheetFormat, choice};
use rangedb_client::{Error, Query, QueryStatistics, Rows};
use rangedb_service::grpc::text_file;
use rangedb_types::text::{is_control, printable, printable_json};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use table::Table;
use unicode_width::UnicodeWidthStr as _;

/// More than the longest query in UTF-16.
const FILE_BYTES_MAX: usize = 1 << 20;
/// An error shows so many characters before and after its position.
const CONTEXT_CHARACTERS: usize = 50;

#[derive(Debug, clap::Args)]
pub struct QueryArguments {
    /// [EXPLAIN] SELECT fields or aggregates FROM "prefix" [WHERE …] [GROUP BY …] [ORDER BY …] [LIMIT n], or DESCRIBE "prefix"
    #[arg(value_name = "SQL", required_unless_present = "file", conflicts_with = "file")]
    sql: Option<String>,
    /// Read the query from this file; - means stdin
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    parameters: Parameters,
    /// Print the result with a header for a spreadsheet, whatever --output is
    #[arg(long, value_parser = choice::<SheetFormat>(), ignore_case = true)]
    format: Option<SheetFormat>,
    /// Scan every range, also if an index fits
    #[arg(long)]
    no_index: bool,
    /// Read one page of LIMIT rows: --cursor= for the first one, which prints the cursor of the next one
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    cursor: Option<String>,
    /// Continue the cursor in the latest data, so that it never expires; rows may be missed or repeated
    #[arg(long, requires = "cursor", conflicts_with = "at")]
    latest: bool,
    /// Query the values of this moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    at: Option<Moment>,
    #[command(flatten)]
    freshness: Freshness,
}

/// Prints the rows on stdout, and then the work of the query on stderr.
pub async fn run(arguments: QueryArguments, options: &Options) -> Result<(), Failure> {
    let sql = match arguments.file {
        Some(path) => user_file::try_blocking(move || read_query(&path)).await?,
        None => arguments.sql.unwrap_or_default(),
    };
    let query = Query::new(sql.as_str()).consistency(arguments.freshness.consistency());
    let mut query = arguments.parameters.bind_to(query);
    if arguments.no_index {
        query = query.no_index();
    }
    if let Some(cursor) = arguments.cursor {
        query = query.cursor(cursor);
    }
    if arguments.latest {
        query = query.latest();
    }
    let client = client(options).await?;
    if let Some(version) = version_of(arguments.at, &client).await? {
        query = query.at(version);
    }
    let opened = progress::during("running the query", client.query(query)).await;
    let mut rows = opened.map_err(|error| pointing_at_position(error, &sql))?;
    let count = match arguments.format {
        Some(format) => sheet::print(&mut rows, format).await?,
        None => print_rows(&mut rows, options.output).await?,
    };
    if let Some(statistics) = rows.statistics() {
        eprintln!("{}", printable(&summary(count, statistics)));
    }
    for notice in rows.notices() {
        eprintln!("notice: {}", printable(notice));
    }
    if let Some(cursor) = rows.cursor() {
        eprintln!("next page: --cursor={}", printable(cursor));
    }
    Ok(())
}

fn read_query(path: &Path) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = user_file::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    if read.map_err(|error| unreadable(path, error))? > FILE_BYTES_MAX {
        return Err(unreadable(path, "it is much longer than the longest query"));
    }
    text_file::decode(&bytes).map_err(|error| unreadable(path, error))
}

/// Returns the number of rows.
async fn print_rows(rows: &mut Rows, format: OutputFormat) -> Result<u64, Failure> {
    let mut table = (format == OutputFormat::Table).then(|| Table::new(rows.columns()));
    let mut progress = Some(Progress::spinner("running the query"));
    let (mut output, mut count) = (Output::default(), 0);
    loop {
        let next = match rows.next().now_or_never() {
            Some(next) => next,
            None => {
                output.flush()?;
                rows.next().await
            }
        };
        let Some(row) = next.transpose()? else { break };
        count += 1;
        let lines = match &mut table {
            Some(table) => table.add(row.cells()),
            None => vec![printable_json(&row.to_json()).into_owned()],
        };
        for line in lines {
            drop(progress.take());
            output.line(line.as_bytes())?;
        }
    }
    drop(progress);
    for line in table.iter_mut().flat_map(Table::finish) {
        output.line(line.as_bytes())?;
    }
    output.flush()?;
    Ok(count)
}

fn summary(rows: u64, statistics: &QueryStatistics) -> String {
    let counted = |count: u64, noun: &str| {
        format!("{} {noun}{}", HumanCount(count), if count == 1 { "" } else { "s" })
    };
    let indexes = match &statistics.indexes[..] {
        [] => String::new(),
        [index] => format!(", with the index {index}"),
        several => format!(", with the indexes {}", several.join(", ")),
    };
    let (rows, ranges) = (counted(rows, "row"), counted(statistics.ranges, "range"));
    format!("{rows}; examined {} in {ranges}{indexes}", HumanCount(statistics.rows_examined))
}

fn pointing_at_position(error: Error, sql: &str) -> Failure {
    let place = error.query_position().and_then(|(line, column)| marked(sql, line, column));
    let mut failure = Failure::from(error);
    failure.message.extend(place);
    failure
}

/// A line of the text, and a caret below one of its characters. Both count from 1.
fn marked(sql: &str, line: usize, column: usize) -> Option<String> {
    let line = sql.split('\n').nth(line.checked_sub(1)?)?;
    let shown = line.chars().map_to_vec(|it| if is_control(it) { ' ' } else { it });
    let at = column.checked_sub(1)?.min(shown.len());
    let (start, end) =
        (at.saturating_sub(CONTEXT_CHARACTERS), shown.len().min(at + CONTEXT_CHARACTERS));
    let dots = |is_cut: bool| if is_cut { "..." } else { "" };
    let before = dots(start > 0).to_owned() + &String::from_iter(&shown[start..at]);
    let after = String::from_iter(&shown[at..end]) + dots(end < shown.len());
    Some(format!("\n  {before}{}\n  {}^", after.trim_end(), " ".repeat(before.width())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caret_is_below_the_character_of_the_position() {
        assert_eq!(marked("a\r\n\t'名' JOIN\r\nb", 2, 6).unwrap(), "\n   '名' JOIN\n        ^");
        assert_eq!(marked("SELECT", 1, 7).unwrap(), "\n  SELECT\n        ^");
        let long = marked(&format!("{0}!{0}", "a".repeat(1000)), 1, 1001).unwrap();
        let lines: Vec<&str> = long.lines().collect();
        assert!(lines[1].len() < 120 && lines[1].find('!') == lines[2].find('^'), "{long}");
        assert_eq!((marked("a", 2, 1), marked("a", 0, 0)), (None, None));
    }
}
