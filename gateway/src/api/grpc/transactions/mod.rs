//! The public `Transactions` service.

mod commit;

use super::KeyValueService;
use super::responses::ReadAnswer;
use crate::api::forwarding::NativeCall;
use crate::api::read_options::own_token;
use crate::api::transaction_buffers::sorted_writes;
use crate::api::validation;
use crate::api::values::remaining_ttl_ms;
use crate::auth::{Authorized, Caller, Protected};
use bytes::Bytes;
use rangedb_gateway_core::admission::deadline;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::{CallTimer, Method};
use rangedb_gateway_core::transaction::{
    Isolation, LostAttempts, PessimisticState, ReservationGuard, ReservationPlan, RetryToken,
    Token, acquire, begin_attempt, renew, roll_back, roll_back_pessimistic,
};
use rangedb_proto::COMMIT_WRITES_METADATA;
use rangedb_proto::internal::gateway::transactions_server::Transactions;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::v1::{
    self, AcquireRequest, AcquireResponse, AcquiredValue, BeginAgainRequest, BeginAgainResponse,
    BeginRequest, BeginResponse, CommitRequest, CommitResponse, RenewRequest, RenewResponse,
    RollbackRequest, RollbackResponse, TakeSnapshotRequest, TakeSnapshotResponse,
};
use rangedb_service::Budget;
use rangedb_types::{Span, Timestamp, TransactionId};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

/// The default timeout of a transaction, and the maximum.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

impl KeyValueService {
    /// Checks the permission of a call that needs no budget, serves it, and records it.
    async fn serve<T: Protected, R, F: Future<Output = Result<R, Failure>>>(
        &self,
        method: Method,
        request: Request<T>,
        serve: impl FnOnce(Caller, T, Instant) -> F,
    ) -> Result<Response<R>, Status> {
        let call = CallTimer::start(method).logged_in(&self.dispatcher.costs);
        let served = async {
            let request = Authorized::check(request)?;
            let deadline = deadline::for_call(request.metadata(), self.limits.request_timeout)?;
            let (caller, request) = request.into_parts();
            serve(caller, request, deadline).await
        };
        call.finish(served.await)
    }

    async fn issue_token(
        &self,
        caller: &Caller,
        request: BeginRequest,
        RetryToken { lost, spans }: RetryToken,
        deadline: Instant,
    ) -> Result<BeginResponse, Failure> {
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
        let pessimistic =
            request.pessimistic.then(|| PessimisticState::new(&self.dispatcher.levels));
        let plan = ReservationPlan::after(lost.count, || spans, &|start, end| {
            caller.writes_all(start, end)
        });
        let plan = plan.filter(|_| pessimistic.is_none());
        let (id, reserved) = begin_attempt(&self.dispatcher, plan, deadline).await?;
        let token = Token {
            id,
            isolation,
            timeout,
            owner: caller.owner(),
            pessimistic,
            reservation: reserved.keep(),
            lost,
        };
        let reserved = token.reservation.is_some();
        let token = self.tokens.sign(&token, deadline).await?;
        Ok(BeginResponse { token, id: id.0, reserved })
    }

    /// The estimated time, or `Expired`.
    async fn estimated_now_unless_expired(
        &self,
        token: &Token,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let now = self.dispatcher.estimated_now(deadline).await?;
        if token.is_expired(now) { Err(Failure::Expired) } else { Ok(now) }
    }

    pub(super) async fn handle_acquire(
        &self,
        request: Authorized<AcquireRequest>,
        budget: Budget,
    ) -> Result<ReadAnswer<AcquireResponse>, Failure> {
        let deadline = budget.deadline;
        let (caller, request) = request.into_parts();
        let token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
        let call = NativeCall { forwarder: &self.forwarder, caller: &caller, deadline };
        if self.forwarder.is_active()
            && let Some((answer, reservation)) = Box::pin(call.acquire(&request, &token)).await?
        {
            return Ok(ReadAnswer { answer, version: Timestamp::ZERO, reservation });
        }
        let asked: Vec<Bytes> = request.writes.iter().map(|write| write.key.clone()).collect();
        let (writes, deleted) = sorted_writes(request.writes).await?;
        if !deleted.is_empty() {
            let message = "a span cannot be locked; send its deletion with Commit";
            return Err(Failure::invalid("writes.delete_range", message));
        }
        if writes.is_empty() {
            return Err(Failure::invalid("writes", "there is no key to acquire"));
        }
        let keys: Vec<Bytes> = writes.iter().map(|write| write.key.clone()).collect();
        let now = self.estimated_now_unless_expired(&token, deadline).await?;
        let taken = (writes, request.read);
        let (values, token, reservation) =
            acquire(&self.dispatcher, &token, now, taken, budget).await?;
        let values = asked.iter().filter_map(|key| keys.binary_search(key).ok()).map(|at| {
            let value = values[at].clone();
            let ttl_ms = remaining_ttl_ms(value.expiry_version, &self.dispatcher.timestamps);
            let NodeValue { found, value, version, .. } = value;
            AcquiredValue { found, value, version, ttl_ms }
        });
        let values = values.collect();
        let answer = AcquireResponse { token: self.tokens.sign(&token, deadline).await?, values };
        Ok(ReadAnswer { answer, version: Timestamp::ZERO, reservation })
    }
}

impl Transactions for KeyValueService {
    async fn begin(
        &self,
        request: Request<BeginRequest>,
    ) -> Result<Response<BeginResponse>, Status> {
        let is_pessimistic = request.get_ref().pessimistic;
        let begun = self.serve(Method::Begin, request, |caller, request, deadline| async move {
            let retry = RetryToken::decode(request.retry_token.clone())?;
            self.issue_token(&caller, request, retry, deadline).await
        });
        let mut response = begun.await?;
        if is_pessimistic {
            let value = MetadataValue::from_static("true");
            response.metadata_mut().insert(COMMIT_WRITES_METADATA, value);
        }
        Ok(response)
    }

    async fn begin_again(
        &self,
        request: Request<BeginAgainRequest>,
    ) -> Result<Response<BeginAgainResponse>, Status> {
        self.serve(Method::BeginAgain, request, |caller, request, deadline| async move {
            let BeginAgainRequest { isolation, timeout_ms, lost_attempts, reserve } = request;
            let retry = RetryToken {
                lost: LostAttempts { count: lost_attempts, ..LostAttempts::default() },
                spans: reserve
                    .into_iter()
                    .map(|it| Span { start: it.start, end: it.end })
                    .collect(),
            };
            let begin = BeginRequest { isolation, timeout_ms, ..BeginRequest::default() };
            let BeginResponse { token, id, reserved } =
                self.issue_token(&caller, begin, retry, deadline).await?;
            Ok(BeginAgainResponse { token, id, reserved })
        })
        .await
    }

    async fn commit(
        &self,
        request: Request<Streaming<CommitRequest>>,
    ) -> Result<Response<CommitResponse>, Status> {
        let call = CallTimer::start(Method::Commit).logged_in(&self.dispatcher.costs);
        call.finish(self.handle_commit(request).await)
    }

    async fn acquire(
        &self,
        request: Request<AcquireRequest>,
    ) -> Result<Response<AcquireResponse>, Status> {
        let serve = |request, budget| self.handle_acquire(request, budget);
        self.unary(Method::Acquire, request, serve).await.map(ReadAnswer::response)
    }

    async fn take_snapshot(
        &self,
        request: Request<TakeSnapshotRequest>,
    ) -> Result<Response<TakeSnapshotResponse>, Status> {
        self.serve(Method::TakeSnapshot, request, |caller, request, deadline| async move {
            let mut token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
            let now = self.dispatcher.timestamp(deadline).await?;
            if token.is_expired(now) {
                return Err(Failure::Expired);
            }
            if let Some(state) = token.pessimistic.as_mut().filter(|state| state.snapshot.is_zero())
            {
                state.snapshot = now;
            }
            let version = token.pessimistic.as_ref().map_or(token.id, |state| state.snapshot).0;
            Ok(TakeSnapshotResponse { token: self.tokens.sign(&token, deadline).await?, version })
        })
        .await
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        self.serve(Method::Renew, request, |caller, request, deadline| async move {
            let token = own_token(&self.tokens, &request.token, &caller, deadline).await?;
            let now = self.estimated_now_unless_expired(&token, deadline).await?;
            renew(&self.dispatcher, &token, now, deadline).await?;
            Ok(RenewResponse {})
        })
        .await
    }

    async fn rollback(
        &self,
        request: Request<RollbackRequest>,
    ) -> Result<Response<RollbackResponse>, Status> {
        self.serve(Method::Rollback, request, |caller, request, deadline| async move {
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
            } else if !request.key.is_empty() {
                // Before its Commit, an optimistic transaction has no intents.
                let id = TransactionId::new(token.id);
                roll_back(&self.dispatcher, id, &request.key, deadline).await?;
            }
            Ok(RollbackResponse {})
        })
        .await
    }
}
