//! The procedures of administrators, through `rangedb-cli` against real processes: `admin doctor`, debug bundles,
//! rolling restarts and upgrades, and the commands in the documentation.

mod bundle;
mod cli;
mod conflicts;
mod dev;
mod doctor;
mod documented;
mod markdown;
mod previous_release;
mod rolling;
mod top;
