//! The commands that are proposed for writes.

use super::request::{WriteIdentity, WriteOperation};
use crate::execution::error::RequestError;
use rangedb_mvcc::{Mutation, fence};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::limits::RAFT_ENTRY_BYTES_MAX;
use rangedb_types::{RangeId, RequestId, Timestamp};

/// An upper bound for the bytes of an entry besides keys and values.
const ENTRY_OVERHEAD_BYTES: usize = 1 << 10;

/// The command of a write with its commit timestamp.
///
/// # Errors
/// `Invalid` if it does not fit in a Raft entry.
pub(super) fn of_write(
    operation: &WriteOperation,
    identity: &WriteIdentity,
    version: Timestamp,
) -> Result<wire::WriteCommand, RequestError> {
    let request_id = identity.request_id;
    let mutations = match operation {
        WriteOperation::Put { key, value, ttl_ms, .. } => {
            let value = value.as_ref().expect("a renewal has read the present value");
            rangedb_mvcc::put(key, value, *ttl_ms, version, request_id)
        }
        WriteOperation::Delete { key, .. } => rangedb_mvcc::delete(key, version, request_id),
        WriteOperation::DeleteRange { span } => {
            rangedb_mvcc::delete_range(span, version, request_id)
        }
    };
    of_mutations(mutations, version)
}

/// The command of mutations that write versions at a commit timestamp, or no versions if it is zero.
///
/// # Errors
/// `Invalid` if it does not fit in a Raft entry.
pub(crate) fn of_mutations(
    mutations: Vec<Mutation>,
    version: Timestamp,
) -> Result<wire::WriteCommand, RequestError> {
    let bytes: usize = mutations.iter().map(Mutation::byte_size).sum();
    if bytes + ENTRY_OVERHEAD_BYTES > RAFT_ENTRY_BYTES_MAX {
        return Err(RequestError::Invalid(format!(
            "the write has {bytes} bytes; a write may have {} bytes",
            RAFT_ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES
        )));
    }
    Ok(command(mutations, version))
}

/// The command that fences off a request and removes expired fences.
pub(super) fn of_fence(
    range_id: RangeId,
    request_id: RequestId,
    now: Timestamp,
    expired: &[RequestId],
) -> wire::WriteCommand {
    let mut mutations = vec![fence::fence(range_id, request_id, now)];
    mutations.extend(expired.iter().map(|expired| fence::remove_fence(range_id, *expired)));
    command(mutations, Timestamp::ZERO)
}

fn command(mutations: Vec<Mutation>, version: Timestamp) -> wire::WriteCommand {
    let mutations = mutations.into_iter().map(|mutation| wire::Mutation {
        family: mutation.family.number(),
        key: mutation.key,
        value: mutation.value,
    });
    wire::WriteCommand { mutations: mutations.collect(), commit_version: version.0, freed_bytes: 0 }
}
