//! `admin ranges`. Lists and shows ranges; `jobs` changes them.

mod jobs;
mod split_keys;
mod verify;
mod walk;

use super::{Admin, read};
use crate::support::exit::Failure;
use crate::support::output::{self, BytesJson, escape};
use crate::support::progress::Progress;
use bytes::Bytes;
use jobs::JobCommand;
use rangedb_cli_formats::{MapToVec as _, choice};
use rangedb_proto::v1::{
    GetRangeRequest, GetRangeResponse, ListRangesRequest, RangeStatus, range_job_status,
};
use serde::Serialize;
use std::cmp::Ordering;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List all ranges with their load, size and replicas
    List {
        /// Sort by key, id, size or load; size and load in descending order
        #[arg(long, value_parser = choice::<Sort>(), default_value = "key")]
        sort: Sort,
    },
    /// Show a range with its load, its running operator and its last job
    Show {
        /// Id of the range, or a key that it contains
        #[arg(value_name = "ID|KEY", required_unless_present = "key")]
        range: Option<String>,
        /// Key that the range contains, for keys that look like an id
        #[arg(long, value_name = "KEY", conflicts_with = "range")]
        key: Option<String>,
    },
    #[command(flatten)]
    Job(JobCommand),
    /// Compare the contents of all replicas; the exit code is 1 if they differ or a replica does not respond
    Verify {
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
        range_id: Option<u64>,
        /// Verify all ranges
        #[arg(long)]
        all: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Sort {
    Key,
    Id,
    Size,
    Load,
}

/// Operations per second.
const fn operations(range: &RangeStatus) -> u64 {
    range.reads_per_second.saturating_add(range.writes_per_second)
}

fn sort(ranges: &mut [RangeStatus], sort: Sort) {
    ranges.sort_by(|a, b| match sort {
        // The server lists ranges in key order.
        Sort::Key => Ordering::Equal,
        Sort::Id => a.range_id.cmp(&b.range_id),
        Sort::Size => b.size_bytes.cmp(&a.size_bytes),
        Sort::Load => operations(b)
            .cmp(&operations(a))
            .then(b.bytes_written_per_second.cmp(&a.bytes_written_per_second)),
    });
}

#[derive(Debug, Serialize)]
struct RangeJson {
    range_id: u64,
    #[serde(flatten)]
    start: BytesJson,
    #[serde(flatten)]
    end: BytesJson,
    /// First part of the epoch. Epochs are small, so they are JSON numbers, unlike the versions of values.
    version: u64,
    conf_version: u64,
    leader_node_id: u64,
    /// Null until the leader has measured the size.
    size_bytes: Option<u64>,
    replicas: Vec<ReplicaJson>,
    reads_per_second: u64,
    writes_per_second: u64,
    bytes_written_per_second: u64,
}

#[derive(Debug, Serialize)]
struct ReplicaJson {
    node_id: u64,
    replica_id: u64,
    role: String,
}

impl RangeJson {
    fn new(range: &RangeStatus) -> Self {
        let replica = |replica: &rangedb_proto::v1::ReplicaStatus| ReplicaJson {
            node_id: replica.node_id,
            replica_id: replica.replica_id,
            role: replica.role.clone(),
        };
        Self {
            range_id: range.range_id,
            start: BytesJson("start", range.start.clone()),
            end: BytesJson("end", range.end.clone()),
            version: range.version,
            conf_version: range.conf_version,
            leader_node_id: range.leader_node_id,
            size_bytes: range.size_bytes,
            replicas: range.replicas.iter().map_to_vec(replica),
            reads_per_second: range.reads_per_second,
            writes_per_second: range.writes_per_second,
            bytes_written_per_second: range.bytes_written_per_second,
        }
    }
}

#[derive(Debug, Serialize)]
struct RangeDetailsJson {
    #[serde(flatten)]
    range: RangeJson,
    /// The running operator.
    operator: Option<OperatorJson>,
    /// The running range job, or the last one if it ended recently.
    job: Option<JobJson>,
}

#[derive(Debug, Serialize)]
struct OperatorJson {
    description: String,
    reason: String,
}

#[derive(Debug, Serialize)]
struct JobJson {
    /// running | succeeded | failed
    state: &'static str,
    description: String,
    message: String,
}

impl RangeDetailsJson {
    fn new(range: &RangeStatus, response: &GetRangeResponse) -> Self {
        use range_job_status::State;
        let operator = response.operator.as_ref();
        Self {
            range: RangeJson::new(range),
            operator: operator.map(|step| OperatorJson {
                description: step.description.clone(),
                reason: step.reason.clone(),
            }),
            job: response.job.as_ref().map(|job| JobJson {
                state: match job.state() {
                    State::Succeeded => "succeeded",
                    State::Failed => "failed",
                    State::Running | State::Unspecified => "running",
                },
                description: job.description.clone(),
                message: job.message.clone(),
            }),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    match command {
        Command::List { sort: by } => {
            let mut ranges = all(&mut admin).await?;
            sort(&mut ranges, by);
            let json = ranges.iter().map_to_vec(RangeJson::new);
            output::print(admin.output, &json, |_| list_text(&ranges))
        }
        Command::Show { range, key } => show(range_request(range, key), admin).await,
        Command::Job(command) => jobs::run(command, admin).await,
        Command::Verify { range_id, .. } => verify::run(range_id, admin).await,
    }
}

/// Selects a range. A number is an id, anything else a key.
fn range_request(range: Option<String>, key: Option<String>) -> GetRangeRequest {
    let id = range.as_deref().and_then(|text| text.parse().ok());
    let key = key.or_else(|| range.filter(|_| id.is_none())).unwrap_or_default();
    GetRangeRequest { range_id: id.unwrap_or_default(), key: key.into_bytes().into() }
}

async fn show(request: GetRangeRequest, mut admin: Admin) -> Result<(), Failure> {
    let response = read(admin.client.get_range(request).await)?;
    let Some(range) = &response.range else {
        return Err(Failure::other("the response contains no range"));
    };
    output::print(admin.output, &RangeDetailsJson::new(range, &response), |shown| {
        let mut parts = vec![list_text(std::slice::from_ref(range))];
        if let Some(step) = &shown.operator {
            parts.push(format!("operator: {} ({})", step.description, step.reason));
        }
        if let Some(job) = &shown.job {
            parts.push(format!("job {}: {} ({})", job.state, job.description, job.message));
        }
        parts.join("\n")
    })
}

/// Lists all ranges, page by page.
async fn all(admin: &mut Admin) -> Result<Vec<RangeStatus>, Failure> {
    let progress = Progress::spinner("listing ranges");
    let mut ranges = Vec::new();
    let mut start = Bytes::new();
    loop {
        let request = ListRangesRequest { start, ..ListRangesRequest::default() };
        let page = read(admin.client.list_ranges(request).await)?;
        let empty = page.ranges.is_empty();
        ranges.extend(page.ranges);
        if !page.more || empty {
            return Ok(ranges);
        }
        progress.set(&format!("listed {} ranges", ranges.len()));
        start = page.next_start;
    }
}

fn list_text(ranges: &[RangeStatus]) -> String {
    let head = [
        "RANGE",
        "START",
        "END",
        "EPOCH",
        "LEADER",
        "SIZE",
        "READS/S",
        "WRITES/S",
        "WRITTEN/S",
        "REPLICAS (NODE:ROLE)",
    ];
    let size = |range: &RangeStatus| match range.size_bytes {
        Some(bytes) => indicatif::BinaryBytes(bytes).to_string(),
        None => "unknown".to_owned(),
    };
    let row = |range: &RangeStatus| {
        let replicas = range
            .replicas
            .iter()
            .map_to_vec(|replica| format!("{}:{}", replica.node_id, replica.role));
        vec![
            range.range_id.to_string(),
            escape(&range.start),
            escape(&range.end),
            format!("{}.{}", range.version, range.conf_version),
            range.leader_node_id.to_string(),
            size(range),
            range.reads_per_second.to_string(),
            range.writes_per_second.to_string(),
            indicatif::BinaryBytes(range.bytes_written_per_second).to_string(),
            replicas.join(" "),
        ]
    };
    output::table(&head, ranges.iter().map_to_vec(row))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::ReplicaStatus;

    #[test]
    fn the_json_fields_of_ranges_are_stable() {
        let range = RangeStatus {
            range_id: 1,
            start: Bytes::from_static(b"\xff"),
            end: Bytes::new(),
            version: 2,
            conf_version: 3,
            leader_node_id: 4,
            size_bytes: Some(5),
            writes_per_second: 8,
            replicas: vec![ReplicaStatus { node_id: 4, replica_id: 6, role: "voter".into() }],
            ..RangeStatus::default()
        };
        assert_eq!(
            serde_json::to_string(&[RangeJson::new(&range)]).unwrap(),
            concat!(
                r#"[{"range_id":1,"start_base64":"/w==","end":"","version":2,"conf_version":3,"#,
                r#""leader_node_id":4,"size_bytes":5,"#,
                r#""replicas":[{"node_id":4,"replica_id":6,"role":"voter"}],"#,
                r#""reads_per_second":0,"writes_per_second":8,"bytes_written_per_second":0}]"#
            )
        );
    }

    /// Regression test: the range with the highest load could not be found, and unknown sizes were shown as 0.
    #[test]
    fn ranges_are_sorted_by_load_and_size() {
        let range = |range_id, size_bytes, reads_per_second, writes_per_second| RangeStatus {
            range_id,
            size_bytes,
            reads_per_second,
            writes_per_second,
            ..RangeStatus::default()
        };
        let mut ranges = [range(3, Some(5), 10, 0), range(1, None, 2, 30), range(2, Some(9), 0, 0)];
        let mut order = |by| {
            sort(&mut ranges, by);
            ranges.iter().map(|range| range.range_id).collect::<Vec<_>>()
        };
        assert_eq!(order(Sort::Load), [1, 3, 2]);
        assert_eq!(order(Sort::Size), [2, 3, 1]);
        assert_eq!(order(Sort::Id), [1, 2, 3]);
        assert!(list_text(&ranges).lines().nth(1).is_some_and(|line| line.contains("unknown")));
    }

    #[test]
    fn a_range_is_named_by_its_id_or_a_key() {
        let named = |range: Option<&str>, key: Option<&str>| {
            let request = range_request(range.map(str::to_owned), key.map(str::to_owned));
            (request.range_id, request.key)
        };
        assert_eq!(named(Some("12"), None), (12, Bytes::new()));
        assert_eq!(named(Some("user/12"), None), (0, Bytes::from_static(b"user/12")));
        assert_eq!(named(None, Some("12")), (0, Bytes::from_static(b"12")));
    }

    #[test]
    fn a_range_is_shown_with_its_job() {
        let range = RangeStatus { range_id: 1, ..RangeStatus::default() };
        let job = rangedb_proto::v1::RangeJobStatus {
            state: range_job_status::State::Failed.into(),
            description: "d".into(),
            message: "m".into(),
        };
        let response = GetRangeResponse { range: None, operator: None, job: Some(job) };
        let json = serde_json::to_string(&RangeDetailsJson::new(&range, &response)).unwrap();
        assert!(json.starts_with(r#"{"range_id":1,"start":"","#), "{json}");
        assert!(
            json.ends_with(
                r#""operator":null,"job":{"state":"failed","description":"d","message":"m"}}"#
            ),
            "{json}"
        );
    }
}
