//! Plain gets of one range that start together share one request to its node.
//!
//! That is only a shortcut. A get that might be refused or has to wait, and one that the single attempt of its group
//! does not answer, runs as a call of its own, which reports every error.

use super::operation::{Executor, Finished, Received};
use crate::api::validation;
use crate::api::values::get_response;
use crate::auth::{Caller, Protected as _};
use bytes::Bytes;
use rangedb_gateway_core::admission::CountedCall;
use rangedb_gateway_core::costs::FinishedCall;
use rangedb_gateway_core::dispatch::{AttemptResult, Execution, Operation, ReadOptions};
use rangedb_gateway_core::metrics::{Method, record_request};
use rangedb_gateway_core::routing::Route;
use rangedb_proto::internal::v1::data_response::Result as NodeAnswer;
use rangedb_proto::v1::pipeline_result::Result as Answer;
use rangedb_proto::v1::{PipelineResult, RequestContext, pipeline_operation};
use rangedb_service::budget::time_to_answer;
use rangedb_service::calls::{CallReservation, SMALL_BYTES_MAX};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// Larger groups save little, and a group is answered only when its last value has been read.
const GROUP_KEYS_MAX: usize = 64;
/// The groups that a key is compared with. A list that reads more ranges gets smaller groups.
const OPEN_GROUPS_MAX: usize = 16;

#[derive(Default)]
pub struct GetGroups(pub Vec<GetGroup>);

pub struct GetGroup {
    route: Arc<Route>,
    keys: Vec<Bytes>,
    gets: Vec<(Received, CountedCall)>,
    /// For the answer, which the node cuts short if the values do not fit.
    memory: CallReservation,
}

impl GetGroups {
    /// Adds an operation to a group, or returns it.
    pub fn add(
        &mut self,
        executor: &Executor,
        caller: &Caller,
        received: Received,
    ) -> Option<Received> {
        let dispatcher = &executor.service.dispatcher;
        let Some(key) = plain_key(&received, caller) else { return Some(received) };
        let Some(counted) = dispatcher.open_calls.reads.try_start(executor.requester) else {
            return Some(received);
        };
        let fits = |group: &&mut GetGroup| {
            group.keys.len() < GROUP_KEYS_MAX && group.route.descriptor.span.contains(&key)
        };
        if let Some(group) = self.0.iter_mut().rev().take(OPEN_GROUPS_MAX).find(fits) {
            group.keys.push(key);
            group.gets.push((received, counted));
            return None;
        }
        let mut memory = CallReservation::default();
        match dispatcher.routes.cached_at(&key) {
            Some(route) if dispatcher.memory.try_grow_spare(&mut memory, SMALL_BYTES_MAX) => {
                let (keys, gets) = (vec![key], vec![(received, counted)]);
                self.0.push(GetGroup { route, keys, gets, memory });
                None
            }
            _ => Some(received),
        }
    }
}

/// The key of a linearizable get that passes all checks, costs its caller nothing, and needs no span.
fn plain_key(received: &Received, caller: &Caller) -> Option<Bytes> {
    let Some(pipeline_operation::Operation::Get(get)) = &received.wire.operation else {
        return None;
    };
    let is_latest = |it: &RequestContext| {
        it.transaction.is_empty() && it.at_version == 0 && validation::is_linearizable(it)
    };
    let is_plain = !received.was_grouped
        && received.wire.begin.is_none()
        && received.trace.is_none()
        && get.context.as_ref().is_none_or(is_latest)
        && caller.session().rate_limit() == 0
        && get.check(caller).is_ok()
        && validation::key("key", &get.key).is_ok();
    is_plain.then(|| get.key.clone())
}

impl GetGroup {
    /// Makes one attempt. Returns the gets that it has answered, and the others.
    pub async fn read(self, executor: Arc<Executor>) -> (Vec<Finished>, Vec<Received>) {
        let (dispatcher, began) = (&executor.service.dispatcher, Instant::now());
        let first_end = self.gets.iter().map(|(it, _)| executor.deadline(it, began)).min();
        let time = time_to_answer(first_end.unwrap_or(began) - began, Duration::ZERO);
        let mut execution = Execution::new(began, began + time, false).of(executor.requester);
        execution.answer_bytes_max = self.memory.bytes();
        let at = ReadOptions { independent: true, ..ReadOptions::default() };
        let operation = Operation::Get { keys: self.keys, at };
        let values = match dispatcher.attempt(&operation, &execution).await.0 {
            AttemptResult::Done(NodeAnswer::Get(page)) => page.values,
            _ => Vec::new(),
        };
        let (mut gets, now) = (self.gets.into_iter(), Instant::now());
        let answer = |(value, (get, counted)): (_, (Received, CountedCall))| {
            record_request(Method::Get, Code::Ok, now - began);
            counted.end(Code::Ok);
            let result = Some(Answer::Get(get_response(value, &dispatcher.timestamps)));
            get.finished(PipelineResult { tag: get.wire.tag, result, ..Default::default() }, now)
        };
        let mut found: Vec<_> = values.into_iter().zip(&mut gets).map(answer).collect();
        if let Some(last) = found.last_mut() {
            last.memory = self.memory;
            dispatcher.costs.log_if_slow(&FinishedCall {
                caller: executor.requester.caller,
                operation: Method::Get.into(),
                result: "ok",
                took: now - began,
                rows_examined: 0,
            });
        }
        let rest = gets.map(|(mut get, _)| {
            (get.deadline, get.was_grouped) = (Some(executor.deadline(&get, began)), true);
            get
        });
        (found, rest.collect())
    }
}
