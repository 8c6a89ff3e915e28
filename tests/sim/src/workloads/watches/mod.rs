//! Writers of every kind of change, and watches that stay, break off and go back. Each stream must deliver what
//! `docs/develop/watch.md` promises, or end with `VersionTooOld`.

mod recorder;
pub(super) mod stream;
mod watcher;
mod writers;

use crate::context::RunContext;
use anyhow::Result;
use futures::future::try_join_all;
use rangedb_checkers::watch_history::WatchRecord;
use rangedb_client::proto::ChangeKind;
use rangedb_sim_world::random;
use rangedb_types::Span;
use recorder::Recorder;

use watcher::{Resume, Watcher};
use writers::{PREFIX, QUIET_KEY, Writers};

pub async fn run(context: &'static RunContext) -> Result<()> {
    let recorder = &Recorder::default();
    let writers = Writers::new(context, recorder);
    let first = writers.put_all_keys().await?;
    // One key is watched from before its deletion, again and again, until long after that was collected.
    let quiet = WatchRecord { span: Span::of_key(QUIET_KEY), ..WatchRecord::default() };
    let all = WatchRecord {
        span: Span::of_prefix(PREFIX),
        previous_values: true,
        ..WatchRecord::default()
    };
    let mut watches = vec![
        (all, if random::one_in(3) { Resume::AtPosition } else { Resume::ByClient }),
        (quiet, Resume::AtFirstVersion),
        (choose_watch(&writers), Resume::Anywhere),
    ];
    for _ in 0..random::number(1..=3) {
        let resume = *random::pick(&[Resume::ByClient, Resume::AtPosition, Resume::AtPosition]);
        watches.push((choose_watch(&writers), resume));
    }
    let watchers = watches.into_iter().map(|(watch, resume)| {
        Watcher { context, recorder, number: recorder.add_watch(watch), resume }.run(first)
    });
    let write = async {
        writers.run().await?;
        context.eventually("expired keys are removed", async || recorder.check_removals()).await?;
        recorder.last_version.set(Some(writers.put_all_keys().await?));
        Ok(())
    };
    tokio::try_join!(try_join_all(watchers), write)?;
    recorder.conclude();
    Ok(())
}

fn choose_watch(writers: &Writers<'_>) -> WatchRecord {
    let span = match random::below(4) {
        0 => Span::of_prefix(PREFIX),
        1 => Span::of_key(&writers.any_key()),
        _ => writers.any_span(),
    };
    let mut kinds =
        vec![ChangeKind::Put, ChangeKind::Delete, ChangeKind::Expire, ChangeKind::DeleteRange];
    let selects_kinds = random::one_in(4);
    kinds.retain(|_| selects_kinds && random::one_in(2));
    let (previous_values, keys_only) = (random::one_in(2), random::one_in(4));
    WatchRecord { span, previous_values, keys_only, kinds, streams: Vec::new() }
}
