//! Splits a commit into messages of bounded size, and determines its timeout and its outcome.

use super::begin::transactions;
use crate::attempts::TimeShare;
use crate::client::timed;
use crate::error::{AttemptError, CallFailure, Error};
use crate::locator::Target;
use crate::sharing::{FirstAttempt, listed};
use crate::{Client, Version};
use bytes::Bytes;
use futures::stream;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::transaction_write::WriteOp;
use rangedb_proto::v1::{CommitRequest, CommitStatusRequest, ReadSpan, TransactionWrite};
use rangedb_types::Span;
use rangedb_types::bandwidth::SMALL_MESSAGE_BYTES_MAX;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::Status;

/// Maximum size of the keys and values in one message.
const MESSAGE_BYTES: usize = 1 << 20;
/// A commit with more keys or more than one message gets longer attempts.
const LONG_KEYS: usize = 2_000;

/// The messages of one Commit call.
#[derive(Debug)]
pub struct CommitMessages {
    messages: Vec<CommitRequest>,
    /// Size of the last message.
    bytes: usize,
    /// Number of writes.
    keys: usize,
    /// True if this token was never committed before, by any client.
    is_first: bool,
}

impl CommitMessages {
    pub fn new(token: Bytes, is_first: bool) -> Self {
        let first = CommitRequest { token, ..CommitRequest::default() };
        Self { messages: vec![first], bytes: 0, keys: 0, is_first }
    }

    /// Adds a write. `ttl_ms` is 0 without a time to live.
    pub fn write(&mut self, key: &Bytes, write_op: &WriteOp, ttl_ms: u64) {
        let (key, write_op) = (key.clone(), write_op.clone());
        let size = write_size(&key, &write_op);
        let write = TransactionWrite { key, write_op: Some(write_op), ttl_ms };
        self.keys += 1;
        self.message_for(size).writes.push(write);
    }

    /// Adds the reads of a serializable transaction. Must be called even if there are none.
    pub fn reads(
        &mut self,
        keys: impl IntoIterator<Item = Bytes>,
        spans: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) {
        self.message_for(0).reads.get_or_insert_default();
        for (start, end) in spans {
            let message = self.message_for(start.len() + end.len());
            message.reads.get_or_insert_default().spans.push(ReadSpan { start, end });
        }
        for key in keys {
            self.message_for(key.len()).reads.get_or_insert_default().keys.push(key);
        }
    }

    fn message_for(&mut self, bytes: usize) -> &mut CommitRequest {
        if self.bytes > 0 && self.bytes + bytes > MESSAGE_BYTES {
            self.messages.push(CommitRequest::default());
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.messages.last_mut().expect("there is always one message")
    }

    /// The keys that the commit changes.
    pub fn written_spans(&self) -> impl Iterator<Item = Span<Bytes>> {
        let writes = self.messages.iter().flat_map(|message| &message.writes);
        writes.filter_map(|write| match &write.write_op {
            Some(WriteOp::Check(_)) => None,
            Some(WriteOp::DeleteRange(it)) => {
                Some(Span { start: write.key.clone(), end: it.end.clone() })
            }
            _ => Some(Span::of_key(&write.key).into()),
        })
    }

    pub fn into_messages(self) -> Vec<CommitRequest> {
        self.messages
    }

    const fn time_share(&self) -> TimeShare {
        let long = self.messages.len() > 1 || self.keys > LONG_KEYS;
        if long || self.bytes > SMALL_MESSAGE_BYTES_MAX {
            TimeShare::Long
        } else {
            TimeShare::Steps
        }
    }
}

pub fn write_size(key: &Bytes, write_op: &WriteOp) -> usize {
    match write_op {
        WriteOp::Put(value) => key.len() + value.len(),
        WriteOp::DeleteRange(span) => key.len() + span.end.len(),
        WriteOp::Delete(_) | WriteOp::Check(_) | WriteOp::Increment(_) => key.len(),
    }
}

/// The error of a commit that failed with `cause` and was then rolled back. The transaction may run again, as after a
/// conflict.
fn rolled_back(cause: Error) -> Error {
    match cause {
        Error::Conflict { .. } => cause,
        _ if cause.increment_refusal().is_some() => cause,
        _ => Error::Conflict { message: format!("the transaction was rolled back: {cause}") },
    }
}

/// The version of a shared Commit. Any other result leaves the outcome unknown.
fn version_of(result: Option<OperationResult>) -> Result<u64, Status> {
    match result {
        Some(OperationResult::Commit(committed)) => Ok(committed.version),
        _ => Err(Status::unknown("the result belongs to a different kind of operation")),
    }
}

impl Client {
    /// Commits a transaction. If the response is lost, its outcome is determined with `id` and `key`, the id and the
    /// first key of the transaction.
    ///
    /// # Errors
    /// See [`Error`]. A pessimistic transaction is rolled back after `Conflict`. After other errors it keeps its locks,
    /// except after `TransactionUnknown`.
    pub(crate) async fn send_commit(
        &self,
        commit: CommitMessages,
        classify: impl Fn(Status) -> AttemptError + Copy,
        (id, key): (Version, Bytes),
    ) -> Result<Version, Error> {
        self.check_outside_writes(commit.written_spans())?;
        let is_first = AtomicBool::new(commit.is_first);
        // KeyLocked, as from a gateway of 0.4.0, leaves a first attempt pending, so a proxy's copy could still commit it.
        let is_pending = &AtomicBool::new(false);
        let attempts = self.attempts().with_time_share(commit.time_share()).without_budget();
        let attempts = attempts.with_target(Some(Target::Leader(key.clone())));
        let first = FirstAttempt::new(self, commit.time_share() != TimeShare::Long);
        let committed = self.repeat(attempts, |gateway, time, _| {
            let mut rpc = transactions(gateway);
            let mut messages = commit.messages.clone();
            let first_attempt = is_first.swap(false, Ordering::Relaxed);
            messages[0].first_attempt = first_attempt;
            let mut shared =
                first.share(gateway, time, &|| listed(Operation::Commit(messages[0].clone())));
            async move {
                let answer = match shared.answer().await {
                    Some(answer) => answer.and_then(|it| version_of(it.result)),
                    None => {
                        let sent = rpc.commit(timed(stream::iter(messages), shared.time)).await;
                        sent.map(|response| response.into_inner().version)
                    }
                };
                let answer = answer.map_err(classify);
                let is_locked =
                    matches!(answer, Err(AttemptError::NotApplied(Error::Conflict { .. })));
                is_pending.store(first_attempt && is_locked, Ordering::Relaxed);
                answer
            }
        });
        let failure = match committed.await {
            Ok(version) => return Ok(self.record_outcome(version)),
            Err(failure) => failure,
        };
        let client = match failure {
            CallFailure { maybe_applied: true, .. } => self.clone(),
            _ if is_pending.load(Ordering::Relaxed) => self.for_clean_up(),
            _ => return Err(failure.error),
        };
        match client.transaction_status(id, key.clone()).await {
            Ok(Some(version)) => Ok(version),
            Ok(None) => Err(rolled_back(failure.error)),
            Err(_) => Err(Error::TransactionUnknown { id, key }),
        }
    }

    /// Returns the final outcome of a transaction: the version of its commit, or `None` if it was not committed and
    /// never will be.
    pub async fn transaction_status(
        &self,
        id: Version,
        key: impl Into<Bytes>,
    ) -> Result<Option<Version>, Error> {
        let request = CommitStatusRequest {
            key: key.into(),
            transaction_id: id.0,
            ..CommitStatusRequest::default()
        };
        self.fetch_status(&request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::transaction_write;

    fn key(number: usize) -> Bytes {
        format!("{number:08}").into()
    }

    #[test]
    fn a_commit_that_was_rolled_back_names_the_cause() {
        let error = rolled_back(Error::Unavailable { message: "Timeout expired".to_owned() });
        assert!(matches!(error, Error::Conflict { .. }));
        assert!(error.to_string().contains("Timeout expired"), "{error}");
        let conflict = Error::Conflict { message: "a key was changed".to_owned() };
        assert_eq!(rolled_back(conflict.clone()).to_string(), conflict.to_string());
    }

    #[test]
    fn messages_are_bounded_and_all_is_sent() {
        let mut commit = CommitMessages::new("token".into(), true);
        let value = WriteOp::Put(vec![7; 300 << 10].into());
        (0..10).for_each(|number| commit.write(&key(number), &value, 0));
        commit.reads((0..200_000).map(key), (0..100_000).map(|at| (key(at), key(at + 1))));
        let sizes = commit.messages.iter().map(|message| {
            let writes = message.writes.iter();
            let writes =
                writes.map(|write| write_size(&write.key, write.write_op.as_ref().unwrap()));
            let reads = message.reads.iter().flat_map(|reads| {
                let spans = reads.spans.iter().map(|span| span.start.len() + span.end.len());
                spans.chain(reads.keys.iter().map(Bytes::len))
            });
            writes.chain(reads).sum::<usize>()
        });
        assert!(sizes.clone().all(|bytes| bytes <= MESSAGE_BYTES));
        let bytes = 10 * (8 + (300 << 10)) + 400_000 * 8;
        assert_eq!(sizes.sum::<usize>(), bytes);
        assert_eq!(commit.messages[0].token, "token");
        assert!(commit.messages[1..].iter().all(|message| message.token.is_empty()));
        assert_eq!(commit.time_share(), TimeShare::Long);
    }

    #[test]
    fn small_commits_and_single_writes_are_one_message() {
        let mut commit = CommitMessages::new("token".into(), true);
        commit.reads([], []);
        commit.write(&key(1), &WriteOp::Put("v".into()), 9);
        assert!(matches!(commit.messages.as_slice(), [all] if all.reads.is_some()));
        assert_eq!(commit.messages[0].writes[0].ttl_ms, 9);
        assert_eq!(commit.time_share(), TimeShare::Steps);
        let mut commit = CommitMessages::new("token".into(), true);
        commit.write(&key(1), &WriteOp::Put(vec![7; 2 << 20].into()), 0);
        assert!(matches!(commit.messages.as_slice(), [all] if all.writes.len() == 1));
        assert_eq!(commit.time_share(), TimeShare::Long);
        let mut commit = CommitMessages::new("token".into(), true);
        let delete = WriteOp::Delete(transaction_write::Delete {});
        (1..=LONG_KEYS + 1).for_each(|number| commit.write(&key(number), &delete, 0));
        assert_eq!(commit.time_share(), TimeShare::Long);
    }
}
