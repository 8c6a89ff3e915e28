//! The links and exports in placement.

use super::error::LinkError;
use crate::runner::{LocalCluster, decode_all};
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::links::{Change, Credentials, Records};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::v1::{Eviction, Keyspace};
use rangedb_types::Span;
use std::ops::Deref;
use std::str::FromStr;

/// The cluster as links and exports see it.
#[derive(Clone)]
pub struct Replication(pub LocalCluster);

impl Deref for Replication {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.0
    }
}

/// What placement had at one moment.
#[derive(Default)]
pub(super) struct Stored {
    pub records: Records,
    /// Those with rules, in key order.
    keyspaces: Vec<Keyspace>,
    /// Of the link for which they were requested.
    pub credentials: Credentials,
}

fn decode<T: FromStr>(json: &str) -> Result<T, Failure> {
    // Without the error of the parser, which may quote credentials.
    let message = "a record of replication cannot be read";
    json.parse().map_err(|_| Failure::Internal { message: message.to_owned() })
}

impl Stored {
    fn decode(listed: wire::ReplicationRecords) -> Result<Self, LinkError> {
        let links = decode_all(&listed.links, decode)?;
        let exports = decode_all(&listed.exports, decode)?;
        let credentials = match listed.credentials.as_str() {
            "" => Credentials::default(),
            json => decode(json)?,
        };
        Ok(Self { records: Records { links, exports }, keyspaces: listed.keyspaces, credentials })
    }

    /// The key spaces that have keys with this prefix.
    pub(super) fn keyspaces_at(&self, prefix: &[u8]) -> Vec<Keyspace> {
        let span = Span::of_prefix(prefix);
        let overlaps = |it: &&Keyspace| Span::of_prefix(&it.prefix).overlaps(&span);
        self.keyspaces.iter().filter(overlaps).cloned().collect()
    }

    /// The keys with this prefix from `start` on, without the key spaces that evict.
    pub(super) fn replicated_spans(&self, prefix: &[u8], start: &[u8]) -> Vec<Span> {
        replicated_spans(&self.keyspaces, prefix, &Span { start: start.to_vec(), end: Vec::new() })
    }
}

/// The keys of a span that have this prefix, without the key spaces that evict.
pub(super) fn replicated_spans(keyspaces: &[Keyspace], prefix: &[u8], span: &Span) -> Vec<Span> {
    let caches = keyspaces.iter().filter(|it| it.eviction() != Eviction::None);
    let caches: Vec<_> = caches.map(|cache| Span::of_prefix(&cache.prefix)).collect();
    Span::of_prefix(prefix).intersect(span).map(|span| span.without(&caches)).unwrap_or_default()
}

impl Replication {
    pub(super) async fn stored(&self) -> Result<Stored, LinkError> {
        self.stored_with(0).await
    }

    /// Also returns the credentials of a link.
    pub(super) async fn stored_with(&self, credentials_of: u64) -> Result<Stored, LinkError> {
        let request = wire::ListReplicationRequest { credentials_of };
        let listed =
            self.call(request, |mut rpc, it| async move { rpc.list_replication(it).await });
        Stored::decode(listed.await?)
    }

    /// Returns what is stored after the change; for a claim, with the credentials of the link.
    pub(super) async fn change(&self, change: &Change) -> Result<Stored, LinkError> {
        let credentials_of = if let Change::Claim { id, .. } = change { *id } else { 0 };
        let change = serde_json::to_string(change).expect("plain records serialise");
        let request = wire::ChangeReplicationRequest { change, credentials_of };
        let changed =
            self.call(request, |mut rpc, it| async move { rpc.change_replication(it).await });
        Stored::decode(changed.await?)
    }
}
