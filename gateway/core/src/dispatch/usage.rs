//! What a request to a storage node costs, and to which operation and prefix that is attributed.

use super::{Dispatcher, Execution, KeyBound, Operation, TransactionStep};
use crate::costs::{Prefix, Subject, Usage};
use rangedb_proto::internal::v1::data_response::Result as Answer;

impl Dispatcher {
    /// Records an attempt. `answer` is `None` if it has failed.
    pub(super) fn record_cost(
        &self,
        operation: &Operation,
        execution: &Execution,
        answer: Option<&Answer>,
    ) {
        let (name, prefix) = name_and_prefix(operation);
        let subject = Subject { caller: execution.caller.0, operation: name, prefix };
        self.costs.record(&subject, usage(operation, answer));
    }
}

fn name_and_prefix(operation: &Operation) -> (&'static str, Prefix) {
    match operation {
        Operation::Get { keys, .. } => ("get", Prefix::of_keys(keys.as_slice())),
        Operation::Put(put, _) => ("put", Prefix::of_key(&put.key)),
        Operation::Delete(delete, _) => ("delete", Prefix::of_key(&delete.key)),
        Operation::Increment(increment, _) => ("increment", Prefix::of_key(&increment.key)),
        Operation::DeleteRange(it, _) => ("delete_range", Prefix::of_span(&it.start, &it.end)),
        Operation::Scan(scan, _) => ("range", Prefix::of_span(&scan.start, &scan.end)),
        Operation::Query(page) => ("query", Prefix::of_span(&page.wire.start, &page.wire.end)),
        Operation::TransactionStep(step) => ("transaction", prefix_of_step(step)),
        Operation::History(history, _) => {
            let ends = history.spans.first().zip(history.spans.last());
            let prefix = ends.map(|(first, last)| Prefix::of_span(&first.start, &last.end));
            ("history", prefix.unwrap_or(Prefix::EMPTY))
        }
        _ => ("other", Prefix::EMPTY),
    }
}

fn prefix_of_step(step: &TransactionStep) -> Prefix {
    match &step.upper {
        KeyBound::Included(last) => Prefix::of_keys(&[&step.first, last]),
        KeyBound::Excluded(end) => Prefix::of_span(&step.first, end),
    }
}

fn usage(operation: &Operation, answer: Option<&Answer>) -> Usage {
    // Gets cost the same whether or not they share a request.
    let requests = if let Operation::Get { keys, .. } = operation { keys.len() } else { 1 };
    let (rows, bytes): (u64, usize) = match answer {
        Some(Answer::Get(page)) => {
            (page.values.len() as u64, page.values.iter().map(|it| it.value.len()).sum())
        }
        Some(Answer::Scan(page)) => (
            page.count.max(page.entries.len() as u64),
            page.entries.iter().map(|it| it.key.len() + it.value.len()).sum(),
        ),
        Some(Answer::Query(page)) => (page.rows_examined, page.partial.len()),
        Some(Answer::History(page)) => {
            (page.changes.len() as u64, prost::Message::encoded_len(page))
        }
        Some(_) => (0, operation.cost_bytes()),
        None => (0, 0),
    };
    Usage { requests: requests as u64, rows, bytes: bytes as u64 }
}
