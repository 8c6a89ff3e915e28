//! The report of a benchmark.

use super::keys::Distribution;
use super::measured::{Measured, micros};
use super::workload::{Mixture, Operation};
use super::{LoadArguments, TargetSystem};
use crate::support::output::duration_text;
use hdrhistogram::Histogram;
use rangedb_cli_formats::MapToVec as _;
use serde::Serialize;
use std::time::Duration;

/// If operations are sent later than this, the load generator is too slow for the rate.
const DELAY_MAX_US: u64 = 100_000;

/// Results and parameters of a benchmark.
#[derive(Debug, Serialize)]
pub struct Report {
    #[serde(flatten)]
    results: Results,
    command: &'static str,
    target: &'static str,
    api: &'static str,
    clients: usize,
    /// Number of connections, streams or Rust clients that the clients share.
    connections: usize,
    keys: u64,
    distribution: Distribution,
    value_bytes: usize,
    endpoints: Vec<String>,
    /// The attempts of updates and transactions that were lost in the measured time.
    conflicts: u64,
    start_ops_per_second: f64,
    end_ops_per_second: f64,
    ops_in_each_second: Vec<f64>,
    /// Successful operations before and after the measured time, without those that write the keys first.
    unmeasured_operations: u64,
    /// CPU time of this process during the measurement.
    client_cpu_seconds: Option<f64>,
    /// `None` for a closed loop.
    open_loop: Option<OpenLoopJson>,
}

/// Rates and latencies.
#[derive(Debug, Serialize)]
pub struct Results {
    ops_per_second: f64,
    errors: u64,
    latency_us: LatencyJson,
    operations: u64,
    seconds: f64,
    by_operation: Vec<OperationJson>,
}

#[derive(Debug, Serialize)]
struct OperationJson {
    operation: &'static str,
    operations: u64,
    latency_us: LatencyJson,
}

/// What became of the operations of an open loop. `offered` is the sum of `operations` (served), `refused`, `failed`
/// and `unsent`.
#[derive(Debug, Serialize)]
struct OpenLoopJson {
    rate: u32,
    offered: u64,
    refused: u64,
    failed: u64,
    /// The load generator had too many unanswered operations, or was too slow.
    unsent: u64,
    /// The longest time that an operation was sent too late.
    delay_max_us: u64,
    /// Of served operations, without their wait in the load generator.
    sent_latency_us: Option<LatencyJson>,
}

impl OpenLoopJson {
    fn lines(&self) -> Vec<String> {
        let Self { rate, offered, refused, failed, unsent, delay_max_us, sent_latency_us } = self;
        let mut lines = vec![
            format!("offered              {offered} ({rate} a second)"),
            format!("refused              {refused}"),
            format!("failed               {failed}"),
        ];
        lines.extend(sent_latency_us.as_ref().map(|it| format!("p99 once sent, µs    {}", it.p99)));
        if *unsent > 0 || *delay_max_us > DELAY_MAX_US {
            lines.push(format!(
                "warning: the load generator could not keep up: {unsent} operations were not sent, others up to {} ms \
                 late",
                delay_max_us / 1_000
            ));
        }
        lines
    }
}

#[derive(Debug, Serialize)]
struct LatencyJson {
    p50: u64,
    p95: u64,
    p99: u64,
    p999: u64,
    max: u64,
    mean: f64,
}

impl LatencyJson {
    fn new(latency: &Histogram<u64>) -> Self {
        let at = |quantile| latency.value_at_quantile(quantile);
        let (max, mean) = (latency.max(), latency.mean().round());
        Self { p50: at(0.5), p95: at(0.95), p99: at(0.99), p999: at(0.999), max, mean }
    }
}

impl Results {
    pub fn new(measured: &Measured, time: Duration) -> Self {
        let (operations, seconds) = (measured.operations(), time.as_secs_f64());
        let by_operation =
            measured.latencies.iter().map_to_vec(|(operation, latency)| OperationJson {
                operation: operation.into(),
                operations: latency.len(),
                latency_us: LatencyJson::new(latency),
            });
        Self {
            ops_per_second: (((operations - measured.late) as f64 / seconds) * 10.0).round() / 10.0,
            errors: measured.errors,
            latency_us: LatencyJson::new(&measured.latency()),
            operations,
            seconds,
            by_operation,
        }
    }

    /// The name, the count, the time, the rate, three percentiles and the maximum.
    pub fn row(&self, name: &str) -> Vec<String> {
        let LatencyJson { p50, p95, p99, max, .. } = self.latency_us;
        let time = duration_text(Duration::from_secs_f64(self.seconds));
        let rate = format!("{:.0}", self.ops_per_second);
        let latencies = [p50, p95, p99, max].map(|it| duration_text(Duration::from_micros(it)));
        let mut row = vec![name.to_owned(), self.operations.to_string(), time, rate];
        row.extend_from_slice(&latencies);
        row
    }

    pub fn table(&self) -> String {
        let rows = self.by_operation.iter().map_to_vec(|row| {
            let LatencyJson { p50, p95, p99, p999, max, .. } = row.latency_us;
            let numbers = [row.operations, p50, p95, p99, p999, max].map(|it| it.to_string());
            let mut cells = vec![row.operation.to_owned()];
            cells.extend_from_slice(&numbers);
            cells
        });
        let head = ["operation", "count", "p50, µs", "p95", "p99", "p999", "max"];
        format!(
            "operations/s         {:.0}\nerrors               {}\n{}",
            self.ops_per_second,
            self.errors,
            crate::support::output::table(&head, rows)
        )
    }
}

impl Report {
    pub(super) fn new(
        mixture: Mixture,
        measured: &Measured,
        arguments: &LoadArguments,
        endpoints: &[String],
    ) -> Self {
        Self {
            results: Results::new(measured, arguments.seconds),
            command: mixture.name,
            target: match arguments.target {
                _ if mixture.main == Operation::Echo => "echo-server",
                TargetSystem::Rangedb => "rangedb",
                TargetSystem::Etcd => "etcd",
            },
            api: arguments.api.into(),
            clients: arguments.closed_loop_clients(),
            connections: arguments.connections(),
            keys: arguments.keys,
            distribution: arguments.distribution.unwrap_or(mixture.distribution),
            value_bytes: arguments.value_size,
            endpoints: endpoints.to_vec(),
            conflicts: measured.conflicts,
            start_ops_per_second: measured.start_rate.round(),
            end_ops_per_second: measured.end_rate.round(),
            ops_in_each_second: measured.rates.clone(),
            unmeasured_operations: measured.unmeasured,
            open_loop: arguments.rate.map(|rate| OpenLoopJson {
                rate,
                offered: measured.offered,
                refused: measured.refused,
                failed: measured.errors - measured.refused,
                unsent: measured.unsent,
                delay_max_us: micros(measured.delay_max),
                sent_latency_us: measured.sent_latency.as_ref().map(LatencyJson::new),
            }),
            client_cpu_seconds: measured.cpu_seconds.map(|cpu| (cpu * 100.0).round() / 100.0),
        }
    }

    pub fn text(&self) -> String {
        let clients = match self.open_loop {
            Some(_) => "open loop".to_owned(),
            None => format!("{} clients", self.clients),
        };
        let title = format!(
            "{} {} over {}, {clients} on {} connections, {} keys, {} B values, {} s",
            self.target,
            self.command,
            self.api,
            self.connections,
            self.keys,
            self.value_bytes,
            self.results.seconds
        );
        let mut lines = vec![title, self.results.table()];
        if self.conflicts > 0 {
            let each = self.conflicts as f64 / self.results.operations.max(1) as f64;
            lines.push(format!("conflicts            {}", self.conflicts));
            lines.push(format!("lost attempts each   {each:.2}"));
        }
        if self.command == <&str>::from(Operation::Queue) {
            lines.push(format!("at the start, 1/s    {}", self.start_ops_per_second));
            lines.push(format!("at the end, 1/s      {}", self.end_ops_per_second));
        }
        lines.extend(self.open_loop.iter().flat_map(OpenLoopJson::lines));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::BenchCommand;
    use crate::bench::workload::Done;
    use crate::command::{Command, parse_line};
    use crate::support::options::Options;

    #[test]
    fn the_json_fields_of_the_report_are_stable() {
        let line = ["bench", "get", "--seconds", "2", "--clients", "3", "--api", "stream"];
        let Command::Bench(BenchCommand::Get(arguments)) =
            parse_line(&line.map(Into::into), &Options::default()).unwrap().0
        else {
            panic!("it is a get");
        };
        let gets = Mixture::only(Operation::Get);
        let mut measured = Measured { errors: 1, ..Measured::default() };
        for value in 1..=1000 {
            measured.record(Operation::Get, Ok(Done::default()), Duration::from_micros(value));
        }
        let report = Report::new(gets, &measured, &arguments, &["h:1".to_owned()]);
        let json: serde_json::Value =
            serde_json::from_str(&serde_json::to_string(&report).unwrap()).unwrap();
        assert_eq!(json["ops_per_second"], 500.0);
        assert_eq!(json["errors"], 1);
        for (field, value) in [("p50", 500), ("p95", 950), ("p99", 990), ("max", 1000)] {
            assert_eq!(json["latency_us"][field], value, "{field}");
        }
        assert!(json["latency_us"]["p999"].is_u64());
        assert_eq!(json["api"], "stream");
        assert!(report.text().contains("p999") && json["open_loop"].is_null());

        let arguments = LoadArguments { rate: Some(700), ..arguments };
        measured.record_sent(Duration::from_secs(3), Some(Duration::from_micros(40)));
        let counts =
            Measured { offered: 1_010, late: 500, refused: 3, errors: 5, unsent: 5, ..measured };
        let report = Report::new(gets, &counts, &arguments, &["h:1".to_owned()]);
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["ops_per_second"], 250.0, "late answers do not count");
        let counts = &json["open_loop"];
        for (field, value) in [("offered", 1_010), ("refused", 3), ("failed", 2), ("unsent", 5)] {
            assert_eq!(counts[field], value, "{field}");
        }
        assert!(counts["delay_max_us"] == 3_000_000 && counts["sent_latency_us"]["max"] == 40);
        assert!(report.text().contains("could not keep up"), "{}", report.text());
    }
}
