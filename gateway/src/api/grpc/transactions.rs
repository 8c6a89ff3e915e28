//! The public `Transactions` service.

use super::call_timer::CallTimer;
use super::crowded_keys::{CrowdedKeys, WrittenKeys, expected_commit_time};
use super::request_memory::RequestMemory;
use crate::api::read_options::own_token;
use crate::api::transaction_buffers::{ReadBuffer, WriteBuffer};
use crate::api::validation;
use crate::api::values::remaining_ttl_ms;
use crate::auth::{Authorized, Caller, authorized, caller_of};
use crate::metrics;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use rangedb_gateway_core::admission::deadline;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::Method;
use rangedb_gateway_core::nodes::BulkWrite;
use rangedb_gateway_core::transaction::{
    CommitInput, Contender, Isolation, PessimisticState, ReadSet, ReservationGuard,
    ReservationPlan, RunOptions, Token, TokenSigner, Write, acquire, begin_attempt, commit,
    commit_pessimistic, confirm_refusal, renew, resolve_failed_commit, roll_back,
    roll_back_pessimistic, write_runs,
};
use rangedb_proto::COMMIT_WRITES_METADATA;
use rangedb_proto::internal::gateway::transactions_server::Transactions;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::v1::{
    self, AcquireRequest, AcquireResponse, AcquiredValue, BeginAgainRequest, BeginAgainResponse,
    BeginRequest, BeginResponse, CommitRequest, CommitResponse, RenewRequest, RenewResponse,
    RollbackRequest, RollbackResponse, TakeSnapshotRequest, TakeSnapshotResponse,
};
use rangedb_types::{FeatureLevel, Span, Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

/// The default timeout of a transaction, and the maximum.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Metadata of a Commit whose writes need not be atomic.
const NON_ATOMIC_METADATA: &str = "rangedb-non-atomic";

/// The service for applications.
pub struct TransactionsService {
    dispatcher: Arc<Dispatcher>,
    tokens: Arc<TokenSigner>,
    request_timeout: Duration,
    crowded_keys: CrowdedKeys,
}

/// The content of all messages of a Commit.
#[derive(Default)]
struct ReceivedCommit {
    token: Bytes,
    /// The client has not called Commit with this token before. A proxy may still have repeated the call.
    is_first: bool,
    writes: WriteBuffer,
    reads: Option<ReadBuffer>,
}

impl TransactionsService {
    pub fn new(
        dispatcher: Arc<Dispatcher>,
        tokens: Arc<TokenSigner>,
        request_timeout: Duration,
    ) -> Self {
        Self { dispatcher, tokens, request_timeout, crowded_keys: CrowdedKeys::default() }
    }

    async fn handle_begin(
        &self,
        request: Authorized<BeginRequest>,
        commit_takes_writes: bool,
    ) -> Result<BeginResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, request) = request.into_parts();
        let state = PessimisticState { commit_takes_writes, ..PessimisticState::default() };
        let pessimistic = request.pessimistic.then_some(state);
        let begun = self.issue_token(&caller, request, pessimistic, None, deadline).await?;
        Ok(BeginResponse { token: begun.token, id: begun.id })
    }

    async fn handle_begin_again(
        &self,
        request: Authorized<BeginAgainRequest>,
    ) -> Result<BeginAgainResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, request) = request.into_parts();
        let BeginAgainRequest { isolation, timeout_ms, .. } = request;
        let begin = BeginRequest { isolation, pessimistic: false, timeout_ms };
        self.issue_token(&caller, begin, None, reservation_plan(&request, &caller), deadline).await
    }

    async fn issue_token(
        &self,
        caller: &Caller,
        request: BeginRequest,
        pessimistic: Option<PessimisticState>,
        plan: Option<ReservationPlan>,
        deadline: Instant,
    ) -> Result<BeginAgainResponse, Failure> {
        let known = v1::Isolation::try_from(request.isolation)
            .map_err(|_| Failure::invalid("isolation", "unknown isolation level"))?;
        let isolation = match known {
            v1::Isolation::Snapshot => Isolation::Snapshot,
            v1::Isolation::ReadCommitted => Isolation::ReadCommitted,
            v1::Isolation::Unspecified | v1::Isolation::Serializable => Isolation::Serializable,
        };
        let timeout = match request.timeout_ms {
            0 => TIMEOUT,
            millis => Duration::from_millis(millis),
        };
        if timeout > TIMEOUT_MAX {
            let message = format!("the timeout may be at most {} s", TIMEOUT_MAX.as_secs());
            return Err(Failure::invalid("timeout_ms", message));
        }
        let (id, reserved) = begin_attempt(&self.dispatcher, plan, deadline).await?;
        let token = Token {
            id,
            isolation,
            default_isolation: known == v1::Isolation::Unspecified,
            timeout,
            owner: caller.owner(),
            pessimistic,
            reservation: reserved.keep(),
        };
        let reserved = token.reservation.is_some();
        let token = self.tokens.sign(&token, deadline).await?;
        Ok(BeginAgainResponse { token, id: id.0, reserved })
    }

    /// Commits like [`Transactions::commit`], for a transport without streams: one message contains everything.
    pub async fn commit_message(
        &self,
        request: Request<CommitRequest>,
    ) -> Result<Response<CommitResponse>, Status> {
        self.commit_messages(request.map(|message| stream::iter([Ok(message)]))).await
    }

    async fn commit_messages(
        &self,
        request: Request<impl Stream<Item = Result<CommitRequest, Status>> + Send + Unpin>,
    ) -> Result<Response<CommitResponse>, Status> {
        let call = CallTimer::start(Method::Commit);
        let result = self.handle_commit(request).await;
        call.finish(result)
    }

    async fn handle_commit(
        &self,
        request: Request<impl Stream<Item = Result<CommitRequest, Status>> + Send + Unpin>,
    ) -> Result<CommitResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let mut memory = RequestMemory::new(&request, &self.dispatcher);
        let caller = caller_of(&request, "Commit")?;
        let is_non_atomic =
            request.metadata().get(NON_ATOMIC_METADATA).is_some_and(|value| value == "true");
        let received = receive_commit(&caller, request.into_inner(), &mut memory, deadline);
        // Without the deadline, a stalled upload would hold memory for an unlimited time.
        let received = timeout_at(deadline, received).await.map_err(|_| {
            Failure::invalid(
                "writes",
                "the writes did not arrive before the deadline; give the call more time",
            )
        })??;
        if is_non_atomic {
            return self.commit_runs(&caller, received, deadline).await;
        }
        let (is_first, primary) = (received.is_first, received.writes.first_key());
        let committed = self.commit_received(&caller, received, memory, deadline).await;
        committed.map_err(|failure| match failure {
            // An earlier Commit may have succeeded, and its outcome cannot be determined.
            Failure::PlacementUnavailable { .. } if !is_first => {
                Failure::TransactionOutcomeUnknown { id: Timestamp::ZERO, primary }
            }
            failure => failure,
        })
    }

    /// Commits the writes as sorted runs. They leave no intents, so the call may be dropped at any time.
    async fn commit_runs(
        &self,
        caller: &Caller,
        received: ReceivedCommit,
        deadline: Instant,
    ) -> Result<CommitResponse, Failure> {
        let token = own_token(&self.tokens, &received.token, caller, deadline).await?;
        let _reserved = ReservationGuard::new(&self.dispatcher, token.reservation.clone());
        if !matches!(token.isolation, Isolation::Snapshot) || token.pessimistic.is_some() {
            let message = "a Commit that is not atomic needs an optimistic transaction with snapshot isolation";
            return Err(Failure::invalid("token", message));
        }
        if token.is_expired(self.estimated_now(deadline).await?) {
            return Err(Failure::Expired);
        }
        let writes = received.writes.sorted_off_thread().await?;
        if writes.iter().any(Write::is_increment) {
            let message =
                "a Commit that is not atomic cannot increment, because it could not be repeated";
            return Err(Failure::invalid("writes.increment", message));
        }
        let bulk = BulkWrite::new(&self.dispatcher.routes, writes.iter().map(Write::key_and_size));
        bulk.pace_call(&self.dispatcher.nodes, deadline).await;
        let version =
            write_runs(&self.dispatcher, token.id, &writes, RunOptions::default(), deadline)
                .await?;
        Ok(CommitResponse { version: version.0 })
    }

    async fn commit_received(
        &self,
        caller: &Caller,
        received: ReceivedCommit,
        memory: RequestMemory,
        deadline: Instant,
    ) -> Result<CommitResponse, Failure> {
        let token = own_token(&self.tokens, &received.token, caller, deadline).await?;
        let reserved = ReservationGuard::new(&self.dispatcher, token.reservation.clone());
        let reads = self.reads_to_check(&token, received.reads)?;
        let is_first = received.is_first;
        let (writes, reads, digest) = received.writes.sorted_with_digest(reads).await?;
        if let Some(state) = &token.pessimistic {
            let spans = state.spans.as_slice();
            spans.iter().try_for_each(|span| caller.check_open(&span.start, &span.end))?;
            let input = CommitInput { writes, digest, reads, is_first };
            return self.commit_pessimistic(token, input, memory, deadline).await;
        }
        if writes.is_empty() {
            // Without writes, a transaction is serializable at its snapshot.
            return Ok(CommitResponse { version: token.id.0 });
        }
        let now = self.estimated_now(deadline).await?;
        if token.is_expired(now) {
            let id = TransactionId { start_ts: token.id, writes_digest: digest };
            return self.earlier_outcome(id, &writes[0].key, is_first, deadline).await;
        }
        let input = CommitInput { writes, digest, reads, is_first };
        let version = self.commit_or_queue(token, now, input, (memory, reserved), deadline).await?;
        Ok(CommitResponse { version: version.0 })
    }

    /// Commits an optimistic transaction. After a conflict, drops what the call has `held`, and waits for the turn of the
    /// transaction before it reports the conflict.
    async fn commit_or_queue(
        &self,
        token: Token,
        mut now: Timestamp,
        input: CommitInput,
        held: (RequestMemory, ReservationGuard),
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let (received_at, age) = (Instant::now(), now.since(token.id));
        let waits_end = deadline.min(received_at + token.timeout.saturating_sub(age));
        let keys = WrittenKeys::new(&input.writes);
        // An owner goes ahead of all losers, and a read-committed transaction would not lose by a pause.
        let may_pause =
            token.reservation.is_none() && !matches!(token.isolation, Isolation::ReadCommitted);
        let pause = if may_pause {
            self.crowded_keys.pause_for(token.id, &keys, waits_end - received_at)
        } else {
            None
        };
        if let Some(pause) = pause {
            sleep(pause).await;
            now = self.estimated_now(deadline).await?;
        }
        let id = TransactionId { start_ts: token.id, writes_digest: input.digest };
        let primary = input.writes[0].key.clone();
        let contender = Contender::new(token.id, &input.writes);
        let dispatcher = Arc::clone(&self.dispatcher);
        let committing = async move {
            let _until_committed = held;
            commit(&dispatcher, &token, now, input, deadline).await
        };
        let failure = match self.dispatcher.run_to_completion(committing).await {
            Ok(version) => return Ok(version),
            Err(failure) => failure,
        };
        let Some(loser) = contender.lose(&self.dispatcher, &failure) else { return Err(failure) };
        let duration = age + expected_commit_time(received_at.elapsed(), pause);
        let turn = loser.delay_conflict(failure, (id, primary), duration, waits_end);
        let result = Box::pin(self.crowded_keys.wait(&keys, turn)).await;
        if let Err(Failure::Queued(_)) = result {
            self.crowded_keys.leave_ticket(keys, self.dispatcher.timestamps.latest_seen());
        }
        result
    }

    /// The reads that a Commit checks. Without any, a serializable transaction is checked like one at `snapshot`.
    fn reads_to_check(
        &self,
        token: &Token,
        reads: Option<ReadBuffer>,
    ) -> Result<Option<ReadSet>, Failure> {
        match (token.isolation, reads) {
            (Isolation::Serializable, Some(seen)) => Ok(Some(seen.reads)),
            (Isolation::Serializable, None) if token.default_isolation => {
                metrics::COMMITS_WITHOUT_READS.inc();
                Ok(None)
            }
            (Isolation::Serializable, None) => {
                let message = "the Commit of a serializable transaction must contain its reads: send `reads`, \
                             even if empty, or use a weaker isolation level";
                Err(Failure::invalid("reads", message))
            }
            (Isolation::Snapshot | Isolation::ReadCommitted, _) => Ok(None),
        }
    }

    async fn commit_pessimistic(
        &self,
        token: Token,
        input: CommitInput,
        memory: RequestMemory,
        deadline: Instant,
    ) -> Result<CommitResponse, Failure> {
        let now = self.estimated_now(deadline).await?;
        if token.is_expired(now) {
            let id = token.commit_id(input.digest);
            return match token.pessimistic.map(|state| state.primary).filter(|key| !key.is_empty())
            {
                Some(primary) => self.earlier_outcome(id, &primary, false, deadline).await,
                None => Err(Failure::Expired),
            };
        }
        let dispatcher = Arc::clone(&self.dispatcher);
        let committing = async move {
            let _until_committed = memory;
            commit_pessimistic(&dispatcher, &token, now, input, deadline).await
        };
        let version = self.dispatcher.run_to_completion(committing).await?;
        Ok(CommitResponse { version: version.0 })
    }

    /// The outcome of an earlier Commit of a transaction that has expired since. If there was none, the transaction
    /// can no longer commit.
    async fn earlier_outcome(
        &self,
        id: TransactionId,
        primary: &Bytes,
        is_first: bool,
        deadline: Instant,
    ) -> Result<CommitResponse, Failure> {
        let version = if is_first {
            confirm_refusal(&self.dispatcher, id, primary, Failure::Expired, deadline).await?
        } else {
            resolve_failed_commit(&self.dispatcher, id, primary, Failure::Expired, deadline).await?
        };
        Ok(CommitResponse { version: version.0 })
    }

    /// The estimated time of the oracle, slightly late at most. It needs no request, and is precise enough for
    /// timeouts.
    async fn estimated_now(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        match self.dispatcher.timestamps.estimate() {
            Some(now) => Ok(now),
            None => self.dispatcher.timestamp(deadline).await,
        }
    }

    /// The estimated time, or `Expired`.
    async fn estimated_now_unless_expired(
        &self,
        token: &Token,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let now = self.estimated_now(deadline).await?;
        if token.is_expired(now) { Err(Failure::Expired) } else { Ok(now) }
    }

    /// The oracle's time, or `Expired`.
    async fn now_unless_expired(
        &self,
        token: &Token,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let now = self.dispatcher.timestamp(deadline).await?;
        if token.is_expired(now) { Err(Failure::Expired) } else { Ok(now) }
    }

    async fn handle_acquire(
        &self,
        request: Authorized<AcquireRequest>,
    ) -> Result<AcquireResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, request) = request.into_parts();
        let token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
        let asked: Vec<Bytes> = request.writes.iter().map(|write| write.key.clone()).collect();
        let mut writes = WriteBuffer::default();
        for write in request.writes {
            writes.add(write)?;
        }
        let writes = writes.sorted_off_thread().await?;
        if writes.is_empty() {
            return Err(Failure::invalid("writes", "there is no key to acquire"));
        }
        let keys: Vec<Bytes> = writes.iter().map(|write| write.key.clone()).collect();
        let now = self.estimated_now_unless_expired(&token, deadline).await?;
        let taken = (writes, request.read);
        let (values, token) = acquire(&self.dispatcher, &token, now, taken, deadline).await?;
        let values = asked.iter().filter_map(|key| keys.binary_search(key).ok()).map(|at| {
            let value = values[at].clone();
            let ttl_ms = remaining_ttl_ms(value.expiry_version, &self.dispatcher.timestamps);
            let NodeValue { found, value, version, .. } = value;
            AcquiredValue { found, value, version, ttl_ms }
        });
        let values = values.collect();
        Ok(AcquireResponse { token: self.tokens.sign(&token, deadline).await?, values })
    }

    async fn handle_take_snapshot(
        &self,
        request: Authorized<TakeSnapshotRequest>,
    ) -> Result<TakeSnapshotResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, request) = request.into_parts();
        let mut token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
        let now = self.now_unless_expired(&token, deadline).await?;
        if let Some(state) = token.pessimistic.as_mut().filter(|state| state.snapshot.is_zero()) {
            state.snapshot = now;
        }
        let version = token.pessimistic.as_ref().map_or(token.id, |state| state.snapshot).0;
        Ok(TakeSnapshotResponse { token: self.tokens.sign(&token, deadline).await?, version })
    }

    async fn handle_renew(
        &self,
        request: Authorized<RenewRequest>,
    ) -> Result<RenewResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, request) = request.into_parts();
        let token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
        let now = self.estimated_now_unless_expired(&token, deadline).await?;
        renew(&self.dispatcher, &token, now, deadline).await?;
        Ok(RenewResponse {})
    }

    async fn handle_rollback(
        &self,
        request: Authorized<RollbackRequest>,
    ) -> Result<RollbackResponse, Failure> {
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, request) = request.into_parts();
        let mut token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
        let _reserved = ReservationGuard::new(&self.dispatcher, token.reservation.take());
        if !request.key.is_empty() {
            validation::key("key", &request.key)?;
        }
        if let Some(state) = &mut token.pessimistic {
            if !request.key.is_empty() {
                state.add(&request.key);
            }
            roll_back_pessimistic(&self.dispatcher, &token, deadline).await?;
            return Ok(RollbackResponse {});
        }
        if request.key.is_empty() {
            // Before its Commit, an optimistic transaction has no intents.
            return Ok(RollbackResponse {});
        }
        roll_back(&self.dispatcher, TransactionId::new(token.id), &request.key, deadline).await?;
        Ok(RollbackResponse {})
    }
}

fn reservation_plan(request: &BeginAgainRequest, caller: &Caller) -> Option<ReservationPlan> {
    let losses = request.lost_attempts as usize;
    let wanted = request.reserve.iter().cloned();
    let spans = || wanted.map(|it| Span { start: it.start, end: it.end }).collect();
    ReservationPlan::after(losses, spans, &|start, end| caller.writes_all(start, end))
}

/// Receives the messages of a Commit; fails as soon as a limit is exceeded.
async fn receive_commit(
    caller: &Caller,
    mut messages: impl Stream<Item = Result<CommitRequest, Status>> + Unpin,
    memory: &mut RequestMemory,
    deadline: Instant,
) -> Result<ReceivedCommit, Failure> {
    let mut received = ReceivedCommit::default();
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
    if status.code() == Code::ResourceExhausted {
        return Failure::Overloaded;
    }
    Failure::invalid("writes", format!("the stream of writes broke: {}", status.message()))
}

impl Transactions for TransactionsService {
    async fn begin(
        &self,
        request: Request<BeginRequest>,
    ) -> Result<Response<BeginResponse>, Status> {
        let call = CallTimer::start(Method::Begin);
        let takes_writes =
            request.get_ref().pessimistic && self.dispatcher.levels.is_active(FeatureLevel::FIFTH);
        let result = authorized(request, |request| self.handle_begin(request, takes_writes)).await;
        let mut response = call.finish(result)?;
        if takes_writes {
            let value = MetadataValue::from_static("true");
            response.metadata_mut().insert(COMMIT_WRITES_METADATA, value);
        }
        Ok(response)
    }

    async fn begin_again(
        &self,
        request: Request<BeginAgainRequest>,
    ) -> Result<Response<BeginAgainResponse>, Status> {
        let call = CallTimer::start(Method::BeginAgain);
        let result = authorized(request, |request| self.handle_begin_again(request)).await;
        call.finish(result)
    }

    async fn commit(
        &self,
        request: Request<Streaming<CommitRequest>>,
    ) -> Result<Response<CommitResponse>, Status> {
        self.commit_messages(request).await
    }

    async fn acquire(
        &self,
        request: Request<AcquireRequest>,
    ) -> Result<Response<AcquireResponse>, Status> {
        let call = CallTimer::start(Method::Acquire);
        let result = authorized(request, |request| self.handle_acquire(request)).await;
        call.finish(result)
    }

    async fn take_snapshot(
        &self,
        request: Request<TakeSnapshotRequest>,
    ) -> Result<Response<TakeSnapshotResponse>, Status> {
        let call = CallTimer::start(Method::TakeSnapshot);
        let result = authorized(request, |request| self.handle_take_snapshot(request)).await;
        call.finish(result)
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        let call = CallTimer::start(Method::Renew);
        let result = authorized(request, |request| self.handle_renew(request)).await;
        call.finish(result)
    }

    async fn rollback(
        &self,
        request: Request<RollbackRequest>,
    ) -> Result<Response<RollbackResponse>, Status> {
        let call = CallTimer::start(Method::Rollback);
        let result = authorized(request, |request| self.handle_rollback(request)).await;
        call.finish(result)
    }
}
