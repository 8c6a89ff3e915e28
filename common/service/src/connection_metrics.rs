//! Metrics of the process's network connections, as its listeners count them.

use crate::grpc::connections::COUNTS;
use prometheus::core::{Collector, Desc};
use prometheus::{IntCounter, IntGauge, proto};
use std::sync::Once;
use std::sync::atomic::Ordering::Relaxed;

struct ConnectionCollector {
    open: IntGauge,
    refused: IntCounter,
    ended: IntCounter,
}

/// Registers the metrics in the default registry. Further calls have no effect.
pub fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let registered = ConnectionCollector::new()
            .and_then(|collector| prometheus::register(Box::new(collector)));
        if let Err(error) = registered {
            tracing::warn!(%error, "could not register connection metrics");
        }
    });
}

impl ConnectionCollector {
    fn new() -> prometheus::Result<Self> {
        Ok(Self {
            open: IntGauge::new("rangedb_grpc_connections", "Open gRPC and HTTP connections")?,
            refused: IntCounter::new(
                "rangedb_grpc_connections_refused_total",
                "Connections rejected because the limit was reached",
            )?,
            ended: IntCounter::new(
                "rangedb_grpc_connections_ended_total",
                "Connections closed because their clients stopped sending or receiving",
            )?,
        })
    }
}

impl Collector for ConnectionCollector {
    fn desc(&self) -> Vec<&Desc> {
        [self.open.desc(), self.refused.desc(), self.ended.desc()].concat()
    }

    fn collect(&self) -> Vec<proto::MetricFamily> {
        self.open.set(i64::try_from(COUNTS.open.load(Relaxed)).unwrap_or(i64::MAX));
        for (counter, count) in [(&self.refused, &COUNTS.refused), (&self.ended, &COUNTS.ended)] {
            counter.inc_by(count.load(Relaxed).saturating_sub(counter.get()));
        }
        [self.open.collect(), self.refused.collect(), self.ended.collect()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_metrics_is_known() {
        let collector = ConnectionCollector::new().unwrap();
        let names: Vec<_> =
            collector.collect().iter().map(|family| family.get_name().to_owned()).collect();
        let expected = [
            "rangedb_grpc_connections",
            "rangedb_grpc_connections_refused_total",
            "rangedb_grpc_connections_ended_total",
        ];
        assert_eq!(names, expected);
    }
}
