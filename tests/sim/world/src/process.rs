//! A process: a tokio runtime and threads, which get a turn whenever a timer is due or a task is woken.

use crate::events::{self, EventId, now};
use crate::machine::Machine;
use crate::threads::Threads;
use std::cell::{Cell, RefCell};
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime, RuntimeMetrics};

/// A process that is still busy after this many rounds continues after [`BUSY_TIME`], so that it cannot stop the time.
const ROUNDS_MAX: u32 = 64;
const BUSY_TIME: Duration = Duration::from_millis(1);

pub(crate) struct Process {
    machine: Machine,
    pub runtime: LocalRuntime,
    metrics: RuntimeMetrics,
    /// The number of tasks in the runtime's queue for wakes from outside, at the last look.
    queued: Cell<usize>,
    pub threads: Threads,
    is_stopped: Cell<bool>,
    next_turn: Cell<Option<EventId>>,
    /// When the runtime has work, on the machine's monotonic clock.
    tasks_due: Cell<Option<Duration>>,
    rounds: Cell<u32>,
    /// Ends [`Self::run_tasks`].
    idle: Cell<Option<Waker>>,
}

thread_local! {
    static RUNNING: Cell<Option<&'static Process>> = const { Cell::new(None) };
    static PROCESSES: RefCell<Vec<&'static Process>> = const { RefCell::new(Vec::new()) };
}

impl Process {
    pub fn new(machine: Machine) -> &'static Self {
        let mut runtime = Builder::new_current_thread();
        runtime.enable_all().on_thread_start(|| panic!("a library has used tokio's blocking pool"));
        let runtime = runtime.build_local(LocalOptions::default()).expect("files can be opened");
        let process = &*Box::leak(Box::new(Self {
            machine,
            metrics: runtime.metrics(),
            queued: Cell::default(),
            runtime,
            threads: Threads::default(),
            is_stopped: Cell::default(),
            next_turn: Cell::default(),
            tasks_due: Cell::default(),
            rounds: Cell::default(),
            idle: Cell::default(),
        }));
        PROCESSES.with_borrow_mut(|processes| processes.push(process));
        process
    }

    pub fn set_stopped(&'static self, is_stopped: bool) {
        self.is_stopped.set(is_stopped);
        self.wake();
    }

    fn wake(&'static self) {
        self.tasks_due.set(Some(Duration::ZERO));
        if !RUNNING.get().is_some_and(|running| std::ptr::eq(running, self)) {
            self.schedule(now());
        }
    }

    fn schedule(&'static self, due: Duration) {
        match self.next_turn.get() {
            Some(turn) if turn.due <= due => return,
            Some(turn) => events::cancel(turn),
            None => {}
        }
        self.next_turn.set(Some(events::add(due, || self.machine.enter(|| self.turn()))));
    }

    fn turn(&'static self) {
        let clock = &self.machine.state().clock;
        let has_tasks = || self.tasks_due.get().is_some_and(|due| due <= clock.monotonic());
        self.next_turn.set(None);
        self.rounds.set(0);
        RUNNING.set(Some(self));
        while !self.is_stopped.get() {
            if self.count_round() {
                self.schedule(now() + BUSY_TIME);
                break;
            }
            if has_tasks() {
                self.run_tasks();
            }
            let _context = self.runtime.enter();
            if self.is_stopped.get() {
                break;
            }
            // A thread may have woken a task or set a timer.
            if self.threads.run() || self.metrics.global_queue_depth() > 0 {
                self.tasks_due.set(Some(Duration::ZERO));
            } else if !has_tasks() {
                let due = self.tasks_due.get().into_iter().chain(self.threads.deadline()).min();
                due.into_iter().for_each(|due| self.schedule(clock.true_time_of(due)));
                break;
            }
        }
        self.queued.set(self.metrics.global_queue_depth());
        RUNNING.set(None);
    }

    /// True if the turn must end.
    fn count_round(&self) -> bool {
        self.rounds.replace(self.rounds.get() + 1) >= ROUNDS_MAX
    }

    fn run_tasks(&self) {
        let mut has_begun = false;
        self.runtime.block_on(std::future::poll_fn(|context| {
            if std::mem::replace(&mut has_begun, true) {
                return Poll::Ready(());
            }
            self.idle.set(Some(context.waker().clone()));
            Poll::Pending
        }));
    }
}

/// The running runtime wants to sleep until its next timer. With a limit of zero it has more work.
pub(crate) fn park(limit: Option<Duration>) {
    let process = RUNNING.get().expect("only the world creates runtimes");
    if limit != Some(Duration::ZERO) || process.count_round() {
        process.idle.take().into_iter().for_each(Waker::wake);
        process.tasks_due.set(limit.map(|limit| process.machine.state().clock.monotonic() + limit));
    }
}

/// Gives a turn to each process whose tasks were woken from outside. tokio signals that only to a runtime that is inside
/// `epoll_wait`, so the world looks at their queues.
pub(crate) fn wake_all_with_new_tasks() {
    PROCESSES.with_borrow(|processes| {
        for process in processes.iter().filter(|it| !it.is_stopped.get()) {
            let queued = process.metrics.global_queue_depth();
            if queued > process.queued.replace(queued) {
                process.wake();
            }
        }
    });
}
