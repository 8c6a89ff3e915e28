//! What an operator sees: Prometheus scrapes real clusters with the files of `deploy/monitoring`, and a receiver for
//! OTLP gets their traces. `deploy/setup.sh test` installs Prometheus.

mod alerts;
mod collector;
mod dashboards;
mod drill;
mod prometheus;
mod servers;
mod storage_states;
mod traces;

use std::time::Duration;

/// Limit of every wait, on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
