//! Creates and removes the stores of the etcd API (`docs/develop/etcd.md`).
//!
//! Invariants: a store serves only while placement lists it and it has its metadata record; a change that was
//! interrupted is completed by repeating it; keys of native clients never become a part of a store; a store that
//! begins with keys is closed, unless they are known to have needed no login.

pub mod metadata;
pub mod registry;

use crate::{Keys, Metadata, Revisions};
use bytes::Bytes;
use rangedb_gateway_core::dispatch::{Dispatcher, ReadOptions, first_attempt};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::{PageDeadline, RangeQuery, RangeReader};
use rangedb_gateway_core::transaction::{
    CommitPlan, ReadSet, Write, WriteOp, commit, delete_range,
};
use rangedb_host::Backoff;
use rangedb_host::SystemRandom;
use rangedb_proto::internal::v1::AddEtcdStoreRequest;
use rangedb_proto::v1::{CreateEtcdStoreRequest, EtcdStore};
use rangedb_types::limits::check_key;
use rangedb_types::{Random as _, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(250);
/// The time in which gateways learn of a removal, and calls that have passed their check end.
const CLOSING_TIME: Duration = Duration::from_secs(1);
/// What an administrator must know about a closed store. It follows the name of the store.
pub const CLOSED_ADVICE: &str = "is closed, because its keys may have needed a login: it accepts only the cluster's credentials. Create its users with those, and run `etcdctl auth enable`. Without --certs-dir, or if it needs no login, open it to every client with `admin etcd create PREFIX --open`";

/// What a prefix holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    Nothing,
    Store,
    Import,
    OtherKeys,
}

/// What earlier attempts of a creation have found or done.
#[derive(Default)]
struct Creation {
    is_added: bool,
    /// The prefix had the records of a store without its entry in placement: from a backup, or from before a recovery.
    is_adopted: bool,
}

/// Creates and removes stores.
pub struct Stores<'a>(pub &'a Arc<Dispatcher>);

const fn refused(message: String) -> Failure {
    Failure::ChangeRefused { code: Code::FailedPrecondition, message }
}

/// True if the next attempt finds out what has happened.
const fn is_race(failure: &Failure) -> bool {
    failure.is_conflict() || matches!(failure, Failure::Unknown(_))
}

impl Stores<'_> {
    /// Creates a store, or changes the retention of one. Several gateways may do so at the same time. Fails with
    /// `ChangeRefused` if the prefix has other keys, or placement refuses it.
    pub async fn create(
        &self,
        request: CreateEtcdStoreRequest,
        deadline: Instant,
    ) -> Result<EtcdStore, Failure> {
        check_key(&request.prefix).map_err(|it| Failure::invalid("prefix", it.to_string()))?;
        let was_listed = self.is_listed(&request.prefix, deadline).await?;
        let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
        let mut creation = Creation::default();
        loop {
            match self.try_create(&request, &mut creation, deadline).await {
                Ok(store) => {
                    self.0.cluster.closed.wait_for_store(&request.prefix, true, deadline).await;
                    return Ok(store);
                }
                Err(failure)
                    if is_race(&failure) && Instant::now() + RETRY_PAUSE_MAX < deadline =>
                {
                    sleep(backoff.pause()).await;
                }
                // A native client has written a key just before the prefix was closed to it.
                Err(failure @ Failure::ChangeRefused { .. })
                    if creation.is_added && !was_listed =>
                {
                    registry::remove(&self.0.cluster.placement, request.prefix, deadline).await?;
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn try_create(
        &self,
        request: &CreateEtcdStoreRequest,
        creation: &mut Creation,
        deadline: Instant,
    ) -> Result<EtcdStore, Failure> {
        let CreateEtcdStoreRequest { prefix, retention_ms, imported_revision, open, .. } =
            request.clone();
        // The keys of a running restore are not complete.
        self.0.cluster.closed.store(&prefix)?;
        let (dispatcher, keys) = (self.0, Keys::new(prefix.clone()));
        let now = dispatcher.timestamp(deadline).await?;
        let revision_max = Revisions::imported_max(now);
        if !(0..=revision_max).contains(&imported_revision) {
            let message = format!("the imported revision is at most {revision_max}");
            return Err(Failure::invalid("imported_revision", message));
        }
        let contents = self.contents(&keys, now, deadline).await?;
        check_contents(contents, request)?;
        creation.is_adopted |=
            contents == Contents::Store && !self.is_listed(&prefix, deadline).await?;
        // Records without their entry in placement do not tell whether their store required a login.
        let close = creation.is_adopted || request.source_requires_login;
        let entry = AddEtcdStoreRequest {
            prefix: prefix.clone(),
            retention_ms,
            new_id: false,
            close,
            open,
        };
        let store = registry::add(&self.0.cluster.placement, &entry, deadline).await?;
        creation.is_added = true;
        if creation.is_adopted {
            let restart = metadata::restarting_write(dispatcher, &keys, 1, deadline).await?;
            if let Some((now, write)) = restart {
                let plan = CommitPlan::aligned(dispatcher, now, vec![write], ReadSet::default());
                commit(dispatcher, plan, deadline.into()).await?;
            }
        } else if contents == Contents::Import {
            let now = dispatcher.aligned_timestamp(deadline).await?;
            let done = Write { key: keys.import_progress(), write_op: WriteOp::Delete, ttl_ms: 0 };
            let first = metadata::put(&keys, metadata::beginning(imported_revision + 1, now)?);
            let plan = CommitPlan::aligned(dispatcher, now, vec![done, first], ReadSet::default());
            commit(dispatcher, plan, deadline.into()).await?;
        } else if contents == Contents::Nothing {
            let empty = ReadSet { keys: Vec::new(), spans: vec![Span::of_prefix(&prefix).into()] };
            let writes = vec![metadata::put(&keys, Metadata::new(now))];
            let plan = CommitPlan::aligned(dispatcher, now, writes, empty);
            commit(dispatcher, plan, deadline.into()).await?;
        }
        Ok(store)
    }

    async fn is_listed(&self, prefix: &[u8], deadline: Instant) -> Result<bool, Failure> {
        Ok(registry::list(&self.0.cluster.placement, deadline)
            .await?
            .iter()
            .any(|it| it.prefix == prefix))
    }

    async fn contents(
        &self,
        keys: &Keys,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<Contents, Failure> {
        let dispatcher = self.0;
        if metadata::read(dispatcher, keys, version, deadline).await?.is_some() {
            return Ok(Contents::Store);
        }
        if metadata::value(dispatcher, keys.import_progress(), version, deadline).await?.is_some() {
            return Ok(Contents::Import);
        }
        let all = RangeQuery::of_span(Span::of_prefix(keys.prefix()).into(), 16 << 10);
        let query = RangeQuery { limit: Some(1), keys_only: true, ..all };
        let at = ReadOptions { version, ..ReadOptions::default() };
        let mut reader =
            RangeReader::new(Arc::clone(dispatcher), query, at, PageDeadline::Until(deadline));
        while let Some((page, _memory)) = reader.next_page().await? {
            if !page.entries.is_empty() {
                return Ok(Contents::OtherKeys);
            }
        }
        Ok(Contents::Nothing)
    }

    /// Deletes the keys of a store, and removes it.
    pub async fn remove(&self, prefix: &Bytes, deadline: Instant) -> Result<(), Failure> {
        self.0.cluster.closed.store(prefix)?;
        if !self.is_listed(prefix, deadline).await? {
            return Err(Failure::NotFound(format!(
                "there is no etcd store `{}`; `admin etcd list` shows them",
                prefix.escape_ascii()
            )));
        }
        // First, so that the call can be repeated while any keys of the store are left.
        self.delete_keys(prefix, deadline).await?;
        registry::remove(&self.0.cluster.placement, prefix.clone(), deadline).await?;
        self.0.cluster.closed.wait_for_store(prefix, false, deadline).await;
        // Clients of the etcd API may have written until now.
        sleep(CLOSING_TIME).await;
        if self.is_listed(prefix, deadline).await? {
            return Err(refused("the store was created again during its removal".to_owned()));
        }
        self.delete_keys(prefix, deadline).await.map_err(|failure| {
            refused(format!(
                "the store is removed, but its last keys may be left; delete them with `delete --prefix`: {failure}"
            ))
        })
    }

    async fn delete_keys(&self, prefix: &[u8], deadline: Instant) -> Result<(), Failure> {
        let request_id = Bytes::copy_from_slice(&SystemRandom.next_id().to_be_bytes());
        let identity = first_attempt(request_id, self.0.timestamp(deadline).await?);
        let Span { start, end } = Span::of_prefix(prefix);
        delete_range(self.0, start.into(), end.into(), identity, deadline.into()).await.map(drop)
    }
}

/// Refuses a prefix whose keys do not fit the request.
fn check_contents(contents: Contents, request: &CreateEtcdStoreRequest) -> Result<(), Failure> {
    let why = match (contents, request.imported_revision > 0) {
        (Contents::Store, _) | (Contents::Nothing, false) | (Contents::Import, true) => {
            return Ok(());
        }
        (Contents::Import, false) => {
            "has an unfinished import; end it with `admin etcd import --finish`, or delete its keys"
        }
        (Contents::OtherKeys, false) => {
            "has keys, and an etcd store begins empty; choose another prefix, or delete them if they are no longer needed"
        }
        (Contents::Nothing | Contents::OtherKeys, true) => "has no import to finish",
    };
    Err(refused(format!("the prefix `{}` {why}", request.prefix.escape_ascii())))
}
