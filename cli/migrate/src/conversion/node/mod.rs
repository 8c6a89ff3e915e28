//! Converts the folder of a storage node. Intents are in its engine, in its Raft log and in staged snapshots.

mod engine;
mod intent;
mod log;
mod staged;
#[cfg(test)]
mod tests;

use crate::conversion::{ConvertError, Pass};
use std::path::Path;

pub(crate) const ENGINE_DIR: &str = "engine";
const LOG_DIR: &str = "raft-log";
const SNAPSHOT_DIR: &str = "snapshots";

pub(crate) fn convert(folder: &Path, pass: Pass) -> Result<(), ConvertError> {
    log::convert(&folder.join(LOG_DIR), pass)?;
    engine::convert(&folder.join(ENGINE_DIR), &folder.join(SNAPSHOT_DIR), pass)
}
