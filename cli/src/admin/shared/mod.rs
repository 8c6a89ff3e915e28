//! `--dry-run` and `--wait`, which the `admin` commands that change a cluster share.

pub mod plans;
pub mod wait;
pub mod wait_limit;
