//! Links and exports as administrators see them.

use super::error::LinkError;
use super::position::Cursor;
use super::registry::Replication;
use rangedb_host::join_few;
use rangedb_jobs::links::{Direction, Export, Link, LinkState, Records, warnings};
use rangedb_proto::v1::replication_link::State;
use rangedb_proto::v1::{ReplicationExport, ReplicationLink, ReplicationStatus};
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::timeout;

/// After this time the status shows what the link has last reported, so that it also works while a range is down.
const POSITION_TIMEOUT: Duration = Duration::from_secs(1);

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn link_to_wire(link: &Link, now: Timestamp) -> ReplicationLink {
    let (state, promoted) = match link.state {
        LinkState::Promoted { local_version } => (State::Promoted, local_version),
        LinkState::Promoting => (State::Promoting, Timestamp::ZERO),
        LinkState::NeedsResync | LinkState::Damaged => (State::NeedsResync, Timestamp::ZERO),
        _ if link.is_paused => (State::Paused, Timestamp::ZERO),
        LinkState::Copying => (State::Copying, Timestamp::ZERO),
        _ if link.direction == Direction::Joining => (State::Joining, Timestamp::ZERO),
        LinkState::Following => (State::Following, Timestamp::ZERO),
    };
    let progress = &link.progress;
    ReplicationLink {
        name: link.name.clone(),
        prefix: link.prefix.clone().into(),
        endpoints: link.source.endpoints.clone(),
        source_cluster_id: link.source.cluster_id.clone(),
        state: state.into(),
        two_way: link.is_two_way(),
        source_version: progress.source_version.0,
        lag_ms: millis(link.lag(now)),
        copied_keys: progress.copied_keys,
        copied_bytes: progress.copied_bytes,
        total_bytes: progress.total_bytes,
        error: progress.error.clone(),
        gateway: if link.is_running() { link.lease.gateway.clone() } else { String::new() },
        switch_id: link.switch_id,
        promoted_local_version: promoted.0,
        replaced_version: progress.replaced_version.0,
        closed: link.closed_prefix().is_some(),
    }
}

pub(super) fn export_to_wire(export: &Export, now: Timestamp) -> ReplicationExport {
    ReplicationExport {
        name: export.name.clone(),
        prefix: export.prefix.clone().into(),
        target_cluster_id: export.target_cluster_id.clone(),
        held_version: export.held_version.0,
        held_age_ms: millis(now.since(export.held_version)),
        hold_expired: !export.is_held(now),
        hold_ms: millis(export.hold_time),
        frozen: export.frozen.is_some(),
        frozen_version: export.frozen.unwrap_or_default().0,
        switch_id: export.switch_id,
    }
}

impl Replication {
    pub async fn status(&self) -> Result<ReplicationStatus, LinkError> {
        let Records { links, exports } = self.stored().await?.records;
        let links = join_few(links.into_iter().map(|link| self.with_position(link))).await;
        let (cluster_id, now) = (self.cluster_id().await?, self.now().await?);
        Ok(ReplicationStatus {
            cluster_id,
            warnings: warnings(&links, &exports, now),
            links: links.iter().map(|link| link_to_wire(link, now)).collect(),
            exports: exports.iter().map(|export| export_to_wire(export, now)).collect(),
        })
    }

    pub(super) async fn link_status(
        &self,
        records: &Records,
        name: &str,
    ) -> Result<ReplicationLink, LinkError> {
        let link = self.with_position(records.link(name)?.clone()).await;
        Ok(link_to_wire(&link, self.now().await?))
    }

    /// Replaces the reported version by that of the position.
    async fn with_position(&self, mut link: Link) -> Link {
        if !matches!(link.state, LinkState::Copying | LinkState::Promoted { .. })
            && let Ok(Ok(cursor)) = timeout(POSITION_TIMEOUT, Cursor::read(self, link.id)).await
            && let Some(version) = cursor.position.and_then(|it| it.source_version(link.copy))
        {
            link.progress.source_version = version;
        }
        link
    }
}
