//! `admin ranges split` at many keys: reads them, and repeats `SplitAtKeys` until each begins a range.

use crate::admin::shared::plans::ExecutionArgs;
use crate::admin::shared::wait::{PAUSE, RANGE_LIMIT};
use crate::admin::{Admin, read};
use crate::support::calls::run_all;
use crate::support::exit::{Exit, Failure};
use crate::support::progress::Progress;
use crate::support::{connect, output, user_file};
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_cli_formats::{MapToVec as _, printable};
use rangedb_proto::v1::{GetRangeRequest, SplitAtKeysRequest};
use rangedb_service::grpc::text_file;
use rangedb_types::is_before_end;
use rangedb_types::limits::{LimitError, SPLIT_KEYS_MAX, check_key};
use serde::Serialize;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum size of a file of keys.
const FILE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of different keys in one command.
const KEYS_MAX: usize = 1_000_000;
/// Calls that run at the same time, so that the new ranges of one elect their leaders while others are created.
const CALLS_MAX: usize = 4;
/// Placement answers after two seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize)]
struct SplitsJson {
    /// planned | done
    state: &'static str,
    /// Different keys.
    keys: usize,
    /// Those of them that did not begin a range before.
    new_ranges: usize,
}

impl SplitsJson {
    fn text(&self) -> String {
        let Self { state, keys, new_ranges } = self;
        format!("split at keys: {state}\n  keys: {keys}\n  new ranges: {new_ranges}")
    }
}

/// Splits at the keys of `--at` and of the file. With `range_id`, all must lie in that range.
pub(super) async fn run(
    range_id: Option<u64>,
    at: Vec<String>,
    from_file: Option<PathBuf>,
    execution: ExecutionArgs,
    mut admin: Admin,
) -> Result<(), Failure> {
    let mut keys = Vec::new();
    for key in &at {
        keys.push(checked(key, "--at")?);
    }
    if let Some(path) = from_file {
        keys.extend(user_file::try_blocking(move || read_keys(&path)).await?);
    }
    keys.sort_unstable();
    keys.dedup();
    if keys.len() > KEYS_MAX {
        let count = keys.len();
        return Err(Failure::usage(format!("{count} keys were given; the limit is {KEYS_MAX}")));
    }
    check_before_start(range_id, &keys, &mut admin).await?;
    let deadline = admin.options.timeout.map(|timeout| Instant::now() + timeout);
    let progress = Progress::spinner("splitting ranges");
    let (done, new_ranges) = (Cell::new(0_usize), Cell::new(0_usize));
    let split = async |part: Vec<Bytes>| -> Result<(), Failure> {
        let request =
            SplitAtKeysRequest { keys: part, dry_run: execution.dry_run, temporary: false };
        let (count, created) = split_at(&admin, request, deadline).await?;
        done.set(done.get() + count);
        new_ranges.set(new_ranges.get() + created);
        progress.set_count(done.get(), keys.len());
        Ok(())
    };
    for parts in passes(&keys) {
        run_all(&mut parts.into_iter().map(|part| split(part).boxed_local()), CALLS_MAX).await?;
    }
    drop(progress);
    let state = if execution.dry_run { "planned" } else { "done" };
    let json = SplitsJson { state, keys: keys.len(), new_ranges: new_ranges.get() };
    output::print(admin.output, &json, SplitsJson::text)
}

/// Fails if the cluster cannot be reached, or if a key lies outside the range that the user has named.
async fn check_before_start(
    range_id: Option<u64>,
    keys: &[Bytes],
    admin: &mut Admin,
) -> Result<(), Failure> {
    let Some(range_id) = range_id else {
        let request =
            SplitAtKeysRequest { keys: keys[..1].to_vec(), dry_run: true, temporary: false };
        return read(admin.client.split_at_keys(request).await).map(drop);
    };
    let request = GetRangeRequest { range_id, ..GetRangeRequest::default() };
    let range = read(admin.client.get_range(request).await)?.range.unwrap_or_default();
    let is_outside = |key: &&Bytes| **key < range.start || !is_before_end(key, &range.end);
    match keys.iter().find(is_outside) {
        Some(key) => Err(Failure::usage(format!(
            "the key `{}` is not in range {range_id}; leave out the id to split any range",
            printable(key)
        ))),
        None => Ok(()),
    }
}

/// The keys of each call, in two passes. The first one gives every call of the second a range of its own, so that
/// these do not race, and no leader reads the same data for the sizes of the parts again and again.
fn passes(keys: &[Bytes]) -> [Vec<Vec<Bytes>>; 2] {
    let groups = keys.chunks(SPLIT_KEYS_MAX + 1);
    let between: Vec<Bytes> =
        groups.clone().filter_map(|it| it.get(SPLIT_KEYS_MAX).cloned()).collect();
    [
        between.chunks(SPLIT_KEYS_MAX).map_to_vec(<[Bytes]>::to_vec),
        groups.map_to_vec(|group| group[..group.len().min(SPLIT_KEYS_MAX)].to_vec()),
    ]
}

/// Repeats the call until no key is missing. Without a deadline it gives up after a minute without progress. Returns the
/// number of keys, and of those that did not begin a range before.
async fn split_at(
    admin: &Admin,
    request: SplitAtKeysRequest,
    deadline: Option<Instant>,
) -> Result<(usize, usize), Failure> {
    let mut client = admin.client.clone();
    let keys = request.keys.len();
    let (mut created, mut missing, mut progressed_at) = (None, u32::MAX, Instant::now());
    let mut waiting_for = "other keys came first".to_owned();
    while Instant::now() < deadline.unwrap_or(progressed_at + RANGE_LIMIT) {
        // The call is idempotent, so an unknown outcome is handled like a failed read.
        match read(client.split_at_keys(connect::request(request.clone(), CALL_TIMEOUT)).await) {
            Ok(response) => {
                let existing = response.existing_keys as usize;
                let created = *created.get_or_insert(keys.saturating_sub(existing));
                if response.missing_keys == 0 || request.dry_run {
                    return Ok((keys, created));
                }
                if response.missing_keys < missing {
                    (missing, progressed_at) = (response.missing_keys, Instant::now());
                }
                waiting_for = response.waiting_for;
            }
            // Placement may be electing a leader.
            Err(failure) if matches!(failure.exit, Exit::Unavailable | Exit::OutcomeUnknown) => {
                waiting_for = failure.message;
                sleep(PAUSE).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    Err(Failure::new(
        Exit::Unavailable,
        format!(
            "not all keys begin a range yet ({waiting_for}); run the command again to continue"
        ),
    ))
}

fn read_keys(path: &Path) -> Result<Vec<Bytes>, Failure> {
    let is_stdin = user_file::is_standard_stream(path);
    let name = if is_stdin { "stdin".to_owned() } else { user_file::shown(path) };
    let mut bytes = Vec::new();
    let read = user_file::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
    parse_keys(&bytes, &name)
}

/// One key a line. Blank lines are skipped, and white space around a key is not a part of it.
fn parse_keys(bytes: &[u8], name: &str) -> Result<Vec<Bytes>, Failure> {
    if bytes.len() > FILE_BYTES_MAX {
        let most = FILE_BYTES_MAX >> 20;
        return Err(Failure::usage(format!("{name} is larger than {most} MiB; divide it")));
    }
    let text =
        text_file::decode(bytes).map_err(|error| Failure::usage(format!("{name}: {error}")))?;
    let mut keys = BTreeSet::new();
    // Files that were joined have further byte order marks, and DOS ends a file with Ctrl-Z.
    for (line, number) in text.trim_end_matches('\u{1a}').lines().zip(1_u64..) {
        let key = line.trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}');
        if !key.is_empty() && !keys.contains(key.as_bytes()) {
            keys.insert(checked(key, format_args!("{name}, line {number}"))?);
        }
        if keys.len() > KEYS_MAX {
            return Err(Failure::usage(format!(
                "{name} has too many keys; the limit is {KEYS_MAX}"
            )));
        }
    }
    if keys.is_empty() {
        return Err(Failure::usage(format!("{name} has no keys; give one key a line")));
    }
    Ok(keys.into_iter().collect())
}

/// All keys are checked before the first split.
fn checked(key: &str, place: impl std::fmt::Display) -> Result<Bytes, Failure> {
    check_key(key.as_bytes()).map_err(|error| {
        let exit = if error == LimitError::SystemKey { Exit::Refused } else { Exit::Usage };
        Failure::new(exit, format!("{place}: {error}"))
    })?;
    Ok(Bytes::copy_from_slice(key.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gives_the_same_keys_however_it_was_saved() {
        let marked = "\u{feff}user/b\r\nuser/ä x\r\n";
        for bytes in [
            "user/b\nuser/ä x".into(),
            marked.into(),
            "user/b\ruser/ä x\r\u{1a}".into(),
            "\n  user/b\t\n \n\u{feff}user/ä x \n\n".into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(parse_keys(&bytes, "f").unwrap(), ["user/b", "user/ä x"], "{bytes:?}");
        }
    }

    #[test]
    fn a_bad_line_is_named() {
        let long = format!("a\n\n{}", "k".repeat(9_000));
        for (bytes, exit, words) in [
            (long.as_bytes(), Exit::Usage, "f, line 3: the key has 9000 bytes"),
            (b"a\r\n_/meta", Exit::Refused, "f, line 2: keys that begin with `_/`"),
            (b"a\nb\xe4\n", Exit::Usage, "f: line 2 is not text in UTF-8"),
            (b"ab\nc\0d", Exit::Usage, "f: line 2 is not text in UTF-8"),
            (b" \n\n", Exit::Usage, "f has no keys"),
        ] {
            let failure = parse_keys(bytes, "f").unwrap_err();
            assert!(failure.exit == exit && failure.message.starts_with(words), "{failure:?}");
        }
    }

    #[test]
    fn every_key_is_in_one_call_and_the_first_pass_separates_the_calls_of_the_second() {
        for count in [1, SPLIT_KEYS_MAX, SPLIT_KEYS_MAX + 1, SPLIT_KEYS_MAX + 2, 300_000] {
            let file: String = (0..count).map(|number| format!("k{number:06}\n")).collect();
            let keys = parse_keys(file.as_bytes(), "f").unwrap();
            let [first, second] = passes(&keys);
            let mut calls = first.iter().chain(&second);
            assert!(calls.all(|call| (1..=SPLIT_KEYS_MAX).contains(&call.len())));
            let mut between = first.into_iter().flatten();
            let joined = second.into_iter().flat_map(|call| call.into_iter().chain(between.next()));
            assert!(joined.eq(keys), "{count} keys");
        }
    }
}
