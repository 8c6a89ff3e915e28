//! In the target cluster: claims the links that no gateway has leased, and executes them.

mod backlog;
mod copy;
mod follow;
mod run;

use super::create::check_keyspaces;
use super::error::LinkError;
use super::position::Cursor;
use super::registry::Replication;
use super::remote::{Session, report_expiry};
use crate::runner::{Leased, Listing, Runner, while_leased};
use futures::FutureExt as _;
use rangedb_gateway_core::admission::Priority;
use rangedb_gateway_core::backoff::Backoff;
use rangedb_jobs::lease::Lease;
use rangedb_jobs::links::{Link, LinkState, Position};
use run::Run;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often the source's hold is moved, while the link advances.
const HOLD_INTERVAL: Duration = Duration::from_secs(1);

impl Leased for Link {
    type Key = (u64, u64);

    fn key(&self) -> Self::Key {
        (self.id, self.generation)
    }

    fn running_lease(&self) -> Option<&Lease> {
        self.is_running().then_some(&self.lease)
    }
}

pub(crate) async fn execute_links(cluster: Replication, address: String, tasks: TaskTracker) {
    let mut runner = Runner::new(tasks);
    let update = |listed: Listing| {
        runner.update(&listed.links, cluster.dispatcher.timestamps.latest_seen(), |link| {
            claim_and_execute(cluster.clone(), link.clone(), address.clone()).boxed()
        });
    };
    cluster.follow_listings(update).await;
}

async fn claim_and_execute(cluster: Replication, link: Link, address: String) {
    let run = match Run::claim(cluster, &link, address).await {
        Ok(run) => run,
        Err(error) => return tracing::debug!(link = link.name, %error, "did not get a link"),
    };
    tracing::info!(link = link.name, "executing a link");
    let _reported = report_expiry(&link.name, &run.credentials);
    while_leased(execute(&run), || run.renew()).await;
    tracing::info!(link = link.name, "no longer executing a link");
}

/// Returns when the link needs a resync, or belongs to another gateway.
async fn execute(run: &Run) {
    let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
    // The source has refused the version of the unfinished copy.
    let mut is_copy_void = false;
    loop {
        let error = match attempt(run, &mut is_copy_void).boxed().await {
            Ok(()) => continue,
            Err(error) => error,
        };
        match error {
            LinkError::Gap(_) if run.state() == LinkState::Copying => is_copy_void = true,
            LinkError::Gap(why) => return run.give_up(why).await,
            _ if run.is_lost() => return,
            _ => {}
        }
        if !run.has_error() {
            backoff.reset();
        }
        if !error.is_overtaken() {
            run.set_error(&error);
        }
        sleep(backoff.pause()).await;
    }
}

/// Executes the link from its stored position on, until it enters another phase.
async fn attempt(run: &Run, is_copy_void: &mut bool) -> Result<(), LinkError> {
    let link = &run.link;
    let mut cursor = Cursor::read(&run.cluster, link.id).await?;
    if cursor.position.as_ref().is_some_and(Position::is_removed) {
        let name = &link.name;
        return Err(LinkError::refused(format!("repeat `admin replication remove {name}`")));
    }
    run.set_position(&cursor);
    // After the read: an administrator who stops the link first ends its lease, and then replaces the position.
    run.report().await?;
    cursor.begin(link).await?;
    let (mut source, export) =
        run.cluster.connect(&link.name, &link.source, &run.credentials).await?;
    let is_copying = run.state() == LinkState::Copying;
    let position = cursor.position.as_ref().filter(|position| position.copy == link.copy);
    link.check_prefix(&export.prefix)?;
    let same_caches = check_keyspaces(&run.cluster.stored().await?, &export, false);
    same_caches.map_err(|error| LinkError::Gap(error.to_string()))?;
    if is_copying && (*is_copy_void || position.is_none_or(|it| it.history_id != export.history_id))
    {
        copy::begin(run, &mut cursor, &source).await?;
        *is_copy_void = false;
    }
    let Some(position) = cursor.position.clone().filter(|it| it.copy == link.copy) else {
        return Err(LinkError::Gap("the link has lost its position".to_owned()));
    };
    source.expect_history(link, &position);
    let work = if is_copying {
        Priority::Batch.scope(copy::copy(run, cursor, position, &source)).boxed()
    } else {
        follow::follow(run, cursor, position, &source).boxed()
    };
    tokio::select! {
        result = work => result,
        never = keep_hold(run, &source) => match never {},
    }
}

/// Moves the source's hold behind the committed position. A link that does not advance lets it expire.
async fn keep_hold(run: &Run, source: &Session) -> Infallible {
    loop {
        if let Some(version) = run.take_advance()
            && let Err(error) = source.hold(version).await
        {
            tracing::debug!(link = run.link.name, %error, "could not move the hold of the source");
        }
        sleep(HOLD_INTERVAL).await;
    }
}
