//! Named points at which the simulation delays or refuses work, as with FoundationDB's `BUGGIFY`. A point may only cause
//! what can also happen in production, such as a thread that loses its processor, or a queue that is full.
//!
//! The macros expand to code only with the cargo feature `fault-points` and debug assertions, so never in a release.
//! Only the simulation installs a policy. `tests/sim/src/faults/points.rs` lists the points.

#[cfg(all(feature = "fault-points", debug_assertions))]
pub use enabled::{fire, install, sleep_task};

#[cfg(all(feature = "fault-points", debug_assertions))]
mod enabled {
    use std::sync::OnceLock;
    use std::time::Duration;

    /// Decides whether the point with this name fires, and with which delay.
    type Policy = fn(&'static str) -> Option<Duration>;

    static POLICY: OnceLock<Policy> = OnceLock::new();

    /// Sets the policy of the whole process. Without one, no point fires.
    pub fn install(policy: Policy) {
        POLICY.get_or_init(|| policy);
    }

    pub fn fire(name: &'static str) -> Option<Duration> {
        POLICY.get()?(name)
    }

    /// A delay of zero yields to the other tasks.
    pub async fn sleep_task(delay: Duration) {
        if delay.is_zero() {
            tokio::task::yield_now().await
        } else {
            tokio::time::sleep(delay).await
        }
    }
}

/// Does nothing, because this build has no fault points.
#[cfg(not(all(feature = "fault-points", debug_assertions)))]
pub fn install(_policy: fn(&'static str) -> Option<std::time::Duration>) {}

/// `task "name"` may delay an async task, `thread "name"` may delay a thread, and `refuse "name"` is true if the caller
/// should refuse its work.
#[cfg(all(feature = "fault-points", debug_assertions))]
#[macro_export]
macro_rules! fault_point {
    (task $name:literal) => {
        if let Some(delay) = $crate::fault_points::fire($name) {
            Box::pin($crate::fault_points::sleep_task(delay)).await;
        }
    };
    (thread $name:literal) => {
        if let Some(delay) = $crate::fault_points::fire($name) {
            $crate::thread::sleep(delay);
        }
    };
    (refuse $name:literal) => {
        $crate::fault_points::fire($name).is_some()
    };
}

/// Never fires, because this build has no fault points.
#[cfg(not(all(feature = "fault-points", debug_assertions)))]
#[macro_export]
macro_rules! fault_point {
    (refuse $name:literal) => {
        false
    };
    ($kind:ident $name:literal) => {};
}
