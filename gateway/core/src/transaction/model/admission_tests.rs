//! The admission and the retries of calls together, with a test in the place of the node.

use super::gateway::Gateway;
use crate::admission::{Priority, Requester};
use crate::dispatch::{Dispatcher, Execution, Operation, ReadOptions, first_attempt};
use crate::errors::Failure;
use crate::nodes::RequestOutcome;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_error::Kind;
use rangedb_proto::internal::v1::{DataRequest, NodeError, NodePut};
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Code;

const TICK: Duration = Duration::from_millis(50);
/// The default `attempt_timeout`.
const ATTEMPT_TICKS: usize = 40;

type CallTask = JoinHandle<Result<(), Failure>>;

/// Starts gets and puts in turn, each of another caller. No deadline ends them.
fn start(dispatcher: &Arc<Dispatcher>, key: &'static str, count: u64) -> Vec<CallTask> {
    (0..count).map(|caller| tokio::spawn(call(Arc::clone(dispatcher), key, caller))).collect()
}

async fn call(dispatcher: Arc<Dispatcher>, key: &'static str, caller: u64) -> Result<(), Failure> {
    let (queue, operation) = if caller.is_multiple_of(2) {
        let get = Operation::Get { keys: vec![key.into()], at: ReadOptions::default() };
        (&dispatcher.open_calls.reads, get)
    } else {
        let put = NodePut { key: key.into(), ..NodePut::default() };
        let identity = first_attempt(vec![7_u8; 16].into(), Timestamp(1));
        (&dispatcher.open_calls.writes, Operation::Put(put, identity))
    };
    let requester = Requester { caller, priority: Priority::Normal };
    let deadline = Instant::now() + Duration::from_secs(600);
    let admitted = match queue.try_start(requester) {
        Some(admitted) => admitted,
        None => queue.wait(requester, deadline).await?,
    };
    let execution = Execution::new(Instant::now(), deadline, false);
    admitted.clone().scope(dispatcher.execute(&operation, execution)).await?;
    admitted.end(Code::Ok);
    Ok(())
}

fn count_open(calls: &[CallTask]) -> usize {
    calls.iter().filter(|call| !call.is_finished()).count()
}

/// Returns the requests of the next tick.
async fn tick(gateway: &Gateway) -> Vec<DataRequest> {
    // tidy: paused time advances only when no task can run.
    tokio::time::sleep(TICK).await;
    let messages = std::iter::repeat_with(|| gateway.take_sent()).take_while(|it| !it.is_empty());
    messages.flatten().map(|(_, request)| request).collect()
}

fn end(gateway: &Gateway, requests: &[DataRequest], outcome: fn() -> RequestOutcome) {
    for request in requests {
        gateway.connections[0].connection.end(request.tag, outcome());
    }
}

/// The dispatcher does not check the type of an answer.
fn served() -> RequestOutcome {
    RequestOutcome::Answered(Some(Answer::Write(Default::default())))
}

fn no_leader() -> RequestOutcome {
    let error =
        NodeError { kind: Some(Kind::NotLeader(Default::default())), ..NodeError::default() };
    RequestOutcome::Answered(Some(Answer::Error(error)))
}

async fn assert_served(gateway: &Gateway, calls: Vec<CallTask>) {
    end(gateway, &tick(gateway).await, served);
    for call in calls {
        assert_eq!(call.await.unwrap(), Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn after_six_seconds_without_an_answer_at_most_2000_calls_are_open() {
    let mut gateway = Gateway::new(false);
    let dispatcher = gateway.dispatcher(&[2, 3], false);
    for _ in 0..3 {
        assert_served(&gateway, start(&dispatcher, "a", 3_000)).await;
    }
    let (mut calls, mut sent) = (Vec::new(), Vec::<Vec<DataRequest>>::new());
    let until = Instant::now() + Duration::from_secs(6);
    while Instant::now() < until {
        if let Some(expired) = sent.len().checked_sub(ATTEMPT_TICKS) {
            end(&gateway, &sent[expired], || RequestOutcome::TimedOut);
        }
        calls.extend(start(&dispatcher, "a", 200));
        calls.extend(start(&dispatcher, "b", 200));
        sent.push(tick(&gateway).await);
    }
    let open = count_open(&calls);
    assert!((1_000..=2_000).contains(&open), "{open} of {} calls are open", calls.len());
}

#[tokio::test(start_paused = true)]
async fn a_range_without_a_leader_keeps_no_call_of_another_range_out() {
    let mut gateway = Gateway::new(false);
    let dispatcher = gateway.dispatcher(&[2, 3], false);
    let waiting = start(&dispatcher, "a", 3_000);
    end(&gateway, &tick(&gateway).await, no_leader);
    for _ in 0..20 {
        tick(&gateway).await;
    }
    assert_eq!(count_open(&waiting), 768);
    for call in waiting.into_iter().filter(JoinHandle::is_finished) {
        assert!(matches!(call.await.unwrap(), Err(Failure::RangeUnavailable { .. })));
    }
    assert_served(&gateway, start(&dispatcher, "b", 3_000)).await;
    // The other range still has places for an election of its own.
    let others = start(&dispatcher, "b", 100);
    end(&gateway, &tick(&gateway).await, no_leader);
    assert_served(&gateway, others).await;
}
