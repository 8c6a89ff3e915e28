//! `put`, `get`, `delete` and `range`.

use crate::support::confirm::Confirmation;
use crate::support::connect::client;
use crate::support::exit::Failure;
use crate::support::moment::{Moment, version_of};
use crate::support::options::{Options, timeout, ttl};
use crate::support::output::{CountJson, EntryJson, Output, OutputFormat, VersionJson, escape};
use crate::support::progress::Progress;
use crate::support::{confirm, output, progress, user_file};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::StreamExt as _;
use rangedb_client::{Condition, Consistency, Entry, Error, RangeQuery, Version};
use rangedb_types::text::excerpt;
use std::ffi::OsString;
use std::io::{IsTerminal as _, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// Number of entries after which a range read flushes its output.
const ENTRIES_PER_FLUSH: usize = 1024;

#[derive(Debug, clap::Args)]
pub struct PutArguments {
    #[arg(value_name = "KEY", allow_negative_numbers = true)]
    key: OsString,
    #[arg(
        value_name = "VALUE",
        allow_negative_numbers = true,
        required_unless_present_any = ["value_file", "keep_value"],
        conflicts_with_all = ["value_file", "keep_value"]
    )]
    value: Option<OsString>,
    /// Read the value from this file, without changes; - means stdin, which must not be empty
    #[arg(long, value_name = "FILE")]
    value_file: Option<PathBuf>,
    /// Let the key expire after this time, for example 30s
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    ttl: Option<Duration>,
    /// Only change the time to live, and keep the present value
    #[arg(long, requires = "ttl", conflicts_with_all = ["value_file", "if_absent"])]
    keep_value: bool,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Write only if the key has this version
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    if_version: Option<u64>,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Debug, clap::Args)]
pub struct GetArguments {
    /// With --prefix, the command is `range --prefix KEY`
    #[arg(value_name = "KEY", allow_negative_numbers = true)]
    key: OsString,
    /// Read the value of this moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    at: Option<Moment>,
    /// Print exactly the bytes of the value: no line feed, no escapes, no JSON
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    freshness: Freshness,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Debug, clap::Args)]
pub struct DeleteArguments {
    #[arg(
        value_name = "KEY",
        allow_negative_numbers = true,
        required_unless_present_any = ["range", "prefix", "start", "all"],
        conflicts_with_all = ["range", "prefix", "start", "all"]
    )]
    key: Option<OsString>,
    /// Delete all keys from START (inclusive) to END (exclusive), neither of which may be empty; a script is not asked
    #[arg(long, num_args = 2, value_names = ["START", "END"], group = "span")]
    range: Vec<OsString>,
    /// Delete all keys with this prefix; a script is not asked
    #[arg(long, value_name = "PREFIX", allow_negative_numbers = true, group = "span")]
    prefix: Option<OsString>,
    /// Delete this key and all after it
    #[arg(long, value_name = "KEY", allow_negative_numbers = true, group = "span")]
    start: Option<OsString>,
    /// Delete all keys of the database
    #[arg(long, group = "span")]
    all: bool,
    /// Delete only if the key has this version
    #[arg(
        long,
        value_name = "VERSION",
        conflicts_with_all = ["range", "prefix", "start", "all"],
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    if_version: Option<u64>,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Debug, clap::Args)]
pub struct RangeArguments {
    #[command(flatten)]
    span: Span,
    /// Maximum number of entries
    #[arg(
        long,
        value_name = "N",
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    limit: Option<u32>,
    /// Read in descending order
    #[arg(long)]
    reverse: bool,
    /// Omit the values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys; without --timeout, the count runs while it makes progress
    #[arg(long, conflicts_with_all = ["limit", "reverse", "keys_only"])]
    count: bool,
    /// Read the keys of this moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    at: Option<Moment>,
    #[command(flatten)]
    freshness: Freshness,
    #[command(flatten)]
    encoding: Encoding,
}

/// The keys of a range read.
#[derive(Debug, clap::Args)]
pub struct Span {
    /// First key; it needs an END. For the keys that begin with a text, use --prefix [default: unbounded]
    #[arg(allow_negative_numbers = true, conflicts_with = "prefix")]
    start: Option<OsString>,
    /// Key after the last one (exclusive end); empty means unbounded
    #[arg(allow_negative_numbers = true)]
    end: Option<OsString>,
    /// Read this key and all after it, instead of START and END
    #[arg(long = "start", value_name = "KEY", allow_hyphen_values = true, conflicts_with_all = ["start", "prefix"])]
    first: Option<OsString>,
    /// Read all keys with this prefix, instead of START and END
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true)]
    prefix: Option<OsString>,
    /// Read only the keys that follow this one in the order of the read, such as the last key of the previous page
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<OsString>,
    /// List one directory: keys that are equal up to this text after the prefix become one line
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with_all = ["start", "first", "count"])]
    delimiter: Option<OsString>,
}

impl Span {
    pub(crate) fn is_delimited(&self) -> bool {
        self.delimiter.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// Refuses START alone, which is easily taken for a prefix.
    pub(crate) fn query(self, encoding: Encoding) -> Result<RangeQuery, Failure> {
        if let (Some(start), None) = (&self.start, &self.end) {
            return Err(Failure::usage(format!(
                "`{}` has no END; --prefix reads the keys that begin with it, and --start reads it and all later keys",
                excerpt(start.as_encoded_bytes())
            )));
        }
        let bytes = |text: Option<OsString>| encoding.bytes(text.unwrap_or_default());
        let query = match (self.prefix, self.delimiter) {
            (None, None) => {
                RangeQuery::between(bytes(self.start.or(self.first))?, bytes(self.end)?)
            }
            (prefix, delimiter) => RangeQuery::directory(bytes(prefix)?, bytes(delimiter)?),
        };
        Ok(query.after(bytes(self.after)?))
    }
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Freshness {
    /// Permit data of this age, from any replica
    #[arg(long, value_name = "TIME", value_parser = timeout, conflicts_with_all = ["at", "follower"])]
    max_age: Option<Duration>,
    /// Read the latest data, but prefer a follower to the leader
    #[arg(long, conflicts_with = "at")]
    follower: bool,
}

impl Freshness {
    pub(crate) const fn consistency(self) -> Consistency {
        match self.max_age {
            Some(age) => Consistency::Stale(age),
            None if self.follower => Consistency::Follower,
            None => Consistency::Linearizable,
        }
    }
}

/// The encoding of keys and values on the command line.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Encoding {
    /// Keys and values in the arguments are base64
    #[arg(long)]
    base64: bool,
}

impl Encoding {
    pub(crate) fn bytes(self, text: OsString) -> Result<Bytes, Failure> {
        let bytes = text.into_vec();
        if !self.base64 {
            return Ok(bytes.into());
        }
        BASE64
            .decode(bytes)
            .map(Bytes::from)
            .map_err(|error| Failure::usage(format!("an argument is not valid base64: {error}")))
    }
}

pub async fn put(arguments: PutArguments, options: &Options) -> Result<(), Failure> {
    let key = arguments.encoding.bytes(arguments.key)?;
    let condition = match (arguments.if_absent, arguments.if_version) {
        (true, _) => Some(Condition::Absent),
        (false, version) => version.map(|version| Condition::VersionIs(Version(version))),
    };
    if arguments.keep_value {
        let ttl = arguments.ttl.ok_or_else(|| Failure::usage("--keep-value needs --ttl"))?;
        return set_ttl(key, ttl, condition, options).await;
    }
    let value = match (arguments.value, arguments.value_file) {
        (Some(value), _) => arguments.encoding.bytes(value)?,
        (None, Some(path)) => read_value(path).await?,
        (None, None) => return Err(Failure::usage("give a value or --value-file")),
    };
    let client = client(options).await?;
    let version = match (arguments.ttl, condition) {
        (None, None) => client.put(key, value).await?,
        (None, Some(condition)) => client.put_if(key, value, condition).await?,
        (Some(ttl), None) => client.put_with_ttl(key, value, ttl).await?,
        (Some(ttl), Some(condition)) => client.put_with_ttl_if(key, value, ttl, condition).await?,
    };
    print_version(options, version)
}

async fn set_ttl(
    key: Bytes,
    ttl: Duration,
    condition: Option<Condition>,
    options: &Options,
) -> Result<(), Failure> {
    let client = client(options).await?;
    let set = match condition {
        Some(condition) => client.set_ttl_if(key, ttl, condition).await,
        None => client.set_ttl(key, ttl).await,
    };
    match set {
        Err(Error::ConditionFailed { current: None }) => Err(missing_key()),
        set => print_version(options, set?),
    }
}

async fn read_value(path: PathBuf) -> Result<Bytes, Failure> {
    // One byte more than permitted, so that the server refuses a value that is too large.
    let limit = rangedb_types::limits::VALUE_BYTES_MAX as u64 + 1;
    user_file::try_blocking(move || {
        let mut value = Vec::new();
        let read = user_file::open(&path)?.take(limit).read_to_end(&mut value);
        read.map_err(|error| Failure::usage(format!("cannot read the value: {error}")))?;
        // A program that fails leaves its pipe empty.
        let is_pipe = path.metadata().is_ok_and(|file| file.file_type().is_fifo());
        if value.is_empty() && is_pipe {
            return Err(Failure::usage("the pipe is empty; for an empty value, give '' as VALUE"));
        }
        Ok(Bytes::from(value))
    })
    .await
}

pub async fn get(arguments: GetArguments, options: &Options) -> Result<(), Failure> {
    let key = arguments.encoding.bytes(arguments.key)?;
    let client = client(options).await?;
    let found = match version_of(arguments.at, &client).await? {
        Some(version) => client.get_at(key.clone(), version).await?,
        None => client.get_with(key.clone(), arguments.freshness.consistency()).await?,
    };
    let Some(found) = found else {
        return Err(missing_key());
    };
    let mut output = Output::default();
    // The next prompt of the shell needs a terminal that no stored bytes have changed.
    let is_raw = arguments.raw && !(options.session.is_some() && std::io::stdout().is_terminal());
    match options.output {
        _ if is_raw => output.raw(&found.value)?,
        OutputFormat::Json => {
            let json = EntryJson::new(&key, Some(&found.value), found.version.0);
            output.json(&json.expires_in(found.expires_in))?;
        }
        OutputFormat::Table => output.value(&found.value)?,
    }
    output.flush()
}

pub async fn delete(arguments: DeleteArguments, options: &Options) -> Result<(), Failure> {
    let Some(key) = arguments.key else { return delete_many(arguments, options).await };
    let key = arguments.encoding.bytes(key)?;
    let client = client(options).await?;
    let version = match arguments.if_version {
        None => client.delete(key).await?,
        Some(version) => client.delete_if(key, Condition::VersionIs(Version(version))).await?,
    };
    print_version(options, version)
}

/// The keys of a `delete` without a KEY.
enum Deletion {
    Prefix(Bytes),
    Range(Bytes, Bytes),
    From(Bytes),
    All,
}

impl DeleteArguments {
    /// Refuses an empty prefix or bound, which in a script is usually a variable that is not set.
    fn deletion(self) -> Result<Deletion, Failure> {
        let encoding = self.encoding;
        let bound = |text: OsString| match encoding.bytes(text)? {
            bound if bound.is_empty() => Err(Failure::usage(
                "a bound is empty; --start KEY deletes up to the last key, and --all deletes all keys",
            )),
            bound => Ok(bound),
        };
        match (self.prefix, self.start, <[_; 2]>::try_from(self.range)) {
            (Some(prefix), ..) if prefix.is_empty() => Err(confirm::empty_prefix()),
            (Some(prefix), ..) => bound(prefix).map(Deletion::Prefix),
            (_, Some(start), _) => bound(start).map(Deletion::From),
            (.., Ok([start, end])) => Ok(Deletion::Range(bound(start)?, bound(end)?)),
            _ if self.all => Ok(Deletion::All),
            _ => Err(Failure::usage("give a key, --prefix, or one --range")),
        }
    }
}

async fn delete_many(arguments: DeleteArguments, options: &Options) -> Result<(), Failure> {
    let (confirmation, deletion) = (arguments.confirmation, arguments.deletion()?);
    let (query, place) = match &deletion {
        Deletion::Prefix(prefix) => (RangeQuery::prefix(prefix.clone()), confirm::under(prefix)),
        Deletion::Range(start, end) => {
            (RangeQuery::between(start.clone(), end.clone()), confirm::between(start, end))
        }
        Deletion::From(start) => {
            (RangeQuery::between(start.clone(), Bytes::new()), confirm::between(start, b""))
        }
        Deletion::All => (RangeQuery::prefix(Bytes::new()), confirm::under(b"")),
    };
    let client = client(options).await?;
    // Deleting the keys that it names is the ordinary work of a script.
    let is_bounded = matches!(deletion, Deletion::Prefix(_) | Deletion::Range(..));
    if confirmation.is_needed()
        && (!is_bounded || confirm::is_typed(options))
        && let Some(keys) = confirm::counted_keys(&client, query).await
    {
        confirm::ask(options, &format!("Delete {keys} {place}?")).await?;
    }
    let deleting = async {
        match deletion {
            Deletion::Prefix(prefix) => client.delete_prefix(prefix).await,
            Deletion::Range(start, end) => client.delete_range(start, end).await,
            Deletion::From(start) => client.delete_from(start).await,
            Deletion::All => client.delete_all().await,
        }
    };
    print_version(options, progress::during("deleting keys", Box::pin(deleting)).await?)
}

pub async fn range(arguments: RangeArguments, options: &Options) -> Result<(), Failure> {
    let is_delimited = arguments.span.is_delimited();
    let query = arguments.span.query(arguments.encoding)?;
    let mut query = query.consistency(arguments.freshness.consistency());
    if let Some(limit) = arguments.limit {
        query = query.limit(limit);
    }
    if arguments.reverse {
        query = query.reverse();
    }
    if arguments.keys_only {
        query = query.keys_only();
    }
    let client = client(options).await?;
    if let Some(version) = version_of(arguments.at, &client).await? {
        query = query.at(version);
    }
    if arguments.count {
        let counting = async {
            match options.timeout {
                Some(_) => client.count(query).await,
                None => client.count_to_end(query).await,
            }
        };
        let count = progress::during("counting keys", counting).await?;
        let json = CountJson { count, version: None };
        return output::print(options.output, &json, |json| json.count.to_string());
    }
    // A terminal shows the entries themselves, and so may the program behind a pipe.
    let progress = output::is_file().then(|| Progress::spinner("reading keys"));
    let entries = client.range(query).await?;
    let mut chunks = entries.ready_chunks(ENTRIES_PER_FLUSH);
    let (mut output, mut count) = (Output::default(), 0);
    while let Some(chunk) = chunks.next().await {
        count += chunk.len() as u64;
        if let Some(progress) = &progress {
            progress.set(&format!("read {}", confirm::keys(count)));
        }
        for entry in chunk {
            write_entry(&mut output, options.output, &entry?, arguments.keys_only, is_delimited)?;
        }
        output.flush()?;
    }
    Ok(())
}

/// Writes one entry of a range as a line.
pub(crate) fn write_entry(
    output: &mut Output,
    format: OutputFormat,
    entry: &Entry,
    keys_only: bool,
    is_delimited: bool,
) -> Result<(), Failure> {
    let is_prefix = is_delimited && entry.version == Version::ZERO;
    let value = (!keys_only && !is_prefix).then_some(&entry.value[..]);
    match (format, value) {
        (OutputFormat::Json, _) if is_prefix => output.json(&EntryJson::common_prefix(&entry.key)),
        (OutputFormat::Json, value) => {
            let json = EntryJson::new(&entry.key, value, entry.version.0);
            output.json(&json.expires_in(entry.expires_in))
        }
        (OutputFormat::Table, None) => output.line(escape(&entry.key).as_bytes()),
        (OutputFormat::Table, Some(value)) => {
            let line = format!("{}\t{}", escape(&entry.key), escape(value));
            output.line(line.as_bytes())
        }
    }
}

pub(crate) fn missing_key() -> Failure {
    Failure::not_met("the key does not exist")
}

pub(crate) fn print_version(options: &Options, version: Version) -> Result<(), Failure> {
    let label = if options.is_interactive() { "OK, version " } else { "" };
    output::print(options.output, &VersionJson::new(version.0), |json| {
        format!("{label}{}", json.version)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::exit::Exit;

    #[test]
    fn arguments_may_be_any_bytes() {
        let plain = Encoding { base64: false };
        let raw = OsString::from_vec(vec![0xff, b'/']);
        assert_eq!(&plain.bytes(raw).unwrap()[..], b"\xff/");
        let base64 = Encoding { base64: true };
        assert_eq!(&base64.bytes("/w==".into()).unwrap()[..], b"\xff");
        assert_eq!(base64.bytes("!".into()).unwrap_err().exit, Exit::Usage);
    }
}
