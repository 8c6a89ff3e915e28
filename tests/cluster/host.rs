//! A cluster on a host that supplies its sockets, its wall clock and the engines of its nodes.

use anyhow::Result;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_engine::{Engine, EngineKind, EngineSettings};
use rangedb_host::Host;
use rangedb_host::net::{Incoming, Listener, Socket};
use rangedb_tests::{InProcessCluster, ports};
use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// The host's wall clock begins in the year 2001.
const BEGINNING: Duration = Duration::from_secs(1_000_000_000);

#[derive(Debug)]
struct Backlog(tokio::sync::Mutex<UnboundedReceiver<Socket>>);

impl Incoming for Backlog {
    fn accept(&self) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(async { self.0.lock().await.recv().await.ok_or(ErrorKind::NotConnected.into()) })
    }
}

struct PipeHost {
    started: Instant,
    listeners: Mutex<BTreeMap<SocketAddr, UnboundedSender<Socket>>>,
    /// Where the supplied engines have their files.
    folder: PathBuf,
    /// The folders in which the nodes would have opened their engines.
    replaced: Mutex<Vec<PathBuf>>,
}

impl PipeHost {
    fn pipe_to(&self, address: &str) -> Option<Socket> {
        let peer = address.parse().ok()?;
        let (near, far) = tokio::io::duplex(1 << 20);
        let [near, far] = [near, far].map(|end| Socket::Simulated { stream: Box::new(end), peer });
        self.listeners.lock().get(&peer)?.send(far).ok().map(|()| near)
    }
}

impl Host for PipeHost {
    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn wall_time(&self) -> SystemTime {
        UNIX_EPOCH + BEGINNING + self.uptime()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn listen(&self, address: &str) -> io::Result<Listener> {
        let mut address: SocketAddr = address.parse().map_err(io::Error::other)?;
        if address.port() == 0 {
            address.set_port(ports::free().map_err(io::Error::other)?);
        }
        let (sender, backlog) = unbounded_channel();
        self.listeners.lock().insert(address, sender);
        Ok(Listener::Simulated { incoming: Arc::new(Backlog(backlog.into())), address })
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Socket>> {
        let socket = self.pipe_to(address).ok_or(ErrorKind::ConnectionRefused.into());
        Box::pin(std::future::ready(socket))
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn store(&self, folder: &Path, kind: TypeId) -> Option<Box<dyn Any>> {
        if kind != TypeId::of::<Arc<dyn Engine>>() {
            return None;
        }
        let mut replaced = self.replaced.lock();
        replaced.push(folder.to_owned());
        let path = self.folder.join(replaced.len().to_string());
        std::fs::create_dir(&path).expect("the folder is new");
        let engine = rangedb_engine::open(EngineKind::Memory, &path, &EngineSettings::default());
        Some(Box::new(engine.expect("an empty folder opens")))
    }
}

#[tokio::test]
async fn a_cluster_gets_sockets_time_and_engines_from_its_host() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let host: &PipeHost = Box::leak(Box::new(PipeHost {
        started: Instant::now(),
        listeners: Mutex::default(),
        folder: folder.path().to_owned(),
        replaced: Mutex::default(),
    }));
    rangedb_host::enter(host);
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let version = client.put("key", "value").await?;
    assert_eq!(client.get("key").await?.unwrap().value, "value");

    let written_at = Duration::from_millis(version.physical_ms());
    assert!((BEGINNING..BEGINNING + Duration::from_secs(86_400)).contains(&written_at));
    assert_eq!(host.listeners.lock().len(), 10, "five servers with two ports each");
    for address in host.listeners.lock().keys() {
        assert!(std::net::TcpListener::bind(address).is_ok(), "{address} is a real socket");
    }
    let files = |path: &PathBuf| path.read_dir().unwrap().count();
    assert_eq!(host.replaced.lock().iter().map(files).collect::<Vec<_>>(), [0, 0, 0]);
    cluster.finish(&[]).await
}
