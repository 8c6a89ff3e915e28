//! Waits for the completion of administration commands. Invariant: reaching the deadline ends the wait, but not the
//! command.

use super::wait_limit::WaitLimit;
use crate::admin::{Admin, read};
use crate::support::connect;
use crate::support::exit::{Exit, Failure};
use crate::support::progress::Progress;
use rangedb_proto::v1::range_job_status::State;
use rangedb_proto::v1::{
    DrainNodeRequest, GetRangeRequest, GetRangeResponse, GetUpgradeRequest, ListNodesRequest,
    ListPlacementRequest, ListPlacementResponse, NodeStatus, RangeStatus, RemoveNodeRequest,
};
use std::hash::Hash;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status};

/// Polling interval.
pub const PAUSE: Duration = Duration::from_millis(250);
/// Timeout of one poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Default maximum wait for the progress of a range job.
pub const RANGE_LIMIT: Duration = Duration::from_secs(60);
/// Default maximum wait for the progress of a drain.
pub const NODE_LIMIT: Duration = Duration::from_secs(600);

const STATUS: &str = "admin cluster status";

pub fn poll_request<T>(message: T) -> Request<T> {
    connect::request(message, POLL_TIMEOUT)
}

/// A wait, with its limit and its line of progress.
pub struct Wait {
    pub limit: WaitLimit,
    pub progress: Progress,
}

impl Wait {
    pub fn new(admin: &Admin, stall_max: Duration, message: &str) -> Self {
        let limit = WaitLimit::new(admin.options.timeout, stall_max);
        Self { limit, progress: Progress::spinner(message) }
    }

    /// A new `state` of the work extends the wait.
    pub fn report(&mut self, state: impl Hash, message: String) {
        self.limit.observe(state);
        self.progress.report(message);
    }

    /// Polls until there is a result. After the deadline it fails with `Unavailable`, says what is `unfinished`, and
    /// names the `command` that shows it.
    pub async fn until<T>(
        &mut self,
        unfinished: &str,
        command: &str,
        mut poll: impl AsyncFnMut(&mut Self) -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        loop {
            match poll(self).await {
                Ok(Some(result)) => return Ok(result),
                Ok(None) => {}
                // Placement may be electing a leader.
                Err(failure) if failure.exit == Exit::Unavailable => {
                    self.progress.report(failure.message)
                }
                Err(failure) => return Err(failure),
            }
            if let Some(expiry) = self.limit.expiry() {
                let advice = format!("wait longer with --timeout, or check it with `{command}`");
                return Err(Failure::new(
                    Exit::Unavailable,
                    format!("{unfinished} {expiry}; {advice}"),
                ));
            }
            sleep(PAUSE).await;
        }
    }
}

/// The state of a range job.
enum JobOutcome {
    Succeeded,
    Failed(String),
    Running(String),
}

fn job_outcome(response: &GetRangeResponse, reached: impl Fn(&RangeStatus) -> bool) -> JobOutcome {
    match &response.job {
        Some(job) => match job.state() {
            State::Succeeded => JobOutcome::Succeeded,
            State::Failed => JobOutcome::Failed(job.message.clone()),
            State::Running | State::Unspecified => JobOutcome::Running(job.message.clone()),
        },
        // A new placement leader does not know earlier jobs, so the range itself shows the result.
        None if response.range.as_ref().is_some_and(reached) => JobOutcome::Succeeded,
        None => JobOutcome::Failed("placement has no record of the job".to_owned()),
    }
}

/// `None` if the range no longer exists.
fn unless_merged<T>(response: Result<Response<T>, Status>) -> Result<Option<T>, Failure> {
    match response {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        response => read(response).map(Some),
    }
}

/// Waits until the job of a range has ended. False if the range was merged away, with the record of its job.
/// Fails with `NotMet` if the job failed, and with `Unavailable` after the deadline.
pub async fn for_range(
    admin: &mut Admin,
    range_id: u64,
    wait: &mut Wait,
    reached: impl Fn(&RangeStatus) -> bool,
) -> Result<bool, Failure> {
    wait.limit.observe(range_id);
    let what = format!("the job of range {range_id}");
    let poll = async |wait: &mut Wait| {
        let request = poll_request(GetRangeRequest { range_id, ..GetRangeRequest::default() });
        let Some(response) = unless_merged(admin.client.get_range(request).await)? else {
            return Ok(Some(false));
        };
        match job_outcome(&response, &reached) {
            JobOutcome::Succeeded => return Ok(Some(true)),
            JobOutcome::Failed(why) => {
                return Err(Failure::not_met(format!("{what} failed: {why}")));
            }
            JobOutcome::Running(now) if now.is_empty() => {}
            JobOutcome::Running(now) => {
                wait.report((range_id, &now), format!("range {range_id}: {now}"))
            }
        }
        Ok(None)
    };
    wait.until(&format!("{what} is still running"), STATUS, poll).await
}

/// Waits until a node is drained.
/// Fails with `NotMet` if the drain was cancelled, and with `Unavailable` after the deadline.
pub async fn for_drain(admin: &mut Admin, node_id: u64) -> Result<(), Failure> {
    let mut wait = Wait::new(admin, NODE_LIMIT, &format!("draining node {node_id}"));
    let poll = async |wait: &mut Wait| Ok(drained(admin, node_id, wait).await?.then_some(()));
    wait.until(&format!("the drain of node {node_id} is still running"), STATUS, poll).await
}

async fn drained(admin: &mut Admin, node_id: u64, wait: &mut Wait) -> Result<bool, Failure> {
    let nodes = read(admin.client.list_nodes(poll_request(ListNodesRequest {})).await)?.nodes;
    let Some(node) = nodes.iter().find(|node| node.node_id == node_id) else {
        return Err(Failure::not_met(format!("node {node_id} was removed")));
    };
    match node.state.as_str() {
        "drained" => return Ok(true),
        "up" | "unreachable" => {
            return Err(Failure::not_met(format!("the drain of node {node_id} was cancelled")));
        }
        _ => {}
    }
    // A node that is down cannot report that it is empty, so the number of replicas comes from placement.
    let rehearsal = DrainNodeRequest { node_id, dry_run: true };
    let left = read(admin.client.drain_node(poll_request(rehearsal)).await)?.replicas_left;
    let NodeStatus { state, leaders, .. } = node;
    wait.report(
        left,
        format!("node {node_id} ({state}): {left} replicas and {leaders} leaders left"),
    );
    if node.state == "suspect" && left == 0 {
        let rehearsal = poll_request(RemoveNodeRequest { node_id, dry_run: true });
        return Ok(admin.client.remove_node(rehearsal).await.is_ok());
    }
    Ok(node.state == "down" && left == 0)
}

/// Waits until `waiting_for` finds nothing that a change of placement's seats waits for.
pub async fn for_seats(
    admin: &mut Admin,
    what: &str,
    waiting_for: impl Fn(ListPlacementResponse) -> Option<String>,
) -> Result<(), Failure> {
    let mut wait = Wait::new(admin, NODE_LIMIT, what);
    let poll = async |wait: &mut Wait| {
        let listed =
            read(admin.client.list_placement(poll_request(ListPlacementRequest {})).await)?;
        let Some(awaited) = waiting_for(listed) else { return Ok(Some(())) };
        wait.report(&awaited, format!("{what} waits for {awaited}"));
        Ok(None)
    };
    wait.until(&format!("{what} is still running"), STATUS, poll).await
}

/// Checks that a removal has ended by removing its nodes.
pub async fn check_removed(admin: &mut Admin, node_ids: &[u64], what: &str) -> Result<(), Failure> {
    let deadline = admin.wait_until(NODE_LIMIT);
    let nodes = loop {
        match read(admin.client.list_nodes(poll_request(ListNodesRequest {})).await) {
            // The gateway may be that of the server that is ending.
            Err(failure) if failure.exit == Exit::Unavailable && Instant::now() < deadline => {
                sleep(PAUSE).await;
            }
            listed => break listed?.nodes,
        }
    };
    if nodes.iter().any(|node| node_ids.contains(&node.node_id)) {
        return Err(Failure::not_met(format!("{what} was cancelled")));
    }
    Ok(())
}

/// Lets later calls fail over to the other gateways of the cluster, because the given ones may end with their server.
pub async fn add_other_gateways(admin: &mut Admin) -> Result<(), Failure> {
    let listed = read(admin.client.get_upgrade(GetUpgradeRequest {}).await)?;
    let mut options = admin.options.clone();
    options.endpoints = options.gateways();
    for gateway in listed.processes.into_iter().filter(|process| process.kind == "gateway") {
        let is_valid = connect::endpoint(&gateway.address).is_ok();
        if is_valid && !options.endpoints.contains(&gateway.address) {
            options.endpoints.push(gateway.address);
        }
    }
    admin.database = connect::lazy_as(&options, &connect::credentials(&admin.options)?)?;
    admin.client = connect::admin(&admin.database);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::RangeJobStatus;

    #[test]
    fn the_result_comes_from_the_job_or_else_from_the_range() {
        let range = RangeStatus { range_id: 1, version: 3, ..RangeStatus::default() };
        let with = |state: Option<State>| GetRangeResponse {
            range: Some(range.clone()),
            operator: None,
            job: state
                .map(|state| RangeJobStatus { state: state.into(), ..RangeJobStatus::default() }),
        };
        let never = |_: &RangeStatus| false;
        assert!(matches!(job_outcome(&with(Some(State::Succeeded)), never), JobOutcome::Succeeded));
        assert!(matches!(job_outcome(&with(Some(State::Failed)), |_| true), JobOutcome::Failed(_)));
        assert!(matches!(
            job_outcome(&with(Some(State::Running)), |_| true),
            JobOutcome::Running(_)
        ));
        assert!(matches!(
            job_outcome(&with(None), |range| range.version == 3),
            JobOutcome::Succeeded
        ));
        assert!(matches!(job_outcome(&with(None), never), JobOutcome::Failed(_)));
    }

    #[test]
    fn a_range_that_was_merged_away_is_no_error_of_a_poll() {
        assert_eq!(unless_merged::<u8>(Err(Status::not_found("no range"))), Ok(None));
        assert_eq!(unless_merged(Ok(Response::new(7))), Ok(Some(7)));
        assert!(unless_merged::<u8>(Err(Status::unavailable("no leader"))).is_err());
    }
}
