//! The metrics of encryption at rest. Only a process with an encrypted folder has them.

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec};
use std::sync::LazyLock;

/// Servers may share a process.
const LABELS: [&str; 1] = ["folder"];

static FAILING: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauge(
        "rangedb_encryption_key_refresh_failing",
        "1 while the master keys cannot be read, lack the one in use, or cannot be rotated",
    )
});
static DATA_KEY_AGE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauge("rangedb_encryption_data_key_age_seconds", "Age of the data key that encrypts new data")
});
static ROTATIONS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    prometheus::register_int_counter_vec!(
        "rangedb_encryption_rotations_total",
        "New data keys, because of a new master key or of their age",
        &LABELS
    )
    .expect("the name is used once")
});

fn gauge(name: &str, help: &str) -> IntGaugeVec {
    prometheus::register_int_gauge_vec!(name, help, &LABELS).expect("the name is used once")
}

pub(super) struct Metrics {
    pub failing: IntGauge,
    pub data_key_age: IntGauge,
    pub rotations: IntCounter,
}

impl Metrics {
    pub(super) fn of(kind: &str) -> Self {
        Self {
            failing: FAILING.with_label_values(&[kind]),
            data_key_age: DATA_KEY_AGE.with_label_values(&[kind]),
            rotations: ROTATIONS.with_label_values(&[kind]),
        }
    }
}
