//! The requests of administrators about links and exports that exist. Each may be repeated after any failure.

use super::create::{check_keyspaces, check_no_cycle};
use super::error::LinkError;
use super::position::Cursor;
use super::registry::Replication;
use super::status::{export_to_wire, link_to_wire};
use crate::runner::deadline;
use futures::FutureExt as _;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::{await_guards, final_version};
use rangedb_jobs::links::{Change, Link, Phase, Position, check_name};
use rangedb_proto::v1::{
    AllowReplicationRequest, FreezeExportRequest, PromoteLinkRequest, RemoveReplicationRequest,
    RemoveReplicationResponse, ReplicationExport, ReplicationLink, ThawExportRequest,
};
use rangedb_types::{Span, Timestamp};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a promotion waits for its minimum version, and the pause between two looks at the position.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);
/// How long a freeze waits for open transactions.
const FREEZE_TIME: Duration = Duration::from_secs(20);

impl Replication {
    pub async fn allow(
        &self,
        request: AllowReplicationRequest,
    ) -> Result<ReplicationExport, LinkError> {
        let AllowReplicationRequest { name, prefix, hold_ms, all_keys } = request;
        Failure::check_prefix("prefix", &prefix, all_keys)?;
        check_name(&name)?;
        let (prefix, hold_time) = (prefix.to_vec(), Duration::from_millis(hold_ms));
        let stored = self.change(&Change::Allow { name: name.clone(), prefix, hold_time }).await?;
        Ok(export_to_wire(stored.records.export(&name)?, self.now().await?))
    }

    pub async fn pause(&self, name: String) -> Result<ReplicationLink, LinkError> {
        check_name(&name)?;
        let stored = self.change(&Change::Pause { name: name.clone() }).await?;
        self.fence(stored.records.link(&name)?.id, |position, _| position).await?;
        self.link_status(&stored.records, &name).await
    }

    pub async fn resume(&self, name: String) -> Result<ReplicationLink, LinkError> {
        check_name(&name)?;
        let stored = self.change(&Change::Resume { name: name.clone() }).await?;
        self.link_status(&stored.records, &name).await
    }

    /// If the source cannot be read, the call fails and the keys stay open.
    pub async fn resync(&self, name: String) -> Result<ReplicationLink, LinkError> {
        let link = self.stored().await?.records.link(&name)?.clone();
        link.check_not_promoted()?;
        let stored = self.stored_with(link.id).await?;
        let (_, export) = self.connect(&name, &link.source, &stored.credentials).await?;
        link.check_prefix(&export.prefix)?;
        check_no_cycle(&export)?;
        check_keyspaces(&stored, &export, false)?;
        let stored = self.change(&Change::Resync { id: link.id, copy: link.copy }).await?;
        self.link_status(&stored.records, &name).await
    }

    pub async fn promote(&self, request: PromoteLinkRequest) -> Result<ReplicationLink, LinkError> {
        let PromoteLinkRequest { name, min_version, switch_id } = request;
        let mut records = self.stored().await?.records;
        let link = records.link(&name)?.clone();
        link.check_promotable()?;
        self.await_version(&link, Timestamp(min_version)).await?;
        if !link.is_promoted() {
            let id = link.id;
            self.change(&Change::BeginPromotion { id, copy: link.copy, switch_id }).await?;
            let ended = self.fence(id, |position, local_version| {
                let open = position.filter(|it| !matches!(it.phase, Phase::Ended { .. }))?;
                Some(Position { phase: Phase::Ended { local_version }, ..open })
            });
            let Some(Position { version, phase: Phase::Ended { local_version }, .. }) =
                ended.await?
            else {
                return Err(LinkError::refused("the link has lost its position; remove it"));
            };
            let end = Change::EndPromotion { id, source_version: version, local_version };
            records = self.change(&end).await?.records;
        }
        await_guards(&self.placement, deadline()).await?;
        self.link_status(&records, &name).await
    }

    /// Waits a few seconds until the keys are those of the source at this version or a later one.
    async fn await_version(&self, link: &Link, wanted: Timestamp) -> Result<(), LinkError> {
        let (name, end) = (&link.name, Instant::now() + CATCH_UP_TIME);
        loop {
            let mut cursor = Cursor::read(self, link.id).await?;
            match cursor.begin(link).await {
                Err(error) if error.is_overtaken() => continue,
                begun => begun?,
            }
            let Some(version) = cursor.position.and_then(|it| it.source_version(link.copy)) else {
                return Err(LinkError::refused(format!(
                    "`{name}` has no complete copy of its source; `admin replication status` says why, and `admin replication remove {name}` opens its prefix as it is"
                )));
            };
            if version >= wanted {
                return Ok(());
            }
            if !link.is_running() || Instant::now() >= end {
                return Err(LinkError::refused(format!(
                    "`{name}` has reached version {version} of its source, and not yet {wanted}"
                )));
            }
            sleep(CATCH_UP_PAUSE).await;
        }
    }

    pub async fn remove(
        &self,
        request: RemoveReplicationRequest,
    ) -> Result<RemoveReplicationResponse, LinkError> {
        let (name, is_any) = (&request.name, !request.link && !request.export);
        check_name(name)?;
        let (records, now) = (self.stored().await?.records, self.now().await?);
        let link = records.link(name).ok().filter(|_| request.link || is_any);
        let export = records.export(name).ok().filter(|_| request.export || is_any);
        if link.is_none() && export.is_none() {
            let what = match (request.link, request.export) {
                (true, false) => "link",
                (false, true) => "export",
                _ => "link or export",
            };
            let message =
                format!("this cluster has no {what} `{name}`; see `admin replication status`");
            return Err(Failure::NotFound(message).into());
        }
        if is_any && link.is_some() && export.is_some() {
            return Err(LinkError::refused(format!(
                "`{name}` is both a link and an export here; choose with --link or --export"
            )));
        }
        if let Some(link) = link.filter(|link| !link.is_promoted()) {
            // The chunks of a running link would overtake a distant gateway's fence every time.
            if link.is_running() {
                self.change(&Change::Pause { name: name.clone() }).await?;
            }
            // The position stays, so that a gateway that was suspended before the first copy cannot begin it.
            self.fence(link.id, |_, local_version| Some(Position::removed(local_version))).await?;
        }
        for id in [link.map(|it| it.id), export.map(|it| it.id)].into_iter().flatten() {
            self.change(&Change::Remove { id }).await?;
        }
        await_guards(&self.placement, deadline()).await?;
        Ok(RemoveReplicationResponse {
            link: link.map(|link| link_to_wire(link, now)),
            export: export.map(|export| export_to_wire(export, now)),
        })
    }

    /// Fails while a storage node is down.
    pub async fn freeze(
        &self,
        request: FreezeExportRequest,
    ) -> Result<ReplicationExport, LinkError> {
        let FreezeExportRequest { name, switch_id } = request;
        let (placement, export) =
            (&self.placement, self.stored().await?.records.export(&name)?.clone());
        let span = Span::of_prefix(&export.prefix);
        if export.frozen.is_none()
            && let Some(node_id) = await_guards(placement, deadline()).await?.first()
        {
            return Err(LinkError::refused(format!(
                "node {node_id} is down, and might still accept writes; start or remove it before a switch"
            )));
        }
        let freeze = |version| Change::Freeze { name: name.clone(), switch_id, version };
        let mut records = self.change(&freeze(Timestamp::ZERO)).await?.records;
        if records.export(&name)?.frozen.is_none_or(Timestamp::is_zero) {
            let end = Instant::now() + FREEZE_TIME;
            let version = final_version(&self.dispatcher, placement, &span, end).boxed().await?;
            records = self.change(&freeze(version)).await?.records;
        }
        Ok(export_to_wire(records.export(&name)?, self.now().await?))
    }

    pub async fn thaw(&self, request: ThawExportRequest) -> Result<ReplicationExport, LinkError> {
        let ThawExportRequest { name, switch_id } = request;
        check_name(&name)?;
        let stored = self.change(&Change::Thaw { name: name.clone(), switch_id }).await?;
        await_guards(&self.placement, deadline()).await?;
        Ok(export_to_wire(stored.records.export(&name)?, self.now().await?))
    }
}
