//! The requests that a process has served, for its report. The counts are taken from its metrics.

use prometheus::proto::{Metric, MetricFamily};
use rangedb_report::RequestCounts;

/// For each server, the labels of its metrics for the kind of a request and for its result.
const SERVERS: [(&str, &str, &str); 2] =
    [("gateway", "method", "code"), ("node", "kind", "result")];

/// The kinds of which at least one request has finished.
pub(crate) fn request_counts(metrics: &[MetricFamily]) -> Vec<RequestCounts> {
    let mut all = Vec::new();
    for (server, kind_label, result_label) in SERVERS {
        let series_of = |suffix: &str| {
            let name = format!("rangedb_{server}_{suffix}");
            let family = metrics.iter().find(|family| family.get_name() == name);
            family.map_or(&[][..], MetricFamily::get_metric)
        };
        for series in series_of("request_seconds") {
            let (kind, histogram) = (label(series, kind_label), series.get_histogram());
            let buckets = histogram.get_bucket().iter();
            let results =
                series_of("requests_total").iter().filter(|it| label(it, kind_label) == kind);
            let result = |it: &Metric| {
                (label(it, result_label).to_owned(), it.get_counter().get_value() as u64)
            };
            all.push(RequestCounts {
                server: server.to_owned(),
                kind: kind.to_owned(),
                count: histogram.get_sample_count(),
                buckets: buckets
                    .map(|it| (it.get_upper_bound(), it.get_cumulative_count()))
                    .collect(),
                results: results.map(result).collect(),
            });
        }
    }
    all.retain(|counts| counts.count > 0);
    all
}

fn label<'a>(series: &'a Metric, name: &str) -> &'a str {
    let pair = series.get_label().iter().find(|pair| pair.get_name() == name);
    pair.map_or("", |pair| pair.get_value())
}
