//! The metrics of encryption at rest. Only a process with an encrypted folder has them.

use prometheus::{IntCounter, IntGauge};

/// Servers may share a process.
const LABELS: [&str; 1] = ["folder"];

rangedb_types::metrics! {
    static FAILING: IntGaugeVec("rangedb_encryption_key_refresh_failing", &LABELS),
        "1 while the master keys cannot be read, lack the one in use, or cannot be rotated";
    static DATA_KEY_AGE: IntGaugeVec("rangedb_encryption_data_key_age_seconds", &LABELS),
        "Age of the data key that encrypts new data";
    static ROTATIONS: IntCounterVec("rangedb_encryption_rotations_total", &LABELS),
        "New data keys, because of a new master key or of their age";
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
