//! Explores all runs of a scenario.
//!
//! The search is depth-first. Every run starts from the beginning and repeats the first steps of the previous one;
//! states that were visited before are not explored again. Source: stateless model checking (Godefroid, "Model Checking
//! for Programming Languages using VeriSoft", POPL 1997), with visited states as in explicit-state checkers.

use super::checker::Checker;
use super::client::{Event, Keys, key, puts};
use super::scenario::Scenario;
use super::world::{Step, World};
use crate::dispatch::{Dispatcher, Execution, Operation};
use crate::transaction::write_all;
use rangedb_mvcc::record::WriteKind;
use rangedb_types::{Random as _, SeededRandom};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::time::Instant;

/// A run with more steps than this counts as not terminating.
const STEPS_MAX: usize = 600;
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The extent of a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Explored {
    /// Distinct states with more than one possible step.
    pub(super) states: usize,
    /// Runs from the beginning.
    pub(super) runs: usize,
    /// Number of distinct complete runs that were covered.
    pub(super) interleavings: u128,
    /// True if everything within the bounds was explored.
    pub(super) complete: bool,
}

/// A run that violated a guarantee.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) why: String,
    /// The names of the steps at which there was a choice.
    pub(super) schedule: Vec<String>,
    pub(super) trace: Vec<String>,
    pub(super) explored: Explored,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "{}\n\nsteps:", self.why)?;
        self.trace.iter().try_for_each(|line| writeln!(f, "    {line}"))?;
        writeln!(f, "\nto replay it: {:?}", self.schedule)
    }
}

/// A state of the current run with more than one possible step.
struct ChoicePoint {
    hash: u128,
    chosen: usize,
    count: usize,
    interleavings: u128,
}

enum RunEnd {
    Checked(Result<(), String>),
    /// The state was explored before. Holds the number of interleavings that continue from it.
    Known(u128),
}

thread_local! {
    /// The panic of a task on this thread. The runtime reports it only to a caller that awaits the task.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

fn keep_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|panic| drop(panic.replace(info.to_string())));
            before(info);
        }));
    });
}

/// Explores all runs, up to `runs_max`.
pub(super) fn explore(scenario: &Scenario, runs_max: usize) -> Result<Explored, Box<Violation>> {
    let mut explored = Explored::default();
    let mut known: HashMap<u128, u128> = HashMap::new();
    let mut choices: Vec<ChoicePoint> = Vec::new();
    loop {
        explored.runs += 1;
        let run = Run { choices: &mut choices, known: &known };
        let end = in_runtime(async { run.go(scenario).await });
        let mut below = match end {
            RunEnd::Checked(Ok(())) => 1,
            RunEnd::Known(interleavings) => interleavings,
            RunEnd::Checked(Err(why)) => {
                return Err(Box::new(describe_violation(scenario, &choices, why, explored)));
            }
        };
        loop {
            let Some(choice) = choices.last_mut() else {
                (explored.interleavings, explored.complete) = (below, true);
                return Ok(explored);
            };
            choice.interleavings = choice.interleavings.saturating_add(below);
            choice.chosen += 1;
            if choice.chosen < choice.count {
                break;
            }
            below = choice.interleavings;
            known.insert(choice.hash, below);
            explored.states += 1;
            choices.pop();
        }
        if explored.runs >= runs_max {
            explored.interleavings = choices.first().map_or(0, |choice| choice.interleavings);
            return Ok(explored);
        }
    }
}

/// Makes runs with random steps, for scenarios that are too large to explore.
pub(super) fn explore_randomly(
    scenario: &Scenario,
    seed: u64,
    runs: usize,
) -> Result<(), Box<Violation>> {
    let mut random = SeededRandom::new(seed);
    for run in 0..runs {
        let mut choices = Vec::new();
        let end = in_runtime(async {
            let mut world = World::new(scenario, false);
            while let Some(steps) = next(&mut world).await {
                if choices.len() > STEPS_MAX {
                    return Err("the run does not terminate".to_owned());
                }
                let (mut chosen, count) = (0, steps.len());
                if count > 1 {
                    chosen = usize::try_from(random.below(count as u64)).expect("below a count");
                    choices.push(ChoicePoint { hash: 0, chosen, count, interleavings: 0 });
                }
                world.take(steps[chosen]).await;
            }
            finish(&mut world, scenario).await
        });
        if let Err(why) = end {
            let explored = Explored { runs: run + 1, ..Explored::default() };
            return Err(Box::new(describe_violation(scenario, &choices, why, explored)));
        }
    }
    Ok(())
}

fn in_runtime<T>(work: impl Future<Output = T>) -> T {
    keep_panics();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().expect("a runtime").block_on(work)
}

/// Repeats a failed run, and records its trace.
fn describe_violation(
    scenario: &Scenario,
    choices: &[ChoicePoint],
    why: String,
    explored: Explored,
) -> Violation {
    let chosen: Vec<usize> = choices.iter().map(|choice| choice.chosen).collect();
    let (schedule, trace) = in_runtime(async {
        let (mut world, mut schedule, mut at) = (World::new(scenario, true), Vec::new(), 0);
        while let Some(steps) = next(&mut world).await {
            let mut step = steps[0];
            if steps.len() > 1 && at < chosen.len() {
                step = steps[chosen[at]];
                at += 1;
                schedule.push(world.name(step));
            }
            world.take(step).await;
        }
        let _ = finish(&mut world, scenario).await;
        (schedule, world.trace.take().unwrap_or_default())
    });
    Violation { why, schedule, trace, explored }
}

/// Repeats a run by the names of its steps. After the last name, the first possible step is taken.
pub(super) fn replay(scenario: &Scenario, schedule: &[&str]) -> Result<(), String> {
    in_runtime(async {
        let (mut world, mut names) = (World::new(scenario, true), schedule.iter());
        while let Some(steps) = next(&mut world).await {
            let mut step = steps[0];
            if steps.len() > 1
                && let Some(name) = names.next()
            {
                let found = steps.iter().find(|step| world.name(**step) == *name);
                let all: Vec<_> = steps.iter().map(|step| world.name(*step)).collect();
                step = *found.ok_or_else(|| format!("no step `{name}`, but {all:?}"))?;
            }
            world.take(step).await;
        }
        let result = finish(&mut world, scenario).await;
        let trace = world.trace.take().unwrap_or_default().join("\n    ");
        result.map_err(|why| format!("{why}\n    {trace}"))
    })
}

/// The possible next steps; `None` at the end of the run.
async fn next(world: &mut World) -> Option<Vec<Step>> {
    world.run_until_idle().await;
    (!world.is_over()).then(|| world.steps())
}

struct Run<'a> {
    choices: &'a mut Vec<ChoicePoint>,
    known: &'a HashMap<u128, u128>,
}

impl Run<'_> {
    async fn go(self, scenario: &Scenario) -> RunEnd {
        let (mut world, mut depth, mut taken) = (World::new(scenario, false), 0, 0);
        while let Some(steps) = next(&mut world).await {
            taken += 1;
            if taken > STEPS_MAX {
                return RunEnd::Checked(Err("the run does not terminate".to_owned()));
            }
            let mut step = steps[0];
            if steps.len() > 1 {
                if depth == self.choices.len() {
                    let hash = world.hash();
                    if let Some(interleavings) = self.known.get(&hash) {
                        return RunEnd::Known(*interleavings);
                    }
                    let count = steps.len();
                    self.choices.push(ChoicePoint { hash, chosen: 0, count, interleavings: 0 });
                }
                let choice = &self.choices[depth];
                assert_eq!(choice.count, steps.len(), "the same steps lead to the same state");
                step = steps[choice.chosen];
                depth += 1;
            }
            world.take(step).await;
        }
        RunEnd::Checked(finish(&mut world, scenario).await)
    }
}

/// Ends a run: resolves all intents as later operations do, and checks the result before and after late messages are
/// delivered.
async fn finish(world: &mut World, scenario: &Scenario) -> Result<(), String> {
    let undisturbed = world.had_no_faults(&scenario.bounds);
    world.no_more_faults();
    check_intent_spans(world)?;
    let (client, names) = (world.add_gateway(false), scenario.keys());
    loop {
        world.advance_past_lifetimes().await;
        let (reader, dispatcher) = (client.clone(), Arc::clone(&client.dispatcher));
        let work = async move {
            let deadline = Instant::now() + CHECK_TIMEOUT;
            for name in names {
                let operation = Operation::get(vec![key(name)]);
                let done = dispatcher
                    .execute(&operation, Execution::new(Instant::now(), deadline, true))
                    .await;
                done.expect("a read after the end of the run");
            }
            let at = dispatcher.timestamp(deadline).await.expect("a timestamp");
            reader.read(names, Some(at), deadline).await.expect("a read");
        };
        run_in_order(world, client.number, work).await?;
        check(world, scenario)?;
        if world.late() == 0 {
            break;
        }
        while world.late() > 0 {
            world.deliver_late();
        }
        check(world, scenario)?;
    }
    if undisturbed && scenario.bounds.long_pauses == 0 {
        let unresolved = world.store.versions().into_iter().find(|version| version.unresolved);
        if let Some(version) = unresolved {
            return Err(format!("the background tasks left {version:?} unresolved"));
        }
    }
    world.advance_past_lifetimes().await;
    let number = client.number;
    run_in_order(world, number, overwrite(Arc::clone(&client.dispatcher), names)).await?;
    let locks = world.store.locks();
    if locks.is_empty() { Ok(()) } else { Err(format!("intents are left: {locks:?}")) }
}

/// The intents of a committed transaction lie in the spans that its primary names, which is unresolved until then.
fn check_intent_spans(world: &World) -> Result<(), String> {
    let locks = world.store.locks();
    let versions = world.store.versions().into_iter();
    for primary in versions.filter(|version| version.kind == WriteKind::Put) {
        let is_named = |key: &[u8]| primary.intent_spans.iter().any(|span| span.contains(key));
        let mut own = locks.iter().filter(|(_, lock)| {
            lock.start_ts == primary.id
                && [0, primary.writes_digest].contains(&lock.writes_digest)
                && lock.primary == primary.key
                && !lock.pessimistic
        });
        if let Some(missed) = own.find(|(key, _)| !is_named(key)) {
            return Err(format!("{primary:?} does not name {missed:?}"));
        }
    }
    Ok(())
}

/// Writes all keys, which encounters every remaining intent.
async fn overwrite(dispatcher: Arc<Dispatcher>, names: Keys) {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    let batch = (puts(names, "last"), crate::transaction::DeletedSpans::default());
    write_all(&dispatcher, &Arc::default(), batch, &|_, _| true, deadline.into())
        .await
        .expect("a last write");
}

/// Runs work to completion, while messages are delivered in their order.
async fn run_in_order(
    world: &mut World,
    number: usize,
    work: impl Future<Output = ()> + Send + 'static,
) -> Result<(), String> {
    world.spawn(number, work);
    for _ in 0..STEPS_MAX {
        world.run_until_idle().await;
        let Some(step) = world.next_in_order() else {
            let panicked = PANIC.with_borrow_mut(Option::take);
            return panicked.map_or(Ok(()), Err);
        };
        world.take(step).await;
    }
    Err("the remaining intents cannot be resolved".to_owned())
}

fn check(world: &World, scenario: &Scenario) -> Result<(), String> {
    let (events, versions) = (world.log.lock().clone(), world.store.versions());
    let events: Vec<(usize, Event)> = events;
    let checker = Checker {
        scripts: &scenario.clients,
        events: &events,
        versions: &versions,
        shared: world.shared,
    };
    checker.check().map_err(|why| format!("{why}\n{events:?}\n{versions:?}"))
}
