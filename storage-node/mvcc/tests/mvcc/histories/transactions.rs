//! The commands of transactions.

use super::{History, Words, show, text};
use bytes::Bytes;
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::txn::{
    ActionError, FinalOutcome, Increment, IntentPage, PreparedWrite, PrimaryStatus,
    PrimaryStatusQuery, SecondaryStatus, Transaction, WriteOp, acquire, check_primary, check_reads,
    check_secondaries, commit, intents_below, mark_resolved, prepare_deletion, prepare_locks,
    prepare_write, renew, resolve, resolve_keys, roll_back, unlock,
};
use rangedb_types::{Span, Timestamp, TransactionId};

/// `k:v` puts, `k!` deletes, `k?` checks; `k` alone is a check as well.
fn write_op(words: &Words<'_>, word: &str) -> (Bytes, WriteOp) {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    if let Some((key, value)) = word.split_once(':') {
        let value = match value.split_once('*') {
            Some((byte, count)) => byte.repeat(count.parse().expect("a length")),
            None => value.to_owned(),
        };
        let put = WriteOp::Put { value: Bytes::from(value), ttl_ms: words.ttl_ms() };
        return (bytes(key), put);
    }
    if let Some((key, delta)) = word.trim_end_matches('?').split_once('+') {
        let (delta, is_checked) = (delta.parse().expect("a number"), word.ends_with('?'));
        let increment = Increment { delta, ttl_ms: words.ttl_ms(), is_checked };
        return (bytes(key), WriteOp::Increment(increment));
    }
    match word.strip_suffix('!') {
        Some(key) => (bytes(key), WriteOp::Delete),
        None => (bytes(word.trim_end_matches('?')), WriteOp::Check),
    }
}

fn transaction(words: &Words<'_>) -> Transaction {
    let start_ts = Timestamp(words.bare[1].parse().expect("an id"));
    let id = TransactionId { start_ts, writes_digest: words.number("digest").unwrap_or(0) };
    let first = write_op(words, words.bare[2]).0;
    let primary = words.named.get("primary").map(|key| key.as_bytes().to_vec());
    Transaction {
        id,
        snapshot_ts: Timestamp(words.number("snapshot").unwrap_or(start_ts.0)),
        primary: primary.unwrap_or_else(|| first.to_vec()),
        lifetime_ms: words.number("lifetime").unwrap_or(3_000),
        sequence: u32::try_from(words.number("sequence").unwrap_or(1)).expect("small"),
        acquired_digest: words.number("acquired").unwrap_or(0),
        is_aligned: false,
        link: None,
    }
}

fn final_outcome(words: &Words<'_>) -> FinalOutcome {
    let primary = words.named.get("primary").map(|key| key.as_bytes().to_vec());
    FinalOutcome { id: transaction(words).id, primary, commit_ts: timestamp(words, "at") }
}

fn timestamp(words: &Words<'_>, name: &str) -> Option<Timestamp> {
    words.number(name).map(Timestamp)
}

fn commit_ts(words: &Words<'_>) -> Timestamp {
    timestamp(words, "at").expect("at=")
}

fn min_commit_ts(words: &Words<'_>, txn: &Transaction) -> Timestamp {
    timestamp(words, "min_commit_ts").unwrap_or(txn.id.start_ts)
}

fn limit(words: &Words<'_>) -> usize {
    words.number("limit").map_or(usize::MAX, |n| usize::try_from(n).expect("small"))
}

fn span(words: &Words<'_>) -> Span {
    let end = if words.bare[3] == "-" { Vec::new() } else { words.key(3).to_vec() };
    Span { start: words.key(2).to_vec(), end }
}

pub(super) fn run(
    history: &History,
    command: &str,
    words: &Words<'_>,
) -> Result<String, ActionError> {
    match command {
        "prewrite" => run_prewrite(history, words),
        "prewrite_deletion" => run_prewrite_deletion(history, words),
        "one_phase_commit" => run_one_phase_commit(history, words),
        "acquire" => run_acquire(history, words),
        "prewrite_locks" => run_prewrite_locks(history, words),
        "resolve" => run_resolve(history, words),
        "intents" => {
            let (snapshot, _) = history.snapshot();
            let end = if words.bare[2] == "-" { Vec::new() } else { words.key(2).to_vec() };
            let span = Span { start: words.key(1).to_vec(), end };
            Ok(show_intents(&intents_below(&*snapshot, &span, words.ts(), usize::MAX)?))
        }
        "check_primary" => run_check_primary(history, words),
        "check_secondaries" => run_check_secondaries(history, words),
        "check_reads" => run_check_reads(history, words),
        _ => run_silent(history, command, words),
    }
}

/// Runs the commands that print nothing if they succeed.
fn run_silent(history: &History, command: &str, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, _) = history.snapshot();
    let snapshot = &*snapshot;
    let (txn, keys) = (transaction(words), &words.bare[2..]);
    let mutations = match command {
        "commit" => {
            let (at, unresolved) = (commit_ts(words), words.has("unresolved"));
            let each = keys.iter().map(|key| {
                commit(snapshot, txn.id, key.as_bytes(), at, unresolved.then_some(&[][..]))
            });
            each.collect::<Result<Vec<_>, _>>()?.concat()
        }
        "abort" => {
            let each = keys.iter().map(|key| roll_back(snapshot, txn.id, key.as_bytes()));
            each.collect::<Result<Vec<_>, _>>()?.concat()
        }
        "mark_resolved" => mark_resolved(snapshot, txn.id, words.key(2), commit_ts(words))?,
        "resolve_keys" => resolve_keys(snapshot, &final_outcome(words), keys)?,
        "unlock_placed" => unlock(snapshot, txn.id, words.key(2), commit_ts(words))?,
        "renew" => {
            let advance = words.number("before").map(|before| [before, txn.acquired_digest]);
            renew(snapshot, txn.id, &txn.primary, txn.lifetime_ms, advance)?
        }
        other => panic!("no such command: {other}"),
    };
    Ok(history.write(&mutations))
}

fn run_resolve(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, tombstones) = history.snapshot();
    let page = resolve(&*snapshot, &tombstones, &final_outcome(words), &span(words), limit(words))?;
    history.write(&page.mutations);
    Ok(show_intents(&page))
}

fn run_check_secondaries(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, _) = history.snapshot();
    let id = transaction(words).id;
    let keys = &words.bare[2..];
    let (statuses, mutations) =
        check_secondaries(&*snapshot, id, keys, words.has("rollback_if_absent"))?;
    history.write(&mutations);
    let lines =
        keys.iter().zip(statuses).map(|(key, status)| format!("{key}: {}", show_status(status)));
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

fn run_check_reads(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, tombstones) = history.snapshot();
    let txn = transaction(words);
    let bound =
        |name| words.named.get(name).map_or(Vec::new(), |key: &&str| key.as_bytes().to_vec());
    let spans: Vec<_> = words
        .has("from")
        .then(|| Span { start: bound("from"), end: bound("to") })
        .into_iter()
        .collect();
    let keys: Vec<_> = words.bare[2..].iter().filter(|key| **key != "-").collect();
    let timestamps = (txn.snapshot_ts, commit_ts(words));
    let checked =
        check_reads(&*snapshot, &tombstones, txn.id, timestamps, &keys, &spans, limit(words))?;
    checked.check_expiry(commit_ts(words))?;
    let resume = checked.resume.map(|key| format!(", resume {}", text(&key)));
    Ok(format!("unchanged{}", resume.unwrap_or_default()))
}

fn prepare_writes(
    history: &History,
    words: &Words<'_>,
    txn: &Transaction,
) -> Result<Vec<PreparedWrite>, ActionError> {
    let (snapshot, tombstones) = history.snapshot();
    words.bare[2..]
        .iter()
        .map(|word| {
            let (key, write_op) = write_op(words, word);
            prepare_write(&*snapshot, &tombstones, txn, key, write_op)
        })
        .collect()
}

fn run_prewrite(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let txn = transaction(words);
    let writes = prepare_writes(history, words, &txn)?;
    let min_commit_ts = min_commit_ts(words, &txn);
    writes.iter().try_for_each(|write| write.check_increment(min_commit_ts))?;
    let others = |own: &[u8]| {
        let keys = words.bare[2..].iter().map(|word| write_op(words, word).0.to_vec());
        keys.filter(|key| key != own).collect::<Vec<_>>()
    };
    let mut mutations = Vec::new();
    for (word, write) in words.bare[2..].iter().zip(writes) {
        let key = write_op(words, word).0;
        let is_primary = words.has("async") && key == txn.primary;
        let secondaries = is_primary.then(|| others(&key));
        mutations.extend(write.into_intent(&txn, min_commit_ts, secondaries));
    }
    Ok(history.write(&mutations))
}

fn run_prewrite_deletion(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, tombstones) = history.snapshot();
    let (txn, request) = (transaction(words), (words.id(), words.above()));
    let deletion = prepare_deletion(&*snapshot, &tombstones, &txn, span(words), request)?;
    let (mutations, _) = deletion.into_intent(&txn, min_commit_ts(words, &txn));
    Ok(history.write(&mutations))
}

fn run_one_phase_commit(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let txn = transaction(words);
    let at = commit_ts(words);
    let writes = prepare_writes(history, words, &txn)?;
    writes.iter().try_for_each(|write| write.check_expiry(at))?;
    writes.iter().try_for_each(|write| write.check_increment(at))?;
    let mutations: Vec<_> =
        writes.into_iter().flat_map(|write| write.into_version(&txn, at)).collect();
    Ok(history.write(&mutations))
}

fn run_acquire(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let txn = transaction(words);
    let min_commit_ts = min_commit_ts(words, &txn);
    let mut lines = Vec::new();
    for word in &words.bare[2..] {
        let (snapshot, tombstones) = history.snapshot();
        let (key, write_op) = write_op(words, word);
        let lock = acquire(&*snapshot, &tombstones, &txn, key.clone(), write_op, usize::MAX)?;
        let value = show(lock.value.as_ref());
        let mutations = lock.into_intent(&txn, min_commit_ts);
        history.write(&mutations);
        let unchanged = if mutations.is_empty() { ", no change" } else { "" };
        lines.push(format!("{}: {value}{unchanged}", text(&key)));
    }
    Ok(lines.join("\n"))
}

fn run_prewrite_locks(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, _) = history.snapshot();
    let txn = transaction(words);
    let min_commit_ts = min_commit_ts(words, &txn);
    let writes: Vec<_> = words.bare[4..].iter().map(|word| write_op(words, word)).collect();
    let page = prepare_locks(&*snapshot, &txn, &span(words), &writes, limit(words))?;
    let writes = page.writes.into_iter();
    let mutations: Vec<_> =
        writes.flat_map(|write| write.into_intent(&txn, min_commit_ts, None)).collect();
    Ok(history.write(&mutations))
}

fn run_check_primary(history: &History, words: &Words<'_>) -> Result<String, ActionError> {
    let (snapshot, _) = history.snapshot();
    let txn = transaction(words);
    let query = PrimaryStatusQuery {
        id: txn.id,
        primary: words.key(2).to_vec(),
        now: timestamp(words, "now").unwrap_or_default(),
        push_above: timestamp(words, "push"),
        rollback_if_absent: words.has("rollback_if_absent"),
    };
    let (status, mutations) = check_primary(&*snapshot, &query)?;
    history.write(&mutations);
    Ok(match status {
        PrimaryStatus::Committed(version) => format!("committed @{version}"),
        PrimaryStatus::RolledBack => "rolled back".to_owned(),
        PrimaryStatus::Pending(lock) => format!("pending, {}", show_lock(&lock)),
        PrimaryStatus::Absent => "absent".to_owned(),
    })
}

fn show_status(status: SecondaryStatus) -> String {
    match status {
        SecondaryStatus::Prewritten { min_commit_ts } => {
            format!("prewritten, min_commit_ts {min_commit_ts}")
        }
        SecondaryStatus::Pessimistic => "pessimistic".to_owned(),
        SecondaryStatus::Committed(version) => format!("committed @{version}"),
        SecondaryStatus::RolledBack => "rolled back".to_owned(),
        SecondaryStatus::Absent => "absent".to_owned(),
    }
}

fn show_lock(lock: &LockRecord) -> String {
    let pessimistic = if lock.pessimistic { "pessimistic " } else { "" };
    let secondaries = lock.secondaries.as_ref().map_or(String::new(), |keys| {
        format!(", with {}", keys.iter().map(|key| text(key)).collect::<Vec<_>>().join(" "))
    });
    format!("{pessimistic}{:?}, min_commit_ts {}{secondaries}", lock.kind, lock.min_commit_ts)
}

fn show_intents(page: &IntentPage) -> String {
    let mut lines: Vec<_> = page
        .intents
        .iter()
        .map(|(key, lock)| format!("{} of {}", text(key), lock.start_ts))
        .collect();
    lines
        .push(page.resume.as_ref().map_or("end".to_owned(), |key| format!("resume {}", text(key))));
    lines.join("\n")
}
