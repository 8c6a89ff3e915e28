//! Clusters whose ranges split, merge and move under constant writes. Every test runs a workload that records
//! acknowledged writes, and checks the cluster against the record.

mod bulk;
mod hot;
mod idle;
mod large_move;
mod nodes;
mod pauses;
mod sizes;
mod splits;
mod tiers;
mod upkeep;
