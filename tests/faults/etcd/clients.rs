//! Clients of an etcd store that record what they are answered. Each call goes to any gateway.
//!
//! Owns: the mix of calls. Must not know: the faults, or how the record is judged.

use super::checks::LOCK_PREFIX;
use super::history::{Call, Entry, Event, History, Lease, Outcome, Read, Response, Tenure};
use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rangedb_etcd::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use rangedb_etcd::wire::lock_client::LockClient;
use rangedb_etcd::wire::watch_request::RequestUnion;
use rangedb_etcd::wire::{self, LockRequest, UnlockRequest};
use rangedb_tests::etcd::{EtcdClient, Watches, delete_op, put_op, revision, watch_of};
use rangedb_tests::wait;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::{Code, Status};

/// The time limit of a call: shorter than some faults, so that some outcomes are unknown.
const CALL_LIMIT: Duration = Duration::from_secs(3);
/// A watch asks for progress at least this often, and goes to another gateway after so many requests without a response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const SILENT_REQUESTS_MAX: usize = 16;
const GROUPS: [&str; 4] = ["key/a", "key/b", "key/c", "key/d"];
const KEYS_PER_GROUP: usize = 3;

/// State shared by all clients.
pub struct Shared {
    pub gateways: Vec<EtcdClient>,
    pub history: Mutex<History>,
    /// The revision before the first call.
    pub first: i64,
    /// Ends all clients but the watches, which end at the revision `last`.
    pub stop: AtomicBool,
    pub last: AtomicI64,
    pub next_value: AtomicU64,
}

pub struct Client {
    shared: Arc<Shared>,
    random: StdRng,
}

/// `None` if the outcome is unknown, or nothing was done. Only an error that no fault explains is returned.
async fn attempt<T>(call: impl Future<Output = Result<T, Status>>) -> Result<Option<T>, Status> {
    let Ok(answer) = timeout(CALL_LIMIT, call).await else { return Ok(None) };
    let Err(status) = answer else { return answer.map(Some) };
    let is_of_gateway =
        ["etcdserver: ", "rangedb: ", "mutex: "].iter().any(|it| status.message().starts_with(it));
    if is_of_gateway && !matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) {
        return Err(status);
    }
    wait::pause().await;
    Ok(None)
}

fn entry(kv: wire::KeyValue) -> Entry {
    Entry {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        value: String::from_utf8_lossy(&kv.value).into_owned(),
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

pub fn events(response: wire::WatchResponse) -> Vec<Event> {
    let event = |it: wire::Event| Event {
        entry: entry(it.kv.unwrap_or_default()),
        previous: it.prev_kv.map(entry),
    };
    response.events.into_iter().map(event).collect()
}

/// A watch of all keys, above a revision.
pub fn watch_after(revision: i64) -> wire::WatchCreateRequest {
    wire::WatchCreateRequest { start_revision: revision + 1, prev_kv: true, ..watch_of("") }
}

impl Client {
    pub fn new(shared: &Arc<Shared>, seed: u64) -> Self {
        Self { shared: Arc::clone(shared), random: StdRng::seed_from_u64(seed) }
    }

    fn gateway(&mut self) -> EtcdClient {
        self.shared.gateways[self.random.random_range(0..self.shared.gateways.len())].clone()
    }

    fn key_in(&mut self, group: usize) -> String {
        format!("{}{}", GROUPS[group % GROUPS.len()], self.random.random_range(0..KEYS_PER_GROUP))
    }

    /// Pauses for a random time. False if the client must stop.
    async fn goes_on(&mut self, pause_ms_max: u64) -> bool {
        wait::let_run(Duration::from_millis(self.random.random_range(0..=pause_ms_max))).await;
        !self.shared.stop.load(Ordering::Relaxed)
    }

    /// Reads, puts, comparisons and deletions, in one range and in several.
    pub async fn use_keys(mut self) -> Result<()> {
        let mut seen = self.shared.first;
        while self.goes_on(60).await {
            let group = self.random.random_range(0..GROUPS.len());
            let (key, other) = (self.key_in(group), self.key_in(group + 1));
            let call = Call { puts: vec![key.clone()], ..Call::new(Instant::now()) };
            let answered = match self.random.random_range(0..10) {
                0 => self.write(call).await?,
                1 => self.write(Call { puts: vec![key, other], ..call }).await?,
                2 => {
                    let deleted = Some(GROUPS[(group + 2) % GROUPS.len()].to_owned());
                    self.write(Call { deleted, ..call }).await?
                }
                kind @ 3..=6 => {
                    // The compared key is written, or only read.
                    let compared = if kind == 6 { other } else { key };
                    let Some((_, found)) = self.read(&compared, 0).await? else { continue };
                    let condition = Some((compared, found.first().map_or(0, |it| it.modified)));
                    self.write(Call { condition, ..call }).await?
                }
                7 => {
                    let past = self.random.random_range(self.shared.first..=seen);
                    self.read("key/", past).await?.map(|(revision, _)| revision)
                }
                _ => self.read("", 0).await?.map(|(revision, _)| revision),
            };
            seen = answered.unwrap_or(seen);
        }
        Ok(())
    }

    /// Returns the revision of the answer.
    pub async fn write(&mut self, mut call: Call) -> Result<Option<i64>> {
        call.value = self.shared.next_value.fetch_add(1, Ordering::Relaxed).to_string();
        let puts = call.puts.iter().map(|key| put_op(key, &call.value, 0));
        let success = puts.chain(call.deleted.as_deref().map(delete_op)).collect();
        let compare = call.condition.iter().map(|(key, modified)| wire::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone().into(),
            target_union: Some(TargetUnion::ModRevision(*modified)),
            ..Default::default()
        });
        let txn = wire::TxnRequest { compare: compare.collect(), success, failure: Vec::new() };
        let mut kv = self.gateway().kv();
        call.begun = Instant::now();
        let answer = attempt(kv.txn(txn)).await?.map(tonic::Response::into_inner);
        if let Some(answer) = &answer {
            let (revision, holds) = (revision(answer.header), answer.succeeded);
            call.outcome = Outcome::Answered { ended: Instant::now(), revision, holds };
        }
        self.shared.history.lock().calls.push(call);
        Ok(answer.map(|answer| revision(answer.header)))
    }

    async fn read(&mut self, prefix: &str, at: i64) -> Result<Option<(i64, Vec<Entry>)>> {
        let (gateway, begun) = (self.gateway(), Instant::now());
        let Some(answer) = attempt(gateway.list(prefix, at)).await? else { return Ok(None) };
        let revision = revision(answer.header);
        let entries: Vec<Entry> = answer.kvs.into_iter().map(entry).collect();
        self.shared.history.lock().calls.push(Call {
            outcome: Outcome::Answered { ended: Instant::now(), revision, holds: true },
            read: Some(Read { prefix: prefix.to_owned(), revision: at, entries: entries.clone() }),
            ..Call::new(begun)
        });
        Ok(Some((revision, entries)))
    }

    /// Grants leases with keys in two ranges, renews them, sometimes at the last moment, and lets them expire.
    pub async fn hold_leases(mut self) -> Result<()> {
        while self.goes_on(500).await {
            let ttl = self.random.random_range(2..=4);
            let Some(mut lease) = self.grant(ttl).await? else { continue };
            let puts =
                ["held", "temporary"].map(|it| put_op(&format!("{it}/{}", lease.id), "", lease.id));
            match attempt(self.gateway().write(puts.into())).await {
                Err(status) if status.code() == Code::NotFound => {
                    lease.missed = Some(Instant::now())
                }
                attached => {
                    attached?;
                }
            }
            for _ in 0..self.random.random_range(0..4) {
                if lease.missed.is_none() && self.goes_on(ttl.unsigned_abs() * 1100).await {
                    self.renew(&mut lease).await?;
                }
            }
            self.shared.history.lock().leases.push(lease);
        }
        Ok(())
    }

    async fn grant(&mut self, ttl: i64) -> Result<Option<Lease>> {
        let valid_until = Instant::now() + Duration::from_secs(ttl.unsigned_abs());
        let granted = attempt(self.gateway().grant(ttl)).await?;
        Ok(granted.map(|id| Lease { id, valid_until, missed: None }))
    }

    async fn renew(&mut self, lease: &mut Lease) -> Result<()> {
        let sent = Instant::now();
        match attempt(self.gateway().renew(lease.id)).await? {
            Some(0) => lease.missed = Some(Instant::now()),
            Some(ttl) => lease.valid_until = sent + Duration::from_secs(ttl.unsigned_abs()),
            None => {}
        }
        Ok(())
    }

    /// Takes the lock again and again. A Lock without an answer is repeated with the same lease.
    pub async fn contend(mut self) -> Result<()> {
        while self.goes_on(100).await {
            let Some(mut lease) = self.grant(4).await? else { continue };
            while lease.missed.is_none() && self.lock_once(&lease).await? && self.goes_on(200).await
            {
                self.renew(&mut lease).await?;
            }
            self.shared.history.lock().leases.push(lease);
        }
        Ok(())
    }

    /// False if the lease must not be used again.
    async fn lock_once(&mut self, lease: &Lease) -> Result<bool> {
        let request =
            LockRequest { name: LOCK_PREFIX.trim_end_matches('/').into(), lease: lease.id };
        let mut locks = LockClient::new(self.gateway().channel);
        let held = match attempt(locks.lock(request)).await {
            Ok(Some(held)) => held.into_inner(),
            Ok(None) => return Ok(true),
            Err(status) if status.code() == Code::Unknown => {
                let reasons =
                    ["mutex: session is expired", "etcdserver: requested lease not found"];
                ensure!(reasons.contains(&status.message()), "{status}");
                return Ok(true);
            }
            Err(status) => bail!(status),
        };
        let (from, key) = (Instant::now(), String::from_utf8_lossy(&held.key).into_owned());
        // Some holders crash, and pass the lock on by the end of their lease.
        let unlocks = self.goes_on(100).await && self.random.random_range(0..20) > 0;
        let until = if unlocks { lease.valid_until.min(Instant::now()) } else { lease.valid_until };
        let tenure = Tenure { key, revision: revision(held.header), from, until };
        self.shared.history.lock().tenures.push(tenure);
        // An Unlock without an answer may still delete the key when the lease holds the lock again.
        Ok(unlocks && attempt(locks.unlock(UnlockRequest { key: held.key })).await?.is_some())
    }

    /// Watches all keys beside a second watch on the same stream, and continues after the last header.
    pub async fn watch(mut self) -> Result<()> {
        let mut responses = Vec::new();
        while self.lacks_events(&responses) {
            let Some(watches) = attempt(self.gateway().watches()).await? else { continue };
            let after = responses.last().map_or(self.shared.first, |it: &Response| it.revision);
            watches.send(RequestUnion::CreateRequest(watch_after(after)));
            watches.send(RequestUnion::CreateRequest(watch_of(GROUPS[0])));
            self.follow(watches, &mut responses).await?;
            wait::pause().await;
        }
        self.shared.history.lock().watches.push(responses);
        Ok(())
    }

    fn lacks_events(&self, responses: &[Response]) -> bool {
        responses.last().is_none_or(|it| it.revision < self.shared.last.load(Ordering::Relaxed))
    }

    /// Ends when the stream breaks or is silent.
    async fn follow(&mut self, mut watches: Watches, responses: &mut Vec<Response>) -> Result<()> {
        let mut silent = 0;
        while silent < SILENT_REQUESTS_MAX && self.lacks_events(responses) {
            if silent > 0 || self.random.random_range(0..8) == 0 {
                watches.request_progress();
            }
            let response = match timeout(PROGRESS_INTERVAL, watches.responses.message()).await {
                Ok(Ok(Some(response))) => response,
                Ok(_) => return Ok(()),
                Err(_) => {
                    silent += 1;
                    continue;
                }
            };
            silent = 0;
            ensure!(!response.canceled, "a watch was cancelled: {response:?}");
            if !response.created && response.watch_id <= 0 {
                let (received, revision) = (Instant::now(), revision(response.header));
                responses.push(Response { received, revision, events: events(response) });
            }
        }
        Ok(())
    }
}
