//! TCP proxies between the processes of a cluster, so that links can be cut.
//!
//! Every process advertises the address of a proxy in the test. The proxy identifies the process that dialled the way
//! `ss -p` does: it looks up the inode of the peer's socket in /proc/net/tcp, and finds the process that has it open.
//! So the link between any two processes can be cut in either direction, without privileges and without network
//! namespaces. Bytes sent over a cut link are held back and delivered in order once it is healed, as TCP would
//! retransmit them.

use crate::processes::Process;
use crate::{ports, wait};
use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Size of one read.
const BUFFER_BYTES: usize = 64 << 10;
/// Limit for the identification of a peer.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// A read of the table of sockets may miss one while the table changes, and takes milliseconds.
const TABLE_READS_MAX: usize = 3;

/// One direction between two processes: from the first to the second.
pub type Link = (Process, Process);

/// What a cut holds back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blocked {
    /// The bytes in this direction, on the connections of both processes.
    Bytes(Link),
    /// Both directions of the connections that the first process opens.
    Calls(Link),
}

/// The network. Clones share their state; the proxies end when the last clone is dropped.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
    _ends: Arc<DropGuard>,
}

struct Shared {
    /// Process ids, for the identification of peers.
    running: Mutex<HashMap<Process, u32>>,
    /// One element for each cut of a link, so that a link stays cut until its last cut is healed.
    cut: watch::Sender<Vec<Blocked>>,
    delays: Mutex<HashMap<Link, Duration>>,
    end: CancellationToken,
}

/// Links that are cut, until this is dropped.
#[must_use = "the links are healed when this is dropped"]
pub struct Cut {
    network: Network,
    links: Vec<Blocked>,
}

impl Drop for Cut {
    fn drop(&mut self) {
        self.network.shared.cut.send_modify(|cut| {
            for link in &self.links {
                if let Some(index) = cut.iter().position(|it| it == link) {
                    cut.swap_remove(index);
                }
            }
        });
    }
}

/// Forwards connections to one process.
struct Proxy {
    shared: Arc<Shared>,
    to: Process,
    /// The address at which that process listens.
    target: String,
}

impl Default for Network {
    fn default() -> Self {
        let end = CancellationToken::new();
        let guard = Arc::new(end.clone().drop_guard());
        let cut = watch::Sender::new(Vec::new());
        Self {
            shared: Arc::new(Shared {
                running: Mutex::default(),
                cut,
                delays: Mutex::default(),
                end,
            }),
            _ends: guard,
        }
    }
}

impl Network {
    /// Starts a proxy for a process that listens at `target`, and returns the address to advertise. Must be called on
    /// a tokio runtime.
    pub fn proxy(&self, to: Process, target: &str) -> Result<String> {
        let address = ports::free_address()?;
        let listener = std::net::TcpListener::bind(&address)?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let shared = Arc::clone(&self.shared);
        let proxy = Arc::new(Proxy { shared, to, target: target.to_owned() });
        tokio::spawn(async move {
            proxy.shared.end.run_until_cancelled(accept(&proxy, listener)).await;
        });
        Ok(address)
    }

    /// Registers the id of a process that was started or restarted.
    pub fn register(&self, process: Process, id: u32) {
        self.shared.running.lock().insert(process, id);
    }

    /// Delays everything that is sent over links by at least this time; zero ends the delay.
    pub fn set_delay(&self, links: impl IntoIterator<Item = Link>, delay: Duration) {
        self.shared.delays.lock().extend(links.into_iter().map(|link| (link, delay)));
    }

    /// Cuts links, which may already be cut.
    pub fn cut(&self, links: impl IntoIterator<Item = Link>) -> Cut {
        self.block(links.into_iter().map(Blocked::Bytes).collect())
    }

    /// Cuts the connections that the first process of each link opens to the second, as a firewall at a port does.
    pub fn cut_calls(&self, links: impl IntoIterator<Item = Link>) -> Cut {
        self.block(links.into_iter().map(Blocked::Calls).collect())
    }

    fn block(&self, links: Vec<Blocked>) -> Cut {
        self.shared.cut.send_modify(|cut| cut.extend(links.iter().copied()));
        Cut { network: self.clone(), links }
    }
}

async fn accept(proxy: &Arc<Proxy>, listener: TcpListener) {
    loop {
        let Ok((dialler, _)) = listener.accept().await else {
            // For example because of too many open files.
            wait::pause().await;
            continue;
        };
        let proxy = Arc::clone(proxy);
        tokio::spawn(async move {
            // Errors close the connection, which both ends handle.
            proxy.shared.end.run_until_cancelled(proxy.connect(dialler)).await
        });
    }
}

impl Proxy {
    async fn connect(&self, dialler: TcpStream) -> Result<()> {
        let (local, remote) = (dialler.peer_addr()?, dialler.local_addr()?);
        // Peers dial a dead process again and again. Without a cut, it does not matter which one is refused.
        let is_whole = self.shared.cut.borrow().is_empty();
        let early = if is_whole { Some(TcpStream::connect(&self.target).await?) } else { None };
        let from = self.shared.identify(local, remote).await?;
        let (there, back) = ((from, self.to), (self.to, from));
        // The TCP handshake needs both directions.
        for link in [there, back] {
            healed(&mut self.shared.cut.subscribe(), link, there).await;
        }
        let server = match early {
            Some(server) => server,
            None => TcpStream::connect(&self.target).await?,
        };
        dialler.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_dialler, to_dialler) = dialler.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::try_join!(
            forward(from_dialler, to_server, &self.shared, there, there),
            forward(from_server, to_dialler, &self.shared, back, there),
        )?;
        Ok(())
    }
}

/// Waits until bytes may take `link`, on a connection that was opened in the direction `call`.
async fn healed(cut: &mut watch::Receiver<Vec<Blocked>>, link: Link, call: Link) {
    let blocks = [Blocked::Bytes(link), Blocked::Calls(call)];
    // Fails only if the sender was dropped, and every proxy keeps it alive.
    let _closed = cut.wait_for(|cut| !blocks.iter().any(|it| cut.contains(it))).await;
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    shared: &Shared,
    link: Link,
    call: Link,
) -> io::Result<()> {
    let mut cut = shared.cut.subscribe();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await;
        let delay = shared.delays.lock().get(&link).copied().unwrap_or_default();
        if !delay.is_zero() {
            wait::let_run(delay).await;
        }
        // The end of a connection does not cross a cut link either.
        healed(&mut cut, link, call).await;
        match read? {
            0 => return to.shutdown().await,
            length => to.write_all(&buffer[..length]).await?,
        }
    }
}

impl Shared {
    /// The process that owns the socket with these addresses. Waits for it, because a process is registered just after
    /// its start.
    ///
    /// /proc is read on other threads. Many new connections would otherwise stall all links, whose ends then dial again.
    async fn identify(&self, local: SocketAddr, remote: SocketAddr) -> Result<Process> {
        let socket = spawn_blocking(move || socket_name(local, remote)).await??;
        let end = Instant::now() + IDENTIFY_TIMEOUT;
        loop {
            let (running, socket) = (self.running.lock().clone(), socket.clone());
            let search = move || running.into_iter().find(|(_, id)| has_open(*id, &socket));
            if let Some((process, _)) = spawn_blocking(search).await? {
                return Ok(process);
            }
            ensure!(Instant::now() < end, "the socket belongs to no process of the cluster");
            wait::pause().await;
        }
    }
}

/// The name under which a process has the socket with these addresses open.
fn socket_name(local: SocketAddr, remote: SocketAddr) -> Result<String> {
    for _ in 0..TABLE_READS_MAX {
        if let Some(inode) = inode(&fs::read_to_string("/proc/net/tcp")?, local, remote) {
            ensure!(inode != "0", "the socket was closed");
            return Ok(format!("socket:[{inode}]"));
        }
    }
    bail!("no such socket")
}

/// The inode of a socket in the text of /proc/net/tcp.
fn inode(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<String> {
    let addresses = format!("{} {}", proc_format(local)?, proc_format(remote)?);
    let (_, rest) = table.split_once(&addresses)?;
    rest.split_whitespace().nth(6).map(str::to_owned)
}

/// An address in the format of /proc/net/tcp: the IP address in native byte order, then the port.
fn proc_format(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    let number = u32::from_ne_bytes(address.ip().octets());
    Some(format!("{number:08X}:{:04X}", address.port()))
}

fn has_open(process_id: u32, file: &str) -> bool {
    // The process may have exited.
    let Ok(files) = fs::read_dir(format!("/proc/{process_id}/fd")) else { return false };
    let mut files = files.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    files.any(|target| target.to_str() == Some(file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::processes::Kind;
    use tokio::time::timeout;

    const SERVER: Process = Process { kind: Kind::Node, number: 1 };
    const DIALLER: Process = Process { kind: Kind::Gateway, number: 2 };
    const LIMIT: Duration = Duration::from_secs(10);
    /// Nothing arrives over a cut link for this long.
    const SILENCE: Duration = Duration::from_millis(100);

    async fn sends(from: &mut TcpStream, to: &mut TcpStream) -> Result<()> {
        from.write_all(b"x").await?;
        timeout(LIMIT, to.read_exact(&mut [0])).await??;
        Ok(())
    }

    #[tokio::test]
    async fn a_link_is_cut_in_one_direction_and_delivers_late() -> Result<()> {
        let network = Network::default();
        // This process is both ends of the connection.
        network.register(DIALLER, std::process::id());
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = network.proxy(SERVER, &listener.local_addr()?.to_string())?;
        let mut dialler = TcpStream::connect(address).await?;
        let (mut server, _) = timeout(LIMIT, listener.accept()).await??;
        sends(&mut dialler, &mut server).await?;
        sends(&mut server, &mut dialler).await?;

        let cut = network.cut([(DIALLER, SERVER)]);
        dialler.write_all(b"late").await?;
        let mut late = [0; 4];
        assert!(timeout(SILENCE, server.read_exact(&mut late)).await.is_err(), "it is cut");
        sends(&mut server, &mut dialler).await?;
        drop(cut);
        timeout(LIMIT, server.read_exact(&mut late)).await??;
        assert_eq!(&late, b"late");

        drop(dialler);
        assert_eq!(timeout(LIMIT, server.read(&mut late)).await??, 0, "the end arrives, too");
        Ok(())
    }

    #[test]
    fn a_socket_is_identified_by_both_addresses() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
             0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 11 1 0\n\
             1: 0100007F:C001 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 22 1 0\n";
        let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        if cfg!(target_endian = "little") {
            assert_eq!(inode(table, address(0xC001), address(0x1F90)).as_deref(), Some("22"));
        }
        assert_eq!(inode(table, address(0xC002), address(0x1F90)), None);
    }
}
