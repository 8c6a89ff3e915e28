//! `incr`. Adds to the number in a key.

use crate::data::keys::Encoding;
use crate::support::connect::client;
use crate::support::exit::Failure;
use crate::support::options::{Options, ttl};
use crate::support::output;
use rangedb_client::IncrementOptions;
use rangedb_json::IncrementJson;
use std::ffi::OsString;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct IncrementArguments {
    /// A key with a decimal number; one that does not exist counts as 0
    #[arg(value_name = "KEY", allow_negative_numbers = true)]
    key: OsString,
    /// The number to add; it may be negative
    #[arg(value_name = "N", default_value = "1", allow_negative_numbers = true)]
    delta: i64,
    /// If this creates the key, let it expire after this time, for example 30s. A key that exists keeps its expiry
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    ttl: Option<Duration>,
    #[command(flatten)]
    encoding: Encoding,
}

pub async fn run(arguments: IncrementArguments, options: &Options) -> Result<(), Failure> {
    let key = arguments.encoding.bytes(arguments.key)?;
    let plain = IncrementOptions::new();
    let how = arguments.ttl.map_or(plain, |ttl| plain.ttl(ttl));
    let sum = client(options).await?.increment_with(key, arguments.delta, how).await?;
    let json = IncrementJson::new(sum.value, sum.version.0);
    output::print(options.output, &json, |json| json.value.clone())
}
