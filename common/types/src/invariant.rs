//! Assertions about the memory of this process.

use std::cell::Cell;
use std::fmt::Arguments;

thread_local! {
    static IS_BROKEN: Cell<bool> = const { Cell::new(false) };
}

/// True once an [`invariant!`](crate::invariant!) has failed in this thread. The panic hook of a server then ends the
/// process.
pub fn is_broken() -> bool {
    IS_BROKEN.get()
}

#[doc(hidden)]
#[cold]
#[track_caller]
pub fn fail(what: Arguments<'_>) -> ! {
    IS_BROKEN.set(true);
    panic!("broken invariant: {what}")
}

/// Asserts a condition on local memory, also in release builds. Unlike other panics, which may end only a task, a failure
/// ends the server's process, so that nothing wrong is stored or answered.
///
/// It is not for stored or replicated state, which would fail again at every start: a replica halts for that. Input from
/// clients and peers gets an error.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($what:tt)+) => {
        match $holds {
            true => {}
            false => $crate::invariant::fail(format_args!($($what)+)),
        }
    };
}
