//! The calls `Conditional` and `Batch`, which take one round trip where a transaction takes two or three.
//!
//! They have no request id, so they may be applied again after a lost response. The protocol of locks allows that.

use crate::attempts::{Attempts, TimeShare};
use crate::client::{key_value, timed};
use crate::error::{AttemptError, classify_status};
use crate::value::ttl_ms;
use crate::{Client, Error};
use bytes::Bytes;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::key_condition::Predicate;
use rangedb_proto::v1::transaction_write::{Delete, WriteOp};
use rangedb_proto::v1::{
    BatchRequest, ConditionalOperation, ConditionalRequest, ConditionalResponse, KeyCondition,
    TransactionWrite,
};
use std::time::Duration;

pub fn put(key: &Bytes, value: Bytes, ttl: Option<Duration>) -> TransactionWrite {
    let write_op = Some(WriteOp::Put(value));
    TransactionWrite { key: key.clone(), write_op, ttl_ms: ttl.map_or(0, ttl_ms) }
}

pub fn delete(key: &Bytes) -> TransactionWrite {
    TransactionWrite { key: key.clone(), write_op: Some(WriteOp::Delete(Delete {})), ttl_ms: 0 }
}

pub fn condition(key: &Bytes, predicate: Predicate) -> KeyCondition {
    KeyCondition { key: key.clone(), predicate: Some(predicate) }
}

/// Writes if all conditions hold, and otherwise reads a key.
pub fn write_if(
    conditions: Vec<KeyCondition>,
    writes: Vec<TransactionWrite>,
    otherwise: Option<Bytes>,
) -> ConditionalRequest {
    let wrap = |operation| ConditionalOperation { operation: Some(operation) };
    let then = writes.into_iter().map(Operation::Write).map(wrap).collect();
    let otherwise = otherwise.into_iter().map(Operation::Get).map(wrap).collect();
    ConditionalRequest { conditions, then, otherwise }
}

/// Also returns whether an earlier attempt may have been applied.
pub async fn conditional(
    client: &Client,
    attempts: Attempts,
    request: ConditionalRequest,
) -> Result<(ConditionalResponse, bool), Error> {
    let attempts = attempts.with_time_share(TimeShare::Steps);
    let sent = client.repeat(attempts, |gateway, time, is_repeated| {
        let (mut rpc, request) = (key_value(gateway), timed(request.clone(), time));
        async move {
            match rpc.conditional(request).await.map_err(classify_status) {
                Ok(response) => Ok((response.into_inner(), is_repeated)),
                // A gateway reports a conflict at the end of the attempt, when the call may have time left.
                Err(AttemptError::Final(error @ Error::Conflict { .. })) => {
                    Err(AttemptError::NotApplied(error))
                }
                Err(error) => Err(error),
            }
        }
    });
    let (response, is_repeated) = Box::pin(sent).await.map_err(|failure| match failure.error {
        Error::Unavailable { message } | Error::NoGateway { message, .. }
            if failure.maybe_applied =>
        {
            let message = format!("{message}; the lock may stay taken until it expires");
            Error::Unavailable { message }
        }
        error => error,
    })?;
    client.record_outcome(response.version);
    Ok((response, is_repeated))
}

pub async fn batch(client: &Client, writes: Vec<TransactionWrite>) -> Result<(), Error> {
    let request = BatchRequest { writes };
    let sent = client.unary(client.attempts(), key_value, &request, |mut rpc, call| async move {
        rpc.batch(call).await
    });
    sent.await.map(drop)
}
