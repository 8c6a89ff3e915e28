//! Places ranges by how busy nodes are (`docs/internals/scheduling.md`).
//!
//! Measurements vary and lag, and the first steps towards a better layout often gain nothing. So this is a cycle:
//! average the load (`window`), choose a whole layout (`search`), carry it out (`execution`), and wait until the
//! measurements show it. Invariant: nothing is measured or chosen while a layout is carried out.

mod cuts;
mod execution;
mod kept;
mod machines;
mod model;
pub(crate) mod packing;
mod search;
mod window;
mod write_rates;

pub(crate) use model::Inputs;

use crate::explanation::LoadDecision;
use crate::goal::{Goal, PlacedBy};
use crate::plan_builder::PlanBuilder;
use crate::{ClusterView, Policy, RangeView};
use cuts::Grain;
use kept::KeptRanges;
use rangedb_types::{MonotonicTime, NodeId};
use std::time::Duration;
use window::{LoadWindow, WARM, own_use, use_by_requests};

/// How long the measurements of nodes take to show a change.
const LAG: Duration = Duration::from_secs(12);
/// A layout is given up if it has made no copy for this long,
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(180);
/// or if all its copies together are slower than this.
const COPY_BYTES_PER_SECOND_MIN: f64 = 1e6;
/// A load is expected to last as long again as it has lasted, and at least this long.
const HORIZON_MIN: Duration = Duration::from_secs(600);
/// After so many layouts in a row the load moves, or the model is wrong: each further one doubles the pause.
const PROMPT_LAYOUTS: u32 = 6;
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// At most so many windows in a row are dropped because other rules change the busy ranges.
const UNSTEADY_WINDOWS_MAX: u32 = 6;
/// The share by which a layout must lower the use of the nodes that it changes.
const GAIN_MIN: f64 = 0.07;
/// The same once a layout has stayed, or noise would lift a gain near the threshold over it sooner or later.
const SETTLED_GAIN_MIN: f64 = 0.14;
/// The same for the first moves after a node has joined or returned. One node among many gains little, but balancing
/// by count cannot give it the ranges that are placed by load.
const NEW_NODE_GAIN_MIN: f64 = 0.01;

#[derive(Default)]
pub(crate) struct LoadPlacement {
    /// The usable nodes, each with whether it is preferred, and the policy. A change begins a new cycle.
    conditions: (Vec<(NodeId, bool)>, Policy),
    /// The number of usable nodes at its lowest since the last complete window.
    nodes_min: Option<usize>,
    /// The layout that is being carried out, in key order.
    goals: Vec<Goal>,
    /// With goals, when they are given up. Without, when the next window may begin.
    deadline: MonotonicTime,
    /// Copies postpone the deadline of the goals up to this time.
    latest_deadline: MonotonicTime,
    /// Some node is warm.
    is_warm: bool,
    /// Since when the load has lasted. A pause ends it only once no range is kept.
    warm_since: Option<MonotonicTime>,
    window: Option<LoadWindow>,
    unsteady_windows: u32,
    layouts_in_a_row: u32,
    /// The last window has left the layout as it was.
    is_settled: bool,
    kept: KeptRanges,
}

impl LoadPlacement {
    /// Advances the cycle.
    pub(crate) fn update(&mut self, inputs: Inputs<'_>) -> Option<LoadDecision> {
        self.restart_if_changed(inputs);
        let is_measured = inputs.now >= self.deadline;
        self.kept.update(inputs, &self.goals, self.is_warm, is_measured);
        if self.goals.is_empty() { self.measure(inputs) } else { self.check_goals(inputs) }
    }

    /// True if time alone can change a later plan.
    pub(crate) fn is_active(&self) -> bool {
        self.is_warm || self.window.is_some() || !self.kept.is_empty()
    }

    pub(crate) const fn has_goals(&self) -> bool {
        !self.goals.is_empty()
    }

    pub(crate) fn placed_by(&self, view: &ClusterView) -> Vec<PlacedBy<'_>> {
        let of = |range: &RangeView| match execution::overlapping(&self.goals, range).first() {
            Some(goal) => PlacedBy::Goal(goal),
            None if !self.kept.contains(range) => PlacedBy::Count,
            // Until then, a layout may have other nodes for the followers.
            None if self.is_settled
                && range.reads_per_second > 0
                && range.load.follower_micros == 0 =>
            {
                PlacedBy::LeaderLoad
            }
            None => PlacedBy::Load,
        };
        view.ranges.iter().map(of).collect()
    }

    pub(crate) fn add_steps(&self, plan: &mut PlanBuilder<'_>) {
        execution::add_steps(plan, &self.goals);
    }

    fn restart_if_changed(&mut self, Inputs { cluster, policy, now, .. }: Inputs<'_>) {
        let usable = cluster.nodes.iter().filter(|it| it.is_up() && it.takes_part_in_balancing());
        let conditions: (Vec<_>, _) =
            (usable.map(|it| (it.view.node_id, it.view.preferred)).collect(), *policy);
        // The loss of a node ends only the goals that need it, so the others do not stop amid their copies.
        let (nodes, chosen_for) = (&conditions.0, &self.conditions.0);
        let goals_stay = self.has_goals()
            && conditions.1 == self.conditions.1
            && nodes.iter().all(|node| chosen_for.binary_search(node).is_ok());
        if goals_stay || conditions == self.conditions {
            return;
        }
        // Unless their nodes are still warm, ranges are placed by count again, so that a new node gets its share.
        let until = MonotonicTime(now.0 + LAG);
        let kept = std::mem::take(&mut self.kept).ending_at(until);
        let nodes_min = Some(conditions.0.len().min(self.nodes_min.unwrap_or(usize::MAX)));
        *self = Self { conditions, nodes_min, deadline: until, kept, ..Self::default() };
    }

    fn check_goals(&mut self, inputs: Inputs<'_>) -> Option<LoadDecision> {
        let before = self.goals.len();
        self.goals.retain(|goal| execution::is_possible(goal, inputs));
        let dropped = before - self.goals.len();
        let open = self.goals.iter().filter(|goal| !execution::is_reached(goal, inputs)).count();
        if self.goals.iter().any(|goal| execution::is_copying(goal, inputs.view)) {
            self.deadline = MonotonicTime(inputs.now.0 + LAYOUT_TIMEOUT).min(self.latest_deadline);
        }
        if open > 0 && inputs.now < self.deadline {
            let text = || format!("{dropped} ranges of the layout can no longer get their nodes");
            return (dropped > 0).then(text).map(LoadDecision::new);
        }
        self.goals.clear();
        let factor = 2_u32.saturating_pow(self.layouts_in_a_row.saturating_sub(PROMPT_LAYOUTS));
        self.deadline = MonotonicTime(inputs.now.0 + (LAG * factor).min(PAUSE_MAX));
        let reached = before - dropped - open;
        Some(LoadDecision::new(format!("{reached} of {before} ranges of the layout are in place")))
    }

    fn measure(&mut self, inputs: Inputs<'_>) -> Option<LoadDecision> {
        let Inputs { cluster, policy, now, .. } = inputs;
        let is_warm =
            |node| own_use(cluster, node).max(use_by_requests(node.requests, policy)) >= WARM;
        self.is_warm = cluster.nodes.iter().any(is_warm);
        if self.is_warm {
            self.warm_since.get_or_insert(now);
        } else if self.kept.is_empty() {
            self.warm_since = None;
        }
        if now < self.deadline {
            return None;
        }
        if self.window.is_none() && !self.is_warm {
            self.layouts_in_a_row = 0;
            // A layout may have cooled its nodes, and left ranges that only another one joins.
            if self.kept.len() < 2 {
                return None;
            }
        }
        self.window.get_or_insert_with(|| LoadWindow::new(inputs)).add(inputs);
        let window = self.window.take_if(|window| window.is_complete(now))?;
        if !window.is_steady(inputs.view) && self.unsteady_windows < UNSTEADY_WINDOWS_MAX {
            self.unsteady_windows += 1;
            self.deadline = MonotonicTime(now.0 + LAG);
            return None;
        }
        self.unsteady_windows = 0;
        Some(self.choose(window, inputs))
    }

    fn choose(&mut self, window: LoadWindow, inputs: Inputs<'_>) -> LoadDecision {
        let horizon = inputs.now.since(self.warm_since.unwrap_or(inputs.now)).max(HORIZON_MIN);
        let needed = if self.is_settled { SETTLED_GAIN_MIN } else { GAIN_MIN };
        let requests = window.requests();
        let mut model = window.into_model(inputs, horizon);
        if !self.is_warm {
            // The load may have ended within the window.
            model.nodes.iter_mut().for_each(|it| (it.is_warm, it.is_saturated) = (false, false));
        }
        let mut choice = search::choose(&model, &Grain::ALL, needed);
        let nodes = self.conditions.0.len();
        let has_new_node = self.nodes_min.replace(nodes).is_some_and(|before| before < nodes);
        if !choice.is_enough() && has_new_node && !self.kept.is_empty() {
            // Balancing would copy these bytes too.
            model.horizon = Duration::MAX;
            let moves = search::choose(&model, &[Grain::Present], NEW_NODE_GAIN_MIN);
            if moves.is_enough() {
                choice = moves;
            }
        }
        let (verdict, is_repeated) = if choice.is_enough() {
            self.goals = choice.goals;
            self.layouts_in_a_row += 1;
            self.is_settled = false;
            self.kept.layout_requests = Some(requests);
            self.deadline = MonotonicTime(inputs.now.0 + LAYOUT_TIMEOUT);
            let copying = Duration::from_secs((choice.bytes / COPY_BYTES_PER_SECOND_MIN) as u64);
            self.latest_deadline = MonotonicTime(self.deadline.0 + copying);
            ("changes", false)
        } else {
            let is_repeated = self.is_settled;
            self.layouts_in_a_row = 0;
            self.is_settled = true;
            ("stays", is_repeated)
        };
        let (gain, needed, figures) = (100.0 * choice.gain, 100.0 * choice.needed, choice.figures);
        let megabytes = choice.bytes / 1e6;
        let text = format!(
            "the layout {verdict}: gain {gain:.0} %, needed {needed:.0} %, copies of {megabytes:.0} MB; {figures}"
        );
        LoadDecision { text, is_repeated }
    }
}
