//! Gives keys the values of an earlier version, by writing the differences.
//!
//! Invariant: a rewind succeeds only after a comparison of all its keys has found no difference.

use super::error::JobError;
use super::run::Run;
use super::{scan, target};
use rangedb_backup::{Entry, difference};
use rangedb_types::{Span, Timestamp};

/// Transactions that began before the prefix was closed may still commit, and then need another pass.
const PASSES_MAX: usize = 8;

pub(super) async fn rewind(run: &Run, prefix: &[u8], to: Timestamp) -> Result<String, JobError> {
    // Caches keep versions only for seconds.
    let spans = without(Span::of_prefix(prefix), &run.jobs.caches().await?);
    if spans.is_empty() {
        return Err(JobError::Refused("a key space that evicts cannot be rewound".to_owned()));
    }
    if !run.progress().has_written {
        run.begin_phase("checking that the version is kept", 0);
        for span in &spans {
            scan::check_kept(&run.jobs, span, to).await?;
        }
        target::close(run).await?;
    }
    target::begin_writing(run).await?;
    // Deletes first: the puts may need their space in a key space that is full.
    let (now, mut changed) = (run.jobs.now().await?, 0);
    for span in &spans {
        let (present, wanted) = (scan::keys(&run.jobs, span, now), scan::keys(&run.jobs, span, to));
        changed += target::write(run, difference(present, wanted, |_, _| true), to).await?;
    }
    for pass in 0..PASSES_MAX {
        run.begin_phase(if pass == 0 { "writing keys" } else { "comparing keys" }, 0);
        let is_same = if pass == 0 { is_unchanged } else { is_rewound };
        let (now, changed_before) = (run.jobs.now().await?, changed);
        for span in &spans {
            let (present, wanted) = (scan::entries(run, span, now), scan::entries(run, span, to));
            changed += target::write(run, difference(present, wanted, is_same), to).await?;
        }
        if changed == changed_before {
            let caches = if spans == [Span::of_prefix(prefix)] {
                ""
            } else {
                "; key spaces that evict were left as they are"
            };
            return Ok(format!("rewound to version {to}: {changed} keys were changed{caches}"));
        }
    }
    let message = "the keys keep changing; stop the applications that write them, and rewind again";
    Err(JobError::Refused(message.to_owned()))
}

fn is_unchanged(present: Option<&Entry>, wanted: &Entry) -> bool {
    present.is_some_and(|it| it.value == wanted.value && it.expiry_version == wanted.expiry_version)
}

/// A key that was written again expires at another time, and may have expired already.
fn is_rewound(present: Option<&Entry>, wanted: &Entry) -> bool {
    present.map_or(wanted.expiry_version != 0, |it| it.value == wanted.value)
}

/// The parts of a span outside of `others`, which are disjoint and in key order.
fn without(mut rest: Span, others: &[Span]) -> Vec<Span> {
    let mut parts = Vec::new();
    for other in others {
        let Some(common) = rest.intersect(other) else { continue };
        if rest.start < common.start {
            parts.push(Span { start: rest.start, end: common.start });
        }
        if common.end == rest.end {
            return parts;
        }
        rest.start = common.end;
    }
    parts.push(rest);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_are_cut_out() {
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
        let caches = [span("b", "c"), span("c", "d"), span("x", "")];
        assert_eq!(without(span("", ""), &caches), [span("", "b"), span("d", "x")]);
        assert_eq!(without(span("c", "f"), &caches), [span("d", "f")]);
        assert_eq!(without(span("b1", "b2"), &caches), []);
    }
}
