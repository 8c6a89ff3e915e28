//! Operations on one range.
//!
//! Invariant: cloning an operation copies no key or value, because they are reference-counted slices.

use crate::admission::Priority;
use crate::routing::KeyPosition;
use bytes::Bytes;
use rangedb_proto::internal::v1 as wire;
use rangedb_service::calls::SMALL_BYTES_MAX;
use rangedb_types::{Timestamp, TransactionId};
use std::time::Duration;
use wire::data_request::Operation as WireOperation;
use wire::transaction_step::Kind;
use wire::{NodeDelete, NodeIncrement, WriteIdentity};

/// Size of a request without its keys and values.
const ENVELOPE_BYTES: usize = 96;
/// [`detached`] copies slices up to this size, and keeps sharing larger ones.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// An operation whose keys lie in one range. In a variant with a `WriteIdentity` or [`ReadOptions`], the matching
/// fields of the wire message stay unset until [`Self::to_wire`] fills them in.
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    Get {
        keys: Vec<Bytes>,
        at: ReadOptions,
    },
    Put(wire::NodePut, WriteIdentity),
    Delete(NodeDelete, WriteIdentity),
    Increment(NodeIncrement, WriteIdentity),
    DeleteRange(wire::NodeDeleteRange, WriteIdentity),
    Scan(wire::NodeScan, ReadOptions),
    CommitStatus(wire::NodeCommitStatus),
    TransactionStep(TransactionStep),
    /// One page of the changes between two versions. The read version is the upper bound.
    History(wire::NodeHistory, ReadOptions),
    Query(Box<QueryPage>),
    /// Closes a timestamp in the range at this position, for reads from followers.
    CloseTimestamp {
        position: KeyPosition,
        version: Timestamp,
    },
}

/// What a read returns, and which replicas may answer it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The version to read; zero: the latest.
    pub version: Timestamp,
    /// Transactions whose intents are ignored, because they commit above the version or never.
    pub bypass: Vec<TransactionId>,
    /// Committed transactions whose intents the read treats as versions. Each commit timestamp is at or below
    /// `version`.
    pub committed: Vec<(TransactionId, Timestamp)>,
    /// Start timestamp of the pessimistic transaction that reads, which sees its own writes. Zero: none.
    pub reader: Timestamp,
    /// Which replicas may answer.
    pub policy: ReadPolicy,
    /// The client did not ask for an exact version, so the read may be repeated at a newer one if `version` is no
    /// longer kept.
    pub accepts_newer: bool,
    /// The version follows from the gateway's estimate of the oracle's time, which the oracle may not have reached yet.
    pub is_estimated: bool,
    /// Each key of a get is a read of its own, so the values need not show one version.
    pub independent: bool,
    /// True for a read of a job or a link. It passes the guards of restores and rewinds, and storage nodes leave such scans
    /// out when they measure the load of a range.
    pub background: bool,
    /// An erased span refuses old versions like any reclaimed one, instead of appearing as deleted.
    pub refuses_erased: bool,
}

impl ReadOptions {
    /// True if erased keys may appear as deleted. A transaction needs its exact snapshot, and a read that can take a newer
    /// version gets an exact result there.
    pub(super) fn accepts_erased(&self) -> bool {
        !self.refuses_erased && !self.accepts_newer && self.policy != ReadPolicy::LeaderAtSnapshot
    }

    fn committed_to_wire(&self) -> Vec<wire::CommittedTransaction> {
        let to_wire = |&(id, version): &(TransactionId, Timestamp)| wire::CommittedTransaction {
            id: Some(id.into()),
            commit_version: version.0,
        };
        self.committed.iter().map(to_wire).collect()
    }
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

/// One page of a query.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryPage {
    /// The request for the node, without the fields that [`Operation::to_wire`] fills in from `at`.
    pub wire: wire::NodeQuery,
    pub at: ReadOptions,
}

impl Operation {
    /// A read of the latest versions of some keys.
    pub fn get(keys: Vec<Bytes>) -> Self {
        Self::Get { keys, at: ReadOptions::default() }
    }

    /// The key or bound by which the operation is routed to a range.
    pub fn position(&self) -> KeyPosition {
        let first = match self {
            Self::CloseTimestamp { position, .. } => return position.clone(),
            Self::Scan(scan, _) if scan.reverse => return KeyPosition::Below(scan.end.clone()),
            Self::Scan(scan, _) => Some(&scan.start),
            Self::Get { keys, .. } => keys.first(),
            Self::Put(..) | Self::Delete(..) | Self::Increment(..) => self.single_key(),
            Self::DeleteRange(delete, _) => Some(&delete.start),
            Self::CommitStatus(status) => Some(&status.key),
            Self::TransactionStep(step) => Some(&step.first),
            Self::History(history, _) => history.spans.first().map(|span| &span.start),
            Self::Query(page) => Some(&page.wire.start),
        };
        KeyPosition::At(first.cloned().unwrap_or_default())
    }

    /// The key of a single-key operation. Routing by it avoids the clone that [`Self::position`] makes.
    pub fn single_key(&self) -> Option<&Bytes> {
        match self {
            Self::Get { keys, .. } if keys.len() == 1 => keys.first(),
            Self::Put(put, _) => Some(&put.key),
            Self::Delete(delete, _) => Some(&delete.key),
            Self::Increment(increment, _) => Some(&increment.key),
            _ => None,
        }
    }

    /// The identity of a write outside of transactions.
    pub const fn identity(&self) -> Option<&WriteIdentity> {
        match self {
            Self::Put(_, identity)
            | Self::Delete(_, identity)
            | Self::Increment(_, identity)
            | Self::DeleteRange(_, identity) => Some(identity),
            _ => None,
        }
    }

    /// The options of a read; `None` for other operations.
    pub const fn read_options(&self) -> Option<&ReadOptions> {
        match self {
            Self::Get { at, .. } | Self::Scan(_, at) | Self::History(_, at) => Some(at),
            Self::Query(page) => Some(&page.at),
            _ => None,
        }
    }

    pub const fn read_options_mut(&mut self) -> Option<&mut ReadOptions> {
        match self {
            Self::Get { at, .. } | Self::Scan(_, at) | Self::History(_, at) => Some(at),
            Self::Query(page) => Some(&mut page.at),
            _ => None,
        }
    }

    /// The priority of the operation's requests, given the priority of its call.
    ///
    /// Other transactions wait while a transaction holds locks. So steps that take locks never have batch priority, and
    /// steps that release locks have system priority, which never waits.
    pub const fn priority(&self, of_execution: Priority) -> Priority {
        let Self::TransactionStep(step) = self else { return of_execution };
        let takes_locks =
            matches!(step.kind, Kind::Prewrite(_) | Kind::Acquire(_) | Kind::TryAcquire(_));
        match of_execution {
            Priority::Batch if takes_locks => Priority::Normal,
            _ if takes_locks || matches!(step.kind, Kind::OnePhaseCommit(_)) => of_execution,
            _ => Priority::System,
        }
    }

    /// How long the node may keep the request in a wait queue. An attempt gets this time in addition to its own.
    pub fn planned_wait(&self) -> Duration {
        let Self::TransactionStep(step) = self else { return Duration::ZERO };
        Duration::from_millis(match &step.kind {
            Kind::Queue(queue) => queue.wait_ms.into(),
            Kind::Turn(turn) => turn.length_ms.into(),
            _ => 0,
        })
    }

    /// Size of the request while it waits in a queue.
    pub fn cost_bytes(&self) -> usize {
        ENVELOPE_BYTES
            + match self {
                Self::Get { keys, .. } => keys.iter().map(Bytes::len).sum(),
                Self::TransactionStep(step) => step.kind.encoded_len(),
                Self::Put(put, _) => put.key.len() + put.value.len(),
                Self::Delete(delete, _) => delete.key.len(),
                Self::Increment(increment, _) => increment.key.len(),
                Self::CommitStatus(status) => status.key.len(),
                Self::DeleteRange(delete, _) => delete.start.len() + delete.end.len(),
                Self::Scan(scan, _) => scan.start.len() + scan.end.len(),
                Self::History(history, _) => prost::Message::encoded_len(history),
                Self::Query(page) => prost::Message::encoded_len(&page.wire),
                Self::CloseTimestamp { .. } => 0,
            }
    }

    /// Size of the answer for which memory is reserved before the first attempt. A larger value is read again after
    /// more memory was reserved. 0: the answer is always small.
    pub const fn answer_bytes(&self) -> u64 {
        match self {
            Self::Get { .. } => SMALL_BYTES_MAX,
            Self::Scan(scan, _) => scan.bytes_max,
            Self::Query(page) => page.wire.bytes_max,
            // The reader of a `History` reserves the memory of its pages itself.
            _ => 0,
        }
    }

    /// The request for storage nodes. `repeated`: an earlier attempt by this gateway may have been applied.
    pub fn to_wire(&self, repeated: bool) -> WireOperation {
        let sent = |of: WriteIdentity| Some(WriteIdentity { retry: of.retry || repeated, ..of });
        let at = self.read_options();
        let (read_version, reader) = at.map_or((0, 0), |at| (at.version.0, at.reader.0));
        let bypass = |at: ReadOptions| at.bypass.into_iter().map(Into::into).collect();
        let committed = at.map_or_else(Vec::new, ReadOptions::committed_to_wire);
        match self.clone() {
            Self::Get { keys, at } => {
                let (independent, bypass) = (at.independent, bypass(at));
                WireOperation::Get(wire::NodeGet {
                    keys,
                    read_version,
                    bypass,
                    committed,
                    reader,
                    independent,
                    ..wire::NodeGet::default()
                })
            }
            Self::Put(put, of) => WireOperation::Put(wire::NodePut { identity: sent(of), ..put }),
            Self::Delete(it, of) => WireOperation::Delete(NodeDelete { identity: sent(of), ..it }),
            Self::Increment(increment, of) => {
                WireOperation::Increment(NodeIncrement { identity: sent(of), ..increment })
            }
            Self::DeleteRange(delete, of) => {
                WireOperation::DeleteRange(wire::NodeDeleteRange { identity: sent(of), ..delete })
            }
            Self::Scan(scan, at) => {
                let (background, bypass) = (at.background, bypass(at));
                WireOperation::Scan(wire::NodeScan {
                    read_version,
                    bypass,
                    committed,
                    reader,
                    background,
                    ..scan
                })
            }
            Self::History(page, at) => WireOperation::History(wire::NodeHistory {
                read_version,
                bypass: bypass(at),
                ..page
            }),
            Self::Query(page) => {
                let bypass = bypass(page.at);
                let query = wire::NodeQuery { read_version, bypass, committed, ..page.wire };
                WireOperation::Query(Box::new(query))
            }
            Self::CommitStatus(status) => WireOperation::CommitStatus(status),
            Self::TransactionStep(step) => {
                WireOperation::TransactionStep(wire::TransactionStep { kind: Some(step.kind) })
            }
            Self::CloseTimestamp { version, .. } => {
                WireOperation::CloseTimestamp(wire::NodeCloseTimestamp { version: version.0 })
            }
        }
    }

    /// Copies small keys and values, so that a waiting operation does not keep the client's whole message in memory.
    pub fn detach(&mut self) {
        let parts = match self {
            Self::Get { keys, .. } => keys.iter_mut().collect(),
            Self::Put(put, of) => vec![&mut put.key, &mut put.value, &mut of.request_id],
            Self::Delete(delete, of) => vec![&mut delete.key, &mut of.request_id],
            Self::Increment(increment, of) => vec![&mut increment.key, &mut of.request_id],
            _ => Vec::new(),
        };
        parts.into_iter().for_each(|bytes| *bytes = detached(bytes));
    }
}

/// Copies small slices, so that they do not keep the whole received message in memory.
pub fn detached(bytes: &Bytes) -> Bytes {
    if bytes.len() > COPIED_BYTES_MAX { bytes.clone() } else { Bytes::copy_from_slice(bytes) }
}

/// The identity of the first attempt of a write. `seen` must be a timestamp from before that attempt.
pub const fn first_attempt(request_id: Bytes, seen: Timestamp) -> WriteIdentity {
    WriteIdentity { request_id, seen_version: seen.0, retry: false, search_kept_only: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retried_write_keeps_its_id_and_is_marked() {
        let identity = first_attempt(Bytes::from_static(&[7; 16]), Timestamp(5));
        let put = Operation::Put(wire::NodePut { key: "k".into(), ..Default::default() }, identity);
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
        let position = |reverse| {
            let (start, end) = ("a".into(), "m".into());
            let scan = wire::NodeScan { start, end, reverse, ..Default::default() };
            Operation::Scan(scan, ReadOptions::default()).position()
        };
        assert_eq!(position(true), KeyPosition::Below("m".into()));
        assert_eq!(position(false), KeyPosition::At("a".into()));
    }
}
