//! Bugs that the simulation switches on, to prove that it finds them. `tests/sim/src/planted.rs` describes each.

#[cfg(feature = "planted-bugs")]
static PLANTED: std::sync::OnceLock<&str> = std::sync::OnceLock::new();

/// Switches a bug on for the whole process. False if this build has no bugs, or if one is on already.
pub fn plant(_bug: &'static str) -> bool {
    #[cfg(feature = "planted-bugs")]
    return PLANTED.set(_bug).is_ok();
    #[cfg(not(feature = "planted-bugs"))]
    false
}

#[cfg(feature = "planted-bugs")]
pub fn is_planted(bug: &str) -> bool {
    PLANTED.get().is_some_and(|planted| *planted == bug)
}

/// True if the simulation has switched on the bug with this name.
#[cfg(feature = "planted-bugs")]
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        $crate::planted::is_planted($bug)
    };
}

/// Always false: only the simulation is built with the feature `planted-bugs`.
#[cfg(not(feature = "planted-bugs"))]
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        false
    };
}
