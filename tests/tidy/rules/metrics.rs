//! Metric names have the form `rangedb_<component>_<thing>_<unit>`, in base units. A gauge that counts things has no
//! unit (`rangedb_gateway_streams`).

use super::Finding;
use crate::source::Source;

/// The processes, the parts of a storage node with metrics of their own, and shared parts.
const COMPONENTS: [&str; 17] = [
    "placement",
    "planner",
    "node",
    "store",
    "engine",
    "raft",
    "snapshot",
    "transport",
    "gateway",
    "client",
    "cli",
    "process",
    "grpc",
    "http",
    "certificate",
    "credential",
    "encryption",
];
/// Units other than the base units seconds, bytes and ratios.
const WRONG_UNITS: [&str; 19] = [
    "ms",
    "millis",
    "milliseconds",
    "us",
    "micros",
    "microseconds",
    "ns",
    "nanos",
    "nanoseconds",
    "sec",
    "secs",
    "second",
    "minutes",
    "hours",
    "kb",
    "mb",
    "kib",
    "mib",
    "percent",
];
/// Suffixes that the exposition format adds to the parts of histograms.
const RESERVED_ENDINGS: [&str; 2] = ["_sum", "_bucket"];
/// The constructor of a metric, whose first argument is the name. Longer names first.
const CONSTRUCTORS: [(&str, Kind); 20] = [
    ("register_int_counter", Kind::Counter),
    ("register_counter", Kind::Counter),
    ("register_int_gauge", Kind::Other),
    ("register_gauge", Kind::Other),
    ("register_histogram", Kind::Other),
    ("IntCounter::new", Kind::Counter),
    ("Counter::new", Kind::Counter),
    ("IntGauge::new", Kind::Other),
    ("Gauge::new", Kind::Other),
    ("HistogramOpts::new", Kind::Other),
    // The types in `metrics!`.
    (": IntCounter", Kind::Counter),
    (": IntCounterVec", Kind::Counter),
    (": IntGauge", Kind::Other),
    (": IntGaugeVec", Kind::Other),
    (": Counter", Kind::Counter),
    (": CounterVec", Kind::Counter),
    (": Gauge", Kind::Other),
    (": GaugeVec", Kind::Other),
    (": Histogram", Kind::Other),
    (": HistogramVec", Kind::Other),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Counter,
    Other,
    /// Created by a helper function, so only the name can be checked.
    Unknown,
}

pub fn check(source: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    for literal in &source.literals {
        if source.is_test(literal.line) {
            continue;
        }
        let kind = constructor(source, literal.offset);
        let looks_like_one = literal.text.starts_with("rangedb_") && !is_crate(&literal.text);
        let plain = literal.text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if (kind == Kind::Unknown && !looks_like_one) || !plain {
            continue;
        }
        if let Some(what) = name_error(&literal.text, kind) {
            let what = format!("metric {}: {what}", literal.text);
            findings.push(Finding::new(&source.path, literal.line, what));
        }
    }
    findings
}

/// The constructor just before the literal: `IntCounter::new(`, `register_int_counter_vec!(` …
fn constructor(source: &Source, offset: usize) -> Kind {
    let before = source.code[..offset].trim_end();
    let Some(before) = before.strip_suffix('(') else { return Kind::Unknown };
    let before = before.trim_end().trim_end_matches('!');
    let before = before.strip_suffix("_vec").unwrap_or(before);
    let found = CONSTRUCTORS.iter().find(|(name, _)| before.ends_with(name));
    found.map_or(Kind::Unknown, |(_, kind)| *kind)
}

/// True for crate names in log filters, such as `rangedb_storage_node`.
fn is_crate(name: &str) -> bool {
    const CRATES: [&str; 18] = [
        "grpc",
        "multiraft",
        "proto",
        "raft_log",
        "replica",
        "types",
        "service",
        "placement_client",
        "placement",
        "planner",
        "storage_node",
        "engine",
        "mvcc",
        "gateway",
        "client",
        "cli",
        "tests",
        "",
    ];
    name.strip_prefix("rangedb_").is_some_and(|rest| CRATES.contains(&rest))
}

fn name_error(name: &str, kind: Kind) -> Option<String> {
    let Some(rest) = name.strip_prefix("rangedb_") else {
        return Some("its name must begin with rangedb_".to_owned());
    };
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Some("use lower case only".to_owned());
    }
    let words: Vec<&str> = rest.split('_').collect();
    if words.len() < 2 || words.contains(&"") || !COMPONENTS.contains(&words[0]) {
        return Some(format!(
            "the second word must be a component ({}), and a thing must follow",
            COMPONENTS.join(", ")
        ));
    }
    let counter = words.last() == Some(&"total");
    match kind {
        Kind::Counter if !counter => return Some("a counter ends in _total".to_owned()),
        Kind::Other if counter => return Some("only a counter ends in _total".to_owned()),
        _ => {}
    }
    if words.contains(&"duration") {
        return Some("the unit seconds already means a duration".to_owned());
    }
    let unit = words[words.len() - 1 - usize::from(counter)];
    if WRONG_UNITS.contains(&unit) {
        return Some(format!("{unit} is not a base unit: use seconds, bytes or a ratio"));
    }
    let reserved = RESERVED_ENDINGS.iter().find(|ending| name.ends_with(*ending));
    reserved.map(|ending| format!("the suffix {ending} is reserved for the parts of histograms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_errors(code: &str) -> Vec<String> {
        check(&Source::new("gateway/src/metrics.rs", code))
            .into_iter()
            .map(|finding| finding.what)
            .collect()
    }

    #[test]
    fn good_names_pass() {
        for code in [
            "register_int_counter!(\"rangedb_gateway_requests_total\", \"x\")",
            "register_int_counter_vec!(\n    \"rangedb_node_log_bytes_total\", \"x\", &[\"kind\"])",
            "HistogramOpts::new(\"rangedb_node_sync_seconds\", \"x\")",
            "IntGauge::new(\"rangedb_placement_ranges\", \"x\")",
            "filter(\"rangedb_storage_node=debug\")",
            "filter(\"rangedb_storage_node\")",
        ] {
            assert!(name_errors(code).is_empty(), "{code}: {:?}", name_errors(code));
        }
    }

    #[test]
    fn bad_names_are_found() {
        for (code, words) in [
            ("register_int_counter!(\"requests_total\", \"x\")", "begin with rangedb_"),
            ("register_int_counter!(\"rangedb_gateway_requests\", \"x\")", "ends in _total"),
            ("static A: IntCounterVec(\"rangedb_node_reads\", &[\"by\"])", "ends in _total"),
            ("IntGauge::new(\"rangedb_gateway_streams_total\", \"x\")", "only a counter"),
            ("gauge(\"rangedb_gateway_delay_ms\", \"x\")", "not a base unit"),
            ("seconds(\"rangedb_node_sync_duration_seconds\", \"x\")", "means a duration"),
            ("counter(\"rangedb_gateway_wait_millis_total\", \"x\")", "not a base unit"),
            ("gauge(\"rangedb_requests_waiting\", \"x\")", "must be a component"),
            ("gauge(\"rangedb_node__x\", \"x\")", "must be a component"),
            ("gauge(\"rangedb_node_Raft_groups\", \"x\")", "lower case"),
            ("gauge(\"rangedb_node_streams_sum\", \"x\")", "histograms"),
        ] {
            let found = name_errors(code);
            assert!(found.len() == 1 && found[0].contains(words), "{code}: {found:?}");
        }
    }
}
