//! Creates a link. It is checked against the source before it is stored.

use super::error::LinkError;
use super::registry::{Replication, Stored};
use crate::runner::{deadline, scan};
use futures::TryStreamExt as _;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::await_guards;
use rangedb_jobs::claims::ClaimKind;
use rangedb_jobs::links::{
    Change, Credentials, Link, LinkState, NewLink, Source, Start, check_name,
};
use rangedb_proto::v1::replication_link::State;
use rangedb_proto::v1::{
    CreateLinkRequest, DescribeExportResponse, Eviction, LinkCredentials, ReplicationLink,
};
use rangedb_service::grpc::text_file::decode_pem;
use rangedb_types::Timestamp;
use rangedb_types::text::excerpt;

const CREDENTIALS_BYTES_MAX: usize = 256 << 10;

impl Replication {
    pub async fn create(&self, request: CreateLinkRequest) -> Result<ReplicationLink, LinkError> {
        let name = request.name.clone();
        check_name(&name)?;
        let credentials = credentials(request.credentials.clone().unwrap_or_default())?;
        let stored = self.stored().await?;
        let known = stored.records.link(&name).ok().filter(|link| !link.is_promoted());
        let cluster_id = known.map(|link| link.source.cluster_id.clone()).unwrap_or_default();
        let mut source = Source { cluster_id, endpoints: request.endpoints.clone() };
        let (_, export) = self.connect(&name, &source, &credentials).await?;
        source.cluster_id.clone_from(&export.cluster_id);
        check_keyspaces(&stored, &export, request.two_way)?;
        if request.dry_run {
            let Source { cluster_id: source_cluster_id, endpoints } = source;
            let (prefix, rest) = (export.prefix, ReplicationLink::default());
            return Ok(ReplicationLink { name, prefix, endpoints, source_cluster_id, ..rest });
        }
        // A repeated creation copies nothing, so these links would keep keys that the source lacks.
        let may_differ = |it: &Link| {
            matches!(it.state, LinkState::NeedsResync | LinkState::Damaged)
                || (it.is_two_way() && !request.two_way)
        };
        if request.overwrite && known.is_some_and(may_differ) {
            return Err(LinkError::refused(format!(
                "the link `{name}` exists; `admin replication resync {name}` replaces its keys by the source's, and `admin replication verify {name}` names those that would change"
            )));
        }
        let start = known.is_none().then(|| start(&request, &export)).transpose()?;
        let prefix = export.prefix.to_vec();
        if start == Some(Start::Empty) {
            stored.records.check_claim(ClaimKind::Link, &prefix)?;
            if self.has_keys(&stored, &prefix, self.now().await?).await? {
                return Err(LinkError::refused(format!(
                    "this cluster has keys with the prefix `{}`; back them up if they are needed, and then let the link replace them with --overwrite",
                    excerpt(&prefix)
                )));
            }
        }
        let two_way = request.two_way;
        let new = NewLink { name: name.clone(), prefix, source, credentials, start, two_way };
        let stored = self.change(&Change::Create(new)).await?;
        await_guards(&self.placement, deadline()).await?;
        self.link_status(&stored.records, &name).await
    }

    /// True if a link of this prefix would replace keys.
    pub(super) async fn has_keys(
        &self,
        stored: &Stored,
        prefix: &[u8],
        version: Timestamp,
    ) -> Result<bool, LinkError> {
        for span in stored.replicated_spans(prefix, b"") {
            if scan::keys(self, &span, version).try_next().await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn credentials(given: LinkCredentials) -> Result<Credentials, Failure> {
    if prost::Message::encoded_len(&given) > CREDENTIALS_BYTES_MAX {
        let message = format!("the credentials may have at most {CREDENTIALS_BYTES_MAX} bytes");
        return Err(Failure::invalid("credentials", message));
    }
    let pem = |bytes: &[u8]| {
        decode_pem(bytes).map_err(|error| Failure::invalid("credentials", error.to_string()))
    };
    Ok(Credentials {
        ca_certificate: pem(&given.ca_certificate)?,
        api_key: given.api_key.trim().to_owned(),
        client_certificate: pem(&given.client_certificate)?,
        client_key: pem(&given.client_key)?,
    })
}

pub(super) fn check_keyspaces(
    stored: &Stored,
    export: &DescribeExportResponse,
    two_way: bool,
) -> Result<(), LinkError> {
    let own = stored.keyspaces_at(&export.prefix);
    if two_way && own != export.keyspaces {
        return Err(LinkError::refused(
            "a two-way link needs the same key spaces on both sides; compare them with `admin keyspaces list`",
        ));
    }
    let is_left_out = |prefix: &[u8]| {
        let mut caches = export.keyspaces.iter().filter(|it| it.eviction() != Eviction::None);
        caches.any(|cache| prefix.starts_with(&cache.prefix))
    };
    match own.iter().find(|it| it.eviction() != Eviction::None && !is_left_out(&it.prefix)) {
        Some(cache) => Err(LinkError::refused(format!(
            "the key space `{}` evicts keys here but not in the source, so a standby would lose them; remove it with `admin keyspaces remove`",
            excerpt(&cache.prefix)
        ))),
        None => Ok(()),
    }
}

/// Refuses a copy from a cluster that is itself a standby of this one: it would replace newer keys by older ones.
pub(super) fn check_no_cycle(export: &DescribeExportResponse) -> Result<(), LinkError> {
    match export.reverse_links.iter().find(|it| it.state() != State::Promoted && !it.two_way) {
        Some(ReplicationLink { name, .. }) => Err(LinkError::refused(format!(
            "the source is a standby of this cluster, by its link `{}`; promote that link first, or use `admin replication switch`",
            excerpt(name.as_bytes())
        ))),
        None => Ok(()),
    }
}

/// How a new link gets its first position.
fn start(request: &CreateLinkRequest, export: &DescribeExportResponse) -> Result<Start, LinkError> {
    let mut reverse = export.reverse_links.iter();
    let reverse = reverse.find(|it| it.name == request.name && it.prefix == export.prefix);
    let history_id = export.history_id;
    if request.two_way {
        let is_standby = reverse.is_some_and(|it| {
            matches!(it.state(), State::Following | State::Joining) && !it.two_way
        });
        if !is_standby || request.overwrite || request.start_version != 0 {
            return Err(LinkError::refused(
                "two-way replication begins with a standby that follows this cluster by a link of the same name; create that link first, and wait for its copy",
            ));
        }
        return Ok(Start::TwoWay { version: Timestamp(export.version), history_id });
    }
    check_no_cycle(export)?;
    match (request.start_version, reverse) {
        (0, _) if request.overwrite => Ok(Start::Overwrite),
        (0, _) => Ok(Start::Empty),
        (version, Some(promoted)) if promoted.promoted_local_version == version => {
            let received = Timestamp(promoted.source_version);
            Ok(Start::Switch { version: Timestamp(version), history_id, received })
        }
        _ => Err(LinkError::refused(
            "the source was not promoted at this version, so the link cannot begin without a copy; back these keys up, and then let `create --overwrite` replace them",
        )),
    }
}
