//! Executes commands through the quorum.

use super::core::Core;
use super::error::ProposeError;
use super::leadership::Term;
use super::metrics;
use crate::state::{Command, LoggedCommand, Response};
use openraft::error::{ClientWriteError, RaftError};
use rangedb_host::detached;
use tokio::time::Instant;

/// Proposes a command. Returns its response, and the term in which it was appended to the log.
pub(super) async fn propose(
    core: &Core,
    command: Command,
    deadline: Instant,
) -> Result<(Response, Term), ProposeError> {
    let handed_over = tokio::time::timeout_at(deadline, core.handovers.wait()).await;
    handed_over.map_err(|_| ProposeError::NotLeader)?;
    let call = core.begin_call().map_err(|_| ProposeError::Stopped)?;
    let logged = LoggedCommand::new(core.own.levels().active(), command);
    let (raft, deadline) = (core.raft.clone(), deadline + core.disk_delay());
    // The task outlives a cancelled caller, so that shutdown waits for the write, and openraft can deliver its answer.
    let writing = detached(async move {
        let _call = call;
        // openraft can hang in rare cases, so every wait for it has a limit.
        tokio::time::timeout_at(deadline, raft.client_write(logged)).await
    });
    let result = match writing.await.map_err(|_| ProposeError::Stopped)? {
        Err(_) => Err(ProposeError::OutcomeUnknown),
        Ok(Ok(written)) => Ok((written.data, Term(written.log_id.leader_id.term))),
        // openraft returns this only for commands that were not appended, or were truncated again.
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
            Err(ProposeError::NotLeader)
        }
        Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(_)))) => {
            Err(ProposeError::OutcomeUnknown)
        }
        Ok(Err(RaftError::Fatal(_))) => Err(ProposeError::Stopped),
    };
    let outcome = match &result {
        Ok(_) => "done",
        Err(ProposeError::NotLeader) => "not_leader",
        Err(_) => "unknown",
    };
    metrics::PROPOSALS.with_label_values(&[outcome]).inc();
    result
}
