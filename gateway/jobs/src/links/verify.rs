//! Compares the keys of a link with those of its source, one part for each call.
//!
//! The position that the link had at a version of this cluster names the version of the source with the same keys. Both
//! sides compute checksums of spans, and only the keys of spans that differ are listed. In a two-way link this cluster
//! also has its own writes above the position of the other link, and keys with such a write may differ.

use super::checksum::{self, SPAN_KEYS_MAX};
use super::error::LinkError;
use super::keys::StoredKeys;
use super::registry::{Replication, replicated_spans};
use super::remote::Session;
use futures::FutureExt as _;
use rangedb_gateway_core::dispatch::ReadPolicy;
use rangedb_gateway_core::watch::{HistoryFilter, HistoryReader};
use rangedb_jobs::links::{Link, LinkState, Phase, check_name};
use rangedb_proto::internal::v1::node_change;
use rangedb_proto::v1::checksum_export_response::OfKey;
use rangedb_proto::v1::key_difference::Kind;
use rangedb_proto::v1::replication_link::State;
use rangedb_proto::v1::{
    ChecksumExportRequest, ChecksumExportResponse, DescribeExportResponse, KeyDifference,
    VerifyLinkRequest, VerifyLinkResponse,
};
use rangedb_types::key::next_key;
use rangedb_types::{Span, Timestamp, is_before_end};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A span in which this cluster has more keys is compared in several calls.
const OWN_KEYS_MAX: usize = 2 * SPAN_KEYS_MAX;
/// A call ends with the span that reaches one of these.
const DIFFERENCES_ENOUGH: usize = 256;
const CALL_TIME: Duration = Duration::from_secs(3);
const HISTORY_PAGE_BYTES: u64 = 1 << 20;

/// A link and its source.
#[derive(Clone)]
struct Sides<'a> {
    cluster: &'a Replication,
    link: &'a Link,
    source: Session,
    export: &'a DescribeExportResponse,
}

/// Both sides at one version each.
struct Comparison<'a> {
    sides: Sides<'a>,
    source_version: Timestamp,
    local_version: Timestamp,
    /// Writes of this cluster may be on their way to the source.
    is_two_way: bool,
}

impl Replication {
    pub async fn verify(
        &self,
        request: VerifyLinkRequest,
    ) -> Result<VerifyLinkResponse, LinkError> {
        let VerifyLinkRequest { name, start, local_version } = request;
        check_name(&name)?;
        let link = &self.stored().await?.records.link(&name)?.clone();
        if link.state == LinkState::Copying {
            return Err(incomplete(link));
        }
        let credentials = self.stored_with(link.id).await?.credentials;
        let (source, export) = self.connect(&name, &link.source, &credentials).await?;
        link.check_prefix(&export.prefix)?;
        let (sides, now) =
            (Sides { cluster: self, link, source, export: &export }, self.now().await?);
        let mut note = sides.why_no_common_version().unwrap_or_default().to_owned();
        if note.is_empty() {
            let earlier = Some(Timestamp(local_version)).filter(|it| !it.is_zero() && *it < now);
            for version in earlier.into_iter().chain([now]) {
                match sides.clone().compare_at_position(version, &start).boxed().await {
                    Err(error) if error.is_version_gone() => note = error.to_string(),
                    compared => return compared,
                }
            }
        }
        let source_version = Timestamp(export.version);
        let present = Comparison { sides, source_version, local_version: now, is_two_way: false };
        Ok(VerifyLinkResponse { note, ..present.compare(&start).boxed().await? })
    }
}

fn incomplete(link: &Link) -> LinkError {
    LinkError::refused(format!(
        "`{}` has no complete copy of its source to compare; `admin replication status` shows its progress",
        link.name
    ))
}

fn invalid_answer() -> LinkError {
    let why = "the source has sent checksums that were not asked for; check that both clusters run the same release";
    LinkError::Source(why.to_owned())
}

/// The part of a span below `end`.
fn beginning(span: &Span, end: &[u8]) -> Result<Span, LinkError> {
    let part = Span { start: span.start.clone(), end: end.to_vec() };
    let is_inside = (end.is_empty() || span.start[..] <= *end) && span.covers(&part);
    if is_inside { Ok(part) } else { Err(invalid_answer()) }
}

impl Sides<'_> {
    fn why_no_common_version(&self) -> Option<&'static str> {
        let is_followed = self.export.reverse_links.iter().any(|it| {
            it.name == self.link.name
                && matches!(it.state(), State::Following | State::Paused | State::Joining)
        });
        match self.link.state {
            LinkState::NeedsResync | LinkState::Damaged => Some("the link needs a resync"),
            LinkState::Promoting | LinkState::Promoted { .. } => Some("the link was promoted"),
            _ if self.link.is_two_way() && !is_followed => {
                Some("the other cluster does not follow this one")
            }
            _ => None,
        }
    }

    async fn compare_at_position(
        mut self,
        local_version: Timestamp,
        start: &[u8],
    ) -> Result<VerifyLinkResponse, LinkError> {
        let position = self.cluster.position_at(self.link, local_version).await?;
        let position = position.ok_or_else(|| incomplete(self.link))?;
        self.source.expect_history(self.link, &position);
        let is_two_way = matches!(position.phase, Phase::TwoWay { .. });
        let source_version = position.version;
        Comparison { sides: self, source_version, local_version, is_two_way }.compare(start).await
    }
}

impl Comparison<'_> {
    /// Values that expire up to here may be gone on one side only.
    fn expired_version(&self) -> u64 {
        self.source_version.max(self.local_version).0
    }

    async fn ask(&self, span: &Span, each_key: bool) -> Result<ChecksumExportResponse, LinkError> {
        let (start, end) = (span.start.clone().into(), span.end.clone().into());
        let (version, expired_version) = (self.source_version.0, self.expired_version());
        let request =
            ChecksumExportRequest { reader: None, version, start, end, expired_version, each_key };
        let listed = self.sides.source.checksums(request).await?;
        let has_advanced = is_before_end(&span.start, &listed.end);
        if has_advanced { Ok(listed) } else { Err(invalid_answer()) }
    }

    /// Compares the keys from `start` on, as far as one answer of the source reaches.
    async fn compare(&self, start: &[u8]) -> Result<VerifyLinkResponse, LinkError> {
        let Sides { cluster, link, export, .. } = self.sides;
        let (source_version, local_version) = (self.source_version.0, self.local_version.0);
        let mut page = VerifyLinkResponse { source_version, local_version, ..Default::default() };
        let from_start = Span { start: start.to_vec(), end: Vec::new() };
        let Some(mut rest) = Span::of_prefix(&link.prefix).intersect(&from_start) else {
            return Ok(page);
        };
        let (listed, until) = (self.ask(&rest, false).await?, Instant::now() + CALL_TIME);
        let spans =
            replicated_spans(&export.keyspaces, &link.prefix, &beginning(&rest, &listed.end)?);
        let mut stored = StoredKeys::new(cluster, spans, self.local_version);
        for theirs in &listed.spans {
            let mut span = beginning(&rest, &theirs.end)?;
            // The keys that this cluster has in the span, which is cut if they are too many.
            let mut own: Vec<OfKey> = Vec::new();
            while let Some(entry) = stored.next_if(|key| span.contains(key)).await? {
                own.extend(checksum::of_key(&entry, self.expired_version()));
                if own.len() == OWN_KEYS_MAX {
                    span.end = next_key(&entry.key);
                    break;
                }
            }
            let is_cut = span.end != theirs.end;
            page.keys += own.len() as u64;
            if is_cut || checksum::of_span(&own) != theirs.checksum {
                let mut differences = self.differences(&span, own).await?;
                let received = Timestamp(listed.received_version);
                page.in_transit_keys += self.remove_in_transit(&mut differences, received).await?;
                page.differences.extend(differences);
            }
            if span.end == rest.end {
                return Ok(page);
            }
            rest.start = span.end;
            if is_cut || page.differences.len() >= DIFFERENCES_ENOUGH || Instant::now() >= until {
                break;
            }
        }
        if rest.start[..] <= *start {
            return Err(invalid_answer());
        }
        Ok(VerifyLinkResponse { next_key: rest.start.into(), ..page })
    }

    /// Compares a span key by key.
    async fn differences(
        &self,
        span: &Span,
        own: Vec<OfKey>,
    ) -> Result<Vec<KeyDifference>, LinkError> {
        let (mut theirs, mut rest) = (BTreeMap::new(), span.clone());
        loop {
            let listed = self.ask(&rest, true).await?;
            let read = beginning(&rest, &listed.end)?;
            let is_inside = listed.keys.iter().all(|it| read.contains(&it.key));
            theirs.extend(listed.keys.into_iter().map(|it| (it.key, it.checksum)));
            if !is_inside || theirs.len() > SPAN_KEYS_MAX {
                return Err(invalid_answer());
            }
            if read.end == rest.end {
                break;
            }
            rest.start = read.end;
        }
        let mut found = Vec::new();
        for OfKey { key, checksum } in own {
            match theirs.remove(&key) {
                None => found.push((key, Kind::OnlyHere)),
                Some(other) if other != checksum => found.push((key, Kind::Different)),
                Some(_) => {}
            }
        }
        found.extend(theirs.into_keys().map(|key| (key, Kind::OnlyInSource)));
        found.sort();
        Ok(found.into_iter().map(|(key, kind)| KeyDifference { key, kind: kind.into() }).collect())
    }

    /// Removes the keys that applications have written here after the version that the source had `received`. Returns
    /// their number.
    async fn remove_in_transit(
        &self,
        differences: &mut Vec<KeyDifference>,
        received: Timestamp,
    ) -> Result<u64, LinkError> {
        let (Some(first), Some(last)) = (differences.first(), differences.last()) else {
            return Ok(0);
        };
        if !self.is_two_way {
            return Ok(0);
        }
        if received.is_zero() {
            return Err(LinkError::Gap("the other cluster does not follow this one".to_owned()));
        }
        let all = Span { start: first.key.to_vec(), end: next_key(&last.key) };
        let (spans, count): (Vec<_>, _) =
            (differences.iter().map(|it| Span::of_key(&it.key)).collect(), differences.len());
        let dispatcher = Arc::clone(&self.sides.cluster.dispatcher);
        let mut history = HistoryReader::new(dispatcher, all, received, HISTORY_PAGE_BYTES, false);
        let filter =
            HistoryFilter { spans: &spans, previous_values: false, policy: ReadPolicy::Leader };
        while history.reached() < self.local_version && !differences.is_empty() {
            for change in history.advance(self.local_version, filter).await?.changes {
                if change.origin_version == 0 && change.kind() != node_change::Kind::Expire {
                    differences.retain(|it| it.key != change.key);
                }
            }
        }
        Ok((count - differences.len()) as u64)
    }
}
