//! The reads and writes of a transaction, for `txn` and for the shell.

use super::open::OpenTransaction;
use crate::data::keys::{Encoding, Span, missing_key, write_entry};
use crate::support::exit::Failure;
use crate::support::options::{Options, ttl};
use crate::support::output::{self, CountJson, EntryJson, Output, OutputFormat};
use bytes::Bytes;
use rangedb_client::Entry;
use rangedb_types::key::prefix_end;
use std::ffi::OsString;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum Step {
    /// Write a key at commit
    Put {
        #[arg(value_name = "KEY", allow_negative_numbers = true)]
        key: OsString,
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: OsString,
        /// Let the key expire this long after the commit, for example 30s
        #[arg(long, value_name = "TIME", value_parser = ttl)]
        ttl: Option<Duration>,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Read a key in the transaction
    Get {
        /// With --prefix, the command is `txn range --prefix KEY`
        #[arg(value_name = "KEY", allow_negative_numbers = true)]
        key: OsString,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Delete a key at commit, or all keys of a range or with a prefix
    #[command(visible_alias = "del")]
    Delete {
        #[arg(
            value_name = "KEY",
            allow_negative_numbers = true,
            required_unless_present_any = ["range", "prefix"],
            conflicts_with_all = ["range", "prefix"]
        )]
        key: Option<OsString>,
        /// Delete all keys from START (inclusive) to END (exclusive), neither of which may be empty
        #[arg(long, num_args = 2, value_names = ["START", "END"], conflicts_with = "prefix")]
        range: Vec<OsString>,
        /// Delete all keys with this prefix
        #[arg(long, value_name = "PREFIX", allow_negative_numbers = true)]
        prefix: Option<OsString>,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Read the keys of a range in the transaction
    Range {
        #[command(flatten)]
        span: Span,
        /// Maximum number of entries
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
        /// Read in descending order
        #[arg(long)]
        reverse: bool,
        /// Omit the values
        #[arg(long)]
        keys_only: bool,
        /// Print only the number of keys
        #[arg(long, conflicts_with_all = ["limit", "reverse", "keys_only"])]
        count: bool,
        #[command(flatten)]
        args: TransactionArgs,
    },
}

/// The transaction to use, and the encoding of the arguments.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct TransactionArgs {
    /// Transaction id [default: the only one that is open in this shell on this cluster]
    #[arg(long, value_name = "ID")]
    pub id: Option<u64>,
    #[command(flatten)]
    encoding: Encoding,
}

/// What a step has read.
pub enum StepResult {
    Written,
    Value { key: Bytes, value: Bytes },
    Entries { entries: Vec<Entry>, keys_only: bool, is_delimited: bool },
    Count(u64),
}

impl Step {
    /// The transaction that `--id` names.
    pub const fn id(&self) -> Option<u64> {
        match self {
            Self::Put { args, .. }
            | Self::Get { args, .. }
            | Self::Delete { args, .. }
            | Self::Range { args, .. } => args.id,
        }
    }

    /// The size of the arguments of a write; `None` for a read.
    pub fn written_bytes(&self) -> Option<usize> {
        match self {
            Self::Put { key, value, .. } => Some(key.len() + value.len()),
            Self::Delete { key, range, prefix, .. } => {
                Some(key.iter().chain(range).chain(prefix).map(|it| it.len()).sum())
            }
            Self::Get { .. } | Self::Range { .. } => None,
        }
    }

    /// A pessimistic transaction may have locked the key even if this fails.
    pub async fn run(self, transaction: &OpenTransaction) -> Result<StepResult, Failure> {
        Ok(match self {
            Self::Put { key, value, ttl, args } => {
                let (key, value) = (args.encoding.bytes(key)?, args.encoding.bytes(value)?);
                transaction.write(key, Some(value), ttl).await?;
                StepResult::Written
            }
            Self::Delete { key: None, range, prefix, args } => {
                let (start, end) = deleted_bounds(range, prefix, args.encoding)?;
                transaction.delete_span(start, end)?;
                StepResult::Written
            }
            Self::Delete { key: Some(key), args, .. } => {
                transaction.write(args.encoding.bytes(key)?, None, None).await?;
                StepResult::Written
            }
            Self::Get { key, args } => {
                let key = args.encoding.bytes(key)?;
                let value = transaction.get(key.clone()).await?.ok_or_else(missing_key)?;
                StepResult::Value { key, value }
            }
            Self::Range { span, limit, reverse, keys_only, count, args } => {
                let is_delimited = span.is_delimited();
                let mut query = span.query(args.encoding)?.limit(limit.unwrap_or(0));
                if reverse {
                    query = query.reverse();
                }
                if keys_only || count {
                    query = query.keys_only();
                }
                let entries = transaction.range(query).await?;
                if count {
                    StepResult::Count(entries.len() as u64)
                } else {
                    StepResult::Entries { entries, keys_only, is_delimited }
                }
            }
        })
    }
}

/// Refuses an empty prefix or bound, which in a script is usually a variable that is not set.
fn deleted_bounds(
    range: Vec<OsString>,
    prefix: Option<OsString>,
    encoding: Encoding,
) -> Result<(Bytes, Bytes), Failure> {
    let mut bounds = Vec::new();
    for word in prefix.into_iter().chain(range) {
        bounds.push(encoding.bytes(word)?);
    }
    match &bounds[..] {
        [prefix] if !prefix.is_empty() => Ok((prefix.clone(), prefix_end(prefix).into())),
        [start, end] if !start.is_empty() && start < end => Ok((start.clone(), end.clone())),
        _ => Err(Failure::usage(
            "give a prefix, or one --range whose START is before its END; none of them may be empty",
        )),
    }
}

impl StepResult {
    pub fn print(self, options: &Options) -> Result<(), Failure> {
        let mut output = Output::default();
        match (self, options.output) {
            (Self::Written, _) => {}
            (Self::Value { key, value }, OutputFormat::Json) => {
                output.json(&EntryJson::new(&key, Some(&value), 0))?;
            }
            (Self::Value { value, .. }, OutputFormat::Table) => output.value(&value)?,
            (Self::Entries { entries, keys_only, is_delimited }, format) => {
                for entry in &entries {
                    write_entry(&mut output, format, entry, keys_only, is_delimited)?;
                }
            }
            (Self::Count(count), format) => {
                let json = CountJson { count, version: None };
                output::print(format, &json, |json| json.count.to_string())?;
            }
        }
        output.flush()
    }
}
