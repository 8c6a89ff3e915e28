//! A valid Txn with its native keys. Pure.

use crate::call::Access;
use crate::keys::{KeySpan, Keys};
use crate::wire::compare::CompareTarget;
use crate::wire::request_op::Request;
use crate::wire::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;

/// Executes `success` if all comparisons hold, and otherwise `failure`.
#[derive(Debug, Default)]
pub(super) struct Program {
    pub comparisons: Vec<(KeySpan, Compare)>,
    pub success: Vec<Operation>,
    pub failure: Vec<Operation>,
    /// The request was a Put or a DeleteRange.
    pub is_single_call: bool,
}

#[derive(Debug)]
pub(super) enum Operation {
    Range(KeySpan, RangeRequest),
    Put(KeySpan, PutRequest),
    Delete { span: KeySpan, returns_previous: bool },
    Txn(Program),
}

impl Operation {
    pub fn put(keys: &Keys, request: PutRequest) -> Self {
        Self::Put(keys.span(&request.key, &[]), request)
    }

    pub fn delete(keys: &Keys, request: &DeleteRangeRequest) -> Self {
        let span = keys.span(&request.key, &request.range_end);
        Self::Delete { span, returns_previous: request.prev_kv }
    }

    fn new(keys: &Keys, request: Request) -> Self {
        match request {
            Request::RequestRange(it) => Self::Range(keys.span(&it.key, &it.range_end), it),
            Request::RequestPut(it) => Self::put(keys, it),
            Request::RequestDeleteRange(it) => Self::delete(keys, &it),
            Request::RequestTxn(it) => Self::Txn(Program::new(keys, it)),
        }
    }

    /// The keys that it may write.
    pub const fn written(&self) -> Option<&KeySpan> {
        match self {
            Self::Put(span, _) | Self::Delete { span, .. } => Some(span),
            Self::Range(..) | Self::Txn(_) => None,
        }
    }
}

/// A comparison or an operation, at any depth and in any branch.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    Comparison(&'a KeySpan, &'a Compare),
    Operation(&'a Operation),
}

impl<'a> Part<'a> {
    /// True for a write whose response has the values that it replaces.
    pub const fn returns_previous(self) -> bool {
        match self {
            Self::Operation(Operation::Put(_, request)) => request.prev_kv,
            Self::Operation(Operation::Delete { returns_previous, .. }) => *returns_previous,
            _ => false,
        }
    }

    pub const fn access(self) -> Option<(Access, &'a KeySpan)> {
        match self {
            Self::Comparison(span, _) | Self::Operation(Operation::Range(span, _)) => {
                Some((Access::Read, span))
            }
            Self::Operation(Operation::Put(span, _) | Operation::Delete { span, .. }) => {
                Some((Access::Write, span))
            }
            Self::Operation(Operation::Txn(_)) => None,
        }
    }

    /// True if it looks at the values of a span that may have several keys.
    fn reads_values_of_span(self) -> bool {
        let reads_values = match self {
            Self::Comparison(_, compare) => compare.target == CompareTarget::Value as i32,
            Self::Operation(Operation::Range(_, request)) => super::select::needs_values(request),
            Self::Operation(Operation::Delete { returns_previous, .. }) => *returns_previous,
            Self::Operation(Operation::Put(..) | Operation::Txn(_)) => false,
        };
        reads_values && self.access().is_some_and(|(_, span)| !span.is_one_key())
    }
}

/// The number of comparisons and operations of a Txn, at any depth.
pub(super) fn parts(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure).map(|it| match &it.request {
        Some(Request::RequestTxn(nested)) => 1 + parts(nested),
        _ => 1,
    });
    request.compare.len() + operations.sum::<usize>()
}

impl Program {
    pub fn new(keys: &Keys, request: TxnRequest) -> Self {
        let branch = |operations: Vec<RequestOp>| -> Vec<Operation> {
            let requests = operations.into_iter().filter_map(|it| it.request);
            requests.map(|request| Operation::new(keys, request)).collect()
        };
        let comparisons = request.compare.into_iter();
        Self {
            comparisons: comparisons.map(|it| (keys.span(&it.key, &it.range_end), it)).collect(),
            success: branch(request.success),
            failure: branch(request.failure),
            is_single_call: false,
        }
    }

    pub fn of_one(operation: Operation) -> Self {
        Self { success: vec![operation], is_single_call: true, ..Self::default() }
    }

    /// As [`parts`].
    pub fn parts(&self) -> usize {
        let operations = self.success.iter().chain(&self.failure).map(|it| match it {
            Operation::Txn(nested) => 1 + nested.parts(),
            _ => 1,
        });
        self.comparisons.len() + operations.sum::<usize>()
    }

    pub fn visit<'a>(&'a self, visitor: &mut dyn FnMut(Part<'a>)) {
        for (span, compare) in &self.comparisons {
            visitor(Part::Comparison(span, compare));
        }
        for operation in self.success.iter().chain(&self.failure) {
            match operation {
                Operation::Txn(nested) => nested.visit(visitor),
                operation => visitor(Part::Operation(operation)),
            }
        }
    }

    /// The key that all writes of all branches name, if there is one.
    pub fn only_written_key(&self) -> Option<&Bytes> {
        let (mut first, mut is_only) = (None::<&KeySpan>, true);
        self.visit(&mut |part| {
            if let Some((Access::Write, span)) = part.access() {
                is_only &= *first.get_or_insert(span) == span;
            }
        });
        first.filter(|span| is_only && span.is_one_key()).map(|span| &span.start)
    }

    /// False if the envelopes of spans suffice without their values.
    pub fn reads_values_of_spans(&self) -> bool {
        let mut found = false;
        self.visit(&mut |part| found |= part.reads_values_of_span());
        found
    }

    /// True if it has operations, and all are reads that accept an older state.
    pub fn is_serializable_read(&self) -> bool {
        let mut operations = self.success.iter().chain(&self.failure).peekable();
        operations.peek().is_some()
            && operations.all(|it| matches!(it, Operation::Range(_, range) if range.serializable))
    }
}
