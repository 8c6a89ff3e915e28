//! The threads of a process, as coroutines. They run the servers' real loops, and are switched only where they wait.

use crate::machine::MachineState;
use crate::random;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::{Cell, RefCell};
use std::time::Duration;

const STACK_BYTES: usize = 2 << 20;

/// On the machine's monotonic clock.
type Deadline = Option<Duration>;

#[derive(Default)]
pub(crate) struct Threads {
    waiting: RefCell<Vec<Coroutine<(), Deadline, ()>>>,
    deadline: Cell<Deadline>,
}

thread_local! {
    /// Of the coroutine that is running.
    static YIELDER: Cell<Option<*const Yielder<(), Deadline>>> = const { Cell::new(None) };
    static A_WAIT_HAS_ENDED: Cell<bool> = const { Cell::new(false) };
    static FREE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// True in a simulated thread, which may block; false in a task.
pub fn is_on_thread() -> bool {
    YIELDER.get().is_some()
}

impl Threads {
    pub fn spawn(&self, run: Box<dyn FnOnce() + Send>) {
        let stack = FREE_STACKS.with_borrow_mut(Vec::pop);
        let stack =
            stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("memory is free"));
        self.waiting.borrow_mut().push(Coroutine::with_stack(stack, |yielder, ()| {
            YIELDER.set(Some(yielder));
            rangedb_host::thread::sleep(Duration::ZERO);
            run();
            YIELDER.set(None);
        }));
    }

    /// Lets each thread check what it waits for, and run to its next wait. False if none had anything to do.
    pub fn run(&self) -> bool {
        let (mut threads, mut earliest): (_, Deadline) = (self.waiting.take(), None);
        let ended = threads.extract_if(.., |thread| match thread.resume(()) {
            CoroutineResult::Yield(deadline) => {
                earliest = earliest.into_iter().chain(deadline).min();
                false
            }
            CoroutineResult::Return(()) => true,
        });
        ended.for_each(|thread| FREE_STACKS.with_borrow_mut(|free| free.push(thread.into_stack())));
        self.deadline.set(earliest);
        threads.append(&mut self.waiting.take());
        self.waiting.replace(threads);
        A_WAIT_HAS_ENDED.take()
    }

    pub fn deadline(&self) -> Deadline {
        self.deadline.get()
    }
}

pub(crate) fn block_until(
    MachineState { clock, generators, .. }: &MachineState,
    is_done: &mut dyn FnMut() -> bool,
    limit: Option<Duration>,
) {
    let deadline = limit.map(|limit| clock.monotonic() + limit);
    while !is_done() && deadline.is_none_or(|deadline| clock.monotonic() < deadline) {
        suspend(deadline);
    }
    A_WAIT_HAS_ENDED.set(true);
    let scheduled = clock.monotonic() + generators.scheduler.enter(wait_for_processor);
    while is_on_thread() && clock.monotonic() < scheduled {
        suspend(Some(scheduled));
    }
    A_WAIT_HAS_ENDED.set(true);
}

/// Lets threads overtake each other, and the tasks.
fn wait_for_processor() -> Duration {
    match random::below(1000) {
        0 => random::millis(5..=40),
        1..20 => random::micros(200..=5000),
        20..200 => random::micros(1..=200),
        _ => Duration::ZERO,
    }
}

#[expect(
    unsafe_code,
    reason = "the servers' code between a coroutine and its waits passes no yielder"
)]
fn suspend(deadline: Deadline) {
    let yielder = YIELDER.take().expect("a task blocks the async runtime");
    // SAFETY: the pointer is set only while its coroutine runs, on whose stack the yielder lives.
    unsafe { &*yielder }.suspend(deadline);
    YIELDER.set(Some(yielder));
}
