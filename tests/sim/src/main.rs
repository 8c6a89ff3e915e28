//! Runs the real servers and the real client of whole clusters in a deterministic simulation.
//!
//! The seed chooses a `plan`. A `run` starts its `cluster`, and lets `workloads`, `faults` and an `administrator` act on it at
//! the same time. Each workload has its checker, and `health` is the last one. The `scenarios` are fixed runs that
//! count, or have one fault that lasts. `runner` has the commands.

#[cfg(target_os = "linux")]
mod administrator;
#[cfg(target_os = "linux")]
mod clock_errors;
#[cfg(target_os = "linux")]
mod cluster;
#[cfg(target_os = "linux")]
mod context;
#[cfg(target_os = "linux")]
mod counters;
#[cfg(target_os = "linux")]
mod distances;
#[cfg(target_os = "linux")]
mod excuses;
#[cfg(target_os = "linux")]
mod faults;
#[cfg(target_os = "linux")]
mod health;
#[cfg(target_os = "linux")]
mod journal;
#[cfg(target_os = "linux")]
mod leaders;
#[cfg(target_os = "linux")]
mod logs;
#[cfg(target_os = "linux")]
mod pace;
#[cfg(target_os = "linux")]
mod plan;
#[cfg(target_os = "linux")]
mod planted;
#[cfg(target_os = "linux")]
mod proxy;
#[cfg(target_os = "linux")]
mod run;
#[cfg(target_os = "linux")]
mod runner;
#[cfg(target_os = "linux")]
mod scenarios;
#[cfg(target_os = "linux")]
mod triggers;
#[cfg(target_os = "linux")]
mod workloads;

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    runner::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    eprintln!("the simulation runs only on Linux: it replaces functions of its C library");
    ExitCode::FAILURE
}
