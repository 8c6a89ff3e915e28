//! The node requests of one Pipeline message, grouped so that each link is locked and woken once.
//!
//! Owns: which reads share a request. Must not know: what the results are.

use super::waiters::{GetWaiter, OperationTicket, StreamContext, WriteWaiter};
use crate::dispatch::{Operation, ReadOptions};
use crate::nodes::{RequestOutcome, RequestWaiter, Submission};
use crate::routing::Route;
use bytes::Bytes;
use rangedb_types::NodeId;
use std::sync::Arc;
use tokio::time::Instant;

/// Keys per request. Larger groups save little, and a group is answered only when its largest value has been read.
const GROUP_KEYS_MAX: usize = 64;
/// Open groups that a key is compared with. A message that reads more ranges gets smaller groups.
const OPEN_GROUPS_MAX: usize = 16;
/// How many bytes the values of a group may exceed their expected size by. Few values differ much from the others.
const GROUP_SPARE_BYTES: u64 = 4 << 10;

struct ReadGroup {
    route: Arc<Route>,
    node: NodeId,
    deadline: Instant,
    keys: Vec<Bytes>,
    tickets: Vec<OperationTicket>,
}

/// Requests that are ready to be sent.
#[derive(Default)]
pub struct RequestBatch {
    groups: Vec<ReadGroup>,
    by_node: Vec<(NodeId, Vec<Submission>)>,
}

impl RequestBatch {
    /// Adds a read, to a group if possible.
    pub fn get(&mut self, route: Arc<Route>, node: NodeId, ticket: OperationTicket, key: Bytes) {
        let fits = |group: &&mut ReadGroup| {
            Arc::ptr_eq(&group.route, &route)
                && group.node == node
                && group.deadline == ticket.deadline
                && group.keys.len() < GROUP_KEYS_MAX
        };
        if let Some(group) = self.groups.iter_mut().rev().take(OPEN_GROUPS_MAX).find(fits) {
            group.keys.push(key);
            group.tickets.push(ticket);
            return;
        }
        let (keys, tickets) = (vec![key], vec![ticket]);
        self.groups.push(ReadGroup { route, node, deadline: ticket.deadline, keys, tickets });
    }

    /// Adds a write.
    pub fn write(
        &mut self,
        context: &Arc<StreamContext>,
        route: Arc<Route>,
        node: NodeId,
        ticket: OperationTicket,
        operation: Operation,
    ) {
        let waiter = Box::new(WriteWaiter {
            context: Arc::clone(context),
            ticket,
            operation: operation.clone(),
            route: Arc::clone(&route),
            node,
        });
        self.add(context, &route, node, ticket.deadline, (&operation, 0), waiter);
    }

    fn add(
        &mut self,
        context: &StreamContext,
        route: &Route,
        node: NodeId,
        deadline: Instant,
        (operation, answer_bytes_max): (&Operation, u64),
        waiter: Box<dyn RequestWaiter>,
    ) {
        let mut submission =
            context.dispatcher.submission(operation, route, false, deadline, waiter);
        submission.request.answer_bytes_max = answer_bytes_max;
        submission.caller = context.caller_id();
        submission.priority = context.priority;
        match self.by_node.iter_mut().find(|(known, _)| *known == node) {
            Some((_, submissions)) => submissions.push(submission),
            None => self.by_node.push((node, vec![submission])),
        }
    }

    /// Submits all requests to their links.
    pub fn send(mut self, context: &Arc<StreamContext>) {
        for group in std::mem::take(&mut self.groups) {
            let ReadGroup { route, node, deadline, keys, tickets } = group;
            let expected: u64 = tickets.iter().map(|ticket| ticket.answer_bytes).sum();
            let at = ReadOptions { independent: true, ..ReadOptions::default() };
            let operation = Operation::Get { keys, at };
            let waiter = Box::new(GetWaiter {
                context: Arc::clone(context),
                tickets,
                operation: operation.clone(),
                route: Arc::clone(&route),
                node,
            });
            let answer_bytes_max = expected + GROUP_SPARE_BYTES;
            self.add(context, &route, node, deadline, (&operation, answer_bytes_max), waiter);
        }
        for (node, submissions) in self.by_node {
            if let Some(link) = context.dispatcher.link(node) {
                link.submit(submissions);
                continue;
            }
            let mut wakes = crate::nodes::Wakes::default();
            for submission in submissions {
                submission.waiter.complete(RequestOutcome::NotSent, &mut wakes);
            }
            wakes.wake_all();
        }
    }
}
