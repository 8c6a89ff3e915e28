use super::client::{CommitMode, Ending, Keys, Script};
use super::explore::{Explored, Violation, explore, explore_randomly, replay};
use super::mixed_tokens::Call::{self, Lock, Put};
use super::node::InjectedBug;
use super::pessimistic::PessimisticCall;
use super::scenario::{Bounds, Ranges, Scenario};
use std::time::{Duration, Instant};

const A: Keys = &["a"];
const B: Keys = &["b"];
const AB: Keys = &["a", "b"];
const NO_FAULTS: Bounds =
    Bounds { crashes: 0, losses: 0, short_pauses: 0, long_pauses: 0, leader_changes: 0, waits: 1 };
const CRASH: Bounds = Bounds { crashes: 1, ..NO_FAULTS };
const LOSS: Bounds = Bounds { losses: 1, waits: 2, ..NO_FAULTS };
const LONG: Bounds = Bounds { long_pauses: 1, ..NO_FAULTS };
const CHANGE: Bounds = Bounds { leader_changes: 1, waits: 2, ..NO_FAULTS };
const EVERYTHING: Bounds =
    Bounds { crashes: 1, losses: 1, short_pauses: 1, long_pauses: 1, leader_changes: 0, waits: 2 };
/// All kinds of faults, including leader changes.
const EVERYTHING_MOVES: Bounds = Bounds { leader_changes: 2, ..EVERYTHING };

const fn update(reads: Keys, writes: Keys, how: CommitMode) -> Script {
    Script::Update { reads, writes, how, end: Ending::Commit }
}

const fn pessimistic(calls: &'static [PessimisticCall], how: CommitMode, end: Ending) -> Script {
    Script::Pessimistic { calls, how, end }
}

/// Uses an async commit.
const ASYNC: Script = update(A, AB, CommitMode::Snapshot);
const TWO_PHASE: Script = update(A, AB, CommitMode::TwoPhase);
const UNCHECKED: Script = update(&[], AB, CommitMode::ReadCommitted);
const SKEW_A: Script = update(AB, A, CommitMode::Serializable);
const SKEW_B: Script = update(AB, B, CommitMode::Serializable);
/// Over two ranges, an async commit.
const ALIGNED: Script = update(A, AB, CommitMode::Aligned);
/// Over two ranges, two-phase commits.
const ALIGNED_SKEW_A: Script = update(AB, A, CommitMode::Aligned);
const ALIGNED_SKEW_B: Script = update(AB, B, CommitMode::Aligned);
/// One-phase commits that do not conflict.
const ALIGNED_A: Script = update(A, A, CommitMode::Aligned);
const ALIGNED_B: Script = update(B, B, CommitMode::Aligned);
const BATCH: Script = Script::WriteAll(AB);
/// A batch whose second key is committed together with the primary.
const BATCH_OF_THREE: Script = Script::WriteAll(&["a", "aa", "b"]);
const WRITE_B: Script = Script::WriteAll(B);
const READ: Script = Script::Read(AB);
const SHARED: Script = Script::CommitShared { writes: AB, how: CommitMode::Snapshot };
const SHARED_TWO_PHASE: Script = Script::CommitShared { writes: AB, how: CommitMode::TwoPhase };
/// The same transaction with other writes.
const SHARED_OTHER: Script = Script::CommitShared { writes: B, how: CommitMode::Snapshot };
const ROLL_BACK: Script = Script::RollBackShared("a");
const OUTCOME: Script = Script::OutcomeOfShared("a");
/// A transaction whose reads may be checked after another of its Commits has succeeded.
const SKEW_TWICE: Script = Script::Update {
    reads: AB,
    writes: A,
    how: CommitMode::Serializable,
    end: Ending::CommitTwice,
};
const ONE_BY_ONE: &[PessimisticCall] = &[PessimisticCall::Acquire(A), PessimisticCall::Acquire(B)];
const PESSIMISTIC: Script = pessimistic(ONE_BY_ONE, CommitMode::Snapshot, Ending::Commit);
const PESSIMISTIC_ALL: Script =
    pessimistic(&[PessimisticCall::Acquire(AB)], CommitMode::ReadCommitted, Ending::Commit);
const PESSIMISTIC_LONG: Script = pessimistic(
    &[PessimisticCall::Acquire(A), PessimisticCall::Renew, PessimisticCall::Acquire(B)],
    CommitMode::Snapshot,
    Ending::Commit,
);
const PESSIMISTIC_TWICE: Script =
    pessimistic(ONE_BY_ONE, CommitMode::Snapshot, Ending::CommitTwice);
const PESSIMISTIC_ROLL_BACK: Script =
    pessimistic(ONE_BY_ONE, CommitMode::Snapshot, Ending::CommitAndRollBack);
const PESSIMISTIC_SKEW_A: Script = pessimistic(
    &[PessimisticCall::Read(B), PessimisticCall::Acquire(A)],
    CommitMode::Serializable,
    Ending::Commit,
);
const PESSIMISTIC_SKEW_TWICE: Script = pessimistic(
    &[PessimisticCall::Read(B), PessimisticCall::Acquire(A)],
    CommitMode::Serializable,
    Ending::CommitTwice,
);
const PESSIMISTIC_SKEW_B: Script = pessimistic(
    &[PessimisticCall::Read(A), PessimisticCall::Acquire(B)],
    CommitMode::Serializable,
    Ending::Commit,
);
const LOCK_BOTH: &[PessimisticCall] = &[PessimisticCall::Lock(AB)];
const LOCKED: Script = pessimistic(LOCK_BOTH, CommitMode::Snapshot, Ending::Commit);
const LOCKED_TWICE: Script = pessimistic(LOCK_BOTH, CommitMode::Snapshot, Ending::CommitTwice);
const LOCKED_TWO_SETS: Script = pessimistic(LOCK_BOTH, CommitMode::Snapshot, Ending::CommitTwoSets);
/// Unlocks `b` if `aa` is taken.
const LOCKED_THREE: Script = pessimistic(
    &[PessimisticCall::LockWithCopy(&["a", "aa", "b"])],
    CommitMode::Snapshot,
    Ending::Commit,
);
const LOCKED_LATER: Script =
    pessimistic(&[PessimisticCall::Lock(&["aa", "b"])], CommitMode::Snapshot, Ending::Commit);

const fn mixed(acquires: &'static [Call], commits: &'static [Call]) -> Script {
    Script::MixedTokens { acquires, commits }
}

/// The answer to the first call is lost, and its second key is locked again under another primary.
const OTHER_PRIMARY: Script =
    mixed(&[Lock(0, AB), Lock(0, &["aa"]), Lock(2, B)], &[Put(3, &["aa", "b"])]);
/// The answer to the first call is lost, and its keys are locked singly.
const LOCKED_AGAIN: Script = mixed(&[Lock(0, AB), Lock(0, A), Lock(2, B)], &[Put(3, AB)]);
const OLD_TOKEN: Script = mixed(&[Put(0, A), Put(1, B)], &[Put(1, &[])]);
const OLD_AND_NEW_TOKEN: Script = mixed(&[Put(0, A), Put(1, B)], &[Put(1, &[]), Put(2, &[])]);
const FEWER_LOCKS: Script = mixed(&[Lock(0, A), Lock(1, B)], &[Put(1, A), Put(2, AB)]);
/// The answer to a call that writes is lost, and one of its keys is locked again.
const LOST_WRITES: Script =
    mixed(&[Lock(0, A), Put(1, &["aa", "b"]), Lock(1, A), Lock(3, B)], &[Put(4, A)]);
/// A write with an old token meets a lock of a later call.
const WRITE_BEHIND_LOCK: Script =
    mixed(&[Lock(0, A), Lock(1, A), Lock(2, B), Put(1, B)], &[Put(4, A)]);
/// Two tokens with different primaries, which commit independently.
const TWO_PRIMARIES: Script = mixed(&[Lock(0, A), Put(0, &["aa", "b"])], &[Put(1, A), Put(2, &[])]);
/// The Rollback of a lost call that has not reached `b`, which another call has written since.
const ROLLED_BACK_BRANCH: Script =
    mixed(&[Put(0, &["aa", "b"]), Lock(0, AB), Call::RollBack(0, AB)], &[Put(1, &[])]);

/// The clients that run together.
const PAIRS: [(&str, &[Script]); 47] = [
    ("locks under another primary, and a reader", &[OTHER_PRIMARY, Script::Read(&["aa", "b"])]),
    ("single locks after a lost answer", &[LOCKED_AGAIN]),
    ("Commits with an old and a new token", &[OLD_AND_NEW_TOKEN]),
    ("Commits that cover different locks, and a reader", &[FEWER_LOCKS, READ]),
    ("a Commit after lost writes", &[LOST_WRITES]),
    ("a write with an old token", &[WRITE_BEHIND_LOCK]),
    ("Commits with two primaries, and a reader", &[TWO_PRIMARIES, Script::Read(&["a", "aa", "b"])]),
    ("a Rollback with another primary", &[ROLLED_BACK_BRANCH]),
    ("two async commits", &[ASYNC, ASYNC]),
    ("an async and a two-phase commit", &[TWO_PHASE, ASYNC]),
    ("two two-phase commits", &[TWO_PHASE, TWO_PHASE]),
    ("two read-committed transactions", &[UNCHECKED, UNCHECKED]),
    ("a write skew", &[SKEW_A, SKEW_B]),
    ("a serializable transaction and an async commit", &[SKEW_A, ASYNC]),
    ("aligned commits of different keys", &[ALIGNED_A, ALIGNED_B]),
    ("a write skew of aligned commits", &[ALIGNED_SKEW_A, ALIGNED_SKEW_B]),
    ("a reader and an aligned async commit", &[READ, ALIGNED]),
    ("a reader and an aligned two-phase commit", &[READ, ALIGNED_SKEW_A]),
    ("two batches", &[BATCH, BATCH]),
    ("a batch and an async commit", &[BATCH, ASYNC]),
    ("a reader and an async commit", &[READ, ASYNC]),
    ("a reader and a two-phase commit", &[READ, TWO_PHASE]),
    ("a reader and a batch", &[READ, BATCH]),
    ("a reader and a batch of three keys", &[Script::Read(&["aa", "b"]), BATCH_OF_THREE]),
    ("a transaction committed twice", &[SHARED, SHARED]),
    ("a transaction committed twice in two phases", &[SHARED_TWO_PHASE, SHARED_TWO_PHASE]),
    ("a transaction committed and rolled back", &[SHARED, ROLL_BACK]),
    ("a transaction committed in two phases and rolled back", &[SHARED_TWO_PHASE, ROLL_BACK]),
    ("a transaction committed, and a status check", &[SHARED, OUTCOME]),
    ("a transaction committed in two phases, and a status check", &[SHARED_TWO_PHASE, OUTCOME]),
    ("a transaction committed twice with different writes", &[SHARED, SHARED_OTHER]),
    ("committed twice with different writes, and a status check", &[SHARED, SHARED_OTHER, OUTCOME]),
    ("committed twice with different writes, and rolled back", &[SHARED, SHARED_OTHER, ROLL_BACK]),
    ("a pessimistic transaction that is renewed", &[PESSIMISTIC_LONG]),
    ("a pessimistic transaction committed twice", &[PESSIMISTIC_TWICE]),
    ("a pessimistic transaction committed and rolled back", &[PESSIMISTIC_ROLL_BACK]),
    ("writes of locked keys, and a reader", &[LOCKED, READ]),
    ("writes of locked keys committed twice", &[LOCKED_TWICE]),
    ("two sets of writes of locked keys", &[LOCKED_TWO_SETS]),
    ("a repeated call that unlocks a key, and its rival", &[LOCKED_THREE, LOCKED_LATER]),
    ("two pessimistic transactions", &[PESSIMISTIC, PESSIMISTIC]),
    ("a pessimistic transaction and an async commit", &[PESSIMISTIC, ASYNC]),
    ("a pessimistic transaction and a two-phase commit", &[PESSIMISTIC_ALL, TWO_PHASE]),
    ("a pessimistic transaction and a reader", &[PESSIMISTIC_ALL, READ]),
    ("a write skew of pessimistic transactions", &[PESSIMISTIC_SKEW_A, PESSIMISTIC_SKEW_B]),
    // The first Commit succeeds. The second one checks the reads again, at a later timestamp, before it asks the
    // primary.
    ("a serializable transaction committed twice, and a write", &[SKEW_TWICE, WRITE_B]),
    (
        "a pessimistic serializable transaction committed twice, and a write",
        &[PESSIMISTIC_SKEW_TWICE, WRITE_B],
    ),
];

const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// Shorter than a long pause.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A factor for the number of runs, from `RANGEDB_TEST_ROUNDS`.
fn times() -> usize {
    let given = std::env::var("RANGEDB_TEST_ROUNDS").ok();
    given.and_then(|text| text.parse::<usize>().ok()).map_or(1, |rounds| rounds.max(1) * 50)
}

fn scenario(name: &'static str, ranges: Ranges, clients: &[Script]) -> Scenario {
    Scenario {
        name,
        ranges,
        clients: clients.to_vec(),
        at_first_gateway: 1,
        client_timeout: LONG_TIMEOUT,
        bounds: NO_FAULTS,
        bug: None,
        exact: false,
    }
}

fn every_scenario(bounds: Bounds, client_timeout: Duration) -> impl Iterator<Item = Scenario> {
    PAIRS.into_iter().flat_map(move |(name, clients)| {
        let all: &[Ranges] = &[Ranges::One, Ranges::Two, Ranges::Merging];
        let all = if bounds.leader_changes > 0 { &all[..2] } else { all };
        let all = all.iter().map(move |ranges| scenario(name, *ranges, clients));
        all.map(move |scenario| Scenario { bounds, client_timeout, ..scenario })
    })
}

/// Explores every scenario with up to `runs_max` runs, and continues randomly if that is not enough. At least
/// `complete_min` scenarios must be explored completely.
fn all_hold(bounds: Bounds, client_timeout: Duration, runs_max: usize, complete_min: usize) {
    let (began, runs_max) = (Instant::now(), runs_max * times());
    let (mut runs, mut interleavings, mut complete, mut all) = (0, 0_u128, 0, 0);
    for scenario in every_scenario(bounds, client_timeout) {
        let explored = search(&scenario, runs_max).unwrap_or_else(|violation| {
            panic!("{}, {:?}, {bounds:?}: {violation}", scenario.name, scenario.ranges)
        });
        println!("{}, {:?}: {explored:?}", scenario.name, scenario.ranges);
        runs += explored.runs;
        interleavings += explored.interleavings;
        complete += usize::from(explored.complete);
        all += 1;
    }
    println!(
        "{bounds:?}: {interleavings} interleavings by {runs} runs; {complete} of {all} scenarios are complete; {:?}",
        began.elapsed()
    );
    assert!(complete >= complete_min, "{complete} complete: the search covers less than it did");
}

fn search(scenario: &Scenario, runs_max: usize) -> Result<Explored, Box<Violation>> {
    let mut explored = explore(scenario, runs_max)?;
    if !explored.complete {
        explore_randomly(scenario, 1, runs_max / 2)?;
        explored.runs += runs_max / 2;
    }
    Ok(explored)
}

#[test]
fn guarantees_hold_in_every_order() {
    all_hold(NO_FAULTS, LONG_TIMEOUT, 1_500, 60);
}

#[test]
fn guarantees_hold_if_a_gateway_crashes_anywhere() {
    all_hold(CRASH, LONG_TIMEOUT, 200, 28);
}

#[test]
fn guarantees_hold_if_a_connection_breaks_anywhere() {
    all_hold(LOSS, LONG_TIMEOUT, 200, 22);
}

#[test]
fn guarantees_hold_if_lifetimes_end_anywhere() {
    all_hold(LONG, LONG_TIMEOUT, 200, 18);
}

#[test]
fn guarantees_hold_if_calls_time_out_anywhere() {
    all_hold(LONG, SHORT_TIMEOUT, 200, 25);
}

#[test]
fn guarantees_hold_if_a_leader_is_replaced_anywhere() {
    all_hold(CHANGE, LONG_TIMEOUT, 200, 14);
}

#[test]
fn guarantees_hold_under_several_faults() {
    all_hold(EVERYTHING, LONG_TIMEOUT, 100, 0);
    all_hold(EVERYTHING_MOVES, LONG_TIMEOUT, 150, 0);
    all_hold(EVERYTHING, SHORT_TIMEOUT, 100, 0);
}

/// The steps of two batches wait in a resolver while that of the third is on its way.
#[test]
fn guarantees_hold_if_transactions_share_a_resolver() {
    let clients = [BATCH, Script::WriteAll(&["aa", "ba"]), Script::WriteAll(&["ab", "bb"]), READ];
    let shared = scenario("three batches of one gateway, and a reader", Ranges::Two, &clients);
    let shared = Scenario { at_first_gateway: 3, ..shared };
    for bounds in [NO_FAULTS, LOSS, LONG, CHANGE] {
        let scenario = Scenario { bounds, ..shared.clone() };
        if let Err(violation) = explore_randomly(&scenario, 1, 100 * times()) {
            panic!("{bounds:?}: {violation}");
        }
    }
    let faulty = Scenario { bug: Some(InjectedBug::LaterResolutionsLost), ..shared };
    assert!(explore_randomly(&faulty, 1, 100).is_err(), "no request had several steps");
}

/// The optimizations of the search hide no violation that an exact search finds.
#[test]
fn guarantees_hold_in_an_exact_search() {
    for scenario in every_scenario(NO_FAULTS, LONG_TIMEOUT) {
        let scenario = Scenario { exact: true, ..scenario };
        if let Err(violation) = explore(&scenario, 200 * times()) {
            panic!("{}, {:?}: {violation}", scenario.name, scenario.ranges);
        }
    }
}

/// The bugs that the model must detect, each with a scenario that exposes it.
const INJECTED_BUGS: [(InjectedBug, Ranges, Bounds, &[Script]); 22] = [
    (InjectedBug::NoRollbackRecords, Ranges::One, NO_FAULTS, &[SHARED, ROLL_BACK]),
    (InjectedBug::OnePhaseIgnoresRollback, Ranges::One, NO_FAULTS, &[SHARED, OUTCOME]),
    (InjectedBug::NoWriteConflicts, Ranges::Two, NO_FAULTS, &[ASYNC, ASYNC]),
    (InjectedBug::IgnoresMinCommitTs, Ranges::Two, NO_FAULTS, &[TWO_PHASE, READ]),
    (InjectedBug::PushNotStored, Ranges::Two, NO_FAULTS, &[TWO_PHASE, READ]),
    (InjectedBug::SecondariesCommittedEarly, Ranges::Two, NO_FAULTS, &[ASYNC, ASYNC]),
    (InjectedBug::ReadsIgnoreIntents, Ranges::Two, NO_FAULTS, &[BATCH, READ]),
    (InjectedBug::NoReadCheck, Ranges::Two, NO_FAULTS, &[SKEW_A, SKEW_B]),
    (InjectedBug::ReadCheckIgnoresIntents, Ranges::Two, NO_FAULTS, &[SKEW_A, SKEW_B]),
    (InjectedBug::OldTimestamps, Ranges::Two, NO_FAULTS, &[ASYNC, READ]),
    (InjectedBug::AbsentNotRolledBack, Ranges::Two, NO_FAULTS, &[SHARED, ROLL_BACK]),
    (InjectedBug::AsyncCommitExpires, Ranges::Two, LONG, &[ASYNC, READ]),
    (InjectedBug::PrewriteIgnoresOwnCommit, Ranges::Two, NO_FAULTS, &[SHARED, SHARED]),
    (InjectedBug::OnePhaseIgnoresOwnIntents, Ranges::Merging, NO_FAULTS, &[SHARED, SHARED]),
    (InjectedBug::UnconfirmedAnswers, Ranges::Two, CHANGE, &[PESSIMISTIC]),
    (InjectedBug::CommitIgnoresSecondaries, Ranges::Two, NO_FAULTS, &[BATCH_OF_THREE]),
    (InjectedBug::LocksIgnoreDigest, Ranges::One, NO_FAULTS, &[LOCKED_TWO_SETS]),
    (InjectedBug::OtherPrimaryAccepted, Ranges::Two, NO_FAULTS, &[OTHER_PRIMARY]),
    (InjectedBug::OldTokenAccepted, Ranges::Two, NO_FAULTS, &[OLD_TOKEN]),
    (InjectedBug::ResolveIgnoresPrimary, Ranges::Two, NO_FAULTS, &[ROLLED_BACK_BRANCH]),
    (InjectedBug::IntentSpanLost, Ranges::Two, CRASH, &[BATCH]),
    (InjectedBug::PrewriteIgnoresAlignment, Ranges::Two, NO_FAULTS, &[ALIGNED]),
];

#[test]
fn every_injected_bug_is_detected() {
    for (bug, ranges, bounds, clients) in INJECTED_BUGS {
        let scenario = scenario("injected bug", ranges, clients);
        let scenario = Scenario { bounds, bug: Some(bug), ..scenario };
        let Err(violation) = explore(&scenario, 2_000) else { panic!("{bug:?} was not detected") };
        let why = violation.why.lines().next().unwrap_or_default();
        println!("{bug:?}, after {} runs: {why}", violation.explored.runs);
        // Without the bug, the same clients cause no violation.
        let right = Scenario { bug: None, ..scenario };
        if let Err(violation) = explore(&right, 500) {
            panic!("{bug:?}: {violation}");
        }
    }
}

#[test]
fn a_schedule_is_replayed_by_the_names_of_its_steps() {
    let scenario = scenario("a write skew", Ranges::Two, &[SKEW_A, SKEW_B]);
    let scenario = Scenario { bug: Some(InjectedBug::NoReadCheck), ..scenario };
    let violation = explore(&scenario, 2_000).unwrap_err();
    println!("{violation}");
    let schedule: Vec<&str> = violation.schedule.iter().map(String::as_str).collect();
    let again = replay(&scenario, &schedule).unwrap_err();
    assert_eq!(again.lines().next(), violation.why.lines().next());
}
