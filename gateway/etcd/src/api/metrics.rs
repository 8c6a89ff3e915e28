//! `/metrics` under etcd's names: those that its alert rules and `etcdctl` read, if they have the same meaning here.
//!
//! Each scrape translates the gateway's own metrics, so a call is not recorded twice.

use super::Port;
use crate::encoding::{ROUTES, Route};
use crate::open_call::SILENCE_MAX;
use prometheus::core::Collector as _;
use prometheus::proto::{LabelPair, Metric, MetricFamily};
use prometheus::{IntGauge, TextEncoder};
use rangedb_service::process_metrics;

const HAS_LEADER: &str = "1 while the gateway hears from a leader of placement.";
const SIZE: &str = "Estimated size of one replica of each range of the store.";

impl Port {
    pub(super) fn metrics(&self) -> prometheus::Result<String> {
        let has_leader = self.parts.dispatcher.cluster.contact_age() <= SILENCE_MAX;
        let mut gauges = vec![("etcd_server_has_leader", HAS_LEADER, i64::from(has_leader))];
        if let Ok(Some(store)) = self.reported_store() {
            let size = super::members::db_size(&store);
            gauges.push(("etcd_mvcc_db_total_size_in_bytes", SIZE, size));
            gauges.push(("etcd_mvcc_db_total_size_in_use_in_bytes", SIZE, size));
        }
        let mut families: Vec<_> =
            process_metrics::gather().into_iter().filter_map(translate).collect();
        for (name, help, value) in gauges {
            let gauge = IntGauge::new(name, help)?;
            gauge.set(value);
            families.extend(gauge.collect());
        }
        TextEncoder::new().encode_to_string(&families)
    }
}

/// `None` if etcd has no such metric.
fn translate(mut family: MetricFamily) -> Option<MetricFamily> {
    let (name, help, has_streams) = match family.get_name() {
        "rangedb_process_resident_memory_bytes" => {
            family.set_name("process_resident_memory_bytes".to_owned());
            return Some(family);
        }
        "rangedb_gateway_requests_total" => {
            ("grpc_server_handled_total", "Answered calls; a stream counts when it begins.", true)
        }
        // The gateway does not measure how long a stream lasts.
        "rangedb_gateway_request_seconds" => {
            ("grpc_server_handling_seconds", "From the receipt of a call to its answer.", false)
        }
        _ => return None,
    };
    let series = family.take_metric().into_iter().filter_map(|mut series| {
        let method = label(&series, "method")?;
        let route = ROUTES.iter().find(|route| route.label == method)?;
        let labels = grpc_labels(route, label(&series, "code").map(grpc_code))?;
        series.set_label(labels.collect());
        (has_streams || !route.method.streams_responses()).then_some(series)
    });
    family.set_metric(series.collect());
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    Some(family)
}

fn label<'a>(series: &'a Metric, name: &str) -> Option<&'a str> {
    series.get_label().iter().find(|pair| pair.get_name() == name).map(LabelPair::get_value)
}

fn grpc_labels(route: &Route, code: Option<String>) -> Option<impl Iterator<Item = LabelPair>> {
    let (service, method) = route.grpc_path.strip_prefix('/')?.split_once('/')?;
    let kind = match (route.method.streams_requests(), route.method.streams_responses()) {
        (true, _) => "bidi_stream",
        (false, true) => "server_stream",
        (false, false) => "unary",
    };
    let of_call = [("grpc_method", method), ("grpc_service", service), ("grpc_type", kind)];
    let of_call = of_call.map(|(name, value)| (name, value.to_owned()));
    Some(code.map(|code| ("grpc_code", code)).into_iter().chain(of_call).map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value);
        pair
    }))
}

/// Go's name for a code: `OutOfRange` for `out_of_range`.
fn grpc_code(name: &str) -> String {
    match name {
        "ok" => "OK".to_owned(),
        "cancelled" => "Canceled".to_owned(),
        _ => {
            let words = name.split('_').filter_map(|word| word.split_at_checked(1));
            words.map(|(first, rest)| first.to_ascii_uppercase() + rest).collect()
        }
    }
}
