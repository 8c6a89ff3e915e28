//! `admin ranges split|merge|move|transfer-leader|scatter`. Starts range jobs and waits for them.

use super::split_keys;
use crate::admin::shared::plans::{ExecutionArgs, RangePlanJson};
use crate::admin::shared::wait::{self, RANGE_LIMIT, Wait};
use crate::admin::{Admin, written};
use crate::support::exit::{Exit, Failure};
use crate::support::output;
use bytes::Bytes;
use rangedb_cli_formats::{MapToVec as _, choice};
use rangedb_proto::v1::split_range_request::At;
use rangedb_proto::v1::{
    MergeRangeRequest, MoveReplicaRequest, RangePlan, RangeStatus, ScatterRangesRequest, SplitBy,
    SplitRangeRequest, TransferLeaderRequest,
};
use std::path::PathBuf;

#[derive(Debug, clap::Subcommand)]
pub enum JobCommand {
    /// Split a range in two, or ranges at many keys
    Split {
        /// Range to split [default: the one that contains the key of --at]
        #[arg(value_name = "ID", required_unless_present_any = ["at", "from_file"])]
        range_id: Option<u64>,
        /// First key of the right range. May be repeated; the command then always waits
        #[arg(long, value_name = "KEY", conflicts_with = "by")]
        at: Vec<String>,
        /// Split at every key in this file, one a line, and wait for that; - means stdin
        #[arg(long, value_name = "FILE", conflicts_with = "by")]
        from_file: Option<PathBuf>,
        /// Let the leader choose the key, so that both halves have equal size or equal load
        #[arg(long, value_parser = choice::<SplitMethod>(), default_value = "size")]
        by: SplitMethod,
        #[command(flatten)]
        execution: ExecutionArgs,
    },
    /// Merge a range with its right neighbour
    Merge {
        /// The left range, as `admin ranges list` shows it
        #[arg(value_name = "ID")]
        range_id: u64,
        #[command(flatten)]
        execution: ExecutionArgs,
    },
    /// Move a replica of a range to another node
    Move {
        /// The range, as `admin ranges list` shows it
        #[arg(value_name = "ID")]
        range_id: u64,
        /// Id of the node that has the replica, as `admin nodes list` shows it
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// Id of the node that gets the replica
        #[arg(long, value_name = "NODE")]
        to: u64,
        #[command(flatten)]
        execution: ExecutionArgs,
    },
    /// Transfer the leadership of a range to another node
    TransferLeader {
        /// The range, as `admin ranges list` shows it
        #[arg(value_name = "ID")]
        range_id: u64,
        /// Id of the node that becomes the leader; it must have a replica of the range
        #[arg(long, value_name = "NODE")]
        to: u64,
        #[command(flatten)]
        execution: ExecutionArgs,
    },
    /// Distribute the replicas and leaders of all ranges between two keys evenly over the nodes
    Scatter {
        /// First key [default: unbounded]
        #[arg(default_value = "")]
        start: String,
        /// Key after the last one (exclusive end) [default: unbounded]
        #[arg(default_value = "")]
        end: String,
        #[command(flatten)]
        execution: ExecutionArgs,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum SplitMethod {
    Size,
    Load,
}

/// Runs a range job.
pub async fn run(command: JobCommand, mut admin: Admin) -> Result<(), Failure> {
    match command {
        JobCommand::Split { range_id, mut at, from_file, by, execution } => {
            range_id.map_or(Ok(()), check_range_id)?;
            if at.len() > 1 || from_file.is_some() {
                return split_keys::run(range_id, at, from_file, execution, admin).await;
            }
            let at = match (at.pop(), by) {
                (Some(key), _) => At::AtKey(key.into_bytes().into()),
                (None, SplitMethod::Size) => At::By(SplitBy::Size.into()),
                (None, SplitMethod::Load) => At::By(SplitBy::Load.into()),
            };
            // Without an id the server uses the range that contains the key.
            let (range_id, dry_run) = (range_id.unwrap_or_default(), execution.dry_run);
            let request = SplitRangeRequest { range_id, key: Bytes::new(), at: Some(at), dry_run };
            let plan = written(admin.client.split_range(request).await)?;
            finish(&plan, execution, admin, |range| range.version > plan.version).await
        }
        JobCommand::Merge { range_id, execution } => {
            check_range_id(range_id)?;
            let request =
                MergeRangeRequest { range_id, right_range_id: 0, dry_run: execution.dry_run };
            let plan = written(admin.client.merge_range(request).await)?;
            finish(&plan, execution, admin, |range| range.version > plan.version).await
        }
        JobCommand::Move { range_id, from, to, execution } => {
            check_range_id(range_id)?;
            let dry_run = execution.dry_run;
            let request =
                MoveReplicaRequest { range_id, from_node_id: from, to_node_id: to, dry_run };
            let plan = written(admin.client.move_replica(request).await)?;
            let on = |range: &RangeStatus, id| range.replicas.iter().any(|it| it.node_id == id);
            finish(&plan, execution, admin, |range| on(range, to) && !on(range, from)).await
        }
        JobCommand::TransferLeader { range_id, to, execution } => {
            check_range_id(range_id)?;
            let request =
                TransferLeaderRequest { range_id, to_node_id: to, dry_run: execution.dry_run };
            let plan = written(admin.client.transfer_leader(request).await)?;
            finish(&plan, execution, admin, |range| range.leader_node_id == to).await
        }
        JobCommand::Scatter { start, end, execution } => {
            scatter(start, end, execution, admin).await
        }
    }
}

async fn scatter(
    start: String,
    end: String,
    execution: ExecutionArgs,
    mut admin: Admin,
) -> Result<(), Failure> {
    let (start, end) = (start.into_bytes().into(), end.into_bytes().into());
    let request = ScatterRangesRequest { start, end, dry_run: execution.dry_run };
    let plans = written(admin.client.scatter_ranges(request).await)?.plans;
    let mut failures = Vec::new();
    if execution.wait {
        let mut wait = Wait::new(&admin, RANGE_LIMIT, "scattering ranges");
        for (done, plan) in plans.iter().enumerate() {
            wait.progress.set_count(done, plans.len());
            // A new placement leader does not know earlier jobs. One that is missing has ended, as has that of a
            // range that was merged away.
            match wait::for_range(&mut admin, plan.range_id, &mut wait, |_| true).await {
                Err(failure) if failure.exit == Exit::NotMet => failures.push(failure.message),
                Err(failure) => return Err(failure),
                Ok(_) => {}
            }
        }
    }
    let json = plans.iter().map_to_vec(|plan| RangePlanJson::new(plan, execution));
    output::print(admin.output, &json, |plans| match plans.len() {
        0 => "nothing to do: already distributed evenly".to_owned(),
        _ => plans.iter().map_to_vec(RangePlanJson::text).join("\n"),
    })?;
    if let Some(first) = failures.first() {
        let (count, total) = (failures.len(), plans.len());
        return Err(Failure::not_met(format!("{count} of {total} jobs failed; {first}")));
    }
    Ok(())
}

/// With id 0 the server would select the range by key.
fn check_range_id(range_id: u64) -> Result<(), Failure> {
    if range_id == 0 {
        return Err(Failure::usage("0 is not a valid range id; `admin ranges list` shows the ids"));
    }
    Ok(())
}

async fn finish(
    plan: &RangePlan,
    execution: ExecutionArgs,
    mut admin: Admin,
    reached: impl Fn(&RangeStatus) -> bool,
) -> Result<(), Failure> {
    if execution.wait && !plan.steps.is_empty() {
        let mut wait =
            Wait::new(&admin, RANGE_LIMIT, &format!("waiting for range {}", plan.range_id));
        if !wait::for_range(&mut admin, plan.range_id, &mut wait, reached).await? {
            return Err(Failure::not_met(format!(
                "range {} was merged into its neighbour; `admin ranges list` shows the ranges",
                plan.range_id
            )));
        }
    }
    output::print(admin.output, &RangePlanJson::new(plan, execution), RangePlanJson::text)
}
