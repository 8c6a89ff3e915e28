//! `STATS`: the size and the load of the cluster.
//!
//! The figures are derived from two surveys. Invariants: servers that share a process count once; a figure that is not
//! known is named, not shown as zero.

use crate::admin::{Collector, Scope, require_gateway};
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use crate::support::output::duration_text;
use crate::support::progress::Progress;
use crate::support::{connect, output};
use indicatif::HumanBytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::RangeQuery;
use rangedb_diagnosis::{ServerKind, Survey, SurveyedProcess};
use rangedb_service::inspection::{ProcessReport, RequestCounts};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time between the two surveys.
const INTERVAL: Duration = Duration::from_secs(1);
/// Counting reads all keys, so it stops after this time, unless `--timeout` is given.
const COUNT_LIMIT: Duration = Duration::from_secs(5);
/// With fewer requests in the interval, the percentiles are those since the start of the gateways.
const RECENT_REQUESTS_MIN: u64 = 100;

#[derive(Debug, Default, Serialize)]
struct Stats {
    keys: Option<u64>,
    ranges: Option<u64>,
    /// Of one replica of each range.
    size_bytes: Option<u64>,
    placement_leader: Option<u64>,
    nodes: Vec<NodeJson>,
    /// Resident, of all processes that respond.
    memory_bytes: Option<u64>,
    /// Of the processes that have a gateway.
    connections: Option<u64>,
    requests: Vec<RequestsJson>,
    /// What is missing, and why.
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct NodeJson {
    id: u64,
    state: String,
    leaders: u64,
    replicas: u64,
    used_bytes: Option<u64>,
}

/// The requests of one kind at all gateways.
#[derive(Debug, Serialize)]
struct RequestsJson {
    kind: String,
    per_second: f64,
    total: u64,
    errors: u64,
    p50_us: u64,
    p95_us: u64,
    p99_us: u64,
    /// True if the percentiles are those of the interval.
    recent: bool,
}

pub async fn run(options: &Options) -> Result<(), Failure> {
    let client = connect::client(options).await?;
    let limit = options.timeout.unwrap_or(COUNT_LIMIT);
    let progress = Progress::spinner("counting keys");
    // Before the surveys, so that the rates do not show it.
    let keys = match tokio::time::timeout(limit, client.count(RangeQuery::all())).await {
        Ok(count) => count.map_err(Failure::from),
        Err(_) => Err(Failure::other(format!("it takes more than {limit:?}; raise --timeout"))),
    };
    progress.set("measuring rates");
    let surveys = async {
        let before = Collector::new(options, Scope::Summary)?.survey().await?;
        require_gateway(&before)?;
        tokio::time::sleep(INTERVAL).await;
        Ok::<_, Failure>((before, Collector::new(options, Scope::Summary)?.survey().await?))
    };
    let mut stats = match surveys.await {
        Ok((before, after)) => Stats::new(&before, &after),
        Err(failure) if keys.is_ok() && failure.exit == Exit::Refused => Stats {
            warnings: vec!["only administrators get the other figures".to_owned()],
            ..Stats::default()
        },
        Err(failure) if keys.is_ok() => Stats {
            warnings: vec![format!("only the keys are known: {failure}")],
            ..Stats::default()
        },
        Err(failure) => return Err(failure),
    };
    match keys {
        Ok(keys) => stats.keys = Some(keys),
        Err(failure) => stats.warnings.push(format!("the keys were not counted: {failure}")),
    }
    drop(progress);
    output::print(options.output, &stats, Stats::text)
}

impl Stats {
    fn new(before: &Survey, after: &Survey) -> Self {
        let (all, gateways) =
            (reports(after.processes.iter()), reports(after.of_kind(ServerKind::Gateway)));
        let sum = |reports: &[&ProcessReport], gauge: &str| {
            let values = reports.iter().filter_map(|report| report.gauges.get(gauge));
            values.map(|value| *value as u64).reduce(|sum, value| sum + value)
        };
        let mut stats = Self {
            memory_bytes: sum(&all, "rangedb_process_resident_memory_bytes"),
            connections: sum(&gateways, "rangedb_grpc_connections"),
            requests: requests(before, &gateways),
            warnings: after.processes.iter().filter_map(SurveyedProcess::unavailability).collect(),
            ..Self::default()
        };
        match &after.cluster {
            Ok(cluster) => {
                let status = &cluster.status;
                stats.ranges = Some(status.ranges);
                let sizes = cluster.ranges.iter().filter_map(|range| range.size_bytes);
                stats.size_bytes = sizes.reduce(|sum, size| sum + size);
                let leader = status.placement.iter().find(|member| member.role == "leader");
                stats.placement_leader = leader.map(|member| member.id);
                stats.nodes = status.nodes.iter().map_to_vec(|node| NodeJson {
                    id: node.node_id,
                    state: node.state.clone(),
                    leaders: node.leaders,
                    replicas: node.replicas,
                    used_bytes: (node.capacity_bytes > 0).then_some(node.used_bytes),
                });
            }
            Err(why) => stats.warnings.push(format!("ranges and leaders are not known: {why}")),
        }
        stats
    }

    fn text(&self) -> String {
        let size = self.size_bytes.map(|size| format!(", about {}", HumanBytes(size)));
        let leaders: u64 = self.nodes.iter().map(|node| node.leaders).sum();
        let figures = [
            ("keys", self.keys.map(|keys| keys.to_string())),
            ("ranges", self.ranges.map(|ranges| format!("{ranges}{}", size.unwrap_or_default()))),
            ("memory", self.memory_bytes.map(|bytes| HumanBytes(bytes).to_string())),
            ("connections", self.connections.map(|connections| connections.to_string())),
            (
                "leaders",
                self.placement_leader
                    .map(|id| format!("{leaders} on storage nodes; member {id} leads placement")),
            ),
        ];
        let figures =
            figures.map(|(name, it)| format!("{name:<13}{}", it.as_deref().unwrap_or("not known")));
        let mut parts = vec![figures.join("\n")];
        if !self.nodes.is_empty() {
            let rows = self.nodes.iter().map_to_vec(|node| {
                let [id, leaders, replicas] =
                    [node.id, node.leaders, node.replicas].map(|it| it.to_string());
                vec![
                    id,
                    node.state.clone(),
                    leaders,
                    replicas,
                    node.used_bytes.map_or("not known".into(), |it| HumanBytes(it).to_string()),
                ]
            });
            parts.push(output::table(&["node", "state", "leaders", "replicas", "disk used"], rows));
        }
        if !self.requests.is_empty() {
            let head =
                ["request", "per second", "total", "errors", "p50", "p95", "p99", "percentiles of"];
            parts.push(output::table(&head, self.requests.iter().map_to_vec(RequestsJson::row)));
        }
        parts.extend(self.warnings.iter().map_to_vec(|warning| format!("warning: {warning}")));
        parts.join("\n\n")
    }
}

impl RequestsJson {
    fn row(&self) -> Vec<String> {
        let mut row = vec![self.kind.clone(), format!("{:.0}", self.per_second)];
        row.extend([self.total, self.errors].map(|count| count.to_string()));
        let percentiles = [self.p50_us, self.p95_us, self.p99_us];
        row.extend(percentiles.map(|micros| duration_text(Duration::from_micros(micros))));
        row.push(if self.recent { "the last second" } else { "the total" }.to_owned());
        row
    }
}

/// One report of each process.
fn reports<'a>(servers: impl Iterator<Item = &'a SurveyedProcess>) -> Vec<&'a ProcessReport> {
    let mut seen = BTreeSet::new();
    let reports = servers.filter_map(|server| server.report.as_ref().ok());
    reports.filter(|report| seen.insert(&report.process)).collect()
}

/// Durations of requests.
#[derive(Default)]
struct Latencies {
    count: u64,
    /// Upper bounds in microseconds, each with the number of requests that took at most so long.
    buckets: BTreeMap<u64, u64>,
}

impl Latencies {
    /// Adds the requests of `counts` that `earlier` does not have. Returns their number.
    fn add(&mut self, counts: &RequestCounts, earlier: Option<&RequestCounts>) -> u64 {
        for (at, (seconds, count)) in counts.buckets.iter().enumerate() {
            let before = earlier.and_then(|it| it.buckets.get(at)).map_or(0, |bucket| bucket.1);
            *self.buckets.entry((*seconds * 1e6).round() as u64).or_default() +=
                count.saturating_sub(before);
        }
        let added = counts.count.saturating_sub(earlier.map_or(0, |it| it.count));
        self.count += added;
        added
    }

    /// Interpolates within a bucket, as Prometheus does. Beyond the last bucket it returns its bound.
    fn quantile_us(&self, quantile: f64) -> u64 {
        let (rank, mut lower, mut below) = (quantile * self.count as f64, 0, 0);
        for (&bound, &count) in &self.buckets {
            if count > below && count as f64 >= rank {
                let share = (rank - below as f64) / (count - below) as f64;
                return lower + ((bound - lower) as f64 * share).round() as u64;
            }
            (lower, below) = (bound, count);
        }
        lower
    }
}

/// The sums of one kind of request.
#[derive(Default)]
struct RequestSums {
    total: Latencies,
    recent: Latencies,
    per_second: f64,
    errors: u64,
}

fn requests(before: &Survey, gateways: &[&ProcessReport]) -> Vec<RequestsJson> {
    let mut kinds: BTreeMap<&str, RequestSums> = BTreeMap::new();
    for report in gateways {
        let mut earlier = before.processes.iter().filter_map(|server| server.report.as_ref().ok());
        let earlier =
            earlier.find(|it| it.instance == report.instance && it.uptime_ms < report.uptime_ms);
        for counts in report.requests.iter().filter(|counts| counts.server == "gateway") {
            let sums = kinds.entry(&counts.kind).or_default();
            sums.total.add(counts, None);
            // A watch ends by being cancelled.
            let is_failure = |result: &str| !["ok", "cancelled"].contains(&result);
            let failed = counts.results.iter().filter(|(result, _)| is_failure(result));
            sums.errors += failed.map(|(_, count)| count).sum::<u64>();
            if let Some(earlier) = earlier {
                let same = earlier
                    .requests
                    .iter()
                    .find(|it| it.server == counts.server && it.kind == counts.kind);
                let seconds = (report.uptime_ms - earlier.uptime_ms) as f64 / 1000.0;
                sums.per_second += sums.recent.add(counts, same) as f64 / seconds;
            }
        }
    }
    kinds.iter().map_to_vec(|(kind, sums)| {
        let recent = sums.recent.count >= RECENT_REQUESTS_MIN;
        let latencies = if recent { &sums.recent } else { &sums.total };
        let [p50_us, p95_us, p99_us] =
            [0.5, 0.95, 0.99].map(|quantile| latencies.quantile_us(quantile));
        let (kind, total, errors) = ((*kind).to_owned(), sums.total.count, sums.errors);
        let per_second = (sums.per_second * 10.0).round() / 10.0;
        RequestsJson { kind, per_second, total, errors, p50_us, p95_us, p99_us, recent }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;

    /// A process with a gateway and a node, which has served `fast` gets in at most 1 ms and `slow` ones in 1 to 2 ms.
    fn survey(uptime_ms: u64, fast: u64, slow: u64) -> Survey {
        let gets = RequestCounts {
            server: "gateway".to_owned(),
            kind: "get".to_owned(),
            count: fast + slow,
            buckets: vec![(0.001, fast), (0.002, fast + slow)],
            results: [("ok".to_owned(), fast + slow - 3), ("unavailable".to_owned(), 3)].into(),
        };
        let now = SystemTime::now();
        let server = |kind: ServerKind| SurveyedProcess {
            kind,
            id: 0,
            address: String::new(),
            is_discovered: false,
            asked: now,
            answered: now,
            report: Ok(ProcessReport {
                instance: kind.name().to_owned(),
                process: "one".to_owned(),
                uptime_ms,
                gauges: [("rangedb_process_resident_memory_bytes".to_owned(), 4096.0)].into(),
                requests: vec![gets.clone()],
                ..ProcessReport::default()
            }),
        };
        let processes = vec![server(ServerKind::Node), server(ServerKind::Gateway)];
        Survey { taken: now, cluster: Err("no leader".to_owned()), processes, cut_off: Vec::new() }
    }

    #[test]
    fn rates_and_percentiles_are_those_between_the_surveys() {
        let stats = Stats::new(&survey(1000, 800, 0), &survey(3000, 800, 200));
        let gets = &stats.requests[0];
        assert_eq!((gets.per_second, gets.total, gets.errors, gets.recent), (100.0, 1000, 3, true));
        assert_eq!([gets.p50_us, gets.p95_us, gets.p99_us], [1500, 1950, 1990]);
        assert_eq!((stats.memory_bytes, stats.connections), (Some(4096), None));
        let text = stats.text();
        assert!(text.contains("ranges       not known") && text.contains("no leader"), "{text}");
    }

    #[test]
    fn an_idle_cluster_shows_the_percentiles_since_its_start() {
        let stats = Stats::new(&survey(1000, 800, 200), &survey(2000, 800, 200));
        let gets = &stats.requests[0];
        assert_eq!(
            (gets.per_second, gets.recent, gets.p50_us, gets.p95_us),
            (0.0, false, 625, 1750)
        );
    }
}
