//! Bugs that the simulation switches on, to prove that it finds them. `tests/sim/src/planted.rs` describes each.
//!
//! They are compiled only with the cargo feature `planted-bugs` and debug assertions, so never into a release.

#[cfg(all(feature = "planted-bugs", debug_assertions))]
static PLANTED: std::sync::OnceLock<&str> = std::sync::OnceLock::new();

/// Switches a bug on for the whole process. False if this build has no bugs, or if one is on already.
pub fn plant(_bug: &'static str) -> bool {
    #[cfg(all(feature = "planted-bugs", debug_assertions))]
    return PLANTED.set(_bug).is_ok();
    #[cfg(not(all(feature = "planted-bugs", debug_assertions)))]
    false
}

#[cfg(all(feature = "planted-bugs", debug_assertions))]
pub fn is_planted(bug: &str) -> bool {
    PLANTED.get().is_some_and(|planted| *planted == bug)
}

/// True if the simulation has switched on the bug with this name.
#[cfg(all(feature = "planted-bugs", debug_assertions))]
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        $crate::planted::is_planted($bug)
    };
}

/// Always false, because this build has no planted bugs.
#[cfg(not(all(feature = "planted-bugs", debug_assertions)))]
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        false
    };
}
