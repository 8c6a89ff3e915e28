//! A machine: clocks, a disk, an address, and at most one process.

use crate::clock::Clock;
use crate::process::Process;
use crate::random::Generator;
use crate::{network, random, threads};
use futures::future::BoxFuture;
use rangedb_host::load::SATURATED_PERMILLE;
use rangedb_host::net::{Listener, Socket};
use rangedb_host::{Host, ProcessorUse};
use rangedb_types::DiskSpace;
use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io};
use tokio::task::JoinHandle;

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// What a machine stores. The methods are those of [`Host`].
pub trait Disk {
    fn store(&self, folder: &Path, kind: TypeId) -> Option<Box<dyn Any>>;
    fn space(&self) -> DiskSpace;
    /// Takes the time of an `fsync` of a real file.
    fn sync_file(&self);
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Machine(u32);

pub(crate) struct MachineState {
    id: Machine,
    name: String,
    pub clock: Clock,
    pub generators: Generators,
    pub has_power: Cell<bool>,
    /// The uptime at which a suspension began.
    suspended_at: Cell<Option<Duration>>,
    /// The use that its process measures, and the uptime at which that was set.
    busy_percent: Cell<(u8, Duration)>,
    process: Cell<Option<&'static Process>>,
    disk: RefCell<Option<Rc<dyn Disk>>>,
}

pub(crate) struct Generators {
    /// For the workloads and the disk of the machine.
    default: Generator,
    /// For the servers, the clients and their libraries.
    pub product: Generator,
    /// For the time that threads compute, and wait for a processor.
    pub scheduler: Generator,
    /// For the latency of the packets that the machine sends.
    pub network: Generator,
}

thread_local! {
    static MACHINES: RefCell<Vec<&'static MachineState>> = const { RefCell::new(Vec::new()) };
    static CURRENT: Cell<Machine> = const { Cell::new(Machine(0)) };
}

impl Machine {
    /// Adds a machine without a process. Its name resolves to its address.
    pub fn new(name: impl Into<String>) -> Self {
        let id = Self(MACHINES.with_borrow(Vec::len) as u32);
        let name = name.into();
        let [default, product, scheduler, network] = ["default", "product", "scheduler", "network"]
            .map(|part| Generator::new(&format!("{name} {part}")));
        let state = Box::leak(Box::new(MachineState {
            id,
            name,
            generators: Generators { default, product, scheduler, network },
            clock: Clock::of_machine(id.0),
            has_power: Cell::new(true),
            suspended_at: Cell::default(),
            busy_percent: Cell::default(),
            process: Cell::default(),
            disk: RefCell::default(),
        }));
        MACHINES.with_borrow_mut(|machines| machines.push(state));
        network::set_name(id.name(), Some(id));
        id
    }

    /// The machine whose code is running.
    pub fn current() -> Self {
        CURRENT.get()
    }

    pub fn all() -> impl Iterator<Item = Self> {
        (0..MACHINES.with_borrow(Vec::len) as u32).map(Self)
    }

    pub(crate) fn state(self) -> &'static MachineState {
        MACHINES.with_borrow(|machines| machines[self.0 as usize])
    }

    /// Runs code with the clocks and sockets of this machine.
    pub(crate) fn enter<T>(self, run: impl FnOnce() -> T) -> T {
        let previous = CURRENT.replace(self);
        rangedb_host::enter(self.state());
        let result = self.state().generators.default.enter(run);
        CURRENT.set(previous);
        rangedb_host::enter(previous.state());
        result
    }

    pub fn name(self) -> &'static str {
        &self.state().name
    }

    pub fn ip(self) -> IpAddr {
        Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + self.0).into()
    }

    pub fn set_disk(self, disk: Rc<dyn Disk>) {
        self.state().disk.replace(Some(disk));
    }

    /// Switches the power on and starts a process, which ends with `main`. It may use `tokio::task::spawn_local`.
    pub fn start(self, main: impl Future<Output = ()> + 'static) {
        assert!(!self.is_running(), "{self} already has a process");
        self.state().has_power.set(true);
        self.state().process.set(Some(self.enter(|| Process::new(self))));
        let main = self.spawn(main);
        self.spawn(async move {
            let _logged = main.await;
            self.kill();
        });
    }

    /// Adds a task to the process. Any machine may await the handle, which never resolves if the process is killed.
    pub fn spawn<T: 'static>(self, task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
        self.state().process().runtime.spawn_local(Box::pin(task))
    }

    /// True if it has a process, even a paused one.
    pub fn is_running(self) -> bool {
        self.state().process.get().is_some()
    }

    /// Ends the process, if there is one, as SIGKILL does: nothing is dropped, and its connections are closed.
    pub fn kill(self) {
        self.resume();
        if let Some(process) = self.state().process.take() {
            process.set_stopped(true);
            network::close_sockets(self);
        }
    }

    /// As [`Self::kill`], but the machine answers nothing until its next start. The disk is the caller's matter.
    pub fn power_off(self) {
        self.state().has_power.set(false);
        self.kill();
    }

    /// Stops the process as SIGSTOP does: all clocks go on, and the kernel accepts connections and data.
    pub fn pause(self) {
        if let Some(process) = self.state().process.get() {
            process.set_stopped(true);
        }
    }

    /// As [`Self::pause`], but `Instant` and timers do not count the time.
    pub fn suspend(self) {
        let state = self.state();
        state.suspended_at.set(state.suspended_at.get().or(Some(state.clock.uptime())));
        self.pause();
    }

    /// As [`Self::pause`], but no clock counts the time, as in some virtual machines. The wall clock stays behind.
    pub fn stop_with_clocks(self) {
        self.state().clock.set_stopped(true);
        self.pause();
    }

    pub fn resume(self) {
        let MachineState { clock, suspended_at, process, .. } = self.state();
        clock.set_stopped(false);
        if let Some(began) = suspended_at.take() {
            clock.suspended.update(|time| time + (clock.uptime() - began));
        }
        if let Some(process) = process.get() {
            process.set_stopped(false);
        }
    }

    /// All its clocks run fast by this many parts in a million; slow if negative.
    pub fn set_drift_ppm(self, drift_ppm: i64) {
        self.state().clock.set_drift_ppm(drift_ppm);
    }

    /// Its processes measure this use of a quota of one processor. They run no slower for it.
    pub fn set_busy_percent(self, percent: u8) {
        self.state().busy_percent.set((percent, self.state().clock.uptime()));
    }

    /// Makes the wall clock jump.
    pub fn set_wall_offset_ms(self, offset_ms: i64) {
        self.state().clock.wall_offset_ms.set(offset_ms);
    }

    pub fn wall_time(self) -> SystemTime {
        self.state().wall_time()
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

impl fmt::Debug for Machine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl MachineState {
    pub fn sync_file(&self) {
        let disk = self.disk.borrow().clone();
        disk.into_iter().for_each(|disk| disk.sync_file());
    }

    fn process(&self) -> &'static Process {
        self.process.get().unwrap_or_else(|| panic!("{} has no process", self.name))
    }
}

impl Host for MachineState {
    fn uptime(&self) -> Duration {
        self.clock.uptime()
    }

    fn wall_time(&self) -> SystemTime {
        UNIX_EPOCH + self.clock.wall()
    }

    fn random(&self) -> u64 {
        self.generators.product.enter(|| random::number(0..=u64::MAX))
    }

    fn listen(&self, address: &str) -> io::Result<Listener> {
        network::listen(self.id, address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Socket>> {
        Box::pin(network::connect(self.id, address.to_owned()))
    }

    fn spawn_thread(&self, run: Box<dyn FnOnce() + Send>) {
        match self.process.get() {
            Some(process) => process.threads.spawn(run),
            // The tasks of a process that has ended itself finish their turn.
            None => std::mem::forget(run),
        }
    }

    fn block_until(&self, is_done: &mut dyn FnMut() -> bool, limit: Option<Duration>) {
        threads::block_until(self, is_done, limit);
    }

    fn disk_space(&self) -> DiskSpace {
        self.disk.borrow().as_ref().map(|disk| disk.space()).unwrap_or_default()
    }

    fn processor_use(&self) -> ProcessorUse {
        let (percent, since) = self.busy_percent.get();
        let used_permille = u32::from(percent) * 10;
        let limited_for = (used_permille >= SATURATED_PERMILLE).then(|| self.uptime() - since);
        ProcessorUse {
            used_permille,
            limit: "quota".to_owned(),
            capacity_micros: 1_000_000,
            limited_for: limited_for.unwrap_or_default(),
            ..ProcessorUse::default()
        }
    }

    fn store(&self, folder: &Path, kind: TypeId) -> Option<Box<dyn Any>> {
        let disk = self.disk.borrow().clone();
        disk?.store(folder, kind)
    }
}
