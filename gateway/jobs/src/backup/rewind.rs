//! Gives keys the values of an earlier version, by writing the differences.
//!
//! Invariant: a rewind succeeds only after a comparison of all its keys has found no difference.

use super::etcd_stores::{self, numbered_entries};
use super::registry::capacity_bytes;
use super::run::Run;
use super::target::{self, WhenFull};
use crate::runner::scan::Entries;
use crate::runner::{JobError, scan};
use futures::future::ready;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_backup::{Entry, EntryKind, difference};
use rangedb_proto::v1::{Eviction, Keyspace};
use rangedb_types::{Span, Timestamp};

const COMPARISONS_MAX: usize = 7;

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
    // Deletes first: the puts may need their space in a key space that is full.
    let (now, mut changed) = (run.jobs.now().await?, 0);
    for span in &spans {
        let (present, wanted) = (scan::keys(&run.jobs, span, now), scan::keys(&run.jobs, span, to));
        changed += target::delete(run, difference(present, wanted, |_, _| true)).await?;
    }
    run.begin_phase("writing keys", 0);
    let written = write_differences(run, &spans, to, is_unchanged).await?;
    changed += written;
    if written > 0 {
        run.begin_phase("comparing keys", 0);
        changed += compare_until_equal(run, &spans, to).await?;
    }
    let caches = if has_caches { "; key spaces that evict were left as they are" } else { "" };
    let mut lines = vec![format!("rewound to version {to}: {changed} keys were changed{caches}")];
    for store in &stores {
        let store = etcd_stores::restart_history(run, store, (to, to)).await?;
        lines.extend(etcd_stores::closed_notice(&store));
    }
    Ok(lines.join("\n"))
}

/// Returns the number of changed keys.
async fn write_differences(
    run: &Run,
    spans: &[Span],
    to: Timestamp,
    is_same: fn(Option<&Entry>, &Entry) -> bool,
) -> Result<u64, JobError> {
    let mut changed = 0;
    for span in spans {
        let writes = differences(run, span, to, is_same).await?;
        changed += match target::write(run, writes, to, WhenFull::Return).await {
            Err(error) if error.is_keyspace_full() => write_after_deleting(run, span, to).await?,
            written => written?,
        };
    }
    Ok(changed)
}

/// Writes keys again until a comparison finds no difference, and returns their number. Under a write guard, only a late
/// batch of a former holder of the lease causes one.
async fn compare_until_equal(run: &Run, spans: &[Span], to: Timestamp) -> Result<u64, JobError> {
    let mut changed = 0;
    for _ in 0..COMPARISONS_MAX {
        match write_differences(run, spans, to, is_rewound).await? {
            0 => return Ok(changed),
            keys => changed += keys,
        }
    }
    let message = "the keys keep changing; stop the applications that write them, and rewind again";
    Err(JobError::Refused(message.to_owned()))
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
    is_same: fn(Option<&Entry>, &Entry) -> bool,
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
