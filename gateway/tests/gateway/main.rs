//! Tests of the gateway against a fake cluster, with stale routes, leader changes, broken streams and hanging nodes.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]
#![allow(clippy::unwrap_used, reason = "a failure in a helper fails the test")]

mod console;
mod cors;
mod fake;
mod faults;
mod http;
mod pipeline;
mod ranges;
mod readiness;
mod refusals;
mod rest;
mod routes;
mod throughput;
