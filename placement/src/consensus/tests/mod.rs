//! Tests of the quorum: its store alone, and whole quorums over loopback.

pub(crate) mod harness;
mod quorum;
mod stalls;
mod stopping;
mod storage;
