//! The Commit call: receives its messages, and commits them here or beside the leaders.

use crate::api::forwarding::{CommitCopy, NativeCall};
use crate::api::grpc::KeyValueService;
use crate::api::grpc::request_memory::RequestMemory;
use crate::api::read_options::own_token;
use crate::api::transaction_buffers::{ReadBuffer, WriteBuffer};
use crate::auth::{Caller, caller_of};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::Forwarded;
use rangedb_gateway_core::metrics::{CallTimer, Method};
use rangedb_gateway_core::nodes::BulkWrite;
use rangedb_gateway_core::transaction::{
    CommitInput, Isolation, ReadSet, ReservationGuard, RunOptions, Token, Write,
    commit_transaction, write_runs,
};
use rangedb_proto::error::retry_advice;
use rangedb_proto::v1::{CommitRequest, CommitResponse, RetryAdvice};
use rangedb_service::Budget;
use rangedb_types::Timestamp;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Response, Status};

/// Metadata of a Commit whose writes need not be atomic.
const NON_ATOMIC_METADATA: &str = "rangedb-non-atomic";

/// The content of all messages of a Commit.
#[derive(Default)]
struct ReceivedCommit {
    token: Bytes,
    /// The client has not called Commit with this token before. A proxy may still have repeated the call.
    is_first: bool,
    writes: WriteBuffer,
    reads: Option<ReadBuffer>,
    /// Present if the Commit may be forwarded.
    copy: Option<CommitCopy>,
}

impl KeyValueService {
    /// Commits like the call of gRPC, for a transport without streams: one message contains everything.
    pub async fn commit_message(
        &self,
        request: Request<CommitRequest>,
    ) -> Result<Response<CommitResponse>, Status> {
        let call = CallTimer::start(Method::Commit).logged_in(&self.dispatcher.costs);
        call.finish(self.handle_commit(request.map(|message| stream::iter([Ok(message)]))).await)
    }

    pub(in crate::api::grpc) async fn handle_commit(
        &self,
        request: Request<impl Stream<Item = Result<CommitRequest, Status>> + Send + Unpin>,
    ) -> Result<CommitResponse, Failure> {
        let budget = self.dispatcher.budget(request.metadata(), self.limits.request_timeout)?;
        let deadline = budget.deadline;
        let mut memory = RequestMemory::new(&request, &self.dispatcher);
        let caller = caller_of(request.extensions(), "Commit")?;
        let is_non_atomic =
            request.metadata().get(NON_ATOMIC_METADATA).is_some_and(|value| value == "true");
        let copy = self.forwarder.is_active().then(CommitCopy::default);
        let received = receive_commit(&caller, request.into_inner(), copy, &mut memory, deadline);
        // Without the deadline, a stalled upload would hold memory for an unlimited time.
        let received = timeout_at(deadline, received).await.map_err(|_| {
            Failure::invalid(
                "writes",
                "the writes did not arrive before the deadline; give the call more time",
            )
        })??;
        if is_non_atomic {
            return self.commit_runs(&caller, received, budget).await;
        }
        let (is_first, primary) = (received.is_first, received.writes.first_key());
        let committed = self.commit_received(&caller, received, memory, budget).await;
        committed.map_err(|failure| match failure {
            // An earlier Commit may have succeeded, and its outcome cannot be determined.
            Failure::PlacementUnavailable { .. } if !is_first => {
                Failure::unknown_transaction(Timestamp::ZERO, primary)
            }
            failure => failure,
        })
    }

    /// Commits the writes as sorted runs. They leave no intents, so the call may be dropped at any time.
    async fn commit_runs(
        &self,
        caller: &Caller,
        received: ReceivedCommit,
        budget: Budget,
    ) -> Result<CommitResponse, Failure> {
        let deadline = budget.deadline;
        let token = own_token(&self.tokens, &received.token, caller, deadline).await?;
        let _reserved = ReservationGuard::new(&self.dispatcher, token.reservation.clone());
        if !matches!(token.isolation, Isolation::Snapshot) || token.pessimistic.is_some() {
            let message = "a Commit that is not atomic needs an optimistic transaction with snapshot isolation";
            return Err(Failure::invalid("token", message));
        }
        self.estimated_now_unless_expired(&token, deadline).await?;
        let (writes, deleted) = received.writes.sorted_off_thread().await?;
        if !deleted.is_empty() {
            let message =
                "a Commit that is not atomic cannot delete a span; call DeleteRange first";
            return Err(Failure::invalid("writes.delete_range", message));
        }
        if writes.iter().any(Write::is_increment) {
            let message =
                "a Commit that is not atomic cannot increment, because it could not be repeated";
            return Err(Failure::invalid("writes.increment", message));
        }
        self.dispatcher.note_bulk_write(writes.iter().map(Write::key_and_size));
        let bulk = BulkWrite::new(&self.dispatcher.routes, writes.iter().map(Write::key_and_size));
        bulk.pace_call(&self.dispatcher.nodes, deadline).await;
        let version =
            write_runs(&self.dispatcher, token.id, &writes, RunOptions::default(), budget).await?;
        Ok(CommitResponse { version: version.0 })
    }

    async fn commit_received(
        &self,
        caller: &Caller,
        received: ReceivedCommit,
        memory: RequestMemory,
        budget: Budget,
    ) -> Result<CommitResponse, Failure> {
        let deadline = budget.deadline;
        let token = own_token(&self.tokens, &received.token, caller, deadline).await?;
        let reserved = ReservationGuard::new(&self.dispatcher, token.reservation.clone());
        let reads = reads_to_check(&token, received.reads)?;
        let ((writes, deleted), reads, digest) = received.writes.sorted_with_digest(reads).await?;
        deleted.check_level(&self.dispatcher)?;
        if let Some(state) = &token.pessimistic {
            let spans = state.spans.as_slice();
            spans.iter().try_for_each(|span| caller.check_open(&span.start, &span.end))?;
        } else if writes.is_empty() && deleted.is_empty() {
            // Without writes, a transaction is serializable at its snapshot.
            return Ok(CommitResponse { version: token.id.0 });
        }
        let mut input = CommitInput { writes, deleted, digest, reads, is_first: received.is_first };
        // The leaders of deleted spans may be anywhere, so no other gateway is known to be nearer.
        if let Some(copy) = received.copy.filter(|_| input.deleted.is_empty()) {
            // Once the oracle's time is known, nothing can fail between a lost answer and the decision of the primary.
            self.dispatcher.estimated_now(deadline).await?;
            let call = NativeCall { forwarder: &self.forwarder, caller, deadline };
            match Box::pin(call.commit(copy, &token, &input)).await {
                Forwarded::Answered(response, _) => return Ok(response),
                Forwarded::Failed(failure) => return Err(failure),
                Forwarded::Declined => {}
                // From here on, a failure is reported only after the primary has decided it.
                Forwarded::Lost => input.is_first = false,
            }
        }
        let may_write = |start: &[u8], end: &[u8]| caller.writes_all(start, end);
        let held = (memory, reserved);
        let version =
            commit_transaction(&self.dispatcher, &token, input, &may_write, held, budget).await?;
        Ok(CommitResponse { version: version.0 })
    }
}

/// The reads that a Commit checks.
fn reads_to_check(token: &Token, reads: Option<ReadBuffer>) -> Result<Option<ReadSet>, Failure> {
    match (token.isolation, reads) {
        (Isolation::Serializable, Some(seen)) => Ok(Some(seen.reads)),
        (Isolation::Serializable, None) => {
            let message = "the Commit of a serializable transaction must contain its reads: send `reads`, \
                             even if empty, or give Begin a weaker isolation level";
            Err(Failure::invalid("reads", message))
        }
        (Isolation::Snapshot | Isolation::ReadCommitted, _) => Ok(None),
    }
}

/// Receives the messages of a Commit; fails as soon as a limit is exceeded.
async fn receive_commit(
    caller: &Caller,
    mut messages: impl Stream<Item = Result<CommitRequest, Status>> + Unpin,
    copy: Option<CommitCopy>,
    memory: &mut RequestMemory,
    deadline: Instant,
) -> Result<ReceivedCommit, Failure> {
    let mut received = ReceivedCommit { copy, ..ReceivedCommit::default() };
    let mut first = true;
    while let Some(message) = messages.next().await {
        let message = message.map_err(|status| stream_failure(&status))?;
        if first {
            caller.authorize(&message)?;
        } else {
            caller.authorize_part(&message).await?;
        }
        let reads = message.reads.as_ref().map_or(0, |reads| reads.keys.len() + reads.spans.len());
        memory.reserve_elements(message.writes.len() + reads, deadline).await?;
        if std::mem::take(&mut first) {
            // A slice would keep the message in memory while the call waits after a conflict.
            received.token = Bytes::copy_from_slice(&message.token);
            received.is_first = message.first_attempt;
        }
        received.copy = received.copy.take().and_then(|copy| copy.with(&message));
        for write in message.writes {
            received.writes.add(write)?;
        }
        if let Some(reads) = message.reads {
            received.reads.get_or_insert_default().add(reads)?;
        }
    }
    Ok(received)
}

/// Why a message of a Commit could not be received.
fn stream_failure(status: &Status) -> Failure {
    let message = status.message().to_owned();
    match (status.code(), retry_advice(status)) {
        (Code::ResourceExhausted, RetryAdvice::Never) => Failure::OversizedMessage { message },
        (Code::ResourceExhausted, _) => Failure::Overloaded,
        _ => Failure::invalid("writes", format!("the stream of writes broke: {message}")),
    }
}
