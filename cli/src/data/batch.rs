//! `batch`: atomic writes of several keys.

use crate::data::keys::{Encoding, print_version};
use crate::support::connect::client;
use crate::support::exit::Failure;
use crate::support::options::{Options, ttl};
use crate::support::{progress, user_file};
use bytes::Bytes;
use rangedb_cli_formats::{Lines, Object, Objects, excerpt};
use rangedb_client::{Client, Conditional, Error, Operations, Version};
use rangedb_proto::v1::TransactionWrite;
use rangedb_proto::v1::transaction_write::WriteOp;
use rangedb_types::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use std::collections::HashMap;
use std::ffi::OsString;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum BatchCommand {
    /// Write keys
    Put {
        #[arg(required = true, num_args = 2.., value_names = ["KEY", "VALUE"])]
        pairs: Vec<OsString>,
        /// Let the keys expire after this time, for example 30s
        #[arg(long, value_name = "TIME", value_parser = ttl)]
        ttl: Option<Duration>,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Delete keys
    #[command(visible_alias = "del")]
    Delete {
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<OsString>,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Apply the writes of a file: one JSON object a line, {"op":"put","key":"k","value":"v"},
    /// {"op":"delete","key":"k"} or {"op":"delete_range","key":"a","end":"b"}, which precedes all other writes; use
    /// key_base64, value_base64 and end_base64 for binary data, and ttl_ms or expires_in_ms for keys that expire
    Apply {
        /// File to read; - means stdin
        file: PathBuf,
    },
}

/// A write of one key, or the deletion of a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    /// Only for a put.
    pub ttl: Option<Duration>,
    /// Makes a delete one of all keys from `key` to this exclusive end.
    pub end: Option<Bytes>,
}

impl Write {
    /// The size of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Collects the writes of a batch, and refuses one that cannot be committed before all of it is in memory.
#[derive(Default)]
pub struct Writes {
    writes: Vec<Write>,
    bytes: usize,
}

impl Writes {
    /// Fails if the batch is too large, or writes a key twice.
    pub fn add(&mut self, write: Write) -> Result<(), Failure> {
        self.bytes += write.bytes();
        if self.bytes > BATCH_BYTES_MAX || self.writes.len() == BATCH_WRITES_MAX {
            return Err(too_many());
        }
        self.writes.push(write);
        // All these checks together take twice as long as the last one.
        if self.writes.len().is_power_of_two() {
            check_duplicates(&self.writes, "write")?;
        }
        Ok(())
    }

    /// The deletions of spans come first, as in a batch of REST.
    pub fn finish(mut self) -> Result<Vec<Write>, Failure> {
        check_duplicates(&self.writes, "write")?;
        self.writes.sort_by_key(|write| write.end.is_none());
        Ok(self.writes)
    }
}

pub fn too_many() -> Failure {
    let most = BATCH_BYTES_MAX >> 20;
    Failure::usage(format!(
        "a batch has at most {most} MiB and {BATCH_WRITES_MAX} writes; `import` has no limit"
    ))
}

impl BatchCommand {
    pub async fn writes(self) -> Result<Vec<Write>, Failure> {
        let writes = match self {
            Self::Put { pairs, ttl, encoding } => puts(pairs, ttl, encoding)?,
            Self::Delete { keys, encoding } => {
                let mut writes = Vec::new();
                for key in keys {
                    writes.push(Write {
                        key: encoding.bytes(key)?,
                        value: None,
                        ttl: None,
                        end: None,
                    });
                }
                writes
            }
            Self::Apply { file } => {
                return user_file::try_blocking(move || parse(user_file::open(&file)?)).await;
            }
        };
        check_duplicates(&writes, "argument")?;
        Ok(writes)
    }
}

pub async fn run(command: BatchCommand, options: &Options) -> Result<(), Failure> {
    apply(command.writes().await?, options).await
}

/// Commits the writes, and prints their version.
pub async fn apply(writes: Vec<Write>, options: &Options) -> Result<(), Failure> {
    let client = client(options).await?;
    let version = progress::during("committing the batch", commit(&client, writes)).await?;
    print_version(options, version)
}

async fn commit(client: &Client, writes: Vec<Write>) -> Result<Version, Error> {
    if writes.iter().all(|write| write.ttl.is_none() && write.end.is_none()) {
        return client.batch(writes.into_iter().map(|write| (write.key, write.value))).await;
    }
    // `Client::batch` sets no times to live, and deletes no spans.
    let operations = writes.into_iter().fold(Operations::new(), |operations, write| {
        match (write.value, write.ttl, write.end) {
            (Some(value), Some(ttl), _) => operations.put_with_ttl(write.key, value, ttl),
            (Some(value), None, _) => operations.put(write.key, value),
            (None, _, Some(end)) => operations.delete_range(write.key, end),
            (None, _, None) => operations.delete(write.key),
        }
    });
    Ok(client.conditional(Conditional::new().then(operations)).await?.version)
}

fn puts(
    pairs: Vec<OsString>,
    ttl: Option<Duration>,
    encoding: Encoding,
) -> Result<Vec<Write>, Failure> {
    if !pairs.len().is_multiple_of(2) {
        return Err(Failure::usage(
            "the last key has no value; give a KEY and a VALUE for each write",
        ));
    }
    let mut words = pairs.into_iter();
    let mut writes = Vec::new();
    while let Some((key, value)) = words.next().zip(words.next()) {
        let (key, value) = (encoding.bytes(key)?, Some(encoding.bytes(value)?));
        writes.push(Write { key, value, ttl, end: None });
    }
    Ok(writes)
}

/// Finds keys that are written twice. The server refuses them, too, but its error does not contain their positions.
fn check_duplicates(writes: &[Write], what: &str) -> Result<(), Failure> {
    let mut first = HashMap::new();
    for (at, Write { key, .. }) in writes.iter().enumerate().filter(|(_, it)| it.end.is_none()) {
        if let Some(before) = first.insert(key, at) {
            let (key, before, at) = (excerpt(key), before + 1, at + 1);
            let words = format!("the key `{key}` is written twice, in {what} {before} and {at}");
            return Err(Failure::usage(words));
        }
    }
    Ok(())
}

/// Reads all writes. Errors contain the line number.
fn parse(input: impl Read + Send + 'static) -> Result<Vec<Write>, Failure> {
    let mut objects = Objects::new(Lines::open(input, None)?.0, false);
    let mut writes = Writes::default();
    while let Some(object) = objects.next_object()? {
        let wrong = |words: String| Failure::usage(format!("line {}: {words}", object.line));
        let write = write_of(&object).map_err(wrong)?;
        writes.add(write).map_err(|failure| wrong(failure.message))?;
    }
    let writes = writes.finish()?;
    if writes.is_empty() {
        return Err(Failure::usage("the file contains no writes"));
    }
    Ok(writes)
}

fn write_of(object: &Object) -> Result<Write, String> {
    let TransactionWrite { key, write_op, ttl_ms } =
        object.to_write().map_err(|why| why.to_string())?;
    let ttl = (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms));
    match write_op {
        Some(WriteOp::Put(value)) => Ok(Write { key, value: Some(value), ttl, end: None }),
        Some(WriteOp::Delete(_)) => Ok(Write { key, value: None, ttl, end: None }),
        Some(WriteOp::DeleteRange(span)) if !key.is_empty() && key < span.end => {
            Ok(Write { key, value: None, ttl, end: Some(span.end) })
        }
        Some(WriteOp::DeleteRange(_)) => {
            Err("a span needs a start before its end; neither may be empty".to_owned())
        }
        _ => {
            Err("`op` is `put`, `delete` or `delete_range`; only REST has `check` and `increment`"
                .to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<Write>, String> {
        parse(std::io::Cursor::new(text.to_owned())).map_err(|failure| failure.message)
    }

    fn write(key: &'static [u8], value: Option<&'static str>, ttl_ms: Option<u64>) -> Write {
        let (key, value) = (Bytes::from_static(key), value.map(Bytes::from));
        Write { key, value, ttl: ttl_ms.map(Duration::from_millis), end: None }
    }

    #[test]
    fn lines_are_parsed_as_writes() {
        let text = r#"{"op":"put","key":"k","value":"v"}

{"op":"delete","key_base64":"/w=="}
{"op":"put","key":"l","value":"","ttl_ms":1500}"#;
        let expected = vec![
            write(b"k", Some("v"), None),
            write(b"\xff", None, None),
            write(b"l", Some(""), Some(1500)),
        ];
        assert_eq!(parsed(text).unwrap(), expected);
    }

    #[test]
    fn files_of_windows_and_the_name_of_reads_for_a_time_to_live_are_accepted() {
        let text =
            "\u{feff}{\"op\":\"put\",\"key\":\"k\",\"value\":\"é\",\"expires_in_ms\":9}\r\n \r\n";
        let utf_16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), utf_16] {
            let writes = parse(std::io::Cursor::new(bytes)).unwrap();
            assert_eq!(writes, [write(b"k", Some("é"), Some(9))]);
        }
    }

    #[test]
    fn errors_contain_the_line_number() {
        for (line, words) in [
            (r#"{"op":"put","key":"k"}"#, "line 2: a put needs `value`"),
            (r#"{"op":"delete","key":"k","value":"v"}"#, "line 2: only a put has a value"),
            (r#"{"op":"delete","key":"k","ttl_ms":1}"#, "line 2: only a put or an increment"),
            (r#"{"op":"put","key":"k","value":"v","ttl_ms":0}"#, "line 2: `ttl_ms` must be"),
            (r#"{"op":"delete_range","key":"","end":"k"}"#, "line 2: a span needs a start"),
            (r#"{"op":"delete_range","key":"k","end":""}"#, "line 2: a span needs a start"),
            (
                r#"{"op":"delete_range","key":"k","end":"l","to_last_key":true}"#,
                "line 2: unknown field `to_last_key`",
            ),
            (r#"{"op":"move","key":"k"}"#, "line 2: unknown variant"),
            (r#"{"op":"delete"}"#, "line 2: either `key`"),
            (r#"{"op":"delete","key":"k","key_base64":"aw=="}"#, "line 2: use either `key`"),
            (r#"{"op":"delete","key_base64":"!"}"#, "line 2: key_base64 is not valid base64"),
            ("{", "line 2: EOF"),
        ] {
            let text = format!("{{\"op\":\"delete\",\"key\":\"a\"}}\n{line}\n");
            let found = parsed(&text).unwrap_err();
            assert!(found.starts_with(words), "{found}");
        }
        assert!(parsed("").is_err());
    }

    #[test]
    fn a_key_is_written_once() {
        let twice =
            [write(b"k", None, None), write(b"l", None, None), write(b"k", Some("v"), None)];
        let words = check_duplicates(&twice, "write").unwrap_err().message;
        assert!(words.contains("in write 1 and 3"), "{words}");
    }
}
