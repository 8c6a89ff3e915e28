//! Many callers want the same large answer from a server with little memory. Each gets it, perhaps after refusals, and
//! the server stays below its limit. `RANGEDB_TEST_ROUNDS` multiplies the callers, and makes the kernel enforce the limit.

use crate::locked_values::{KEYS, lock, value_of};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::{CreateEtcdStoreRequest, WatchRequest};
use rangedb_client::{Client, Error};
use rangedb_etcd::wire::kv_client::KvClient;
use rangedb_etcd::wire::watch_client::WatchClient;
use rangedb_etcd::wire::{self, watch_request::RequestUnion};
use rangedb_tests::control_group::ControlGroup;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::Server;
use rangedb_tests::{admin, etcd, full, ports, rounds, usage, wait};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

const MEMORY_LIMIT: u64 = 768 << 20;
/// Less than the values that one caller locks. Full caches and the code of a debug build must stay below three quarters
/// of it, or no write is admitted.
const MEMORY_LIMIT_FOR_LOCKS: u64 = 352 << 20;
/// So long that a call which reaches it was not refused in time.
const CALL_LIMIT: Duration = Duration::from_secs(60);
/// For all callers of one round.
const ROUND_LIMIT: Duration = Duration::from_secs(150);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const WATCHES: usize = 24;
const LISTERS: usize = 12;
const LISTS: usize = 3;
/// The keys of the etcd store have 15 MB together.
const LISTED_KEYS: usize = 1500;
const LISTED_BYTES: usize = 10_000;

struct SmallServer {
    server: Server,
    client: Client,
    etcd: String,
    refusals: AtomicU64,
    /// Dropped after the server.
    _cap: Option<ControlGroup>,
    _folder: TempDir,
}

/// Each caller has its own connection.
fn connect(address: &str) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_lazy())
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_LIMIT);
    request
}

impl SmallServer {
    async fn start(memory_limit: u64) -> Result<Self> {
        let (folder, etcd) = (TempDir::new()?, ports::free_address()?);
        let mut server =
            Server::new(folder.path(), &format!("--cluster-init --etcd-listen {etcd}"))?;
        server.environment.push(("RANGEDB_MEMORY_LIMIT".to_owned(), memory_limit.to_string()));
        server.start()?;
        let cap = if full() {
            ControlGroup::cap_memory(server.child()?.id(), memory_limit)?
        } else {
            None
        };
        server.wait_until_ready().await?;
        let client = Client::connect([server.client.clone()]).await?.with_timeout(CALL_LIMIT);
        Ok(Self { server, client, etcd, refusals: AtomicU64::new(0), _cap: cap, _folder: folder })
    }

    /// Creates the store of the etcd port, with the listed keys.
    async fn fill_store(&self) -> Result<KvClient<Channel>> {
        wait::until("the store is created", READY_LIMIT, async || {
            let store = CreateEtcdStoreRequest { prefix: etcd::STORE.into(), ..Default::default() };
            Ok(self.client.admin().create_etcd_store(store).await?)
        })
        .await?;
        let (kv, value) = (KvClient::new(connect(&self.etcd)?), "v".repeat(LISTED_BYTES));
        for first in (0..LISTED_KEYS).step_by(100) {
            let put = |number| etcd::put_op(&format!("k/{number:04}"), &value, 0);
            let success = (first..first + 100).map(put).collect();
            let txn = wire::TxnRequest { success, ..Default::default() };
            wait::until("the keys are written", READY_LIMIT, async || {
                Ok(kv.clone().txn(patient(txn.clone())).await?)
            })
            .await?;
        }
        Ok(kv)
    }

    /// Repeats a call while it is refused. A stream is also cut off if this process is too busy to read it.
    async fn until_served<T>(&self, mut call: impl AsyncFnMut() -> Result<T, Status>) -> Result<T> {
        loop {
            match call().await {
                Ok(answer) => return Ok(answer),
                Err(status)
                    if matches!(status.code(), Code::ResourceExhausted | Code::Cancelled) => {}
                Err(status)
                    if status.code() == Code::Internal && status.message().contains("h2") => {}
                Err(status) => bail!("neither an answer nor a refusal: {status:?}"),
            }
            self.refusals.fetch_add(1, Ordering::Relaxed);
            // tidy: the pause of a client after a refusal.
            sleep(RETRY_PAUSE).await;
        }
    }

    /// The versions and keys that a watch of `w/` gets between two versions.
    async fn watch(&self, after: u64, until: &AtomicU64) -> Result<Vec<(u64, Vec<u8>)>> {
        let mut rpc = KeyValueClient::new(connect(&self.server.client)?);
        let (mut changes, mut complete) = (Vec::<(u64, Vec<u8>)>::new(), after);
        self.until_served(async || {
            changes.retain(|(version, _)| *version <= complete);
            let (start, end, after_version) = ("w/".into(), "w0".into(), complete);
            let request = WatchRequest { start, end, after_version, ..Default::default() };
            let mut responses = rpc.watch(request).await?.into_inner();
            while complete < until.load(Ordering::Relaxed) {
                let response =
                    responses.message().await?.ok_or_else(|| Status::unknown("ended"))?;
                changes.extend(response.changes.iter().map(|it| (it.version, it.key.to_vec())));
                complete = complete.max(response.version);
            }
            Ok(())
        })
        .await?;
        Ok(changes)
    }

    async fn finish(mut self, what: &str) -> Result<()> {
        let peak = usage::peak_resident_bytes(self.server.child()?.id())?;
        println!("{what}: {} MiB at most, {:?} refusals", peak >> 20, self.refusals);
        ensure!(peak < MEMORY_LIMIT, "the server had {} MiB", peak >> 20);
        self.check_alive().await
    }

    async fn check_alive(mut self) -> Result<()> {
        self.client.put("after", vec![7_u8; 1 << 20]).await?;
        self.server.stop().await
    }
}

async fn within_limit<T>(callers: impl Future<Output = Result<T>>) -> Result<T> {
    let limit = ROUND_LIMIT * u32::try_from(rounds(1))?;
    timeout(limit, callers).await.context("not all callers were served")?
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_of_one_large_version_keep_a_server_below_its_memory_limit() -> Result<()> {
    let small = SmallServer::start(MEMORY_LIMIT).await?;
    for key in ["w/1", "w/2"] {
        admin::split_at(&small.client, key.as_bytes()).await?;
    }
    let key = |number: usize| format!("w/{}/{number:02}", number % 3).into_bytes();
    let (after, until) = (small.client.put("first", "").await?.0, AtomicU64::new(u64::MAX));
    let write = async {
        // The versions of the three ranges interleave before the large one.
        let mut written = Vec::new();
        for number in 0..12 {
            written
                .push((small.client.put(key(number), vec![7_u8; 100 << 10]).await?.0, key(number)));
        }
        let value = Bytes::from(vec![7_u8; 1 << 20]);
        let version =
            small.client.batch((0..48).map(|it| (key(it).into(), Some(value.clone())))).await?;
        written.extend((0..48).map(|number| (version.0, key(number))));
        written.sort();
        until.store(version.0, Ordering::Relaxed);
        Ok(written)
    };
    let watches = |count| try_join_all((0..count).map(|_| small.watch(after, &until)));
    let (written, live) = within_limit(try_join(write, watches(3))).await?;
    let resumed = within_limit(watches(WATCHES * rounds(1))).await?;
    ensure!(live.iter().chain(&resumed).all(|changes| *changes == written), "a watch differs");
    small.finish(&format!("{} watches", resumed.len())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_watches_of_one_large_revision_keep_a_server_below_its_memory_limit() -> Result<()> {
    let small = SmallServer::start(MEMORY_LIMIT).await?;
    let deletion = wire::TxnRequest { success: vec![etcd::delete_op("k/")], ..Default::default() };
    let deleted = small.fill_store().await?.txn(patient(deletion)).await?.into_inner();
    let start_revision = etcd::revision(deleted.header);
    let create = wire::WatchCreateRequest { start_revision, prev_kv: true, ..etcd::watch_of("k/") };
    let request = wire::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let watch = async |_| {
        let mut rpc = WatchClient::new(connect(&small.etcd)?).max_decoding_message_size(usize::MAX);
        let response = small.until_served(async || {
            let mut responses = rpc.watch(tokio_stream::once(request.clone())).await?.into_inner();
            // A gateway without memory for another watch refuses it in etcd's way, and keeps the stream open.
            let created = responses.message().await?.unwrap_or_default();
            if created.canceled && created.cancel_reason.contains("memory_limit") {
                return Err(Status::resource_exhausted(created.cancel_reason));
            }
            responses.message().await
        });
        let events = response.await?.context("the watch has ended")?.events;
        let previous = events.iter().filter_map(|event| event.prev_kv.as_ref());
        let bytes: usize = previous.map(|it| it.value.len()).sum();
        ensure!(bytes == LISTED_KEYS * LISTED_BYTES, "the revision has {} events", events.len());
        Ok(())
    };
    let served = within_limit(try_join_all((0..WATCHES * rounds(1)).map(watch))).await?;
    small.finish(&format!("{} etcd watches", served.len())).await
}

/// Only the kernel can judge so small a limit, because the resident code of a debug build takes a quarter of it. The short
/// form of this test is in `locked_values`.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_survives_locks_on_values_that_exceed_its_memory() -> Result<()> {
    if !full() {
        return Ok(());
    }
    let small = SmallServer::start(MEMORY_LIMIT_FOR_LOCKS).await?;
    let keys: Vec<_> = (0..KEYS).map(|number| format!("large/{number:03}")).collect();
    for key in &keys {
        small.client.put(key.clone(), value_of(key)).await?;
    }
    // First each caller locks a tenth of the keys, whose values fit into an answer, and then all of them.
    let tenths = keys.chunks(KEYS / 10).cycle().take(rounds(1));
    let ends = within_limit(try_join_all(tenths.map(|own| lock(&small.client, own)))).await?;
    let is_honest = |end: &Result<_, _>| matches!(end, Ok(()) | Err(Error::Overloaded { .. }));
    ensure!(ends.iter().all(is_honest) && ends.iter().any(Result::is_ok), "{ends:?}");
    let ends = within_limit(try_join_all((0..rounds(1)).map(|_| lock(&small.client, &keys))));
    for end in ends.await? {
        ensure!(matches!(end, Err(Error::Invalid { .. } | Error::Overloaded { .. })), "{end:?}");
    }
    small.check_alive().await
}

#[tokio::test(flavor = "multi_thread")]
async fn large_etcd_lists_do_not_wait_for_each_others_memory() -> Result<()> {
    let small = SmallServer::start(MEMORY_LIMIT).await?;
    small.fill_store().await?;
    let (key, range_end) = etcd::prefix_range("k/");
    let request = wire::RangeRequest { key, range_end, ..Default::default() };
    let lister = async |_| {
        let mut kv = KvClient::new(connect(&small.etcd)?).max_decoding_message_size(usize::MAX);
        for _ in 0..LISTS {
            let list = small.until_served(async || kv.range(patient(request.clone())).await);
            let keys = list.await?.into_inner().kvs;
            let is_ordered = keys.is_sorted_by(|a, b| a.key < b.key);
            ensure!(keys.len() == LISTED_KEYS && is_ordered, "a list has {} keys", keys.len());
        }
        Ok(())
    };
    let served = within_limit(try_join_all((0..LISTERS * rounds(1)).map(lister))).await?;
    small.finish(&format!("{} etcd lists", served.len() * LISTS)).await
}
