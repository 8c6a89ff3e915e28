//! Applies the changes of the source, chunk by chunk, and turns a standby into one of two writable sides.

use super::backlog::Backlog;
use super::run::Run;
use crate::links::chunk::TwoWay;
use crate::links::commit::await_oracle;
use crate::links::error::LinkError;
use crate::links::position::Cursor;
use crate::links::remote::Session;
use crate::runner::deadline;
use futures::FutureExt as _;
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::links::{Phase, Position};
use rangedb_proto::v1::replication_link::State;
use rangedb_service::calls::CallReservation;
use rangedb_types::{Span, Timestamp};
use std::time::Duration;
use tokio::time::Instant;

/// Without changes the position is stored at most this often.
const IDLE_INTERVAL: Duration = Duration::from_millis(350);
/// How often a joining link asks for the link of the other cluster.
const JOIN_INTERVAL: Duration = Duration::from_millis(500);

/// Returns when the position has entered another phase.
pub(super) async fn follow(
    run: &Run,
    mut cursor: Cursor,
    start: Position,
    source: &Session,
) -> Result<(), LinkError> {
    let sent_after = match start.phase {
        Phase::Following => None,
        Phase::TwoWay { sent_after } => Some(sent_after),
        Phase::Copying(_) | Phase::Ended { .. } => {
            return Err(LinkError::Gap("the position does not fit the link".to_owned()));
        }
    };
    let wins_ties = run.link.source.cluster_id > run.cluster.cluster_id().await?;
    let mut stream = source.changes(start.version, sent_after.is_some()).await?;
    let mut backlog = Backlog::new(Span::of_prefix(&run.link.prefix), start.version);
    let (mut idle_commit_at, mut reached) = (Instant::now(), start.version);
    let mut joining = Joining { ask_at: Instant::now(), agreed: None };
    let mut reserved = CallReservation::default();
    loop {
        reserve(run, &backlog, &mut reserved).await?;
        if !backlog.has_changes() {
            backlog.add(source.next(&mut stream).await?)?;
        }
        while !backlog.is_full()
            && let Some(message) = source.next(&mut stream).now_or_never()
        {
            backlog.add(message?)?;
            reserve(run, &backlog, &mut reserved).await?;
        }
        let has_changes = backlog.has_changes();
        // With a source whose clock is ahead, a chunk of all changes would always end in the future.
        let before = match backlog.oldest_version().filter(|_| sent_after.is_some()) {
            Some(oldest) => await_oracle(&run.cluster.dispatcher, oldest, deadline()).await?,
            None => Timestamp::MAX,
        };
        let (content, version) = backlog.take_chunk(before);
        if !has_changes && (version <= reached || Instant::now() < idle_commit_at) {
            continue;
        }
        if sent_after.is_some() && !content.deleted.is_empty() {
            let why =
                "the other cluster has deleted a span of keys, which a two-way link cannot apply";
            return Err(LinkError::Gap(why.to_owned()));
        }
        let uncontested = sent_after.map(|it| run.link.uncontested_version(it));
        let two_way = uncontested.map(|sent_after| TwoWay { wins_ties, sent_after });
        cursor.commit(Position { version, ..start.clone() }, content, two_way).await?;
        run.advance(&cursor);
        (idle_commit_at, reached) = (Instant::now() + IDLE_INTERVAL, version);
        if !run.is_joining() {
            continue;
        }
        match sent_after {
            // A write here must have a greater version than everything that was applied without a comparison.
            Some(sent_after) if run.cluster.now().await? > start.version => {
                run.open(sent_after).await?;
            }
            None if joining.is_agreed(run, source, version).await? => {
                let phase = Phase::TwoWay { sent_after: run.cluster.now().await? };
                return cursor.replace(Position { version, phase, ..start }).await;
            }
            _ => {}
        }
    }
}

/// Adjusts `reserved` to a large version. A link that gets no memory begins again, which frees its own for others. The
/// reservation ends at half of the budget, so that one link can apply a version of any size.
async fn reserve(
    run: &Run,
    backlog: &Backlog,
    reserved: &mut CallReservation,
) -> Result<(), Failure> {
    let memory = &run.cluster.dispatcher.memory;
    let bytes = backlog.excess_bytes().min(memory.large_bytes_max() / 2);
    reserved.shrink_to(bytes);
    Ok(memory.extend(reserved, bytes, deadline()).await?)
}

/// What a standby knows about the two-way link of its source.
struct Joining {
    ask_at: Instant,
    /// A version of the source above which it has that link, and deletes no spans.
    agreed: Option<Timestamp>,
}

impl Joining {
    /// True if the changes above `reached` can be applied in two ways.
    async fn is_agreed(
        &mut self,
        run: &Run,
        source: &Session,
        reached: Timestamp,
    ) -> Result<bool, LinkError> {
        if self.agreed.is_none() && Instant::now() >= self.ask_at {
            let export = source.describe_confirmed().await?;
            let has_link = export.reverse_links.iter().any(|link| {
                let is_live = matches!(link.state(), State::Following | State::Paused);
                link.name == run.link.name && link.two_way && is_live
            });
            self.agreed = has_link.then_some(Timestamp(export.version));
            self.ask_at = Instant::now() + JOIN_INTERVAL;
        }
        Ok(self.agreed.is_some_and(|agreed| agreed <= reached))
    }
}
