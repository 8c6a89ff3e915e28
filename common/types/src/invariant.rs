//! Assertions about the memory of this process.

/// Begins the message of a broken [`invariant!`](crate::invariant!). The panic hook of a server ends the process when it
/// sees it.
pub const BROKEN: &str = "broken invariant: ";

/// Asserts a condition on local memory, also in release builds. Unlike other panics, which may end only a task, a failure
/// ends the server's process, so that nothing wrong is stored or answered.
///
/// It is not for stored or replicated state, which would fail again at every start: a replica halts for that. Input from
/// clients and peers gets an error.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($what:tt)+) => {
        assert!($holds, "{}{}", $crate::invariant::BROKEN, format_args!($($what)+))
    };
}
