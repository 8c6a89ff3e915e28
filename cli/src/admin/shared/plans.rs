//! Plans of administration commands. Prints them, and declares the flags that these commands share.

use crate::support::exit::Failure;
use crate::support::output::{self, OutputFormat};
use rangedb_proto::v1::{NodePlan, RangePlan, ServerPlan};
use serde::Serialize;

/// Flags of commands that run a plan.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ExecutionArgs {
    /// Wait for completion and report progress on stderr. --timeout limits the wait; exit code 3 means that the command
    /// is still running
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Check the command and print its plan, without running it
    #[arg(long)]
    pub dry_run: bool,
}

impl ExecutionArgs {
    /// The state to print with the plan.
    pub const fn state(self, nothing_to_do: bool) -> &'static str {
        match self {
            Self { dry_run: true, .. } => "planned",
            Self { wait: true, .. } => "done",
            _ if nothing_to_do => "done",
            _ => "started",
        }
    }
}

#[derive(Debug, Serialize)]
pub struct RangePlanJson {
    range_id: u64,
    version: u64,
    conf_version: u64,
    /// planned | started | done
    state: &'static str,
    steps: Vec<String>,
}

impl RangePlanJson {
    pub fn new(plan: &RangePlan, execution: ExecutionArgs) -> Self {
        Self {
            range_id: plan.range_id,
            version: plan.version,
            conf_version: plan.conf_version,
            state: execution.state(plan.steps.is_empty()),
            steps: plan.steps.clone(),
        }
    }

    pub fn text(&self) -> String {
        let head = format!("range {} ({}.{})", self.range_id, self.version, self.conf_version);
        text(&head, self.state, &self.steps)
    }
}

#[derive(Debug, Serialize)]
struct NodePlanJson {
    node_id: u64,
    /// planned | started | done
    state: &'static str,
    replicas_left: u64,
    steps: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ServerPlanJson {
    /// planned | started | done
    state: &'static str,
    steps: Vec<String>,
}

fn text(head: &str, state: &str, steps: &[String]) -> String {
    let mut lines = vec![format!("{head}: {state}")];
    if steps.is_empty() {
        lines.push("  nothing to do: already in this state".to_owned());
    }
    lines.extend(steps.iter().zip(1..).map(|(step, number)| format!("  {number}. {step}")));
    lines.join("\n")
}

/// Prints the plan for one node.
pub fn print_node(
    format: OutputFormat,
    plan: NodePlan,
    state: &'static str,
) -> Result<(), Failure> {
    let NodePlan { node_id, steps, replicas_left } = plan;
    let json = NodePlanJson { node_id, state, replicas_left, steps };
    output::print(format, &json, |json| text(&format!("node {node_id}"), json.state, &json.steps))
}

/// Prints the plan for the removal of a server, or for the seats of placement.
pub fn print_servers(
    format: OutputFormat,
    head: &str,
    plan: &ServerPlan,
    execution: ExecutionArgs,
) -> Result<(), Failure> {
    let json = ServerPlanJson { state: execution.state(plan.is_done), steps: plan.steps.clone() };
    output::print(format, &json, |json| text(head, json.state, &json.steps))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_have_a_state() {
        let plan = RangePlan {
            range_id: 7,
            version: 2,
            conf_version: 3,
            steps: vec!["a".to_owned(), "b".to_owned()],
        };
        let json = |wait, dry_run| RangePlanJson::new(&plan, ExecutionArgs { wait, dry_run });
        assert_eq!(
            serde_json::to_string(&json(false, true)).unwrap(),
            r#"{"range_id":7,"version":2,"conf_version":3,"state":"planned","steps":["a","b"]}"#
        );
        assert_eq!(json(false, false).state, "started");
        assert_eq!(json(true, false).state, "done");
        assert_eq!(json(true, false).text(), "range 7 (2.3): done\n  1. a\n  2. b");
        assert!(text("x", "done", &[]).contains("already"));
    }
}
