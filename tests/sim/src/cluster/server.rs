//! One server on a machine of its own, and its supervisor. A process that ends without being asked fails the run.

use super::settings::{CLIENT_PORT, Installation, PEER_PORT};
use super::whole::WholeServer;
use crate::excuses::{Cause, may_abort_shutdown};
use crate::journal;
use anyhow::Result;
use rangedb_host::SystemClock;
use rangedb_service::server::Running;
use rangedb_sim_disk::SimDisk;
use rangedb_sim_world::Machine;
use rangedb_storage_node::OpenLog;
use rangedb_types::SupportedLevels;
use std::cell::{Cell, OnceCell, RefCell};
use std::fmt;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Far above the servers' own limits for a shutdown.
const STOP_LIMIT: Duration = Duration::from_secs(60);
const CLAIM_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    Member,
    Node,
    Gateway,
    /// All three in one process.
    #[strum(serialize = "server")]
    Whole,
}

pub struct Server {
    /// Its name is also the path of the data folder.
    pub machine: Machine,
    pub role: Role,
    /// The id of a member. Nodes get theirs from placement.
    pub number: u64,
    /// The name that it advertises.
    pub host: &'static str,
    pub(super) disk: Rc<SimDisk>,
    pub(super) installation: Rc<Installation>,
    pub(super) state: State,
}

#[derive(Default)]
pub(super) struct State {
    process: RefCell<Option<Rc<Process>>>,
    is_claimed: Cell<bool>,
    pub is_retired: Cell<bool>,
}

struct Process {
    release: SupportedLevels,
    placement: Vec<String>,
    is_ready: OnceCell<Box<dyn Fn() -> bool>>,
    sigterm: CancellationToken,
    ended: CancellationToken,
}

/// Why a process has ended.
#[derive(Debug)]
pub enum Exit {
    Stopped,
    Failed(String),
}

/// The right to stop, pause and start a server. The holder leaves it running, or retires it.
pub struct Claim(Rc<Server>);

impl Server {
    pub fn disk(&self) -> Rc<SimDisk> {
        Rc::clone(&self.disk)
    }

    /// Of its gRPC port.
    pub fn address(&self) -> String {
        let port = if self.role == Role::Gateway { CLIENT_PORT } else { PEER_PORT };
        format!("{}:{port}", self.host)
    }

    fn process(&self) -> Option<Rc<Process>> {
        self.state.process.borrow().clone()
    }

    pub fn is_ready(&self) -> bool {
        self.process().is_some_and(|process| process.is_ready.get().is_some_and(|check| check()))
    }

    /// True if it runs an older release than the installed one, or if half of its `--placement` has been replaced.
    pub fn is_outdated(&self) -> bool {
        let Some(process) = self.process() else { return false };
        let members = self.installation.placement();
        let left = process.placement.iter().filter(|address| members.contains(address)).count();
        process.release != self.installation.release.get()
            || (self.role != Role::Member && 2 * left <= process.placement.len())
    }

    pub fn try_claim(self: &Rc<Self>) -> Option<Claim> {
        let is_free = !self.state.is_retired.get() && !self.state.is_claimed.replace(true);
        is_free.then(|| Claim(Rc::clone(self)))
    }

    /// Waits for the present holder. `None` if the server has left its cluster.
    pub async fn claim(self: &Rc<Self>) -> Option<Claim> {
        while self.state.is_claimed.get() {
            sleep(CLAIM_INTERVAL).await;
        }
        self.try_claim()
    }

    /// Starts the process, under a supervisor.
    pub fn start(self: &Rc<Self>) {
        let (server, exit) = (Rc::clone(self), self.start_unsupervised());
        tokio::task::spawn_local(async move {
            if let Exit::Failed(reason) = exit.await {
                journal::fail("server", &[], format_args!("{server} has ended: {reason}"));
            }
        });
    }

    /// Starts the process. The future waits for its end.
    pub fn start_unsupervised(self: &Rc<Self>) -> impl Future<Output = Exit> + use<> {
        let process = Rc::new(Process {
            release: self.installation.release.get(),
            placement: self.installation.placement(),
            is_ready: OnceCell::new(),
            sigterm: CancellationToken::new(),
            ended: CancellationToken::new(),
        });
        self.state.process.replace(Some(Rc::clone(&process)));
        self.machine.set_disk(self.disk());
        self.machine.start(std::future::pending());
        let (server, ended) = (Rc::clone(self), process.ended.clone());
        let main = self.machine.spawn(Rc::clone(self).main(process));
        async move {
            let Some(exit) = ended.run_until_cancelled(main).await else { return Exit::Stopped };
            if !ended.is_cancelled() {
                server.kill();
            }
            let exit = exit.expect("a panic ends the run");
            exit.unwrap_or_else(|error| Exit::Failed(format!("{error:#}")))
        }
    }

    /// Sends SIGTERM, and waits for the end of the process.
    pub async fn stop(&self) {
        let Some(process) = self.process() else { return };
        let _stopping = Cause::Disturbance.begin();
        process.sigterm.cancel();
        if timeout(STOP_LIMIT, process.ended.cancelled()).await.is_err() {
            journal::fail("server", &[], format_args!("{self} does not stop"));
        }
    }

    pub fn kill(&self) {
        self.machine.kill();
        if let Some(process) = self.state.process.take() {
            self.disk.crash();
            process.ended.cancel();
        }
    }

    pub fn power_off(&self) {
        self.machine.power_off();
        self.disk.lose_power();
        if let Some(process) = self.state.process.take() {
            process.ended.cancel();
        }
    }

    async fn main(self: Rc<Self>, process: Rc<Process>) -> Result<Exit> {
        let (installed, release) = (&self.installation, process.release);
        match self.role {
            Role::Member => {
                let settings = installed.member(self.number, self.address(), self.machine.name());
                let start =
                    rangedb_placement::start_at(settings, Arc::new(SystemClock::new()), release);
                Ok(process.serve(start, rangedb_placement::Server::is_ready).await?)
            }
            Role::Node => {
                let settings = installed.node(self.number, self.address(), self.machine.name());
                let log: OpenLog = Box::new(|_, _, _| unreachable!("the disk supplies the log"));
                let start = rangedb_storage_node::start_at(settings, release, log);
                Ok(process.serve(start, rangedb_storage_node::Server::is_ready).await?)
            }
            Role::Gateway => {
                let start = rangedb_gateway::start_at(installed.gateway(self.host), release);
                Ok(process.serve(start, rangedb_gateway::Server::is_ready).await?)
            }
            Role::Whole => {
                self.disk.share();
                let start =
                    WholeServer::start(installed, self.number, self.host, self.machine.name());
                process.serve(start, WholeServer::is_ready).await
            }
        }
    }
}

impl Process {
    async fn serve<R: Running + 'static, E>(
        &self,
        start: impl Future<Output = Result<R, E>>,
        is_ready: fn(&R) -> bool,
    ) -> Result<Exit, E> {
        let started = self.sigterm.run_until_cancelled(start).await.transpose()?;
        let Some(server) = started.map(Rc::new) else { return Ok(Exit::Stopped) };
        let weak = Rc::downgrade(&server);
        self.is_ready
            .get_or_init(|| Box::new(move || weak.upgrade().is_some_and(|it| is_ready(&it))));
        let failure = self.sigterm.run_until_cancelled(server.failure()).await;
        if let Some(reason) = failure {
            // Without a shutdown, during which a fault could kill the process and hide the failure.
            return Ok(Exit::Failed(reason));
        }
        if let Err(reason) = Rc::into_inner(server).expect("other references are weak").stop().await
        {
            let aborted = format!("the shutdown was aborted: {reason}");
            if !may_abort_shutdown() {
                return Ok(Exit::Failed(aborted));
            }
            journal::announce(aborted);
            journal::reached("server: a shutdown is aborted");
        }
        Ok(Exit::Stopped)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.machine, formatter)
    }
}

impl Deref for Claim {
    type Target = Rc<Server>;

    fn deref(&self) -> &Rc<Server> {
        &self.0
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.state.is_claimed.set(false);
    }
}
