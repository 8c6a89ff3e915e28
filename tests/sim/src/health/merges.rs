//! Checks the state of a replica right after a merge, because the next write to the range would hide an error in it.

use crate::context::RunContext;
use crate::{journal, triggers};
use anyhow::{Result, ensure};
use rangedb_engine::{Family, Snapshot};
use rangedb_mvcc::key::split_version;
use rangedb_mvcc::record::{TombstoneRecord, WriteKind, WriteRecord};
use rangedb_mvcc::state::{AppliedState, RangeRecord as _, RangeState};
use rangedb_mvcc::{SpanBounds, bounds};
use rangedb_types::RangeId;

/// Runs until the run ends.
pub async fn check_each(context: &RunContext) {
    let mut merges = triggers::merges();
    while let Some((machine, range_id)) = merges.recv().await {
        let mut servers = context.clusters.iter().flat_map(|cluster| cluster.servers());
        let node = servers.find(|server| server.machine == machine);
        if let Some(engine) = node.and_then(|node| node.disk().engine())
            && let Err(error) = check_newest_version(&*engine.snapshot(), range_id)
        {
            journal::fail("health", &[], format_args!("range {range_id} on {machine}: {error:#}"));
        }
    }
}

/// Watches and scans rely on the newest version that the applied state records.
fn check_newest_version(snapshot: &dyn Snapshot, range_id: RangeId) -> Result<()> {
    let range = RangeState::load(snapshot, range_id)?;
    let Some((range, applied)) = range.zip(AppliedState::load(snapshot, range_id)?) else {
        return Ok(());
    };
    let SpanBounds { lower, upper } = bounds(&range.descriptor.span);
    for family in [Family::Write, Family::RangeTombstone] {
        let mut records = snapshot.iterator(family, &lower, &upper)?;
        let mut is_valid = records.seek_to_first()?;
        while is_valid {
            let (_, version) = split_version(family, records.key())?;
            ensure!(
                version <= applied.max_version || !is_committed(family, records.value())?,
                "it has the version {version}, and records {} as its newest",
                applied.max_version
            );
            is_valid = records.next()?;
        }
    }
    journal::reached("health: a merged replica was checked");
    Ok(())
}

fn is_committed(family: Family, record: &[u8]) -> Result<bool> {
    Ok(match family {
        Family::Write => {
            matches!(WriteRecord::decode(record)?.kind, WriteKind::Put | WriteKind::Delete)
        }
        _ => TombstoneRecord::decode(record)?.intent.is_none(),
    })
}
