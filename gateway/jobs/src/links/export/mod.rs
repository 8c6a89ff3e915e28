//! The side of the source: answers the calls of a target.
//!
//! Invariant: keys are sent only after the export and the caller's permission were checked again, later than the read.
//! Placement stores a version before it is sent.

mod changes;

use super::checksum;
use super::error::{LinkError, LostHistory};
use super::keys::StoredKeys;
use super::registry::{Replication, Stored, replicated_spans};
use super::remote::PROTOCOL;
use super::status::link_to_wire;
use crate::runner::deadline;
use crate::runner::scan::{query, reserved_pages};
use changes::ChangeReader;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use rangedb_backup::Entry;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::await_guards;
use rangedb_jobs::links::{Change, Export, Link};
use rangedb_proto::v1::{
    ChecksumExportRequest, ChecksumExportResponse, DescribeExportResponse, ExportChanges,
    ExportPage, ExportReader, ExportedChange, HoldExportResponse, RangeRequest, ReplicationLink,
};
use rangedb_service::calls::CallReservation;
use rangedb_types::text::excerpt;
use rangedb_types::{ClusterId, Span, Timestamp, is_before_end, planted};

/// The permission and the audit log of a caller that reads the whole prefix of an export.
#[tonic::async_trait]
pub trait ExportCaller: Send + Sync + 'static {
    fn check_permission(&mut self) -> Result<(), Failure>;
    /// Also counts one more message against the caller's rate limit.
    async fn check_and_charge(&mut self) -> Result<(), Failure>;
    fn record_refusal(&self, failure: &Failure);
    async fn record_change(&self, call: &str, target: &str) -> Result<(), Failure>;
}

/// A call of a target that may read an export.
pub struct ExportCall {
    cluster: Replication,
    cluster_id: String,
    target_cluster_id: String,
    export: Export,
    /// The target has this version, or gets it from this call. Zero: not known.
    received: Timestamp,
    /// As of the last check.
    stored: Stored,
    caller: Box<dyn ExportCaller>,
}

fn check_reader(reader: &ExportReader, cluster_id: &str) -> Result<(), LinkError> {
    if reader.protocol != PROTOCOL {
        return Err(LinkError::refused(format!(
            "the two clusters run releases that cannot replicate to each other: the source knows protocol {PROTOCOL}, and the target {}; upgrade the older one",
            reader.protocol
        )));
    }
    if reader.target_cluster_id.parse::<ClusterId>().is_err() {
        return Err(Failure::invalid("target_cluster_id", "this is no id of a cluster").into());
    }
    if reader.target_cluster_id == cluster_id {
        return Err(LinkError::refused(
            "a cluster cannot replicate from itself; name the gateways of another cluster",
        ));
    }
    if !reader.source_cluster_id.is_empty() && reader.source_cluster_id != cluster_id {
        return Err(LinkError::refused(format!(
            "this is cluster {cluster_id}, but the link follows another cluster, {}; correct its endpoints. If that cluster is lost, the standby may have the last copy, which `promote` keeps",
            excerpt(reader.source_cluster_id.as_bytes())
        )));
    }
    Ok(())
}

/// The target may have received writes that a recovery has lost, or that data folders which were put back do not have.
fn check_history(export: &Export, history_id: u64, received: Timestamp) -> Result<(), LinkError> {
    let (cause, oldest) = match history_id {
        id if id != 0 && id != export.history_id => {
            (LostHistory::Replaced, Timestamp(export.history_id))
        }
        _ if planted!("source-back-in-time") => return Ok(()),
        _ if export.is_behind(received) => (LostHistory::PutBack, export.sent_version),
        _ => return Ok(()),
    };
    Err(LinkError::LostHistory { cause, oldest })
}

/// A caller that may not read an export must not learn its prefix.
fn without_key(failure: Failure) -> Failure {
    match failure {
        Failure::PermissionDenied { .. } => Failure::ExportDenied,
        failure => failure,
    }
}

impl ExportCall {
    /// Checks that the export exists, and that the caller and its cluster may read it.
    pub async fn open<Caller: ExportCaller>(
        cluster: Replication,
        caller_of: impl FnOnce(RangeRequest) -> Caller,
        reader: Option<ExportReader>,
    ) -> Result<Self, LinkError> {
        let (reader, cluster_id) = (reader.unwrap_or_default(), cluster.cluster_id().await?);
        check_reader(&reader, &cluster_id)?;
        let stored = cluster.stored().await?;
        let export = stored.records.export(&reader.name)?.clone();
        let Span { start, end } = Span::of_prefix(&export.prefix);
        let read = RangeRequest { start: start.into(), end: end.into(), ..RangeRequest::default() };
        let mut caller = Box::new(caller_of(read));
        caller.check_permission().map_err(without_key)?;
        if !export.admits(&reader.target_cluster_id) {
            let message = format!(
                "cluster {} uses the export `{}`; allow another name for this one, or remove the export and allow it again",
                export.target_cluster_id, export.name
            );
            let failure = Failure::ChangeRefused { code: tonic::Code::FailedPrecondition, message };
            caller.record_refusal(&failure);
            return Err(failure.into());
        }
        let received = Timestamp(reader.received_version);
        check_history(&export, reader.history_id, received)?;
        let target_cluster_id = reader.target_cluster_id;
        Ok(Self { cluster, cluster_id, target_cluster_id, export, received, stored, caller })
    }

    async fn check_again(&mut self) -> Result<(), LinkError> {
        let stored = self.cluster.stored().await?;
        self.check_with(stored).await
    }

    async fn check_with(&mut self, stored: Stored) -> Result<(), LinkError> {
        let export = stored.records.export(&self.export.name)?;
        check_history(export, self.export.history_id, self.received)?;
        self.export.sent_version = export.sent_version;
        self.stored = stored;
        Ok(self.caller.check_and_charge().await.map_err(without_key)?)
    }

    /// As [`Self::check_again`], and stores that the target gets the changes up to this version. The gateway may outlast
    /// the folders of its cluster, so each version must follow the one that this call has sent before.
    async fn check_and_record(&mut self, version: Timestamp) -> Result<(), LinkError> {
        if !self.export.records_sent_version() || version <= self.export.sent_version {
            self.check_again().await?;
        }
        if self.export.is_behind(version) {
            let send = Change::Send { id: self.export.id, after: self.received, version };
            let stored = self.cluster.change(&send).await?;
            self.check_with(stored).await?;
        }
        self.received = self.received.max(version);
        Ok(())
    }

    async fn check_past(&self, version: Timestamp) -> Result<(), LinkError> {
        if version.is_zero() || version > self.cluster.now().await? {
            return Err(Failure::invalid("version", "the version must lie in the past").into());
        }
        Ok(())
    }

    /// The links by which this cluster pulls keys of the export from the caller's.
    fn reverse_links(&self) -> impl Iterator<Item = &Link> {
        let span = Span::of_prefix(&self.export.prefix);
        self.stored.records.links.iter().filter(move |link| {
            link.source.cluster_id == self.target_cluster_id
                && Span::of_prefix(&link.prefix).overlaps(&span)
        })
    }

    pub async fn describe(
        self,
        confirm_two_way: bool,
    ) -> Result<DescribeExportResponse, LinkError> {
        if confirm_two_way {
            await_guards(&self.cluster.placement, deadline()).await?;
        }
        let now = self.cluster.now().await?;
        let reverse_links = self.reverse_links().map(|link| ReplicationLink {
            endpoints: Vec::new(),
            error: String::new(),
            gateway: String::new(),
            ..link_to_wire(link, now)
        });
        Ok(DescribeExportResponse {
            cluster_id: self.cluster_id.clone(),
            prefix: self.export.prefix.clone().into(),
            history_id: self.export.history_id,
            version: now.0,
            keyspaces: self.stored.keyspaces_at(&self.export.prefix),
            reverse_links: reverse_links.collect(),
        })
    }

    pub async fn hold(self, version: Timestamp) -> Result<HoldExportResponse, LinkError> {
        self.audit_hold(version).await?;
        let (id, target_cluster_id) = (self.export.id, self.target_cluster_id.clone());
        let stored = self.cluster.change(&Change::Hold { id, target_cluster_id, version }).await?;
        let export = stored.records.export(&self.export.name)?;
        let size_bytes = if version.is_zero() { self.size_bytes().await? } else { 0 };
        let (version, history_id) = (export.held_version.0, export.history_id);
        Ok(HoldExportResponse { version, history_id, size_bytes })
    }

    /// A link moves its hold forward all the time. All else is audited as a change: taking the export, beginning a
    /// copy (version zero), moving the hold back, and holding again after it has ended.
    async fn audit_hold(&self, version: Timestamp) -> Result<(), LinkError> {
        let export = &self.export;
        let is_renewal = !export.target_cluster_id.is_empty()
            && !version.is_zero()
            && version >= export.held_version
            && export.is_held(self.cluster.now().await?);
        if is_renewal {
            return Ok(());
        }
        let target =
            format!("{} cluster {} version {}", export.name, self.target_cluster_id, version.0);
        Ok(self.caller.record_change("HoldExport", &target).await?)
    }

    /// The size of the ranges that have keys of the export.
    async fn size_bytes(&self) -> Result<u64, LinkError> {
        let (ranges, span) =
            (self.cluster.range_sizes(false).await?, Span::of_prefix(&self.export.prefix));
        let first = ranges.partition_point(|(start, _)| *start <= span.start).saturating_sub(1);
        let inside = ranges[first..].iter().take_while(|it| is_before_end(&it.0, &span.end));
        Ok(inside.map(|(_, bytes)| bytes).sum())
    }

    /// The keys from `start` on at a version.
    pub async fn pages(
        self,
        version: Timestamp,
        start: &[u8],
    ) -> Result<BoxStream<'static, Result<ExportPage, LinkError>>, LinkError> {
        self.check_past(version).await?;
        let spans = self.stored.replicated_spans(&self.export.prefix, start);
        let cluster = self.cluster.clone();
        let read = move |span: Span| reserved_pages(&cluster, query(&span), version);
        let first = (self, stream::iter(spans).flat_map(read).boxed(), CallReservation::default());
        // The memory of a page stays reserved until the stream asks for the next one.
        let pages = stream::try_unfold(Some(first), |open| async move {
            let Some((mut call, mut pages, sent)) = open else { return Ok::<_, LinkError>(None) };
            drop(sent);
            let page = pages.try_next().await?;
            call.check_again().await?;
            let is_last = page.is_none();
            let (entries, memory) = page.unwrap_or_default();
            let page = ExportPage { entries: entries.into_iter().map(put).collect(), is_last };
            Ok(Some((page, (!is_last).then_some((call, pages, memory)))))
        });
        Ok(pages.boxed())
    }

    pub async fn checksums(
        mut self,
        request: &ChecksumExportRequest,
    ) -> Result<ChecksumExportResponse, LinkError> {
        let (version, prefix) = (Timestamp(request.version), &self.export.prefix);
        self.check_past(version).await?;
        let span = Span { start: request.start.to_vec(), end: request.end.to_vec() };
        let spans = replicated_spans(&self.stored.keyspaces_at(prefix), prefix, &span);
        let mut listed =
            checksum::list(StoredKeys::new(&self.cluster, spans, version), request).await?;
        let reverse = self.reverse_links().find(|link| link.name == self.export.name).cloned();
        if let Some(link) = reverse.filter(|_| !request.each_key) {
            // The position is outside of the prefix, and may have lost this version sooner.
            listed.received_version = match self.cluster.position_at(&link, version).await {
                Err(error) if error.is_version_gone() => 0,
                position => position?.map_or(0, |it| it.version.0),
            };
        }
        self.check_again().await?;
        Ok(listed)
    }

    /// The changes above a version. The stream ends only with an error.
    pub fn changes(
        self,
        after: Timestamp,
        two_way: bool,
    ) -> BoxStream<'static, Result<ExportChanges, LinkError>> {
        let next = |mut reader: ChangeReader| async move {
            reader.next_message().await.map(|message| Some((message, reader)))
        };
        stream::try_unfold(ChangeReader::new(self, after, two_way), next).boxed()
    }
}

fn put(Entry { key, value, version, expiry_version, .. }: Entry) -> ExportedChange {
    ExportedChange { key, value, version, expiry_version, ..ExportedChange::default() }
}
