//! What the user says about a file.

use super::{Charset, ColumnType, ReadError, choice};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// JSON lines: {"key": …, "value": …}; key_base64 and value_base64 for binary data
    #[value(alias = "jsonl", alias = "ndjson")]
    Json,
    /// The same objects in one JSON array
    JsonArray,
    /// KEY, a tab, VALUE; with the escapes \t \n \r \\ and \xHH, as `range` prints them
    Tsv,
    /// Separated and quoted cells, as spreadsheets save them
    Csv,
    /// The output of `etcdctl get -w json`
    Etcd,
    /// The output of `consul kv export`
    Consul,
    /// A Debian package index; the keys are /packages/NAME/VERSION, the values are the complete paragraphs
    Deb822,
}

impl Format {
    /// The format for the extension of a file name, before that of a compression.
    pub fn of_path(path: &Path) -> Option<Self> {
        let is_compressed = Compression::of_path(path).is_some();
        let name = if is_compressed { Path::new(path.file_stem()?) } else { path };
        match extension(name)?.as_str() {
            "jsonl" | "ndjson" => Some(Self::Json),
            "json" => Some(Self::JsonArray),
            "tsv" | "tab" => Some(Self::Tsv),
            "csv" => Some(Self::Csv),
            "deb822" => Some(Self::Deb822),
            _ => None,
        }
    }
}

/// The compression of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Compression {
    Gzip,
    Zstd,
}

impl Compression {
    /// The compression for the extension of a file name.
    pub fn of_path(path: &Path) -> Option<Self> {
        match extension(path)?.as_str() {
            "gz" | "gzip" => Some(Self::Gzip),
            "zst" | "zstd" => Some(Self::Zstd),
            _ => None,
        }
    }
}

fn extension(path: &Path) -> Option<String> {
    Some(path.extension()?.to_str()?.to_ascii_lowercase())
}

/// What becomes of a row that may be no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ExtraRows {
    Skip,
    Keep,
}

/// How to read a file. What is `None` is detected.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ReadOptions {
    /// The name of the file. Its extension is a hint for the format.
    #[arg(skip)]
    pub name: Option<PathBuf>,

    /// File format [default: detected from the name and the first MiB]
    #[arg(long, value_parser = choice::<Format>(), ignore_case = true)]
    pub format: Option<Format>,

    /// Encoding of a file without a byte order mark, for example windows-1252; binary takes the bytes as they are
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<Charset>,

    /// Ignore this many lines at the start. The table then begins with the next row, also after 0
    #[arg(long, value_name = "N")]
    pub skip_lines: Option<u64>,

    /// Put this before every key, for example weather/
    #[arg(long)]
    pub prefix: Option<OsString>,

    /// Column or JSON field with the key: a name, or a number from 1. Repeat it to join several with / [default: key]
    #[arg(long = "key-column", value_name = "COLUMN")]
    pub key_columns: Vec<String>,

    /// Use the number of each row as its key: 0000000001 and so on. Without --value-column it implies --row-as-json
    #[arg(long, conflicts_with = "key_columns")]
    pub key_row_number: bool,

    /// Column or JSON field with the value [default: value]
    #[arg(long, value_name = "COLUMN")]
    pub value_column: Option<String>,

    /// Store each whole row, or paragraph of a package index, as a JSON object. Columns get the types of their cells
    #[arg(long, conflicts_with = "value_column")]
    pub row_as_json: bool,

    /// Like --row-as-json for CSV and TSV; without a key column, rows are numbered
    #[arg(long, conflicts_with = "value_column")]
    pub infer_types: bool,

    /// Store rows as JSON with this type for a column: text, number, decimal-comma or boolean. Can be repeated; * means all other columns
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = column_type, conflicts_with = "value_column")]
    pub types: Vec<(String, ColumnType)>,

    /// The result of a first pass over the table. Without it, cells without a given type are text.
    #[arg(skip)]
    pub inferred: Option<Inferred>,

    /// Numbered rows begin after this number.
    #[arg(skip)]
    pub rows_before: u64,

    /// Separator of cells: one character, or tab
    #[arg(long, alias = "delimiter", value_name = "CHARACTER", value_parser = separator)]
    pub separator: Option<u8>,

    /// Whether the first row names the columns. Without a header, the fields of JSON are column_1, column_2 and so on
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no(), ignore_case = true)]
    pub header: Option<bool>,

    /// Whether double quotes enclose cells
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no(), ignore_case = true)]
    pub quoting: Option<bool>,

    /// Whether backslashes in cells begin the escapes of `range`
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no(), ignore_case = true)]
    pub escapes: Option<bool>,

    /// Whether to remove spaces around cells that are not quoted
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no(), ignore_case = true)]
    pub trim: Option<bool>,

    /// What to do with rows that look like totals, units or comments [default: skip those that surely are, and refuse others]
    #[arg(long, value_parser = choice::<ExtraRows>(), ignore_case = true)]
    pub extra_rows: Option<ExtraRows>,

    /// Accept a table that ends inside a row, and the output of `etcdctl get` with --limit or --keys-only
    #[arg(long)]
    pub allow_incomplete: bool,

    /// Accept keys that have a lease in etcd. They will not expire
    #[arg(long)]
    pub drop_leases: bool,

    /// Accept keys that have flags in Consul. The flags are not stored
    #[arg(long)]
    pub drop_flags: bool,
}

/// What a first pass over a table has found.
#[derive(Clone, Debug, Default)]
pub struct Inferred {
    /// One for each column.
    pub(super) types: Vec<ColumnType>,
    /// The lines of the rows whose numbers are the sums of the rows above, ascending.
    pub(super) total_lines: Vec<u64>,
    /// The choices and their reasons, as lines for people.
    pub report: Vec<String>,
}

impl ReadOptions {
    pub(super) fn describes_table(&self) -> bool {
        let switches = [self.header, self.quoting, self.escapes, self.trim];
        self.separator.is_some() || switches.iter().any(Option::is_some)
    }

    pub(super) fn selects_columns(&self) -> bool {
        self.selects_key_or_value() || self.stores_rows()
    }

    fn selects_key_or_value(&self) -> bool {
        !self.key_columns.is_empty() || self.key_row_number || self.value_column.is_some()
    }

    pub(super) fn has_types(&self) -> bool {
        self.infer_types || !self.types.is_empty()
    }

    /// True if each value is a whole row as JSON.
    pub(super) fn stores_rows(&self) -> bool {
        self.row_as_json || self.has_types() || (self.key_row_number && self.value_column.is_none())
    }

    /// The first key column, if it is selected by its number.
    pub(super) fn key_column_number(&self) -> Option<usize> {
        self.key_columns.first()?.parse().ok()
    }

    /// True if a column after the first is selected by its number.
    pub(super) fn selects_later_column(&self) -> bool {
        let mut selected = self.key_columns.iter().chain(&self.value_column);
        selected.any(|column| column.parse::<usize>().is_ok_and(|number| number > 1))
    }

    /// True if the file is read exactly as `range` prints it, with no detection.
    pub(super) fn is_literal_tsv(&self) -> bool {
        self.format == Some(Format::Tsv) && !self.describes_table() && !self.selects_columns()
    }

    /// Refuses flags that would have no effect on the format.
    pub(super) fn check(&self, format: Option<Format>) -> Result<(), ReadError> {
        let why = match format {
            None | Some(Format::Csv | Format::Tsv) => return Ok(()),
            _ if self.describes_table() => {
                "--separator, --header, --quoting, --escapes and --trim apply only to CSV and TSV"
            }
            _ if self.has_types() => {
                "--infer-types and --type apply only to CSV and TSV; JSON keeps its types with --key-row-number, or \
                 with --key-column and --row-as-json"
            }
            Some(Format::Deb822) if self.selects_key_or_value() => {
                "--key-column, --key-row-number and --value-column apply only to CSV, TSV and JSON"
            }
            Some(Format::Etcd | Format::Consul) if self.selects_columns() => {
                "--key-column, --key-row-number, --value-column and --row-as-json do not apply to the \
                 files of etcd and Consul"
            }
            _ => return Ok(()),
        };
        Err(ReadError::Form(why.to_owned()))
    }
}

/// Parses the value of a switch. The help lists only the first word of each kind.
pub fn yes_or_no() -> impl TypedValueParser<Value = bool> {
    let value = |name, aliases: [&'static str; 5]| PossibleValue::new(name).aliases(aliases);
    let yes = value("yes", ["y", "true", "t", "on", "1"]);
    let no = value("no", ["n", "false", "f", "off", "0"]);
    PossibleValuesParser::new([yes.clone(), no]).map(move |word| yes.matches(&word, true))
}

fn column_type(text: &str) -> Result<(String, ColumnType), &'static str> {
    let parsed = text.rsplit_once('=').and_then(|(column, name)| {
        Some((column.to_owned(), clap::ValueEnum::from_str(name.trim(), true).ok()?))
    });
    parsed.ok_or("give a column, `=`, and one of text, number, decimal-comma and boolean")
}

fn separator(text: &str) -> Result<u8, String> {
    match text.to_ascii_lowercase().as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        b"comma" => Ok(b','),
        b"semicolon" => Ok(b';'),
        b"space" => Ok(b' '),
        [byte] if !b"\"\r\n".contains(byte) => Ok(text.as_bytes()[0]),
        _ => Err("give one ASCII character other than a quote or a line end, or tab".to_owned()),
    }
}
