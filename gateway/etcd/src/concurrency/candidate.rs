//! A candidate for a lock, or in an election.
//!
//! A candidate writes a key, and waits until that key is the oldest. Invariant: a call that gives up deletes the key
//! only while an older one exists. So it never takes away what another call with the same lease has won.

use crate::call::{Access, Call};
use crate::error::Error;
use crate::open_call::OpenCall;
use crate::store::Store;
use crate::watch::Source;
use crate::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::event::EventType;
use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::request_op::Request;
use crate::wire::response_op::Response;
use crate::wire::{
    Compare, DeleteRangeRequest, Event, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, ResponseOp, TxnRequest,
};
use bytes::Bytes;
use rangedb_host::boxed;
use rangedb_types::key::prefix_end;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::Code;

/// The lease of a candidate that names none, as in etcd.
const OWN_LEASE_SECONDS: i64 = 60;
/// The pause of a waiting candidate after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Attempts to delete the key of a call that has given up. After them it ends with its lease.
const WITHDRAWALS_MAX: usize = 16;

/// A request for the keys of all candidates for a name.
pub(super) fn candidates(name: &[u8]) -> RangeRequest {
    let key = Bytes::from([name, b"/"].concat());
    RangeRequest { range_end: prefix_end(&key).into(), key, ..RangeRequest::default() }
}

/// Holds if the key was created at the revision; with 0, if it does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        range_end: Bytes::new(),
    }
}

pub(super) fn only_if(compare: Vec<Compare>, request: Request) -> TxnRequest {
    TxnRequest { compare, success: vec![operation(request)], failure: Vec::new() }
}

pub(super) fn deletion(key: &Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() })
}

const fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn first_key(response: Option<ResponseOp>) -> Option<KeyValue> {
    match response?.response? {
        Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// When a candidate's key was created, and when it was found to be the oldest.
pub(super) struct Victory {
    pub created: i64,
    pub revision: i64,
}

#[derive(Clone)]
pub(super) struct Candidate {
    open: OpenCall,
    all: RangeRequest,
    pub key: Bytes,
    pub lease: i64,
}

/// Withdraws the candidate when it is dropped.
struct Withdrawal(Option<Candidate>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        // The attempts are limited, and the lease removes the key of a gateway that stops before them.
        if let (Some(candidate), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(boxed(candidate.withdraw()));
        }
    }
}

impl Candidate {
    /// Checks the permissions, but writes no key yet.
    pub async fn new(
        store: &Arc<Store>,
        call: &Call,
        name: &[u8],
        mut lease: i64,
    ) -> Result<Self, Error> {
        let (open, all) = (OpenCall::new(store, call, false), candidates(name));
        let call = open.step()?;
        call.may(Access::Read, &store.keys.span(&all.key, &all.range_end))?;
        if lease == 0 {
            let request = LeaseGrantRequest { ttl: OWN_LEASE_SECONDS, id: 0 };
            lease = store.lease_grant(&call, request).await?.id;
        }
        let id = format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&all.key[..], id.as_bytes()].concat());
        call.may(Access::Write, &store.keys.span(&key, &[]))?;
        Ok(Self { open, all, key, lease })
    }

    /// Creates the key, and waits without limit until it is the oldest. Returns `None` if it is deleted before. With a
    /// `value`, a key that exists already gets that value.
    pub async fn compete(&self, value: Option<Bytes>) -> Result<Option<Victory>, Error> {
        let mut withdrawal = Withdrawal(Some(self.clone()));
        let victory = loop {
            let (created, is_new) = self.enqueue(value.as_ref()).await?;
            match self.wait(created).await? {
                Some(revision) => break Some(Victory { created, revision }),
                None if is_new => break None,
                // The call that had created the key has given up, and this one is probably its repetition.
                None => {}
            }
        };
        withdrawal.0 = None;
        Ok(victory)
    }

    /// Returns the revision at which the key was created, and whether this call has done that.
    async fn enqueue(&self, value: Option<&Bytes>) -> Result<(i64, bool), Error> {
        let (store, call) = (&self.open.store, self.open.step()?);
        let put = Request::RequestPut(PutRequest {
            key: self.key.clone(),
            value: value.cloned().unwrap_or_default(),
            lease: self.lease,
            ..PutRequest::default()
        });
        let mut create = only_if(vec![created_at(&self.key, 0)], put.clone());
        create.failure.push(self.own_read());
        let mut response = store.txn(&call, create).await?;
        let Some(found) = first_key(response.responses.pop()) else {
            return Ok((response.header.unwrap_or_default().revision, true));
        };
        if value.is_some_and(|value| *value != found.value) {
            let same = vec![created_at(&self.key, found.create_revision)];
            store.txn(&call, only_if(same, put)).await?;
        }
        Ok((found.create_revision, false))
    }

    /// Returns a revision at which the key is the oldest, or `None` when it is gone. Outlasts outages.
    async fn wait(&self, created: i64) -> Result<Option<i64>, Error> {
        loop {
            let waited = match self.position(created).await {
                Ok((_, false, _)) => return Ok(None),
                Ok((revision, true, None)) => return Ok(Some(revision)),
                Ok((revision, true, Some(older))) => self.deletion_of(&older.key, revision).await,
                Err(error) => Err(error),
            };
            match waited {
                Err(error) if !is_temporary(&error) => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                Ok(()) => {}
            }
        }
    }

    /// The present revision, whether the key of `created` exists, and the youngest key that is older.
    async fn position(&self, created: i64) -> Result<(i64, bool, Option<KeyValue>), Error> {
        let older = RangeRequest {
            limit: 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            max_create_revision: created - 1,
            keys_only: true,
            ..self.all.clone()
        };
        let read = only_if(vec![created_at(&self.key, created)], Request::RequestRange(older));
        let mut response = self.open.store.txn(&self.open.step()?, read).await?;
        let revision = response.header.unwrap_or_default().revision;
        Ok((revision, response.succeeded, first_key(response.responses.pop())))
    }

    /// Waits until `older` or the own key is deleted after `revision`.
    async fn deletion_of(&self, older: &Bytes, revision: i64) -> Result<(), Error> {
        let store = &self.open.store;
        let span = store.keys.span(&self.all.key, &self.all.range_end);
        let revisions = store.revisions(&self.open.step()?).await?;
        let mut source = Source::after(store, revisions, span.clone(), revision);
        let is_awaited = |event: &Event| {
            event.r#type() == EventType::Delete
                && event.kv.as_ref().is_some_and(|kv| kv.key == *older || kv.key == self.key)
        };
        let deleted = async {
            while !source.next().await?.events.iter().any(is_awaited) {}
            Ok::<(), Error>(())
        };
        tokio::select! {
            deleted = deleted => deleted,
            error = self.open.failure(Some(&span)) => Err(error),
        }
    }

    async fn withdraw(mut self) {
        // The caller's credentials may be the reason for the end of the call.
        self.open = OpenCall::of_gateway(&self.open.store);
        for _ in 0..WITHDRAWALS_MAX {
            match self.try_withdraw().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) if is_temporary(&error) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(_) => return,
            }
        }
    }

    /// Returns false if the older key was deleted meanwhile.
    async fn try_withdraw(&self) -> Result<bool, Error> {
        let (store, call) = (&self.open.store, self.open.step()?);
        let read = TxnRequest { success: vec![self.own_read()], ..TxnRequest::default() };
        let own = first_key(store.txn(&call, read).await?.responses.pop());
        let Some(created) = own.map(|own| own.create_revision) else { return Ok(true) };
        let (_, _, Some(older)) = self.position(created).await? else { return Ok(true) };
        let both =
            vec![created_at(&self.key, created), created_at(&older.key, older.create_revision)];
        Ok(store.txn(&call, only_if(both, deletion(&self.key))).await?.succeeded)
    }

    fn own_read(&self) -> RequestOp {
        let read = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        operation(Request::RequestRange(read))
    }
}

/// True if reading the candidates again may succeed.
fn is_temporary(error: &Error) -> bool {
    matches!(error.code(), Code::Unavailable | Code::OutOfRange) || *error == Error::TooManyRequests
}
