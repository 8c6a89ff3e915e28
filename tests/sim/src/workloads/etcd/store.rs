//! What the clients of the store share, and how they call its gateways.

use super::history::{Call, Entry, History, Outcome};
use crate::context::RunContext;
use crate::excuses::calls_may_fail;
use crate::{journal, pace};
use anyhow::Result;
use bytes::Bytes;
use rangedb_client::proto::CreateEtcdStoreRequest;
use rangedb_etcd::wire::{self, kv_client::KvClient, lease_client::LeaseClient};
use rangedb_sim_world::{now, random};
use rangedb_types::key::prefix_end;
use std::cell::{Cell, RefCell};
use std::error::Error as _;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::service::{Interceptor, interceptor::InterceptedService};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// Gateways serve this store by default.
pub const PREFIX: &str = "etcd/";
/// Only Compact may end the store's history, however short that of other keys is.
const RETENTION_MS: u64 = 30 * 86_400_000;
/// Longer than the gateway's own limit.
const TIMEOUT_MS_MAX: u64 = 7000;

pub struct Store {
    pub context: &'static RunContext,
    gateways: Vec<Channel>,
    pub history: RefCell<History>,
    /// The revision before the first call, and the highest one of the history.
    pub first: i64,
    pub newest: Cell<i64>,
    /// The highest revision of a Compact that was sent, and of one that was acknowledged.
    pub maybe_compacted: Cell<i64>,
    pub compacted: Cell<i64>,
}

impl Store {
    pub async fn create(context: &'static RunContext) -> Result<Self> {
        let connect = |address: &String| Ok(rangedb_grpc::endpoint(address)?.connect_lazy());
        let gateways: Vec<Channel> =
            context.cluster().etcd_endpoints().iter().map(connect).collect::<Result<_>>()?;
        let create = async || {
            let request = CreateEtcdStoreRequest {
                prefix: PREFIX.into(),
                retention_ms: RETENTION_MS,
                ..Default::default()
            };
            context.cluster().client().admin().create_etcd_store(request).await?;
            let range = wire::RangeRequest { key: "any".into(), ..Default::default() };
            let answer = KvClient::new(random::pick(&gateways).clone()).range(range).await?;
            Ok(revision(answer.into_inner().header))
        };
        let first = context.eventually("the etcd store serves", create).await?;
        let (history, maybe_compacted, compacted) = Default::default();
        Ok(Self {
            context,
            gateways,
            history,
            first,
            newest: Cell::new(first),
            maybe_compacted,
            compacted,
        })
    }

    /// Counts an answer that enters the history, and returns the revision of its header.
    pub fn observe(&self, header: Option<wire::ResponseHeader>) -> i64 {
        journal::checked(1);
        self.newest.update(|newest| newest.max(revision(header)));
        revision(header)
    }

    pub fn answered(&self, header: Option<wire::ResponseHeader>, holds: bool) -> Outcome {
        Outcome::Answered { ended: now(), revision: self.observe(header), holds }
    }

    pub fn record(&self, call: Call) {
        for key in
            call.puts.iter().chain(&call.deleted).chain(call.read.iter().map(|it| &it.prefix))
        {
            journal::record(key, format_args!("{call:?}"));
        }
        self.history.borrow_mut().calls.push(call);
    }

    /// Pauses for a random time. False if the workload has ended.
    pub async fn goes_on(&self, pause_ms_max: u64) -> bool {
        sleep(random::millis(0..=pause_ms_max)).await;
        self.context.is_working()
    }
}

/// The errors that etcd's clients expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The call may take effect, also later.
    Unknown,
    /// The call has had no effect.
    Refused,
    Compacted,
    NoLease,
}

impl Failure {
    /// Fails the run if nothing excuses the status. The protocol of etcd names its answers by texts.
    pub fn of(status: &Status) -> Self {
        let is_of_transport = status.source().is_some();
        match (status.code(), status.message()) {
            (_, "etcdserver: requested lease not found" | "mutex: session is expired") => {
                Self::NoLease
            }
            (_, "etcdserver: mvcc: required revision has been compacted") => Self::Compacted,
            _ if !calls_may_fail() => {
                journal::fail("etcd", &[], format_args!("no progress: {status}"))
            }
            _ if is_of_transport => Self::Unknown,
            (Code::ResourceExhausted, _) | (_, "etcdserver: no leader") => Self::Refused,
            (Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded, _) => {
                Self::Unknown
            }
            _ => journal::fail("etcd", &[], format_args!("an unexpected error: {status}")),
        }
    }
}

/// One client.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub store: &'a Store,
    /// `None`: any gateway for each call.
    gateway: Option<&'a Channel>,
    timeout: Duration,
}

impl<'a> Caller<'a> {
    pub fn random(store: &'a Store) -> Self {
        let gateway = random::one_in(2).then(|| random::pick(&store.gateways));
        let timeout_ms = *random::pick(&[300, 1000, 3000, TIMEOUT_MS_MAX]);
        Self { store, gateway, timeout: pace::timeout(timeout_ms..=timeout_ms) }
    }

    pub fn patient(store: &'a Store) -> Self {
        Self { store, gateway: None, timeout: pace::patient_timeout() }
    }

    pub fn channel(self) -> Channel {
        self.gateway.unwrap_or_else(|| random::pick(&self.store.gateways)).clone()
    }

    pub fn kv(self) -> KvClient<InterceptedService<Channel, impl Interceptor + use<>>> {
        KvClient::with_interceptor(self.channel(), self.deadline())
    }

    pub fn leases(self) -> LeaseClient<InterceptedService<Channel, impl Interceptor + use<>>> {
        LeaseClient::with_interceptor(self.channel(), self.deadline())
    }

    /// In the stress the gateway does not learn the timeout, and applies its own limit.
    fn deadline(self) -> impl Interceptor + use<> {
        let timeout = self.timeout;
        move |mut request: Request<()>| -> Result<Request<()>, Status> {
            if !pace::is_stress() {
                request.set_timeout(timeout);
            }
            Ok(request)
        }
    }

    /// Some calls are cancelled while the gateway works on them.
    pub async fn attempt<T>(
        self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failure> {
        if pace::is_stress() && random::one_in(30) {
            return Self { timeout: random::millis(0..=10), ..self }.wait_for(call).await;
        }
        let answer = timeout(self.timeout, call).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")));
        answer.map(Response::into_inner).map_err(|status| Failure::of(&status))
    }

    /// For a call that the caller may give up without a fault, such as that for a lock which another one holds.
    pub async fn wait_for<T>(
        self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failure> {
        let answer = timeout(self.timeout, call).await.map_err(|_| Failure::Unknown)?;
        answer.map(Response::into_inner).map_err(|status| Failure::of(&status))
    }
}

fn revision(header: Option<wire::ResponseHeader>) -> i64 {
    header.expect("an answer has a header").revision
}

pub fn revision_between(first: i64, last: i64) -> i64 {
    random::number(first.cast_unsigned()..=last.cast_unsigned()).cast_signed()
}

/// `key` and `range_end` for all keys with a prefix.
pub fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    if prefix.is_empty() {
        return ("\0".into(), "\0".into());
    }
    (prefix.to_owned().into(), prefix_end(prefix.as_bytes()).into())
}

pub fn entry(kv: wire::KeyValue) -> Entry {
    Entry {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        value: String::from_utf8_lossy(&kv.value).into_owned(),
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}
