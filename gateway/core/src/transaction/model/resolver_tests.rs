//! The queues of resolvers, with a test in the place of the node.

use super::client::key;
use super::gateway::{FIRST, Gateway, range};
use crate::dispatch::{Dispatcher, Resolution, Resolvers};
use crate::nodes::RequestOutcome;
use crate::transaction::steps::{Decided, mark};
use rangedb_proto::internal::v1::TransactionStepResult;
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::transaction_step::Kind;
use rangedb_types::{Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

fn add(dispatcher: &Arc<Dispatcher>, primary: &str) -> JoinHandle<bool> {
    let step = mark(TransactionId::new(Timestamp(1)), &key(primary), Timestamp(2));
    let (dispatcher, deadline) = (Arc::clone(dispatcher), Instant::now() + Duration::from_secs(60));
    tokio::spawn(async move { dispatcher.try_resolve(step, deadline).await })
}

/// The tag and the number of steps of each new request.
async fn sent(gateway: &Gateway) -> Vec<(u64, usize)> {
    // tidy: paused time advances only when no task can run.
    tokio::time::sleep(Duration::from_millis(1)).await;
    let requests = gateway.take_sent().into_iter().map(|(_, request)| {
        let Some(Operation::TransactionStep(step)) = request.operation else { panic!("no step") };
        let Some(Kind::Resolutions(all)) = step.kind else { panic!("another step") };
        (request.tag, all.steps.len())
    });
    requests.collect()
}

fn answer(gateway: &Gateway, tag: u64, skipped: Vec<u64>) {
    let result = TransactionStepResult { skipped, ..TransactionStepResult::default() };
    let outcome = RequestOutcome::Answered(Some(Answer::TransactionStep(result)));
    gateway.connections[0].connection.end(tag, outcome);
}

#[tokio::test(start_paused = true)]
async fn steps_wait_for_the_previous_answer_of_their_range_unless_the_queue_is_full() {
    let mut gateway = Gateway::new(false);
    let dispatcher = gateway.dispatcher(&[2, 3], false);
    let first = add(&dispatcher, "a");
    let [(tag, 1)] = sent(&gateway).await[..] else { panic!("a single step does not wait") };
    let [executed, skipped, _other_range] = ["a", "aa", "b"].map(|it| add(&dispatcher, it));
    assert!(matches!(sent(&gateway).await[..], [(_, 1)]));
    answer(&gateway, tag, Vec::new());
    let [(tag, 2)] = sent(&gateway).await[..] else { panic!("both share a request") };
    answer(&gateway, tag, vec![1]);
    assert!(first.await.unwrap() && executed.await.unwrap() && !skipped.await.unwrap());
    let _many: Vec<_> = (0..300).map(|_| add(&dispatcher, "b")).collect();
    assert!(matches!(sent(&gateway).await[..], [(_, 256)]));
}

#[tokio::test(start_paused = true)]
async fn a_mark_waits_for_another_step_of_its_range_but_not_for_ever() {
    let mut gateway = Gateway::new(false);
    let mut dispatcher = gateway.dispatcher(&[2, 3], false);
    Arc::get_mut(&mut dispatcher).unwrap().resolvers = Resolvers::holding_marks();
    let _marks = ["a", "b"].map(|it| add(&dispatcher, it));
    assert!(sent(&gateway).await.is_empty());
    let decided =
        Decided { id: TransactionId::new(Timestamp(3)), primary: &key("b"), version: None };
    let kind = decided.keys_step(vec![key("a")]);
    let (step, second) =
        (Resolution { first: key("a"), last: key("a"), kind }, Duration::from_secs(1));
    tokio::spawn(async move { dispatcher.try_resolve(step, Instant::now() + 9 * second).await });
    assert!(matches!(sent(&gateway).await[..], [(_, 2)]));
    tokio::time::advance(second).await;
    assert!(matches!(sent(&gateway).await[..], [(_, 1)]));
}

#[tokio::test(start_paused = true)]
async fn steps_return_to_their_callers_if_their_range_is_split() {
    let mut gateway = Gateway::new(false);
    let dispatcher = gateway.dispatcher(&[1], false);
    let _first = add(&dispatcher, "a");
    let [(tag, 1)] = sent(&gateway).await[..] else { panic!("a single step does not wait") };
    let [left, right] = ["a", "b"].map(|it| add(&dispatcher, it));
    assert!(sent(&gateway).await.is_empty());
    for mut part in [range(2, false), range(3, false)] {
        part.epoch.version += 1;
        dispatcher.routes.insert(part, Some(FIRST));
    }
    answer(&gateway, tag, Vec::new());
    assert!(sent(&gateway).await.is_empty() && gateway.tasks.is_empty());
    assert!(!left.await.unwrap() && !right.await.unwrap());
}
