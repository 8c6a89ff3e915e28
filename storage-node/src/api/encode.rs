//! Encodes the answers to requests.

use crate::execution::read::{KEY_INDEX, QueryPage};
use crate::execution::write::Incremented;
use crate::execution::{IncrementRefusal, RequestError};
use bytes::Bytes;
use rangedb_index::Plan;
use rangedb_mvcc::history::{Change, ChangeKind, HistoryPage, Position};
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::{Page, Value};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_change::Kind as ChangeKindWire;
use rangedb_proto::internal::v1::node_error::increment_refused::Reason;
use rangedb_proto::internal::v1::node_error::{self, Kind};
use rangedb_types::Timestamp;

pub(super) fn error(error: RequestError) -> Answer {
    Answer::Error(node_error(error))
}

pub(super) fn values(values: Vec<Option<Value>>) -> Answer {
    Answer::Get(wire::NodeGetResult { values: values.into_iter().map(value).collect() })
}

pub(super) fn value(value: Option<Value>) -> wire::NodeValue {
    value.map_or_else(wire::NodeValue::default, |value| wire::NodeValue {
        found: true,
        value: value.bytes,
        version: value.version.0,
        expiry_version: value.expiry.unwrap_or_default().0,
    })
}

/// Only a page of one version and key can exceed `bytes_max`. The gateway then learns its position and its size.
pub(super) fn history((mut page, log_index): (HistoryPage, u64), bytes_max: usize) -> Answer {
    let mut next_bytes = 0;
    let bytes: usize = page.changes.iter().map(Change::size_bytes).sum();
    if let Some(first) = page.changes.first().filter(|_| bytes > bytes_max) {
        next_bytes = bytes as u64;
        page.resume = Some(Position { after: first.version, from_key: Some(first.key.to_vec()) });
        page.changes.clear();
    }
    let resume = page.resume.map(|position| wire::HistoryPosition {
        after_version: position.after.0,
        from_key: position.from_key.map(Into::into),
    });
    let changes = page.changes.into_iter().map(change).collect();
    let searched_end = page.searched_end.map(Into::into);
    Answer::History(wire::NodeHistoryResult {
        changes,
        resume,
        log_index,
        searched_end,
        next_bytes,
    })
}

fn change(change: Change) -> wire::NodeChange {
    let Change { key, version, kind, previous, origin } = change;
    let previous = previous.map(|previous| value(Some(previous)));
    let encoded = wire::NodeChange {
        key,
        version: version.0,
        previous,
        origin_version: origin.0,
        ..wire::NodeChange::default()
    };
    match kind {
        ChangeKind::Put { value, expiry } => wire::NodeChange {
            value,
            expiry_version: expiry.unwrap_or_default().0,
            kind: ChangeKindWire::Put.into(),
            ..encoded
        },
        ChangeKind::Delete => wire::NodeChange { kind: ChangeKindWire::Delete.into(), ..encoded },
        ChangeKind::Expire => wire::NodeChange { kind: ChangeKindWire::Expire.into(), ..encoded },
        ChangeKind::DeleteRange { end } => {
            wire::NodeChange { end, kind: ChangeKindWire::DeleteRange.into(), ..encoded }
        }
    }
}

/// Fails with `AnswerTooLarge` for a page of one entry that does not fit.
pub(super) fn page(
    page: Page,
    read_version: Timestamp,
    bytes_max: usize,
) -> Result<Answer, RequestError> {
    let bytes: usize = page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
    if bytes > bytes_max {
        return Err(RequestError::AnswerTooLarge(bytes as u64));
    }
    let entries = page.entries.into_iter().map(|entry| wire::NodeEntry {
        key: entry.key,
        value: entry.value,
        version: entry.version.0,
        expiry_version: entry.expiry.unwrap_or_default().0,
    });
    Ok(Answer::Scan(wire::NodeScanResult {
        entries: entries.collect(),
        resume: page.resume,
        read_version: read_version.0,
        count: page.count as u64,
        checksum: None,
        slice_bounds: Vec::new(),
    }))
}

pub(super) fn page_checksum(page: Page, read_version: Timestamp) -> Answer {
    let entries = page.entries.iter().map(|entry| (&entry.key, &entry.value));
    Answer::Scan(wire::NodeScanResult {
        entries: Vec::new(),
        resume: page.resume,
        read_version: read_version.0,
        count: page.count as u64,
        checksum: Some(rangedb_proto::checksum::of_entries(entries)),
        slice_bounds: Vec::new(),
    })
}

pub(super) fn query_page(page: QueryPage) -> Answer {
    let (index, candidates, reason) = match page.plan {
        Plan::Scan { reason } => (String::new(), 0, reason),
        Plan::Index { name, keys, .. } => (name, keys.len() as u64, ""),
        Plan::Walk(walk) => (walk.index.map_or_else(|| KEY_INDEX.to_owned(), |it| it.name), 0, ""),
    };
    Answer::Query(Box::new(wire::NodeQueryResult {
        partial: page.partial.into(),
        field_types: page.field_types.into(),
        ordered_types: page.ordered_types.into(),
        row_error: page.row_error.unwrap_or_default(),
        resume: page.resume.map(Into::into),
        rows_examined: page.examined,
        index,
        candidates,
        scan_reason: reason.to_owned(),
        bytes_wanted: page.bytes_wanted as u64,
        slice_bounds: Vec::new(),
        walk: page.walk.map(|walk| wire::QueryWalk {
            plan: walk.plan.into(),
            order: walk.order,
            interval: walk.interval,
            position: walk.position.into(),
            matched: walk.matched,
            examined: walk.examined,
            tie: walk.tie.into(),
        }),
    }))
}

pub(super) fn written(version: Option<Timestamp>) -> Answer {
    let version = version.expect("a committed write has a version");
    Answer::Write(wire::NodeWriteResult { version: version.0 })
}

pub(super) fn incremented(Incremented { value, version }: Incremented) -> Answer {
    Answer::Increment(wire::NodeIncrementResult { value, version: version.0 })
}

fn increment_refused(refusal: IncrementRefusal) -> Kind {
    let reason = match refusal {
        IncrementRefusal::NotANumber => Reason::NotANumber,
        IncrementRefusal::Overflow { .. } => Reason::Overflow,
    };
    Kind::IncrementRefused(node_error::IncrementRefused { reason: reason.into() })
}

pub(super) fn status(version: Option<Timestamp>) -> Answer {
    Answer::CommitStatus(wire::NodeCommitStatusResult {
        committed: version.is_some(),
        version: version.unwrap_or_default().0,
    })
}

pub(super) fn closed_ranges(log_indexes: Vec<u64>) -> Answer {
    Answer::CloseRanges(wire::NodeCloseRangesResult { log_indexes })
}

pub(super) fn closed_timestamp(index: u64) -> Answer {
    Answer::CloseTimestamp(wire::NodeCloseTimestampResult { index })
}

pub(super) fn intent(key: Bytes, lock: &LockRecord) -> wire::Intent {
    let secondaries = lock.secondaries.as_ref().map(|keys| wire::transaction_step::Keys {
        keys: keys.iter().map(|key| Bytes::copy_from_slice(key)).collect(),
    });
    // The intent of a deletion is found by its span, whatever key it has blocked.
    let (key, span_end) = match &lock.span {
        Some(span) => {
            (Bytes::copy_from_slice(&span.start), Some(Bytes::copy_from_slice(&span.end)))
        }
        None => (key, None),
    };
    wire::Intent {
        key,
        span_end,
        id: Some(lock.id().into()),
        primary: Bytes::copy_from_slice(&lock.primary),
        min_commit_version: lock.min_commit_ts.0,
        expires_at: lock.expires_at().0,
        pessimistic: lock.pessimistic,
        secondaries,
        has_earlier_waiters: false,
    }
}

/// Encodes an error with the details that the gateway needs to continue.
// tidy: long because it is one table: the wire form of each error.
pub(super) fn node_error(error: RequestError) -> wire::NodeError {
    let (message, cause) = (error.to_string(), cause(&error).into());
    let kind = match error {
        RequestError::RangeNotFound(range_id) => {
            Kind::RangeNotFound(wire::RangeNotFound { range_id: range_id.get() })
        }
        RequestError::EpochMismatch { ranges } => Kind::EpochMismatch(wire::EpochMismatch {
            ranges: ranges.iter().map(Into::into).collect(),
        }),
        RequestError::NotLeader { leader, range } => Kind::NotLeader(wire::NotLeader {
            range_id: range.range_id.get(),
            leader: leader.as_ref().map(Into::into),
            range: Some((&*range).into()),
        }),
        RequestError::NotReady(_) | RequestError::Reserved => {
            Kind::NotReady(node_error::NotReady {})
        }
        RequestError::Overloaded(_) => {
            Kind::Overloaded(node_error::Overloaded { whole_node: false })
        }
        RequestError::NodeOverloaded(_) => {
            Kind::Overloaded(node_error::Overloaded { whole_node: true })
        }
        RequestError::StorageFull => Kind::StorageFull(node_error::StorageFull {}),
        RequestError::NoTimestamp(_) => Kind::NoTimestamp(node_error::NoTimestamp {}),
        RequestError::Invalid(_)
        | RequestError::FutureVersion
        | RequestError::RowTooLarge
        | RequestError::UnknownSql(_) => Kind::Invalid(node_error::Invalid::default()),
        RequestError::RequestIdReused => {
            Kind::Invalid(node_error::Invalid { request_id_reused: true, ..Default::default() })
        }
        RequestError::TooOld { oldest } => Kind::Invalid(node_error::Invalid {
            too_old: true,
            oldest_version: oldest.0,
            request_id_reused: false,
        }),
        RequestError::KeyspaceFull { quota } => {
            Kind::KeyspaceFull(node_error::KeyspaceFull { quota })
        }
        RequestError::ReadOnly(_) => Kind::ReadOnly(node_error::ReadOnly { temporary: false }),
        RequestError::Closed { .. } => Kind::ReadOnly(node_error::ReadOnly { temporary: true }),
        RequestError::Fenced => Kind::Fenced(node_error::Fenced {}),
        RequestError::ConditionFailed { current } => {
            let current = current.map(|(bytes, version)| Value { bytes, version, expiry: None });
            Kind::ConditionFailed(wire::NodeConditionFailed { current: Some(value(current)) })
        }
        RequestError::IncrementRefused(refusal)
        | RequestError::KeyNotIncremented { refusal, .. } => increment_refused(refusal),
        RequestError::OutcomeUnknown(_) | RequestError::RecordsCollected => {
            Kind::OutcomeUnknown(node_error::OutcomeUnknown {})
        }
        RequestError::Corrupt(_) => Kind::Corrupt(node_error::Corrupt { is_local: false }),
        RequestError::DamagedFile(_) => Kind::Corrupt(node_error::Corrupt { is_local: true }),
        RequestError::KeyLocked { key, lock } => Kind::KeyLocked(intent(key, &lock)),
        RequestError::Queued { key, lock } => {
            Kind::KeyLocked(wire::Intent { has_earlier_waiters: true, ..intent(key, &lock) })
        }
        RequestError::WriteConflict { key, version } => {
            Kind::WriteConflict(node_error::WriteConflict { key, version: version.0 })
        }
        RequestError::Deadlock { cycle } => {
            Kind::Deadlock(node_error::Deadlock { cycle: cycle.iter().map(|id| id.0).collect() })
        }
        RequestError::Aborted => Kind::Aborted(node_error::Aborted {}),
        RequestError::TransactionTooOld => {
            Kind::TransactionTooOld(node_error::TransactionTooOld {})
        }
        RequestError::TooManyKeys => Kind::TooManyKeys(node_error::TooManyKeys {}),
        RequestError::WritesMismatch => Kind::WritesMismatch(node_error::WritesMismatch {}),
        RequestError::AnswerTooLarge(bytes) => {
            Kind::AnswerTooLarge(node_error::AnswerTooLarge { bytes })
        }
        RequestError::Committed { version } => {
            Kind::Committed(node_error::Committed { version: version.0 })
        }
        RequestError::CommitTooEarly { min_commit_ts } => {
            Kind::CommitTooEarly(node_error::CommitTooEarly { min_commit_version: min_commit_ts.0 })
        }
    };
    wire::NodeError { message, cause, kind: Some(kind) }
}

const fn cause(error: &RequestError) -> node_error::Cause {
    match error {
        RequestError::FutureVersion => node_error::Cause::FutureVersion,
        RequestError::RowTooLarge => node_error::Cause::RowTooLarge,
        RequestError::UnknownSql(_) => node_error::Cause::UnknownSql,
        RequestError::RecordsCollected => node_error::Cause::RecordsCollected,
        RequestError::Reserved => node_error::Cause::Reserved,
        _ => node_error::Cause::Other,
    }
}
