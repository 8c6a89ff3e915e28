//! The snapshot worker for the simulation: executes the steps of the snapshot threads and of their connection one at a
//! time.

use super::stage::{self, Staging};
use super::{Result, SendJob, StagedSnapshot, chunk, install, worker};
use rangedb_engine::Engine;
use rangedb_types::{NodeId, RangeId};
use std::path::{Path, PathBuf};

/// Transfers a whole snapshot and stages it in `path`.
pub(crate) fn transfer(job: &SendJob, from_node: NodeId, path: PathBuf) -> Result<StagedSnapshot> {
    let mut staging = Staging::begin(path, &job.descriptor, None)?;
    let totals =
        chunk::read_range(job.data.as_ref(), &job.descriptor, |chunk| staging.add(&chunk).is_ok())?;
    Ok(StagedSnapshot {
        from_node,
        to_replica: job.to_replica,
        from_replica: job.from_replica,
        descriptor: (*job.descriptor).clone(),
        position: job.position,
        message: job.message.clone(),
        path: staging.finish(totals)?.into_path(),
        remainder_closed: None,
    })
}

pub(crate) fn install(engine: &dyn Engine, staged: &StagedSnapshot) -> Result<u64> {
    worker::install_one(engine, staged)
}

pub(crate) fn finish(engine: &dyn Engine, range_id: RangeId) -> Result<()> {
    install::remove_pending_install(engine, range_id)
}

pub(crate) fn discard(path: &Path) {
    stage::remove(path);
}
