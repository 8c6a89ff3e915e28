//! What the user says about a file.

use super::{Charset, ReadError};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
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

/// How to read a file. What is `None` is detected.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ReadOptions {
    /// The name of the file. Its extension is a hint for the format.
    #[arg(skip)]
    pub name: Option<PathBuf>,

    /// File format [default: detected from the name and the first MiB]
    #[arg(long, value_enum, ignore_case = true)]
    pub format: Option<Format>,

    /// Encoding of a file without a byte order mark, for example windows-1252; binary takes the bytes as they are
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<Charset>,

    /// Ignore this many lines at the start
    #[arg(long, value_name = "N")]
    pub skip_lines: Option<u64>,

    /// Column or JSON field with the key: a name, or a number from 1 [default: key]
    #[arg(long, value_name = "COLUMN")]
    pub key_column: Option<String>,

    /// Column or JSON field with the value [default: value]
    #[arg(long, value_name = "COLUMN")]
    pub value_column: Option<String>,

    /// Store each whole row, or paragraph of a package index, as a JSON object
    #[arg(long, conflicts_with = "value_column")]
    pub row_as_json: bool,

    /// Separator of cells: one character, or tab
    #[arg(long, alias = "delimiter", value_name = "CHARACTER", value_parser = separator)]
    pub separator: Option<u8>,

    /// Whether the first row names the columns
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
}

impl ReadOptions {
    pub(super) fn describes_table(&self) -> bool {
        let switches = [self.header, self.quoting, self.escapes, self.trim];
        self.separator.is_some() || switches.iter().any(Option::is_some)
    }

    pub(super) fn selects_columns(&self) -> bool {
        self.key_column.is_some() || self.value_column.is_some() || self.row_as_json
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
            Some(Format::Deb822) if self.key_column.is_some() || self.value_column.is_some() => {
                "--key-column and --value-column apply only to CSV, TSV and JSON"
            }
            Some(Format::Etcd | Format::Consul) if self.selects_columns() => {
                "--key-column, --value-column and --row-as-json do not apply to the files of etcd and Consul"
            }
            _ => return Ok(()),
        };
        Err(ReadError::Form(why.to_owned()))
    }
}

/// The help lists only the first word of each kind.
fn yes_or_no() -> impl TypedValueParser<Value = bool> {
    let value = |name, aliases: [&'static str; 5]| PossibleValue::new(name).aliases(aliases);
    let yes = value("yes", ["y", "true", "t", "on", "1"]);
    let no = value("no", ["n", "false", "f", "off", "0"]);
    PossibleValuesParser::new([yes.clone(), no]).map(move |word| yes.matches(&word, true))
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
