//! `admin doctor`. Prints the findings about a cluster, and its keys with the most conflicts.

use super::collector::{Collector, Scope, require_gateway};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output::BytesJson;
use crate::support::{output, progress};
use rangedb_cli_formats::MapToVec as _;
use rangedb_diagnosis::{Diagnosis, Severity, Survey, diagnose};
use rangedb_proto::v1::{ContendedKey, ListContendedKeysResponse};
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
    /// Null if no gateway lists them. A debug bundle never has them.
    contention: Option<ContentionJson>,
}

#[derive(Debug, Serialize)]
struct ContentionJson {
    keys: Vec<ContendedKeyJson>,
    missing_node_ids: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct ContendedKeyJson {
    #[serde(flatten)]
    key: BytesJson,
    conflicts: u64,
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
            contention: None,
        }
    }

    pub fn text(&self) -> String {
        let paragraph = |it: &Diagnosis| {
            let severity = format!("{:?}", it.severity).to_uppercase();
            let problem = it.problem.replace('\n', "\n          ");
            format!("{severity:<10}{problem}\n  remedy  {}\n\n", it.remedy)
        };
        let problems = self.problems.iter().map_to_vec(paragraph).concat();
        let state = if self.healthy { "is healthy" } else { "needs attention" };
        let Self { servers, servers_responding, .. } = self;
        let ranges = self.ranges.map(|count| format!(", ranges: {count}")).unwrap_or_default();
        let checked = format!("servers that respond: {servers_responding} of {servers}{ranges}");
        let contention = self.contention.as_ref().map(ContentionJson::text).unwrap_or_default();
        format!("{problems}{contention}the cluster {state} ({checked})")
    }
}

impl ContentionJson {
    fn new(listed: ListContendedKeysResponse) -> Self {
        let key_json = |ContendedKey { key, conflicts, .. }| ContendedKeyJson {
            key: BytesJson("key", key),
            conflicts,
        };
        let keys = listed.keys.into_iter().map_to_vec(key_json);
        Self { keys, missing_node_ids: listed.missing_node_ids }
    }

    fn text(&self) -> String {
        if self.keys.is_empty() {
            return String::new();
        }
        let line = |it: &ContendedKeyJson| format!("{:>8}  {}\n", it.conflicts, it.key);
        let lines = self.keys.iter().map_to_vec(line).concat();
        let without = |id: &u64| format!(", without node {id}");
        let without = self.missing_node_ids.iter().map_to_vec(without).concat();
        format!("keys with the most conflicts in the last five minutes{without}:\n{lines}\n")
    }
}

pub async fn run(options: &Options) -> Result<(), Failure> {
    let surveying = Collector::new(options, Scope::Summary)?.survey();
    let survey = progress::during("asking all processes", surveying).await?;
    let collector = Collector::new(options, Scope::Summary)?;
    let listed = progress::during("asking for conflicts", collector.contended_keys(&survey)).await;
    let json =
        DoctorJson { contention: listed.map(ContentionJson::new), ..DoctorJson::new(&survey) };
    output::print(options.output, &json, DoctorJson::text)?;
    require_gateway(&survey)?;
    if json.healthy { Ok(()) } else { Err(Failure::not_met("")) }
}
