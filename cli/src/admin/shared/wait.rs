//! Waits for the completion of administration commands. Invariant: reaching the deadline ends the wait, but not the
//! command.

use super::wait_limit::WaitLimit;
use crate::admin::{Admin, read};
use crate::support::exit::{Exit, Failure};
use crate::support::progress::Progress;
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::range_job_status::State;
use rangedb_proto::v1::{
    DrainNodeRequest, GetRangeRequest, GetRangeResponse, GetUpgradeRequest, ListNodesRequest,
    ListPlacementRequest, ListPlacementResponse, RangeStatus, RemoveNodeRequest,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Request;

/// Polling interval.
pub const PAUSE: Duration = Duration::from_millis(250);
/// Timeout of one poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Default maximum wait for the progress of a range job.
pub const RANGE_LIMIT: Duration = Duration::from_secs(60);
/// Default maximum wait for the progress of a drain.
pub const NODE_LIMIT: Duration = Duration::from_secs(600);

pub fn poll_request<T>(message: T) -> Request<T> {
    crate::support::connect::request(message, POLL_TIMEOUT)
}

fn range(range_id: u64) -> GetRangeRequest {
    GetRangeRequest { range_id, ..GetRangeRequest::default() }
}

fn still_running(what: &str, expiry: &str) -> Failure {
    Failure::new(
        Exit::Unavailable,
        format!(
            "{what} is still running {expiry}; wait longer with --timeout, or check it with `admin cluster status`"
        ),
    )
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

/// Waits until the job of a range has ended.
/// Fails with `NotMet` if the job failed, and with `Unavailable` after the deadline.
pub async fn for_range(
    admin: &mut Admin,
    range_id: u64,
    limit: &mut WaitLimit,
    progress: &mut Progress,
    reached: impl Fn(&RangeStatus) -> bool,
) -> Result<(), Failure> {
    limit.observe(range_id);
    loop {
        match read(admin.client.get_range(poll_request(range(range_id))).await) {
            Ok(response) => match job_outcome(&response, &reached) {
                JobOutcome::Succeeded => return Ok(()),
                JobOutcome::Failed(why) => {
                    return Err(Failure::not_met(format!(
                        "the job of range {range_id} failed: {why}"
                    )));
                }
                JobOutcome::Running(now) if now.is_empty() => {}
                JobOutcome::Running(now) => {
                    limit.observe((range_id, &now));
                    progress.report(format!("range {range_id}: {now}"));
                }
            },
            // Placement may be electing a leader.
            Err(failure) if failure.exit == Exit::Unavailable => progress.report(failure.message),
            Err(failure) => return Err(failure),
        }
        if let Some(expiry) = limit.expiry() {
            return Err(still_running(&format!("the job of range {range_id}"), &expiry));
        }
        sleep(PAUSE).await;
    }
}

/// Waits until a node is drained.
/// Fails with `NotMet` if the drain was cancelled, and with `Unavailable` after the deadline.
pub async fn for_drain(admin: &mut Admin, node_id: u64) -> Result<(), Failure> {
    let mut limit = admin.wait_limit(NODE_LIMIT);
    let mut progress = Progress::spinner(&format!("draining node {node_id}"));
    loop {
        match drained(admin, node_id, &mut limit, &mut progress).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(failure) if failure.exit == Exit::Unavailable => progress.report(failure.message),
            Err(failure) => return Err(failure),
        }
        if let Some(expiry) = limit.expiry() {
            return Err(still_running(&format!("the drain of node {node_id}"), &expiry));
        }
        sleep(PAUSE).await;
    }
}

async fn drained(
    admin: &mut Admin,
    node_id: u64,
    limit: &mut WaitLimit,
    progress: &mut Progress,
) -> Result<bool, Failure> {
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
    limit.observe(left);
    progress.report(format!(
        "node {node_id} ({}): {left} replicas and {} leaders left",
        node.state, node.leaders
    ));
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
    let (mut limit, mut progress) = (admin.wait_limit(NODE_LIMIT), Progress::spinner(what));
    loop {
        let listed = read(admin.client.list_placement(poll_request(ListPlacementRequest {})).await);
        match listed.map(&waiting_for) {
            Ok(None) => return Ok(()),
            Ok(Some(awaited)) => {
                limit.observe(&awaited);
                progress.report(format!("{what} waits for {awaited}"));
            }
            Err(failure) if failure.exit == Exit::Unavailable => progress.report(failure.message),
            Err(failure) => return Err(failure),
        }
        if let Some(expiry) = limit.expiry() {
            return Err(still_running(what, &expiry));
        }
        sleep(PAUSE).await;
    }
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
    let listed = read(admin.client.get_upgrade(admin.request(GetUpgradeRequest {})).await)?;
    let mut options = admin.options.clone();
    options.endpoints = options.gateways();
    for gateway in listed.processes.into_iter().filter(|process| process.kind == "gateway") {
        let is_valid = crate::support::connect::endpoint(&gateway.address).is_ok();
        if is_valid && !options.endpoints.contains(&gateway.address) {
            options.endpoints.push(gateway.address);
        }
    }
    let database = crate::support::connect::lazy_as(
        &options,
        &crate::support::connect::credentials(&admin.options)?,
    )?;
    admin.client = AdminClient::new(database.channel())
        .max_decoding_message_size(crate::support::connect::RESPONSE_BYTES_MAX);
    admin.database = database;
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
}
