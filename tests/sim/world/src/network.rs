//! Names, listening ports, and the links between machines with their faults. A link has one direction.

use crate::connection::{self, Stream};
use crate::events::{self, now};
use crate::machine::Machine;
use crate::{random, sites};
use futures::future::BoxFuture;
use rangedb_host::net::{Incoming, Listener, Socket};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::mem::ManuallyDrop;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, oneshot};

/// As in Linux: a SYN is repeated after 1, 2, 4 … seconds.
const CONNECT_ATTEMPTS: u32 = 7;
const FIRST_FREE_PORT: u16 = 40_000;

/// What a firewall does to the connections that one machine opens to another. Those that the other one opens work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// Open connections are reset, and attempts to connect get no answer.
    Drop,
    /// Open connections are reset, and attempts to connect are refused.
    Reject,
    /// Open connections lose all packets in both directions, and attempts to connect get no answer.
    Silent,
}

#[derive(Clone, Copy, Default)]
struct Link {
    barrier: Option<Barrier>,
    /// Faults may overlap, so each cut needs its repair.
    cuts: u32,
    delay: Duration,
}

#[derive(Default)]
struct Network {
    links: BTreeMap<(Machine, Machine), Link>,
    names: BTreeMap<String, Option<Machine>>,
    stale_names: BTreeMap<(Machine, String), Option<Machine>>,
    ports: BTreeMap<(Machine, u16), mpsc::UnboundedSender<Socket>>,
}

thread_local! {
    static NETWORK: RefCell<ManuallyDrop<Network>> = RefCell::default();
}

fn with_link<T>(from: Machine, to: Machine, change: impl FnOnce(&mut Link) -> T) -> T {
    NETWORK.with_borrow_mut(|network| change(network.links.entry((from, to)).or_default()))
}

/// Loses all packets. As in TCP, the data of a connection that is still open arrives after the repair.
pub fn cut(from: Machine, to: Machine) {
    with_link(from, to, |link| link.cuts += 1);
}

/// Ends one [`cut`].
pub fn repair(from: Machine, to: Machine) {
    with_link(from, to, |link| link.cuts -= 1);
}

/// Keeps `caller` from calling `callee`, or lets it again.
pub fn set_barrier(caller: Machine, callee: Machine, barrier: Option<Barrier>) {
    with_link(caller, callee, |link| link.barrier = barrier);
    if matches!(barrier, Some(Barrier::Drop | Barrier::Reject)) {
        connection::reset_opened(caller, callee);
    }
}

pub(crate) fn barrier(caller: Machine, callee: Machine) -> Option<Barrier> {
    with_link(caller, callee, |link| link.barrier)
}

/// Adds this to the time of each packet, which within a site is otherwise below a millisecond.
pub fn set_delay(from: Machine, to: Machine, delay: Duration) {
    with_link(from, to, |link| link.delay = delay);
}

/// Breaks all connections between two machines, as a firewall does. The data on the way is lost.
pub fn reset_connections(one: Machine, other: Machine) {
    connection::reset_opened(one, other);
    connection::reset_opened(other, one);
}

/// Changes what a name resolves to.
pub fn set_name(name: &str, machine: Option<Machine>) {
    NETWORK.with_borrow_mut(|network| network.names.insert(name.to_owned(), machine));
}

/// Gives one machine another answer for a name, until [`refresh_name`].
pub fn set_stale_name(asker: Machine, name: &str, answer: Option<Machine>) {
    NETWORK.with_borrow_mut(|network| network.stale_names.insert((asker, name.to_owned()), answer));
}

pub fn refresh_name(asker: Machine, name: &str) {
    NETWORK.with_borrow_mut(|network| network.stale_names.remove(&(asker, name.to_owned())));
}

pub(crate) fn delivers(from: Machine, to: Machine) -> bool {
    to.state().has_power.get() && with_link(from, to, |link| link.cuts == 0)
}

pub(crate) fn latency(from: Machine, to: Machine, bytes: usize) -> Duration {
    let jitter = || random::micros(50..=if random::one_in(200) { 20_000 } else { 500 });
    with_link(from, to, |link| link.delay)
        + sites::transmit(from, to, bytes)
        + from.state().generators.network.enter(jitter)
}

pub(crate) fn close_sockets(machine: Machine) {
    NETWORK.with_borrow_mut(|network| network.ports.retain(|(owner, _), _| *owner != machine));
    connection::close_all(machine);
}

#[derive(Debug)]
struct Backlog(Mutex<mpsc::UnboundedReceiver<Socket>>);

impl Incoming for Backlog {
    fn accept(&self) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(async { self.0.lock().await.recv().await.ok_or(ErrorKind::NotConnected.into()) })
    }
}

fn backlog(machine: Machine, port: u16) -> Option<mpsc::UnboundedSender<Socket>> {
    let backlog = NETWORK.with_borrow(|network| network.ports.get(&(machine, port)).cloned());
    backlog.filter(|backlog| !backlog.is_closed())
}

fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse().ok()?)));
    parts.ok_or(ErrorKind::InvalidInput.into())
}

/// Listens on the machine's one address, whatever name is given.
pub(crate) fn listen(machine: Machine, address: &str) -> io::Result<Listener> {
    let (_, port) = split(address)?;
    let mut ports = if port == 0 { FIRST_FREE_PORT..=u16::MAX } else { port..=port };
    let port = ports.find(|port| backlog(machine, *port).is_none()).ok_or(ErrorKind::AddrInUse)?;
    let (sender, accepted) = mpsc::unbounded_channel();
    NETWORK.with_borrow_mut(|network| network.ports.insert((machine, port), sender));
    let address = SocketAddr::new(machine.ip(), port);
    Ok(Listener::Simulated { incoming: Arc::new(Backlog(accepted.into())), address })
}

fn resolve(asker: Machine, name: &str) -> Option<Machine> {
    if let Ok(ip) = name.parse::<std::net::IpAddr>() {
        return Machine::all().find(|machine| machine.ip() == ip);
    }
    NETWORK.with_borrow(|network| {
        *network.stale_names.get(&(asker, name.to_owned())).or(network.names.get(name))?
    })
}

pub(crate) async fn connect(from: Machine, address: String) -> io::Result<Socket> {
    let (name, port) = split(&address)?;
    let to = resolve(from, name).ok_or_else(|| io::Error::other(format!("dns error: {name}")))?;
    for attempt in 0..CONNECT_ATTEMPTS {
        let (answer, round_trip) = oneshot::channel::<()>();
        events::add(now() + latency(from, to, 0) + latency(to, from, 0), || drop(answer));
        let _dropped = round_trip.await;
        let barrier = barrier(from, to);
        let is_answered = matches!(barrier, None | Some(Barrier::Reject));
        if is_answered && delivers(from, to) && delivers(to, from) && from.is_running() {
            let backlog = backlog(to, port).filter(|_| barrier.is_none());
            let backlog = backlog.ok_or(io::Error::from_raw_os_error(libc::ECONNREFUSED))?;
            let ports = FIRST_FREE_PORT.into()..=u16::MAX.into();
            let free_port = from.state().generators.network.enter(|| random::number(ports)) as u16;
            let (near, far) = Stream::pair((from, free_port), (to, port));
            backlog.send(Box::new(far)).expect("the port is open");
            return Ok(Box::new(near));
        }
        tokio::time::sleep(Duration::from_secs(1 << attempt)).await;
    }
    Err(io::Error::from_raw_os_error(libc::ETIMEDOUT))
}
