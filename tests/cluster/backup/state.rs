//! Fills clusters with keys, and compares their keys.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::Rng as _;
use rangedb_client::{Client, RangeQuery, Version};
use std::time::Duration;

pub const VALUE_BYTES: usize = 4 << 10;
const BATCH_KEYS: usize = 32;
/// Keys with this prefix expire so soon that they may be gone again before they are compared.
pub const BRIEF: &str = "changing/brief/";
/// The time limit of calls; a comparison is one call.
pub const CALL_LIMIT: Duration = Duration::from_secs(600);

pub fn bulk_key(number: usize) -> String {
    format!("bulk/{number:08}")
}

/// Writes keys with values that cannot be compressed.
pub async fn fill(client: &Client, keys: usize) -> Result<()> {
    let write = |number| {
        let mut value = vec![0; VALUE_BYTES];
        rand::rng().fill_bytes(&mut value);
        (Bytes::from(bulk_key(number)), Some(Bytes::from(value)))
    };
    let client = client.with_timeout(Duration::from_secs(60));
    let firsts = stream::iter((0..keys).step_by(BATCH_KEYS));
    let batches =
        firsts.map(|first| client.batch((first..keys.min(first + BATCH_KEYS)).map(write)));
    batches.buffer_unordered(4).try_collect::<Vec<_>>().await?;
    Ok(())
}

/// Checks that the keys with the prefix `into` are now what those with `prefix` were at a moment, at newer versions.
/// Returns their number.
pub async fn compare(
    (source, prefix, moment): (&Client, &'static str, Version),
    (target, into): (&Client, &'static str),
) -> Result<usize> {
    let mut expected =
        source.with_timeout(CALL_LIMIT).range(RangeQuery::prefix(prefix).at(moment)).await?;
    let mut actual = target.with_timeout(CALL_LIMIT).range(RangeQuery::prefix(into)).await?;
    let (mut next, mut count) = (actual.try_next().await?, 0);
    while let Some(wanted) = expected.try_next().await? {
        let key = &wanted.key;
        let Some(found) = next.take_if(|it| it.key[into.len()..] == key[prefix.len()..]) else {
            ensure!(
                key.starts_with(BRIEF.as_bytes()),
                "found {:?} instead of {key:?}",
                next.map(|it| it.key)
            );
            continue;
        };
        ensure!(found.value == wanted.value, "{key:?} has another value than at {moment:?}");
        ensure!(
            found.expires_in.is_some() == wanted.expires_in.is_some(),
            "the time to live of {key:?}"
        );
        ensure!(found.version >= wanted.version, "{key:?} has an older version");
        (next, count) = (actual.try_next().await?, count + 1);
    }
    match next {
        Some(extra) => bail!("{:?} did not exist at {moment:?}", extra.key),
        None => Ok(count),
    }
}
