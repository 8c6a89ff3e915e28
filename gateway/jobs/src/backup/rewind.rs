//! Gives keys the values of an earlier version, by writing the differences.
//!
//! Invariants: a rewind succeeds only after a comparison of all its keys has found no difference, which several gateways
//! may have made in turn; the stored position passes a key only after its batch was read back.

use super::etcd_stores::{self, numbered_entries};
use super::registry::capacity_bytes;
use super::run::{Activity, Run};
use super::target::{self, WhenFull};
use crate::runner::scan::Entries;
use crate::runner::{JobError, scan};
use futures::future::ready;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_backup::{Entry, EntryKind, IsSame, SlicedEntries, difference};
use rangedb_jobs::backup::{JobState, RewindPosition};
use rangedb_proto::v1::{Eviction, Keyspace};
use rangedb_types::{Span, Timestamp};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

/// Deletes come first: the puts may need their space in a key space that is full.
const DELETE_PASS: u32 = 0;
const WRITE_PASS: u32 = 1;
const COMPARISONS_MAX: u32 = 7;

pub(super) async fn rewind(run: &Run, prefix: &[u8], to: Timestamp) -> Result<String, JobError> {
    // Caches keep versions only for seconds.
    let spans = Span::of_prefix(prefix).without(&run.jobs.caches().await?);
    if spans.is_empty() {
        return Err(JobError::Refused("a key space that evicts cannot be rewound".to_owned()));
    }
    let has_caches = spans != [Span::of_prefix(prefix)];
    // A store keeps the record that numbers its revisions, because they never go back.
    let stores = etcd_stores::rewound(&run.jobs, prefix).await?;
    let kept: Vec<_> = stores.iter().map(|store| Span::of_key(&store.metadata())).collect();
    let spans = spans.into_iter().flat_map(|span| span.without(&kept));
    let linked = linked_spans(run).await?;
    let spans: Vec<_> = spans.flat_map(|span| span.without(&linked)).collect();
    if !run.progress().has_written {
        run.begin_phase("checking that the version is kept", 0);
        for span in &spans {
            scan::check_kept(&run.jobs, span, to).await?;
        }
        for store in &stores {
            etcd_stores::check_rewind(&run.jobs, store, to).await?;
        }
        check_space(run, prefix, to).await?;
    }
    target::close(run, &spans).await?;
    target::begin_writing(run).await?;
    let changed = write_until_equal(run, &spans, to).await?;
    let caches = if has_caches { "; key spaces that evict were left as they are" } else { "" };
    let mut lines = vec![format!("rewound to version {to}: {changed} keys were changed{caches}")];
    for store in &stores {
        let store = etcd_stores::restart_history(run, store, (to, to)).await?;
        lines.extend(etcd_stores::closed_notice(&store));
    }
    run.update(|progress| progress.rewind = None);
    Ok(lines.join("\n"))
}

/// Continues the passes until one finds no difference, and returns the number of changed keys. Under a write guard, only a
/// late batch of a former holder of the lease causes a difference after the write pass.
async fn write_until_equal(run: &Run, spans: &[Span], to: Timestamp) -> Result<u64, JobError> {
    // The spans change with the links and caches. A hash that differs between releases only repeats work.
    let spans_hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(spans);
    let first = || RewindPosition { spans_hash, ..RewindPosition::default() };
    let stored = run.progress().rewind.filter(|it| it.spans_hash == spans_hash);
    let mut position = stored.map_or_else(first, |it| *it);
    while position.pass <= WRITE_PASS + COMPARISONS_MAX {
        match position.pass {
            DELETE_PASS => {}
            WRITE_PASS => run.begin_phase("writing keys", 0),
            _ => run.begin_phase("comparing keys", 0),
        }
        for span in spans {
            match write_differences(run, span, to, &mut position).await {
                Err(error) if error.is_keyspace_full() => {
                    count_changed(&mut position, write_after_deleting(run, span, to).await?);
                }
                written => written?,
            }
        }
        let RewindPosition { pass, has_differences, changed_keys, .. } = position;
        if pass != DELETE_PASS && !has_differences {
            return Ok(changed_keys);
        }
        position = RewindPosition { pass: pass + 1, changed_keys, ..first() };
    }
    let message = "the keys keep changing; stop the applications that write them, and rewind again";
    Err(JobError::Refused(message.to_owned()))
}

/// Continues a pass to the end of a span, and stores the position between its slices.
async fn write_differences(
    run: &Run,
    span: &Span,
    to: Timestamp,
    position: &mut RewindPosition,
) -> Result<(), JobError> {
    let unfinished = Span { start: position.next_key.clone(), end: Vec::new() };
    let Some(rest) = span.intersect(&unfinished) else { return Ok(()) };
    let [present, wanted] = [run.jobs.now().await?, to].map(|version| match position.pass {
        DELETE_PASS => scan::keys(&run.jobs, &rest, version),
        _ => numbered_entries(run, &rest, version),
    });
    let is_same: IsSame = match position.pass {
        DELETE_PASS => |_, _| true,
        WRITE_PASS => is_unchanged,
        _ => is_rewound,
    };
    let mut writes = SlicedEntries::of_difference(present, wanted, is_same, run.slice_bytes());
    loop {
        let changed = target::write(run, writes.next_slice(), to, WhenFull::Return).await?;
        count_changed(position, changed);
        let Some(next_key) = writes.next_key() else { return Ok(()) };
        position.next_key = next_key.to_vec();
        run.update(|progress| progress.rewind = Some(Box::new(position.clone())));
        run.set_error(Activity::Main, None);
    }
}

const fn count_changed(position: &mut RewindPosition, keys: u64) {
    position.has_differences |= keys > 0;
    position.changed_keys += keys;
}

/// The keys that only links write, in key order. Placement refuses a rewind that overlaps them, except its own after a
/// recovery.
async fn linked_spans(run: &Run) -> Result<Vec<Span>, JobError> {
    let links = run.jobs.listing().await?.links.into_iter().filter(|it| !it.is_promoted());
    let mut spans: Vec<_> = links.map(|link| Span::of_prefix(&link.prefix)).collect();
    spans.sort_by(|one, other| one.start.cmp(&other.start));
    Ok(spans)
}

/// The writes that give a span the keys of the version `to`.
async fn differences<'a>(
    run: &'a Run,
    span: &Span,
    to: Timestamp,
    is_same: IsSame,
) -> Result<Entries<'a>, JobError> {
    let now = run.jobs.now().await?;
    Ok(difference(numbered_entries(run, span, now), numbered_entries(run, span, to), is_same))
}

/// The key spaces that refuse data when they are full, with their sizes.
async fn quotas(run: &Run) -> Result<Vec<(Keyspace, u64)>, JobError> {
    let mut keyspaces = run.jobs.keyspaces().await?;
    keyspaces.retain(|(it, _)| it.bytes_max > 0 && it.eviction() == Eviction::None);
    Ok(keyspaces)
}

/// Refuses a rewind whose result does not fit into a quota.
async fn check_space(run: &Run, prefix: &[u8], to: Timestamp) -> Result<(), JobError> {
    for (quota, live_bytes) in quotas(run).await? {
        let (whole, capacity) = (Span::of_prefix(&quota.prefix), capacity_bytes(&quota));
        let Some(rewound) = whole.intersect(&Span::of_prefix(prefix)) else { continue };
        let mut bytes = scan::size_bytes(&run.jobs, &rewound, to, capacity).await?;
        if bytes + live_bytes <= capacity {
            continue;
        }
        let now = run.jobs.now().await?;
        for rest in whole.without(std::slice::from_ref(&rewound)) {
            bytes += scan::size_bytes(&run.jobs, &rest, now, capacity).await?;
        }
        if bytes <= capacity {
            continue;
        }
        // A full key space still accepts deletes.
        let writes = differences(run, &rewound, to, is_unchanged).await?;
        let mut puts = writes.try_filter(|it| ready(it.kind() == EntryKind::Put)).boxed();
        if puts.try_next().await?.is_some() {
            return Err(JobError::Refused(format!(
                "the keys of that moment do not fit into the key space `{}`, which is full at {capacity} bytes; nothing was changed; raise its limit with `admin keyspaces set`",
                quota.prefix.escape_ascii()
            )));
        }
    }
    Ok(())
}

/// Deletes the wrong values in all quotas before it writes the right ones, so that no more space is needed than at the end.
async fn write_after_deleting(run: &Run, span: &Span, to: Timestamp) -> Result<u64, JobError> {
    // A successor must begin again: these deletes reach keys before the position, and a comparison would take some of
    // them for expired.
    run.update(|progress| progress.rewind = None);
    run.report(JobState::Running).await?;
    for (quota, _) in quotas(run).await? {
        let Some(span) = span.intersect(&Span::of_prefix(&quota.prefix)) else { continue };
        target::delete(run, differences(run, &span, to, is_absent_or_unchanged).await?).await?;
    }
    target::write(run, differences(run, span, to, is_unchanged).await?, to, WhenFull::Wait).await
}

fn is_absent_or_unchanged(present: Option<&Entry>, wanted: &Entry) -> bool {
    present.is_none() || is_unchanged(present, wanted)
}

fn is_unchanged(present: Option<&Entry>, wanted: &Entry) -> bool {
    present.is_some_and(|it| it.value == wanted.value && it.expiry_version == wanted.expiry_version)
}

/// A key that was written again expires at another time, and may have expired already.
fn is_rewound(present: Option<&Entry>, wanted: &Entry) -> bool {
    present.map_or(wanted.expiry_version != 0, |it| it.value == wanted.value)
}
