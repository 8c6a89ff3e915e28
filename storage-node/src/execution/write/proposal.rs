//! Proposes writes that have their latches and their timestamp.

use super::request::{Write, WriteIdentity, WriteOperation};
use super::{command, metrics};
use crate::execution::error::RequestError;
use crate::execution::latch::Latch;
use crate::execution::state::{InFlightWrite, TimestampGateError};
use crate::execution::target::Target;
use rangedb_proto::internal::v1::WriteCommand;
use rangedb_types::Timestamp;
use rangedb_types::limits::REQUEST_ID_LIFETIME_MS;
use std::time::Duration;

/// Writes are combined up to this size, far below that of a Raft entry.
const COMBINED_BYTES_MAX: usize = 256 << 10;

/// A write whose timestamp is in flight.
pub(super) struct AdmittedWrite {
    command: WriteCommand,
    in_flight: InFlightWrite,
}

/// Writes of one range, leadership and timestamp, which are proposed as one command.
pub(super) struct Proposal {
    target: Target,
    command: WriteCommand,
    bytes: usize,
    /// Kept until the outcome is settled. A target holds what its write has reserved in key spaces.
    held: Vec<(InFlightWrite, Latch, Target)>,
}

/// Admits a write with this timestamp; `None` as for [`begin_write`]. The caller holds its latch, and fetched `version`
/// under that latch.
pub(super) fn admit(
    write: &Write,
    version: Timestamp,
) -> Result<Option<AdmittedWrite>, RequestError> {
    let Write { target, operation, identity, .. } = write;
    check_age(identity, version)?;
    check_guards(write)?;
    let Some(in_flight) = begin_write(target, version)? else { return Ok(None) };
    check_seen_before(identity, version)?;
    let command = command::of_write(operation, identity, version)?;
    Ok(Some(AdmittedWrite { command, in_flight }))
}

/// Refuses a write of keys that a write guard protects.
pub(super) fn check_guards(write: &Write) -> Result<(), RequestError> {
    let guards = &write.target.state().write_guards;
    match &write.operation {
        WriteOperation::Put { key, .. } | WriteOperation::Delete { key, .. } => {
            guards.check_key(key, None)
        }
        WriteOperation::DeleteRange { span } => guards.check_span(span, None),
    }
}

/// Passes the timestamp gate. `None` if a read was served at or above the timestamp: the write needs a newer one.
pub(super) fn begin_write(
    target: &Target,
    version: Timestamp,
) -> Result<Option<InFlightWrite>, RequestError> {
    match target.state().timestamp_gate.begin_write(target.term(), version) {
        Ok(in_flight) => Ok(Some(in_flight)),
        Err(TimestampGateError::BelowServedRead) => {
            metrics::TIMESTAMPS_DISCARDED.inc();
            Ok(None)
        }
        Err(_) => Err(target.outdated()),
    }
}

/// Refuses an attempt whose fence may have expired by `version`.
pub(super) fn check_age(identity: &WriteIdentity, version: Timestamp) -> Result<(), RequestError> {
    match (is_too_old(version, identity.seen_version), identity.retry) {
        (false, _) => Ok(()),
        (true, false) => Err(RequestError::Fenced),
        (true, true) => Err(RequestError::OutcomeUnknown(
            "the retry is too late: the outcome of the write can no longer be found",
        )),
    }
}

/// Refuses an attempt that its retries would not find at `version`.
pub(super) fn check_seen_before(
    identity: &WriteIdentity,
    version: Timestamp,
) -> Result<(), RequestError> {
    if version <= identity.seen_version {
        let message = "the seen version is in the future; use one that was returned";
        return Err(RequestError::Invalid(message.to_owned()));
    }
    Ok(())
}

/// True if an attempt with this `seen_version` is refused at `now`.
pub(super) fn is_too_old(now: Timestamp, seen_version: Timestamp) -> bool {
    now.since(seen_version) > Duration::from_millis(REQUEST_ID_LIFETIME_MS)
}

impl AdmittedWrite {
    fn bytes(&self) -> usize {
        let mutations = self.command.mutations.iter();
        mutations.map(|it| it.key.len() + it.value.as_ref().map_or(0, |value| value.len())).sum()
    }
}

impl Proposal {
    pub(super) fn new(write: AdmittedWrite, latch: Latch, target: Target) -> Self {
        let bytes = write.bytes();
        let held = vec![(write.in_flight, latch, target.clone())];
        Self { target, command: write.command, bytes, held }
    }

    /// True if the write may be added.
    pub(super) fn accepts(&self, write: &AdmittedWrite, target: &Target) -> bool {
        self.target.range_id() == target.range_id()
            && self.target.leadership == target.leadership
            && self.command.commit_version == write.command.commit_version
            && self.bytes + write.bytes() <= COMBINED_BYTES_MAX
    }

    pub(super) fn add(&mut self, write: AdmittedWrite, latch: Latch, target: Target) {
        self.bytes += write.bytes();
        self.command.mutations.extend(write.command.mutations);
        self.held.push((write.in_flight, latch, target));
    }

    /// Proposes the writes at once. The future resolves with their version when the outcome is settled, and releases
    /// their latches and their timestamp then.
    pub(super) fn send(self) -> impl Future<Output = Result<Timestamp, RequestError>> + Send {
        let Self { target, command, held, .. } = self;
        let version = Timestamp(command.commit_version);
        let outcome = target.replica().propose(target.leadership, command);
        async move {
            let outcome = outcome.await;
            drop(held);
            outcome.map(|()| version).map_err(|error| target.propose_error(&error))
        }
    }
}
