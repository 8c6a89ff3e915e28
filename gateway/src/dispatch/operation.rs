//! Operations on one range.
//!
//! Owns: their form, and the translation into requests to storage nodes. Must not know: routes, links, gRPC.
//! Invariant: cloning an operation copies no key or value, because they are reference-counted slices.

use crate::admission::Priority;
use crate::routing::KeyPosition;
use bytes::Bytes;
use rangedb_proto::internal::v1 as wire;
use rangedb_service::calls::SMALL_BYTES_MAX;
use rangedb_types::{RangeDescriptor, RangeId, Timestamp, TransactionId};
use wire::data_request::Operation as WireOperation;
use wire::transaction_step::Kind;
use wire::write_condition::Predicate;

/// Size of a request without its keys and values.
const ENVELOPE_BYTES: usize = 96;

/// Identifies a write over all its attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteIdentity {
    /// Sixteen bytes.
    pub request_id: Bytes,
    /// A timestamp from before the first attempt.
    pub seen: Timestamp,
    /// True if an earlier attempt by the caller may have been applied.
    pub retry: bool,
    /// True if the write is applied although an earlier attempt may have been collected.
    pub search_kept_only: bool,
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    VersionIs(Timestamp),
    Absent,
}

/// An operation whose keys lie in one range.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    Get {
        keys: Vec<Bytes>,
        at: ReadOptions,
    },
    Put {
        key: Bytes,
        content: PutContent,
        condition: Option<Condition>,
        identity: WriteIdentity,
    },
    Delete {
        key: Bytes,
        condition: Option<Condition>,
        identity: WriteIdentity,
    },
    Increment {
        key: Bytes,
        delta: i64,
        /// The time to live of the key if the increment creates it. Zero: none.
        ttl_ms: u64,
        identity: WriteIdentity,
    },
    DeleteRange {
        start: Bytes,
        end: Bytes,
        identity: WriteIdentity,
    },
    Scan(Scan),
    CommitStatus {
        key: Bytes,
        request_id: Bytes,
        seen: Timestamp,
    },
    TransactionStep(TransactionStep),
    History(History),
    Query(Box<QueryPage>),
    /// Closes a timestamp in the range at this position, for reads from followers.
    CloseTimestamp {
        position: KeyPosition,
        version: Timestamp,
    },
}

/// What a put writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutContent {
    /// `None`: the present value stays.
    pub value: Option<Bytes>,
    /// How long after the write the value expires. Zero: it does not.
    pub ttl_ms: u64,
}

impl PutContent {
    fn byte_size(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// What a read returns, and which replicas may answer it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The version to read; zero: the latest.
    pub version: Timestamp,
    /// Pending transactions whose intents are ignored, because they commit above the version.
    pub bypass: Vec<TransactionId>,
    /// Start timestamp of the pessimistic transaction that reads, which sees its own writes. Zero: none.
    pub reader: Timestamp,
    /// Which replicas may answer.
    pub policy: ReadPolicy,
    /// The caller has named no version: if this one is no longer kept, the read can be repeated at a newer one.
    pub accepts_newer: bool,
    /// Each key of a get is a read of its own, so the values need not show one version.
    pub independent: bool,
    /// A scan of a backup job, which does not count as use of the range.
    pub background: bool,
}

/// Which replicas may answer a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadPolicy {
    #[default]
    Leader,
    /// The leader, for a transaction that reads at its snapshot.
    LeaderAtSnapshot,
    /// Any replica that has closed the version.
    StaleRead,
    /// Any replica that has applied the log up to the index that the leader returns for the version.
    FollowerRead,
}

impl ReadPolicy {
    #[must_use]
    pub const fn needs_leader(self) -> bool {
        matches!(self, Self::Leader | Self::LeaderAtSnapshot)
    }
}

/// A step of a transaction, on keys of one range. It is idempotent.
#[derive(Clone, Debug, PartialEq)]
pub struct TransactionStep {
    /// The smallest key of the step.
    pub first: Bytes,
    pub upper: KeyBound,
    pub kind: wire::transaction_step::Kind,
}

/// The upper bound of a step's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyBound {
    /// Up to and including this key.
    Included(Bytes),
    /// Up to but excluding this key; empty: unbounded.
    Excluded(Bytes),
}

/// One page of a range read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    pub start: Bytes,
    pub end: Bytes,
    /// 0: unlimited.
    pub limit: u64,
    pub bytes_max: u64,
    pub reverse: bool,
    pub keys_only: bool,
    pub count_only: bool,
    pub at: ReadOptions,
}

/// One page of a query.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryPage {
    /// Without the fields that come from `at`.
    pub wire: wire::NodeQuery,
    pub at: ReadOptions,
}

/// One page of the changes between two versions, in one range. The read version is the last one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Start and exclusive end; an empty end is unbounded. Disjoint, in key order, and not empty.
    pub spans: Vec<(Bytes, Bytes)>,
    pub position: HistoryPosition,
    pub previous_values: bool,
    /// Where the search in the log can begin.
    pub log: Option<LogCursor>,
    pub bytes_max: u64,
    pub at: ReadOptions,
}

/// An index of a range's log. All changes above a position were written after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCursor {
    pub range_id: RangeId,
    /// The version of the bounds. A split or merge brings changes that the log does not tell.
    pub bounds_version: u64,
    pub index: u64,
}

impl LogCursor {
    #[must_use]
    pub fn new(range: &RangeDescriptor, index: u64) -> Self {
        Self { range_id: range.range_id, bounds_version: range.epoch.version, index }
    }

    /// True if both belong to the same log and the same bounds.
    #[must_use]
    pub fn continues(&self, other: &Self) -> bool {
        (self.range_id, self.bounds_version) == (other.range_id, other.bounds_version)
    }
}

/// Where a history begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPosition {
    /// Changes above this version follow.
    pub after: Timestamp,
    /// Changes at this version from this key on follow, too.
    pub from_key: Option<Bytes>,
}

impl Operation {
    /// The position that determines the range.
    #[must_use]
    pub fn position(&self) -> KeyPosition {
        match self {
            Self::Get { keys, .. } => KeyPosition::At(keys.first().cloned().unwrap_or_default()),
            Self::TransactionStep(step) => KeyPosition::At(step.first.clone()),
            Self::CloseTimestamp { position, .. } => position.clone(),
            Self::Put { key, .. }
            | Self::Delete { key, .. }
            | Self::Increment { key, .. }
            | Self::CommitStatus { key, .. } => KeyPosition::At(key.clone()),
            Self::DeleteRange { start, .. } => KeyPosition::At(start.clone()),
            Self::Scan(scan) if scan.reverse => KeyPosition::Below(scan.end.clone()),
            Self::Scan(scan) => KeyPosition::At(scan.start.clone()),
            Self::Query(page) => KeyPosition::At(page.wire.start.clone()),
            Self::History(history) => {
                let first = history.spans.first();
                KeyPosition::At(first.map(|(start, _)| start.clone()).unwrap_or_default())
            }
        }
    }

    /// The key of an operation on a single key, which finds its route without a copy.
    #[must_use]
    pub fn single_key(&self) -> Option<&[u8]> {
        match self {
            Self::Get { keys, .. } if keys.len() == 1 => Some(&keys[0][..]),
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Increment { key, .. } => {
                Some(&key[..])
            }
            _ => None,
        }
    }

    /// The write's identity; `None` for reads.
    #[must_use]
    pub const fn identity(&self) -> Option<&WriteIdentity> {
        match self {
            Self::Put { identity, .. }
            | Self::Delete { identity, .. }
            | Self::Increment { identity, .. }
            | Self::DeleteRange { identity, .. } => Some(identity),
            Self::Get { .. }
            | Self::Scan(_)
            | Self::CommitStatus { .. }
            | Self::TransactionStep(_)
            | Self::History(_)
            | Self::Query(_)
            | Self::CloseTimestamp { .. } => None,
        }
    }

    /// The priority of the requests, in an execution with this priority. Others wait for the locks of a transaction.
    /// Therefore steps that take locks are no batch requests, and those that release them do not wait at all.
    #[must_use]
    pub const fn priority(&self, of_execution: Priority) -> Priority {
        match self {
            Self::TransactionStep(TransactionStep { kind, .. }) => match (kind, of_execution) {
                (Kind::Prewrite(_) | Kind::Acquire(_), Priority::Batch) => Priority::Normal,
                (Kind::Prewrite(_) | Kind::Acquire(_) | Kind::OnePhaseCommit(_), _) => of_execution,
                _ => Priority::System,
            },
            _ => of_execution,
        }
    }

    /// Size of the request while it waits in a queue.
    #[must_use]
    pub fn cost_bytes(&self) -> usize {
        ENVELOPE_BYTES
            + match self {
                Self::Get { keys, .. } => keys.iter().map(Bytes::len).sum(),
                Self::TransactionStep(step) => step.kind.encoded_len(),
                Self::Put { key, content, .. } => key.len() + content.byte_size(),
                Self::Delete { key, .. }
                | Self::Increment { key, .. }
                | Self::CommitStatus { key, .. } => key.len(),
                Self::DeleteRange { start, end, .. } => start.len() + end.len(),
                Self::Scan(scan) => scan.start.len() + scan.end.len(),
                Self::History(history) => {
                    history.spans.iter().map(|(start, end)| start.len() + end.len()).sum()
                }
                Self::Query(page) => prost::Message::encoded_len(&page.wire),
                Self::CloseTimestamp { .. } => 0,
            }
    }

    /// Size of the answer for which memory is reserved before the first attempt. A larger value is read again after
    /// more memory was reserved. 0: the answer is always small.
    #[must_use]
    pub const fn answer_bytes(&self) -> u64 {
        match self {
            Self::Get { .. } => SMALL_BYTES_MAX,
            Self::Scan(scan) => scan.bytes_max,
            Self::Query(page) => page.wire.bytes_max,
            // The caller has its own limit for the changes that it holds.
            _ => 0,
        }
    }

    /// The request for storage nodes. `repeated`: an earlier attempt by this gateway may have been applied.
    #[must_use]
    pub fn to_wire(&self, repeated: bool) -> WireOperation {
        match self.clone() {
            Self::Get { keys, at } => WireOperation::Get(wire::NodeGet {
                keys,
                read_version: at.version.0,
                bypass: at.bypass.into_iter().map(Into::into).collect(),
                reader: at.reader.0,
                independent: at.independent,
            }),
            Self::TransactionStep(step) => {
                WireOperation::TransactionStep(wire::TransactionStep { kind: Some(step.kind) })
            }
            Self::Put { key, content, condition, identity } => WireOperation::Put(wire::NodePut {
                key,
                keep_value: content.value.is_none(),
                value: content.value.unwrap_or_default(),
                ttl_ms: content.ttl_ms,
                condition: condition.map(Into::into),
                identity: Some(identity.into_wire(repeated)),
            }),
            Self::History(history) => WireOperation::History(history.into_wire()),
            Self::Query(page) => WireOperation::Query(page.into_wire()),
            Self::Delete { key, condition, identity } => WireOperation::Delete(wire::NodeDelete {
                key,
                condition: condition.map(Into::into),
                identity: Some(identity.into_wire(repeated)),
            }),
            Self::Increment { key, delta, ttl_ms, identity } => {
                let identity = Some(identity.into_wire(repeated));
                WireOperation::Increment(wire::NodeIncrement { key, delta, identity, ttl_ms })
            }
            Self::DeleteRange { start, end, identity } => {
                WireOperation::DeleteRange(wire::NodeDeleteRange {
                    start,
                    end,
                    identity: Some(identity.into_wire(repeated)),
                })
            }
            Self::Scan(scan) => WireOperation::Scan(wire::NodeScan {
                start: scan.start,
                end: scan.end,
                limit: scan.limit,
                bytes_max: scan.bytes_max,
                reverse: scan.reverse,
                keys_only: scan.keys_only,
                count_only: scan.count_only,
                read_version: scan.at.version.0,
                bypass: scan.at.bypass.into_iter().map(Into::into).collect(),
                reader: scan.at.reader.0,
                background: scan.at.background,
            }),
            Self::CloseTimestamp { version, .. } => {
                WireOperation::CloseTimestamp(wire::NodeCloseTimestamp { version: version.0 })
            }
            Self::CommitStatus { key, request_id, seen } => {
                WireOperation::CommitStatus(wire::NodeCommitStatus {
                    key,
                    request_id,
                    seen_version: seen.0,
                })
            }
        }
    }
}

impl QueryPage {
    fn into_wire(self) -> wire::NodeQuery {
        let bypass = self.at.bypass.into_iter().map(Into::into).collect();
        wire::NodeQuery { read_version: self.at.version.0, bypass, ..self.wire }
    }
}

impl History {
    fn into_wire(self) -> wire::NodeHistory {
        let spans = self.spans.into_iter();
        wire::NodeHistory {
            spans: spans.map(|(start, end)| wire::transaction_step::Span { start, end }).collect(),
            after_version: self.position.after.0,
            from_key: self.position.from_key,
            read_version: self.at.version.0,
            bypass: self.at.bypass.into_iter().map(Into::into).collect(),
            previous_values: self.previous_values,
            log_index: self.log.map_or(0, |log| log.index),
            log_range_id: self.log.map_or(0, |log| log.range_id.get()),
            log_epoch_version: self.log.map_or(0, |log| log.bounds_version),
            bytes_max: self.bytes_max,
        }
    }
}

/// Larger slices are not copied.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// Copies small slices, so that they do not keep the whole received message in memory.
#[must_use]
pub fn detached(bytes: &Bytes) -> Bytes {
    if bytes.len() > COPIED_BYTES_MAX { bytes.clone() } else { Bytes::copy_from_slice(bytes) }
}

impl Operation {
    /// Detaches the operation from the message in which it was received.
    #[must_use]
    pub fn detached(self) -> Self {
        match self {
            Self::Get { keys, at } => Self::Get { keys: keys.iter().map(detached).collect(), at },
            Self::Put { key, content, condition, identity } => {
                let value = content.value.as_ref().map(detached);
                let (key, content) = (detached(&key), PutContent { value, ..content });
                Self::Put { key, content, condition, identity: identity.detached() }
            }
            Self::Delete { key, condition, identity } => {
                Self::Delete { key: detached(&key), condition, identity: identity.detached() }
            }
            Self::Increment { key, delta, ttl_ms, identity } => {
                let (key, identity) = (detached(&key), identity.detached());
                Self::Increment { key, delta, ttl_ms, identity }
            }
            other => other,
        }
    }

    /// A read of the latest versions of some keys.
    #[must_use]
    pub fn get(keys: Vec<Bytes>) -> Self {
        Self::Get { keys, at: ReadOptions::default() }
    }

    /// The version of a read, and which replicas may answer it.
    #[must_use]
    pub const fn read_policy(&self) -> Option<(Timestamp, ReadPolicy)> {
        match self {
            Self::Get { at, .. } => Some((at.version, at.policy)),
            Self::Scan(scan) => Some((scan.at.version, scan.at.policy)),
            Self::History(history) => Some((history.at.version, history.at.policy)),
            Self::Query(page) => Some((page.at.version, page.at.policy)),
            _ => None,
        }
    }

    /// The options of a read; `None` for other operations.
    pub const fn read_options_mut(&mut self) -> Option<&mut ReadOptions> {
        match self {
            Self::Get { at, .. } => Some(at),
            Self::Scan(scan) => Some(&mut scan.at),
            Self::History(history) => Some(&mut history.at),
            Self::Query(page) => Some(&mut page.at),
            _ => None,
        }
    }
}

impl WriteIdentity {
    /// The identity of a first attempt.
    #[must_use]
    pub const fn first(request_id: Bytes, seen: Timestamp) -> Self {
        Self { request_id, seen, retry: false, search_kept_only: false }
    }

    fn detached(self) -> Self {
        Self { request_id: detached(&self.request_id), ..self }
    }

    /// `repeated`: this gateway has sent the write before.
    #[must_use]
    pub fn into_wire(self, repeated: bool) -> wire::WriteIdentity {
        wire::WriteIdentity {
            request_id: self.request_id,
            seen_version: self.seen.0,
            retry: self.retry || repeated,
            search_kept_only: self.search_kept_only,
        }
    }
}

impl From<Condition> for wire::WriteCondition {
    fn from(condition: Condition) -> Self {
        let predicate = match condition {
            Condition::VersionIs(version) => Predicate::VersionIs(version.0),
            Condition::Absent => Predicate::Absent(true),
        };
        Self { predicate: Some(predicate) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retried_write_keeps_its_id_and_is_marked() {
        let identity = WriteIdentity::first(Bytes::from_static(&[7; 16]), Timestamp(5));
        let put = Operation::Put {
            key: Bytes::from_static(b"k"),
            content: PutContent { value: Some(Bytes::from_static(b"v")), ttl_ms: 0 },
            condition: Some(Condition::Absent),
            identity,
        };
        let WireOperation::Put(first) = put.to_wire(false) else { panic!("a put") };
        let WireOperation::Put(second) = put.to_wire(true) else { panic!("a put") };
        let (first, second) = (first.identity.unwrap(), second.identity.unwrap());
        assert_eq!(first.request_id, second.request_id);
        assert_eq!((first.retry, second.retry), (false, true));
        assert_eq!(second.seen_version, 5);
    }

    #[test]
    fn steps_that_release_locks_have_priority() {
        let step = |kind| {
            let key = Bytes::from_static(b"k");
            let step = TransactionStep { first: key.clone(), upper: KeyBound::Included(key), kind };
            Operation::TransactionStep(step).priority(Priority::Batch)
        };
        assert_eq!(step(Kind::Rollback(Default::default())), Priority::System);
        assert_eq!(step(Kind::Prewrite(Default::default())), Priority::Normal);
        assert_eq!(step(Kind::OnePhaseCommit(Default::default())), Priority::Batch);
        assert_eq!(Operation::get(Vec::new()).priority(Priority::Normal), Priority::Normal);
    }

    #[test]
    fn reverse_scans_are_routed_by_their_end() {
        let scan = Scan {
            start: Bytes::from_static(b"a"),
            end: Bytes::from_static(b"m"),
            limit: 0,
            bytes_max: 1,
            reverse: true,
            keys_only: false,
            count_only: false,
            at: ReadOptions::default(),
        };
        assert_eq!(Operation::Scan(scan.clone()).position(), KeyPosition::Below(scan.end.clone()));
        let forward = Scan { reverse: false, ..scan };
        assert_eq!(Operation::Scan(forward).position(), KeyPosition::At(Bytes::from_static(b"a")));
    }
}
