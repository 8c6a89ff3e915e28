//! What the replicas store: the same data, and no intents.

use crate::cluster::{Cluster, Role};
use crate::journal;
use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::Client;
use rangedb_engine::{Family, Snapshot};
use rangedb_mvcc::key::decode_key;
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::state::{RangeRecord as _, RangeState};
use rangedb_mvcc::{SpanBounds, TombstoneSet, bounds};
use rangedb_proto::v1::{RangeStatus, VerifyRangeRequest};
use rangedb_types::Span;

/// A difference ends the run at once, because a later attempt might find it overwritten or repaired.
pub async fn compare(client: &Client, range: &RangeStatus) -> Result<()> {
    let range_id = range.range_id;
    let answer = client.admin().verify_range(VerifyRangeRequest { range_id }).await;
    let answer = answer.with_context(|| format!("cannot verify {range:?}"))?.into_inner();
    let sums: Vec<_> = answer.replicas.iter().filter(|it| it.error.is_empty()).collect();
    if sums
        .iter()
        .any(|it| it.applied_index == sums[0].applied_index && it.checksum != sums[0].checksum)
    {
        journal::fail("health", &[], format_args!("replicas differ: {sums:?} of {range:?}"));
    }
    ensure!(answer.consistent, "range {range_id} was not compared: {:?}", answer.replicas);
    Ok(())
}

/// Looks into the engines, because a read would resolve the intents that it meets.
pub fn check_no_intents(cluster: &Cluster) -> Result<()> {
    let mut left = Vec::new();
    for node in cluster.servers_of(Role::Node) {
        let engine =
            node.disk().engine().with_context(|| format!("{} has no data", node.machine))?;
        let failure = check_engine(&*engine.snapshot()).err();
        left.extend(failure.map(|error| format!("{}: {error:#}", node.machine)));
    }
    ensure!(left.is_empty(), "{}", left.join("; "));
    Ok(())
}

fn check_engine(snapshot: &dyn Snapshot) -> Result<()> {
    let SpanBounds { lower, upper } = bounds(&Span::all());
    let mut intents = snapshot.iterator(Family::Lock, &lower, &upper)?;
    if intents.seek_to_first()? {
        let key = decode_key(Family::Lock, intents.key())?;
        let intent = LockRecord::decode(intents.value())?;
        let mut ranges = RangeState::load_all(snapshot)?.into_iter();
        let range = ranges.find(|(_, it)| it.descriptor.span.contains(&key)).map(|(id, _)| id);
        bail!("an intent is left on {} in range {range:?}: {intent:?}", key.escape_ascii());
    }
    if let Some(intent) = TombstoneSet::load(snapshot, &Span::all())?.intents().first() {
        bail!("an intent is left on a span: {intent:?}");
    }
    Ok(())
}
