//! Replaces functions of the C library, for the libraries that know no `Host`: tokio, hyper, the two Raft crates, and
//! the hash maps of std. The linker prefers a program's own symbols. Outside the world's thread they call the kernel.

#![expect(unsafe_code, reason = "these are functions of the C library")]

use crate::machine::{Machine, MachineState};
use crate::{process, random, threads};
use libc::{c_int, c_long, c_uint, c_void};
use std::cell::Cell;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};
use std::time::Duration;

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// The calls of this thread are simulated until it is dropped.
pub(crate) struct Interception;

impl Interception {
    pub fn begin() -> Self {
        IS_SIMULATED.set(true);
        Self
    }
}

impl Drop for Interception {
    fn drop(&mut self) {
        IS_SIMULATED.set(false);
    }
}

/// Calls the C library's own `syscall`. The arguments must be valid for the call.
unsafe fn kernel(number: c_long, [a, b, c, d, e, f]: [c_long; 6]) -> c_long {
    type Syscall = unsafe extern "C" fn(c_long, ...) -> c_long;
    static REAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    // SAFETY: the C library has this symbol, with this type.
    unsafe {
        if REAL.load(Ordering::Relaxed).is_null() {
            REAL.store(libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()), Ordering::Relaxed);
        }
        let real = std::mem::transmute::<*mut c_void, Syscall>(REAL.load(Ordering::Relaxed));
        real(number, a, b, c, d, e, f)
    }
}

/// Passes the arguments of a replaced function on.
macro_rules! forward {
    ($number:expr, $($argument:expr),+) => {{
        let (given, mut arguments) = ([$($argument as c_long),+], [0; 6]);
        arguments[..given.len()].copy_from_slice(&given);
        // SAFETY: the caller keeps the contract of the C function, which is that of the system call.
        unsafe { kernel($number, arguments) as _ }
    }};
}

/// `rand` 0.8 and `ring` get their bytes here. On Linux, variadic integers are passed like fixed ones.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    if number == libc::SYS_getrandom {
        // SAFETY: the function has the arguments of the system call.
        return unsafe { getrandom(a as *mut u8, b, c as c_uint) } as c_long;
    }
    let command = b as c_int & libc::FUTEX_CMD_MASK;
    // A thread may wait for a lock of std. `parking_lot` queues a thread-local record, which all coroutines share.
    let is_lock_of_std = number == libc::SYS_futex && command == libc::FUTEX_WAIT_BITSET && d == 0;
    if is_lock_of_std && threads::is_on_thread() {
        // SAFETY: the first argument of this call is an aligned word that outlives the wait.
        let word = unsafe { AtomicU32::from_ptr(a as *mut u32) };
        let mut has_changed = || word.load(Ordering::Relaxed) != c as u32;
        threads::block_until(Machine::current().state(), &mut has_changed, None);
        return 0;
    }
    let waits = matches!(command, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET);
    // Tests in one process share the locks of libraries.
    if number == libc::SYS_futex && waits && cfg!(not(test)) && IS_SIMULATED.replace(false) {
        panic!(
            "the world's thread blocks: a lock is held during a wait, or a wait bypasses the host"
        );
    }
    forward!(number, a, b, c, d, e, f)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(bytes: *mut u8, length: usize, flags: c_uint) -> isize {
    if !IS_SIMULATED.get() || length == 0 {
        return forward!(libc::SYS_getrandom, bytes, length, flags);
    }
    // SAFETY: the caller has `length` writable bytes there, and they are initialised before they are borrowed.
    let bytes = unsafe {
        bytes.write_bytes(0, length);
        std::slice::from_raw_parts_mut(bytes, length)
    };
    Machine::current().state().generators.product.enter(|| random::fill(bytes));
    length.cast_signed()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(id: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if !IS_SIMULATED.get() {
        return forward!(libc::SYS_clock_gettime, id, time);
    }
    let MachineState { clock, generators, .. } = Machine::current().state();
    // Code takes no time, so a thread's time budget would never end.
    if threads::is_on_thread() && generators.scheduler.enter(|| random::one_in(5000)) {
        clock
            .computed
            .update(|computed| computed + generators.scheduler.enter(|| random::millis(0..=30)));
    }
    let now = if id == libc::CLOCK_REALTIME { clock.wall() } else { clock.monotonic() };
    let (tv_sec, tv_nsec) = (now.as_secs().cast_signed(), now.subsec_nanos().into());
    // SAFETY: the caller has a writable `timespec` there.
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

/// An idle runtime sleeps here until its next timer, which tokio reveals nowhere else.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut c_void,
    count: c_int,
    limit_ms: c_int,
) -> c_int {
    if !IS_SIMULATED.get() {
        return forward!(libc::SYS_epoll_pwait, epoll, events, count, limit_ms);
    }
    process::park(limit_ms.try_into().ok().map(Duration::from_millis));
    0
}

/// Small files are real ones, but their syncs wait for the machine's disk.
#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    if IS_SIMULATED.get() {
        Machine::current().state().sync_file();
    }
    forward!(libc::SYS_fsync, file)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    if IS_SIMULATED.get() {
        Machine::current().state().sync_file();
    }
    forward!(libc::SYS_fdatasync, file)
}

/// A killed process closes no files, so it would keep the lock of its data folder.
#[unsafe(no_mangle)]
extern "C" fn flock(file: c_int, operation: c_int) -> c_int {
    if IS_SIMULATED.get() { 0 } else { forward!(libc::SYS_flock, file, operation) }
}
