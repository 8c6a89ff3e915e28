//! The report of a benchmark. Owns: its format. Must not know: how the values were measured.

use super::load::{Load, Measured, micros};
use super::{Api, LoadArguments, TargetSystem};
use serde::Serialize;

/// If operations are sent later than this, the load generator is too slow for the rate.
const DELAY_MAX_US: u64 = 100_000;

/// The measured operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Put,
    Get,
}

impl Operation {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
        }
    }
}

/// Results and parameters of a benchmark.
#[derive(Debug, Serialize)]
pub struct Report {
    ops_per_second: f64,
    errors: u64,
    latency_us: LatencyJson,
    operations: u64,
    seconds: f64,
    command: &'static str,
    target: &'static str,
    api: &'static str,
    clients: usize,
    /// Number of connections or streams that the clients share.
    connections: u32,
    keys: u64,
    value_bytes: usize,
    endpoints: Vec<String>,
    /// CPU time of this process during the measurement.
    client_cpu_seconds: Option<f64>,
    /// `None` for a closed loop.
    open_loop: Option<OpenLoopJson>,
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
}

impl OpenLoopJson {
    fn lines(&self) -> Vec<String> {
        let Self { rate, offered, refused, failed, unsent, delay_max_us } = self;
        let mut lines = vec![
            format!("offered              {offered} ({rate} a second)"),
            format!("refused              {refused}"),
            format!("failed               {failed}"),
        ];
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

impl Report {
    pub(super) fn new(
        load: &Load,
        measured: &Measured,
        arguments: &LoadArguments,
        endpoints: &[String],
    ) -> Self {
        let seconds = load.measured.as_secs_f64();
        let operations = measured.latency.len();
        let at = |quantile| measured.latency.value_at_quantile(quantile);
        Self {
            ops_per_second: (((operations - measured.late) as f64 / seconds) * 10.0).round() / 10.0,
            errors: measured.errors,
            latency_us: LatencyJson {
                p50: at(0.5),
                p95: at(0.95),
                p99: at(0.99),
                p999: at(0.999),
                max: measured.latency.max(),
                mean: measured.latency.mean().round(),
            },
            operations,
            seconds,
            command: load.what.name(),
            target: match arguments.target {
                TargetSystem::Rangedb => "rangedb",
                TargetSystem::Etcd => "etcd",
            },
            api: arguments.api.name(),
            clients: load.clients,
            connections: match arguments.api {
                Api::Unary => arguments.channels,
                Api::Stream => arguments.streams,
            },
            keys: load.keys,
            value_bytes: load.value_bytes,
            endpoints: endpoints.to_vec(),
            open_loop: load.rate.map(|rate| OpenLoopJson {
                rate,
                offered: measured.offered,
                refused: measured.refused,
                failed: measured.errors - measured.refused,
                unsent: measured.unsent,
                delay_max_us: micros(measured.delay_max),
            }),
            client_cpu_seconds: measured.cpu_seconds.map(|cpu| (cpu * 100.0).round() / 100.0),
        }
    }

    pub fn text(&self) -> String {
        let latency = &self.latency_us;
        let clients = match self.open_loop {
            Some(_) => "open loop".to_owned(),
            None => format!("{} clients", self.clients),
        };
        let mut lines = vec![
            format!(
                "{} {} over {}, {clients} on {} connections, {} keys, {} B values, {} s",
                self.target,
                self.command,
                self.api,
                self.connections,
                self.keys,
                self.value_bytes,
                self.seconds
            ),
            format!("operations/s         {:.0}", self.ops_per_second),
            format!("errors               {}", self.errors),
            format!(
                "latency, µs          p50 {}  p95 {}  p99 {}  p999 {}  max {}",
                latency.p50, latency.p95, latency.p99, latency.p999, latency.max
            ),
        ];
        lines.extend(self.open_loop.iter().flat_map(OpenLoopJson::lines));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::{Arguments, Command};
    use crate::bench::{BenchArguments, Workload};
    use clap::Parser as _;
    use std::time::Duration;

    #[test]
    fn the_json_fields_of_the_report_are_stable() {
        let line = ["x", "bench", "get", "--seconds", "2", "--clients", "3", "--api", "stream"];
        let Command::Bench(BenchArguments { workload: Workload::Get(arguments) }) =
            Arguments::parse_from(line).command
        else {
            panic!("it is a get");
        };
        let load = Load {
            what: Operation::Get,
            clients: 3,
            rate: None,
            keys: 4,
            fill: true,
            value_bytes: 5,
            warmup: Duration::from_secs(1),
            measured: arguments.seconds,
            timeout: Duration::from_secs(1),
        };
        let mut measured = Measured { errors: 1, ..Measured::default() };
        for value in 1..=1000 {
            measured.latency.record(value).unwrap();
        }
        let report = Report::new(&load, &measured, &arguments, &["h:1".to_owned()]);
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

        let load = Load { rate: Some(700), clients: 0, ..load };
        let counts =
            Measured { offered: 1_010, late: 500, refused: 3, errors: 5, unsent: 5, ..measured };
        let report = Report::new(&load, &counts, &arguments, &["h:1".to_owned()]);
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["ops_per_second"], 250.0, "late answers do not count");
        let counts = &json["open_loop"];
        for (field, value) in [("offered", 1_010), ("refused", 3), ("failed", 2), ("unsent", 5)] {
            assert_eq!(counts[field], value, "{field}");
        }
        assert!(report.text().contains("could not keep up"), "{}", report.text());
    }
}
