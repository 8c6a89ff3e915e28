//! Watches on clusters of separate processes: many, idle, slow and cut-off ones. Also the other readers of old
//! versions, where a history ends. The simulation checks watches under random faults.
//!
//! `RANGEDB_TEST_ROUNDS` sets the number of watches, ranges or changes.

mod backlogs;
mod bounds;
mod catching_up;
mod commands;
mod cut_off;
mod gateway;
mod histories;
mod idle;
mod latency;
mod many;
mod neighbours;
mod positions;
mod reads;
mod slow;
mod stale_reads;
mod streams;
