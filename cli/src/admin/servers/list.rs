//! `admin servers list`. Shows the parts of each server.

use crate::admin::{Collector, Scope, require_gateway};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::{output, progress};
use rangedb_cli_formats::MapToVec as _;
use rangedb_diagnosis::{ServerKind, Survey, SurveyedServer};
use rangedb_proto::v1::NodeStatus;
use serde::Serialize;

#[derive(Debug, Serialize)]
struct ServerJson {
    /// The peer address; for a separate gateway, its address for clients.
    address: String,
    /// `up`, `not ready`, `no response`, `cut off`, or another state of its node.
    state: String,
    /// Why it is not ready, or does not respond; empty if it is up.
    problem: String,
    /// Null unless its gateway responds.
    client_address: Option<String>,
    /// This field and the next are null unless the server has reported them.
    http_address: Option<String>,
    /// The use of the fullest of its CPU quota, processors, threads and disk.
    busy_percent: Option<u32>,
    /// Only `dev` has several.
    node_ids: Vec<u64>,
    is_member: bool,
    /// This field and the following ones are null without such a part, and without placement's leader.
    member_id: Option<u64>,
    /// leader | follower | learner | down
    member_role: Option<String>,
    zone: Option<String>,
    replicas: Option<u64>,
    leaders: Option<u64>,
    used_bytes: Option<u64>,
    software_version: Option<String>,
}

impl ServerJson {
    fn new(server: &SurveyedServer, survey: &Survey) -> Self {
        let cluster = survey.cluster.as_ref().ok();
        let node_ids = server.of_kind(ServerKind::Node).map_to_vec(|node| node.id);
        let nodes: Vec<_> = node_ids.iter().filter_map(|id| cluster?.node(*id)).collect();
        let sum = |of: fn(&NodeStatus) -> u64| nodes.iter().map(|it| of(it)).reduce(|a, b| a + b);
        let has_reported_disks = nodes.iter().all(|node| node.capacity_bytes > 0);
        let member = server
            .member()
            .and_then(|part| cluster?.status.placement.iter().find(|member| member.id == part.id));
        let report = server.parts.iter().find_map(|part| part.report.as_ref().ok());
        let reported_version = report.map(|report| report.software_version.clone());
        let gateway = server.gateway().and_then(|gateway| gateway.report.as_ref().ok());
        let reports = server.parts.iter().filter_map(|part| part.report.as_ref().ok());
        let busy_permille = reports.filter_map(|it| Some(it.load.as_ref()?.used_permille)).max();
        let http_address = gateway.or(report).map(|report| report.http_address.clone());
        let (state, problem) = state_of(server, survey, nodes.first().copied());
        Self {
            address: server.address().to_owned(),
            state,
            problem,
            client_address: gateway.map(|report| report.address.clone()),
            http_address: http_address.filter(|address| !address.is_empty()),
            busy_percent: busy_permille.map(|permille| permille / 10),
            is_member: server.member().is_some(),
            member_id: member.map(|member| member.id),
            member_role: member.map(|member| member.role.clone()),
            zone: nodes.first().map(|node| node.zone.clone()),
            replicas: sum(|node| node.replicas),
            leaders: sum(|node| node.leaders),
            used_bytes: sum(|node| node.used_bytes).filter(|_| has_reported_disks),
            software_version: reported_version
                .or_else(|| Some(nodes.first()?.software_version.clone())),
            node_ids,
        }
    }

    fn row(&self) -> Vec<String> {
        let placement = match (self.member_id, &self.member_role) {
            (Some(id), Some(role)) => Some(format!("{id} ({role})")),
            _ => self.is_member.then(|| "member".to_owned()),
        };
        let node_ids = self.node_ids.iter().map_to_vec(u64::to_string);
        let cells = [
            Some(self.address.clone()),
            Some(self.state.clone()),
            self.client_address.clone(),
            self.http_address.clone(),
            self.busy_percent.map(|percent| format!("{percent} %")),
            placement,
            Some(node_ids.join(",")),
            self.zone.clone(),
            self.replicas.map(|count| count.to_string()),
            self.leaders.map(|count| count.to_string()),
            self.used_bytes.map(|bytes| indicatif::BinaryBytes(bytes).to_string()),
            self.software_version.clone(),
        ];
        let or_dash = |cell: Option<String>| cell.filter(|it| !it.is_empty()).unwrap_or("-".into());
        cells.into_iter().map_to_vec(or_dash)
    }
}

/// The state, and the reason for it.
fn state_of(
    server: &SurveyedServer,
    survey: &Survey,
    node: Option<&NodeStatus>,
) -> (String, String) {
    if let (Err(why), false) = (&server.parts[0].report, server.responds()) {
        // Placement may still receive its heartbeats.
        let is_down = node.is_some_and(|node| node.state == "down");
        return (if is_down { "down" } else { "no response" }.to_owned(), why.clone());
    }
    if let Some(target) = server.gateway().and_then(|it| survey.unreached_by(it).pop()) {
        return ("cut off".to_owned(), format!("it does not reach {target}"));
    }
    if let Some(node) = node.filter(|node| node.state != "up") {
        return (node.state.clone(), node.problem.clone());
    }
    let mut asked = server.parts.iter().filter(|it| it.report.is_ok() || !it.is_discovered);
    match asked.find_map(|part| part.unavailability()) {
        Some(why) => ("not ready".to_owned(), why),
        None => ("up".to_owned(), String::new()),
    }
}

pub async fn run(options: &Options) -> Result<(), Failure> {
    let surveying = Collector::new(options, Scope::Summary)?.survey();
    let survey = progress::during("asking all servers", surveying).await?;
    require_gateway(&survey)?;
    if let Err(why) = &survey.cluster {
        eprintln!(
            "rangedb-cli: placement's leader does not respond ({}); these are the servers that a gateway knows",
            rangedb_types::text::printable(why)
        );
    }
    let servers = survey.servers().iter().map_to_vec(|it| ServerJson::new(it, &survey));
    let head = [
        "SERVER",
        "STATE",
        "CLIENTS",
        "HTTP",
        "BUSY",
        "PLACEMENT",
        "NODE",
        "ZONE",
        "REPLICAS",
        "LEADERS",
        "USED",
        "RELEASE",
    ];
    output::print(options.output, &servers, |all| {
        output::table(&head, all.iter().map_to_vec(ServerJson::row))
    })
}
