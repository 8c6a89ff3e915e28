//! Translates the Conditional call.

use super::transaction_buffers::WriteBuffer;
use super::validation;
use super::values::get_responses;
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::{Branch, Conditional, ConditionalResult, Predicate};
use rangedb_placement_client::TimestampClient;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::key_condition::Predicate as WirePredicate;
use rangedb_proto::v1::{
    ConditionalOperation, ConditionalRequest, ConditionalResponse, KeyCondition,
};
use rangedb_service::calls::CallReservation;
use rangedb_types::Timestamp;
use rangedb_types::limits::BATCH_GET_KEYS_MAX;

pub fn from_wire(request: ConditionalRequest) -> Result<Conditional, Failure> {
    let ConditionalRequest { conditions, then, otherwise } = request;
    let count = conditions.len() + then.len() + otherwise.len();
    if count > BATCH_GET_KEYS_MAX {
        let message =
            format!("{count} conditions and operations; at most {BATCH_GET_KEYS_MAX} per call");
        return Err(Failure::invalid("conditions", message));
    }
    if conditions.is_empty() {
        let message = "there is no condition; use Put or Batch instead";
        return Err(Failure::invalid("conditions", message));
    }
    Ok(Conditional {
        conditions: conditions.into_iter().map(condition).collect::<Result<_, _>>()?,
        then: branch("then", then)?,
        otherwise: branch("otherwise", otherwise)?,
    })
}

fn condition(condition: KeyCondition) -> Result<(Bytes, Predicate), Failure> {
    validation::key("conditions.key", &condition.key)?;
    let predicate = match condition.predicate {
        Some(WirePredicate::VersionIs(0)) => {
            let message = "no value has version 0; use `absent` for a key that must not exist";
            return Err(Failure::invalid("conditions.version_is", message));
        }
        Some(WirePredicate::VersionIs(version)) => Predicate::VersionIs(Timestamp(version)),
        Some(WirePredicate::ValueIs(value)) => Predicate::ValueIs(value),
        Some(WirePredicate::Absent(_)) => Predicate::Absent,
        Some(WirePredicate::Present(_)) => Predicate::Present,
        None => {
            let message = "the condition has no predicate";
            return Err(Failure::invalid("conditions.predicate", message));
        }
    };
    Ok((condition.key, predicate))
}

fn branch(field: &'static str, operations: Vec<ConditionalOperation>) -> Result<Branch, Failure> {
    let (mut gets, mut writes) = (Vec::new(), WriteBuffer::default());
    for operation in operations {
        match operation.operation {
            Some(Operation::Write(write)) => writes.add(write)?,
            Some(Operation::Get(key)) => {
                validation::key(field, &key)?;
                gets.push(key);
            }
            None => {
                return Err(Failure::invalid(field, "the operation is neither a write nor a get"));
            }
        }
    }
    let (writes, deleted) = writes.sorted()?;
    Ok(Branch { gets, writes, deleted })
}

/// The response, and the memory reserved for it.
pub fn to_wire(
    outcome: ConditionalResult,
    timestamps: &TimestampClient,
) -> (ConditionalResponse, CallReservation) {
    let ConditionalResult { succeeded, version, current, values, reservation } = outcome;
    let (current, values) = (get_responses(current, timestamps), get_responses(values, timestamps));
    (ConditionalResponse { succeeded, version: version.0, current, values }, reservation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::transaction_write::{Delete, WriteOp};
    use rangedb_proto::v1::{TransactionWrite, key_condition};
    use tonic::Code;

    fn when(key: &'static str, predicate: Option<WirePredicate>) -> KeyCondition {
        KeyCondition { key: key.into(), predicate }
    }

    fn delete(key: &'static str) -> ConditionalOperation {
        let write = TransactionWrite {
            key: key.into(),
            write_op: Some(WriteOp::Delete(Delete {})),
            ttl_ms: 0,
        };
        ConditionalOperation { operation: Some(Operation::Write(write)) }
    }

    #[test]
    fn invalid_requests_are_refused_with_the_field() {
        let absent = || Some(WirePredicate::Absent(key_condition::Absent {}));
        let request = |conditions, then| ConditionalRequest { conditions, then, otherwise: vec![] };
        let nothing = ConditionalOperation { operation: None };
        let table = [
            (request(vec![], vec![]), "conditions"),
            (request(vec![when("", absent())], vec![]), "conditions.key"),
            (request(vec![when("a", None)], vec![]), "conditions.predicate"),
            (
                request(vec![when("a", Some(WirePredicate::VersionIs(0)))], vec![]),
                "conditions.version_is",
            ),
            (request(vec![when("a", absent())], vec![nothing]), "then"),
            (request(vec![when("a", absent())], vec![delete("b"), delete("b")]), "writes.key"),
            (request(vec![when("a", absent()); 10_001], vec![]), "conditions"),
        ];
        for (request, named) in table {
            let failure = from_wire(request).unwrap_err();
            assert_eq!(failure.code(), Code::InvalidArgument, "{failure}");
            let Failure::Invalid { field, .. } = failure else { panic!("{failure}") };
            assert_eq!(field, named);
        }
        let system = from_wire(request(vec![when("_/x", absent())], vec![])).unwrap_err();
        assert_eq!(system.code(), Code::PermissionDenied);
    }
}
