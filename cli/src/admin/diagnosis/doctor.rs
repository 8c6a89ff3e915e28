//! `admin doctor`. Prints the findings about a cluster.

use super::collector::{Collector, Scope, require_gateway};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::{output, progress};
use rangedb_diagnosis::{Diagnosis, Severity, Survey, diagnose};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct DoctorJson {
    /// True if there is nothing but notes.
    healthy: bool,
    /// Members, nodes and gateways, also where they share a process.
    processes: usize,
    servers: usize,
    servers_responding: usize,
    /// Null without placement's leader.
    ranges: Option<usize>,
    pub problems: Vec<Diagnosis>,
}

impl DoctorJson {
    pub fn new(survey: &Survey) -> Self {
        let (problems, servers) = (diagnose(survey), survey.servers());
        Self {
            healthy: problems.iter().all(|problem| problem.severity == Severity::Note),
            processes: survey.processes.len(),
            servers: servers.len(),
            servers_responding: servers.iter().filter(|server| server.responds()).count(),
            ranges: survey.cluster.as_ref().ok().map(|cluster| cluster.ranges.len()),
            problems,
        }
    }

    pub fn text(&self) -> String {
        let paragraph = |it: &Diagnosis| {
            let severity = format!("{:?}", it.severity).to_uppercase();
            let problem = it.problem.replace('\n', "\n          ");
            format!("{severity:<10}{problem}\n  remedy  {}\n\n", it.remedy)
        };
        let problems: String = self.problems.iter().map(paragraph).collect();
        let state = if self.healthy { "is healthy" } else { "needs attention" };
        let Self { servers, servers_responding, .. } = self;
        let ranges = self.ranges.map(|count| format!(", ranges: {count}")).unwrap_or_default();
        let checked = format!("servers that respond: {servers_responding} of {servers}{ranges}");
        format!("{problems}the cluster {state} ({checked})")
    }
}

pub async fn run(options: &Options) -> Result<(), Failure> {
    let surveying = Collector::new(options, Scope::Summary)?.survey();
    let survey = progress::during("asking all processes", surveying).await?;
    let json = DoctorJson::new(&survey);
    output::print(options.output, &json, DoctorJson::text)?;
    require_gateway(&survey)?;
    if json.healthy { Ok(()) } else { Err(Failure::not_met("")) }
}
