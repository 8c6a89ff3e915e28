//! Proves that the invariants detect errors, by injecting bugs into the simulated cluster.

use super::random_faults::run_with_faults;
use super::scale::{full_disks, scale_out};
use super::world::InjectedBug;

/// The error of the first seed that fails.
fn detect_error(run: impl Fn(u64) -> Result<(), String>) -> String {
    let fails = |seed| {
        // An injected bug may also break assertions of the simulation itself.
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(seed)))
            .unwrap_or_else(|_| Err("assertion".to_owned()))
            .err()
    };
    (0..20).find_map(fails).expect("the bug must be detected")
}

#[test]
fn empty_voters_are_detected() {
    let error =
        detect_error(|seed| run_with_faults(seed, InjectedBug::EmptyLearnersCountAsCaughtUp));
    assert!(error.contains("no majority") || error.contains("lost"), "{error}");
}

#[test]
fn commands_for_another_epoch_are_detected() {
    detect_error(|seed| run_with_faults(seed, InjectedBug::EpochsAreIgnored));
}

#[test]
fn a_cluster_that_never_converges_is_detected() {
    let error = detect_error(|seed| scale_out(seed, InjectedBug::LearnersVanish));
    assert!(error.contains("no convergence"), "{error}");
}

#[test]
fn ignored_zones_are_detected() {
    let error = detect_error(|seed| run_with_faults(seed, InjectedBug::ZonesAreHidden));
    assert!(error.contains("is free"), "{error}");
}

#[test]
fn too_many_copies_are_detected() {
    let error = detect_error(|seed| scale_out(seed, InjectedBug::MovesCountTwice));
    assert!(error.contains("copies where"), "{error}");
}

#[test]
fn an_uneven_distribution_is_detected() {
    let error = detect_error(|seed| scale_out(seed, InjectedBug::FirstNodeLooksEmpty));
    assert!(error.contains("uneven") || error.contains("wanted"), "{error}");
}

#[test]
fn unsound_plans_are_detected() {
    let error = detect_error(|seed| run_with_faults(seed, InjectedBug::LearnersGoToTheFirstNode));
    assert!(error.contains("does not fit") || error.contains("at once"), "{error}");
}

#[test]
fn disks_that_stay_full_are_detected() {
    let error = detect_error(|seed| full_disks(seed, InjectedBug::DisksLookEmpty));
    assert!(error.contains("is full"), "{error}");
}
