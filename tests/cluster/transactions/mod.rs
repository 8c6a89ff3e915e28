//! Transactions on clusters of separate processes, which are killed and whose ranges change meanwhile.

mod abandoned;
mod bank;
mod booking;
mod buffered_spans;
mod cli;
mod conditional;
mod contract;
mod deadlocks;
mod deleted_spans;
mod detector;
mod holds;
mod increments;
mod interface;
mod levels;
mod lock_waits;
mod omitted_fields;
mod performance;
mod pessimistic;
mod reclaim;
mod refusals;
mod span_costs;
mod spread;
mod starvation;
mod versions;
