use super::super::large::LargeConnections;
use super::super::pending::{LargeTransfer, Load};
use super::*;
use crate::nodes::{BulkWrite, Nodes};
use futures::FutureExt as _;
use rangedb_proto::internal::v1::{NodePut, data_request};
use rangedb_service::load_limit::REQUEST_OVERHEAD_BYTES;
use rangedb_types::NodeId;
use tokio::sync::oneshot::{Receiver, channel};

const CALL: CallerId = CallerId(1);

/// Submits `count` requests; returns how many were accepted, and their receivers.
fn submit(
    connection: &Connection,
    caller: CallerId,
    count: usize,
) -> (usize, Vec<Receiver<RequestOutcome>>) {
    submit_with(connection, caller, (Priority::Normal, 0), count)
}

fn submit_with(
    connection: &Connection,
    caller: CallerId,
    (priority, answer_bytes_max): (Priority, u64),
    count: usize,
) -> (usize, Vec<Receiver<RequestOutcome>>) {
    let expires = Instant::now() + Duration::from_secs(60);
    let now = Instant::now();
    let mut answers: Vec<_> = (0..count)
        .map(|_| {
            let (waiter, answer) = channel();
            let request = DataRequest { answer_bytes_max, ..DataRequest::default() };
            let submission =
                Submission { caller, priority, request, expires, deadline: expires, cost_bytes: 1 };
            connection.submit(submission, waiter, now);
            answer
        })
        .collect();
    answers.retain_mut(|answer| answer.try_recv().is_err());
    (answers.len(), answers)
}

/// Grants credit for this many small requests, and a quarter of it to batch requests.
fn grant(connection: &Connection, requests: usize) {
    let credit_bytes = (requests * REQUEST_OVERHEAD_BYTES) as u64;
    let batch_credit_bytes = credit_bytes / 4;
    connection.receive(DataResponses { credit_bytes, batch_credit_bytes, ..Default::default() });
}

#[tokio::test(start_paused = true)]
async fn bulk_writes_wait_for_the_backlog_of_any_replica_but_not_for_ever() {
    let (leader, follower) = (Connection::manual(), Connection::manual());
    let nodes = Nodes::manual([(NodeId(1), &leader), (NodeId(2), &follower)]);
    let batch = |replicas: u64, bytes: usize| {
        let mut batch = BulkWrite::default();
        batch.add((1..=replicas).map(NodeId), bytes);
        batch
    };
    let in_seconds = |seconds: u64| Instant::now() + Duration::from_secs(seconds);
    let waits = |it: BulkWrite| it.pace_call(&nodes, in_seconds(10)).now_or_never().is_none();
    follower.receive(DataResponses { backlog_percent: 100, ..DataResponses::default() });
    assert!(!waits(batch(2, 64 << 20)) && waits(batch(2, 1 << 20)));
    assert!(!waits(batch(1, 1 << 20)), "the range has no replica there");
    assert!(!waits(batch(2, 1 << 10)), "a small call is no bulk work");
    let deadline = in_seconds(2);
    batch(2, 1 << 20).pace_call(&nodes, deadline).await;
    assert!(Instant::now() < deadline && waits(batch(2, 1 << 20)));
    tokio::time::advance(Duration::from_secs(3)).await;
    assert!(!waits(batch(2, 1 << 20)), "the follower has stopped reporting");
}

#[test]
fn large_requests_use_more_credit_and_those_of_a_closed_loop_wait_for_it() {
    let (connection, now) = (Connection::manual(), Instant::now());
    grant(&connection, 400);
    let mut answers = Vec::new();
    for number in 0..CALLS_MIN + 10 {
        let (waiter, answer) = channel();
        let submission = Submission {
            caller: CALL,
            priority: Priority::Normal,
            request: DataRequest::default(),
            expires: now + Duration::from_secs(60),
            deadline: now + Duration::from_secs(60),
            cost_bytes: 9 * REQUEST_OVERHEAD_BYTES,
        };
        connection.submit(submission, waiter, if number < 50 { now } else { now + WAIT_MAX });
        connection.take_sent();
        answers.push(answer);
    }
    let state = connection.state.lock();
    assert_eq!((state.table.load().sent, state.table.len()), (40, CALLS_MIN));
    drop(answers);
}

#[test]
fn batch_requests_get_what_the_others_and_the_memory_of_the_node_leave() {
    let connection = Connection::manual();
    connection.receive(DataResponses { pressure_percent: Some(60), ..Default::default() });
    let (_, _batch) = submit_with(&connection, CALL, (Priority::Batch, 0), 400);
    assert_eq!(connection.take_sent().len(), 16);
    connection.receive(DataResponses { pressure_percent: Some(0), ..Default::default() });
    grant(&connection, 400);
    assert_eq!(connection.take_sent().len(), 84);
    let (_, _normal) = submit(&connection, CALL, 400);
    assert_eq!(connection.take_sent().len(), 300);
    // A credit of 0 is no limit.
    grant(&connection, 0);
    assert_eq!(connection.take_sent().len(), 400);
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_not_refused_while_the_node_has_credit() {
    let connection = Connection::manual();
    let (burst, _of_burst) = submit(&connection, CallerId(7), 100_000);
    let (single, _answers) = submit(&connection, CALL, 100);
    assert_eq!((burst, single), (100_000, 100));
    loop {
        let sent = connection.take_sent();
        if sent.is_empty() {
            break;
        }
        sent.into_iter().for_each(|request| connection.end(request.tag, RequestOutcome::TimedOut));
    }
    let state = connection.state.lock();
    assert_eq!((state.table.len(), state.table.load()), (0, Load::default()));
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_node_gets_fewer_requests_and_calls_are_refused_early() {
    let connection = Connection::manual();
    let (_, _answers) = submit(&connection, CALL, 400);
    let sent = connection.take_sent();
    assert_eq!(sent.len(), 400);
    grant(&connection, 300);
    let (first, _first) = submit(&connection, CALL, 1);
    assert!(first == 1 && connection.take_sent().is_empty(), "it waits for a place");
    let (waiting, _waiting) = submit(&connection, CALL, 2_000);
    assert_eq!(waiting, 1_023, "the queue is full");
    let (urgent, _urgent) = submit_with(&connection, CALL, (Priority::System, 0), 3);
    assert_eq!((urgent, connection.take_sent().len()), (3, 3));
    // Ending some requests frees places in the window.
    sent.iter().take(150).for_each(|it| connection.end(it.tag, RequestOutcome::TimedOut));
    assert_eq!(connection.take_sent().len(), 50);
    assert_eq!(connection.state.lock().table.load().in_flight.requests, 300);
}

#[tokio::test(start_paused = true)]
async fn a_flooding_caller_does_not_use_the_turns_of_others() {
    let connection = Connection::manual();
    let (_, _answers) = submit(&connection, CALL, 400);
    connection.take_sent();
    grant(&connection, 300);
    let (_, _first) = submit(&connection, CALL, 1);
    connection.take_sent();
    let (waiting, _waiting) = submit(&connection, CALL, 2_000);
    assert!(waiting < 2_000);
    let (other, _other) = submit(&connection, CallerId(2), 1);
    assert_eq!(other, 1);
}

#[test]
fn a_long_wait_refuses_puts_but_no_renewal() {
    let own = CallerId::default();
    for (caller, keep_value, is_refused) in
        [(CALL, false, true), (CALL, true, false), (own, false, false)]
    {
        let connection = Connection::manual();
        let _waiting = submit(&connection, caller, CALLS_MIN);
        let put = NodePut { keep_value, condition: Some(Default::default()), ..NodePut::default() };
        let operation = Some(data_request::Operation::Put(put));
        let request = DataRequest { operation, ..DataRequest::default() };
        let (priority, later) = (Priority::Normal, Instant::now() + WAIT_MAX);
        let expires = later + Duration::from_secs(60);
        let put =
            Submission { caller, priority, request, expires, deadline: expires, cost_bytes: 1 };
        assert_eq!(would_wait_too_long(&mut connection.state.lock(), &put, later), is_refused);
    }
}

#[test]
fn small_reads_pass_those_that_wait_for_large_answers() {
    let connection = Connection::manual();
    let (large, _large) =
        submit_with(&connection, CALL, (Priority::Normal, LARGE_ANSWERS_BYTES / 2), 100);
    let sent = connection.take_sent();
    assert_eq!((large, sent.len()), (100, 2));
    let (_, _small) = submit(&connection, CALL, 5);
    assert_eq!(connection.take_sent().len(), 5);
    connection.end(sent[0].tag, RequestOutcome::TimedOut);
    assert_eq!(connection.take_sent().len(), 1);
}

#[test]
fn ended_requests_leave_the_queue() {
    let connection = Connection::manual();
    let (_, _answers) = submit(&connection, CALL, 100);
    let mut state = connection.state.lock();
    state.table.take_all();
    remove_ended(&mut state);
    assert!(state.queues.iter().flatten().all(FairQueue::is_empty));
}

#[test]
fn a_silent_node_keeps_requests_for_leaders_until_their_ranges_are_given_up() {
    let (connection, now) = (Connection::manual(), Instant::now());
    let later = now + Duration::from_secs(5);
    let ask = |range_id, is_for_follower: bool, at| {
        let replica = is_for_follower.then(Default::default);
        let request = DataRequest { range_id, replica, ..DataRequest::default() };
        let (priority, expires) = (Priority::Normal, now + Duration::from_secs(60));
        let (waiter, answer) = channel();
        let submission = Submission {
            caller: CALL,
            priority,
            request,
            expires,
            deadline: expires,
            cost_bytes: 1,
        };
        connection.submit(submission, waiter, at);
        answer
    };
    let [mut first, mut second, mut stale] =
        [ask(1, false, now), ask(2, false, now), ask(3, true, now)];
    connection.take_sent();
    let given_up = BTreeSet::from([RangeId(1)]);
    connection.give_up(&given_up, later);
    assert!(!connection.end_expired(later) && connection.ranges_in_silence(later).is_empty());
    assert!(first.try_recv().is_err() && stale.try_recv().is_err(), "the stream is not open yet");

    connection.receive(DataResponses { is_sign_of_life: true, ..DataResponses::default() });
    assert_eq!(connection.ranges_in_silence(later), [RangeId(1), RangeId(2)].into());
    assert!(matches!(ask(3, true, later).try_recv(), Ok(RequestOutcome::NotSent)));
    let mut unsent = ask(1, false, later);
    connection.end_expired(later);
    assert!(matches!(stale.try_recv(), Ok(RequestOutcome::TimedOut)));
    assert!(first.try_recv().is_err());
    connection.give_up(&given_up, later);
    assert!(matches!(first.try_recv(), Ok(RequestOutcome::TimedOut)), "it may have been applied");
    assert!(matches!(unsent.try_recv(), Ok(RequestOutcome::NotSent)));
    assert!(second.try_recv().is_err());
}

#[test]
fn a_large_transfer_does_not_wait_for_a_node_that_is_known_to_have_failed() {
    let (usual, large) = (Connection::manual(), LargeConnections::new(Connection::manual));
    assert!(large.get(LargeTransfer::Request, &usual).is_some());
    usual.close();
    assert!(large.get(LargeTransfer::Request, &usual).is_none());
    assert!(large.get(LargeTransfer::Answer, &usual).is_none());
    assert_eq!(large.started().count(), 1);
}
