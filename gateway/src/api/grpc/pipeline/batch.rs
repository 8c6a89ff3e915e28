//! The operations of a Pipeline that start together, grouped so that the stream and each connection are locked once.
//!
//! Invariant: an operation is counted by the stream before it can have a result.

use super::results::Admitted;
use super::ticket::OperationTicket;
use super::waiters::{FirstAttempt, StreamContext};
use bytes::Bytes;
use rangedb_gateway_core::dispatch::{Operation, ReadOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::nodes::{RequestWaiter, SMALL_ANSWER_BYTES_MAX, Submission};
use rangedb_gateway_core::routing::Route;
use rangedb_types::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Keys per request. Larger groups save little, and a group is answered only when its last value has been read.
const GROUP_KEYS_MAX: usize = 64;
/// Small reads must not wait behind large ones because they share a request.
const GROUP_BYTES_MAX: usize = SMALL_ANSWER_BYTES_MAX as usize - GROUP_SPARE_BYTES;
/// Open groups that a key is compared with. A message that reads more ranges gets smaller groups.
const OPEN_GROUPS_MAX: usize = 16;
/// How many bytes the values of a group may exceed their expected size by. Few values differ much from the others.
const GROUP_SPARE_BYTES: usize = 4 << 10;
/// A read may join a group whose deadline is earlier by this much.
const DEADLINE_SLACK: Duration = Duration::from_millis(100);

struct ReadGroup {
    route: Arc<Route>,
    node: NodeId,
    /// The deadlines of the reads that may join. The first is that of the request.
    deadlines: (Instant, Instant),
    answer_bytes: usize,
    keys: Vec<Bytes>,
    tickets: Vec<OperationTicket>,
}

/// Requests that are ready to be sent.
pub struct RequestBatch<'a> {
    context: &'a Arc<StreamContext>,
    now: Instant,
    /// The operations that the stream has not counted yet.
    admitted: Admitted,
    /// The route of the last key, which often is that of the next one.
    last: Option<(Arc<Route>, NodeId)>,
    groups: Vec<ReadGroup>,
    by_node: Vec<(NodeId, Vec<(Submission, RequestWaiter)>)>,
}

impl<'a> RequestBatch<'a> {
    pub fn new(context: &'a Arc<StreamContext>, now: Instant) -> Self {
        let (groups, by_node) = (Vec::new(), Vec::new());
        Self { context, now, admitted: Admitted::default(), last: None, groups, by_node }
    }

    /// Adds a read, to a group if possible.
    pub fn get(&mut self, ticket: OperationTicket, key: Bytes) {
        let Some((route, node)) = self.target(&ticket, &key) else {
            return self.alone(&ticket).run_operation(ticket, Operation::get(vec![key]), None);
        };
        self.admitted.add(&ticket);
        let fits = |group: &&mut ReadGroup| {
            Arc::ptr_eq(&group.route, &route)
                && group.node == node
                && (group.deadlines.0..=group.deadlines.1).contains(&ticket.deadline)
                && group.keys.len() < GROUP_KEYS_MAX
                && group.answer_bytes + ticket.answer_bytes <= GROUP_BYTES_MAX
        };
        if let Some(group) = self.groups.iter_mut().rev().take(OPEN_GROUPS_MAX).find(fits) {
            group.answer_bytes += ticket.answer_bytes;
            group.keys.push(key);
            group.tickets.push(ticket);
        } else {
            self.groups.push(ReadGroup {
                route: Arc::clone(&route),
                node,
                deadlines: (ticket.deadline, ticket.deadline + DEADLINE_SLACK),
                answer_bytes: ticket.answer_bytes,
                keys: vec![key],
                tickets: vec![ticket],
            });
        }
        self.last = Some((route, node));
    }

    /// Adds a write of one key.
    pub fn write(&mut self, ticket: OperationTicket, operation: Operation) {
        let target = operation.single_key().and_then(|key| self.target(&ticket, key));
        let Some((route, node)) = target else {
            return self.alone(&ticket).run_operation(ticket, operation, None);
        };
        self.admitted.add(&ticket);
        self.last = Some((Arc::clone(&route), node));
        let context = Arc::clone(self.context);
        let submission = context.dispatcher.submission(
            &operation,
            &route,
            &context.execution(&ticket),
            self.now,
        );
        let waiter = FirstAttempt { context, tickets: ticket, operation, route, node };
        self.add(node, submission, RequestWaiter::Stream(Box::new(waiter)));
    }

    /// Adds an operation that is not executed.
    pub fn fail(&mut self, ticket: OperationTicket, failure: Failure) {
        self.alone(&ticket).finish(&ticket, Err(failure), self.now);
    }

    /// Counts an operation that does not wait for [`Self::send`].
    pub fn alone(&self, ticket: &OperationTicket) -> &'a Arc<StreamContext> {
        let mut admitted = Admitted::default();
        admitted.add(ticket);
        self.context.results.admit(admitted);
        self.context
    }

    /// Where the first attempt goes; `None` if the operation needs a task, for its trace or to look up its route.
    fn target(&mut self, ticket: &OperationTicket, key: &[u8]) -> Option<(Arc<Route>, NodeId)> {
        if ticket.is_traced {
            return None;
        }
        self.last.take().filter(|(route, _)| route.descriptor.span.contains(key)).or_else(|| {
            let route = self.context.dispatcher.routes.cached_at(key)?;
            let node = route.target()?;
            Some((route, node))
        })
    }

    fn add(&mut self, node: NodeId, submission: Submission, waiter: RequestWaiter) {
        match self.by_node.iter_mut().find(|(known, _)| *known == node) {
            Some((_, requests)) => requests.push((submission, waiter)),
            None => self.by_node.push((node, vec![(submission, waiter)])),
        }
    }

    /// Submits all requests to their nodes.
    pub fn send(mut self) {
        let context = self.context;
        context.results.admit(self.admitted);
        for group in std::mem::take(&mut self.groups) {
            let ReadGroup { route, node, answer_bytes, keys, tickets, .. } = group;
            let at = ReadOptions { independent: true, ..ReadOptions::default() };
            let operation = Operation::Get { keys, at };
            let mut execution = context.execution(&tickets[0]);
            execution.answer_bytes_max = (answer_bytes + GROUP_SPARE_BYTES) as u64;
            let submission =
                context.dispatcher.submission(&operation, &route, &execution, self.now);
            let waiter =
                FirstAttempt { context: Arc::clone(context), tickets, operation, route, node };
            self.add(node, submission, RequestWaiter::Stream(Box::new(waiter)));
        }
        for (node, requests) in self.by_node {
            context.dispatcher.nodes.submit(node, requests, self.now);
        }
    }
}
