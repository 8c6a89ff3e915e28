//! Executes one data request without replicas, for models that choose the order of requests themselves.
//!
//! Only reads and steps of transactions are possible without replicas.

use super::decode::{DataOperation, decode};
use super::{encode, steps};
use crate::execution::RequestError;
use crate::execution::read::RangeSnapshot;
use crate::execution::txn::standalone;
use rangedb_engine::Snapshot;
use rangedb_mvcc::{Mutation, TombstoneSet, multi_get};
use rangedb_proto::internal::v1::DataRequest;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;

/// Executes a request on a snapshot of the range with this span. `confirm` fails if the replica no longer leads;
/// `oracle` returns a new timestamp at each call. The caller proposes and applies the returned mutations.
pub fn answer(
    snapshot: Arc<dyn Snapshot>,
    range: &Span,
    request: DataRequest,
    confirm: &dyn Fn() -> Result<(), RequestError>,
    oracle: &mut dyn FnMut() -> Timestamp,
) -> (Answer, Vec<Mutation>) {
    attempt(snapshot, range, request, confirm, oracle)
        .unwrap_or_else(|error| (refused(error), Vec::new()))
}

/// Encodes an error that the model returns itself.
pub fn refused(error: RequestError) -> Answer {
    encode::error(error)
}

fn attempt(
    snapshot: Arc<dyn Snapshot>,
    range: &Span,
    request: DataRequest,
    confirm: &dyn Fn() -> Result<(), RequestError>,
    oracle: &mut dyn FnMut() -> Timestamp,
) -> Result<(Answer, Vec<Mutation>), RequestError> {
    match decode(request, tokio::time::Instant::now())?.operation {
        DataOperation::Get { keys, at } => {
            confirm()?;
            let read_ts = if at.version.is_zero() { Timestamp::MAX } else { at.version };
            let keys: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
            let context = at.context_at(read_ts);
            let values = multi_get(&*snapshot, &TombstoneSet::empty(), &keys, context)?;
            Ok((encode::values(values), Vec::new()))
        }
        DataOperation::TransactionStep(step) => {
            let outside = |_| {
                RequestError::Invalid("the keys of the step are not all in the range".to_owned())
            };
            let step = steps::restrict_to_range(step, range).map_err(outside)?;
            let view = RangeSnapshot::without_metadata(snapshot);
            let (result, mutations) = standalone::execute(&view, step, confirm, oracle)?;
            Ok((steps::encode_result(result), mutations))
        }
        DataOperation::Scan { .. }
        | DataOperation::Query { .. }
        | DataOperation::Write { .. }
        | DataOperation::Reserve(_)
        | DataOperation::Turn(_)
        | DataOperation::Increment { .. }
        | DataOperation::CommitStatus { .. }
        | DataOperation::CloseTimestamp { .. }
        | DataOperation::CloseRanges { .. }
        | DataOperation::History { .. } => {
            Err(RequestError::Invalid("a request of this kind needs replicas".to_owned()))
        }
    }
}
