//! Cuts the busy keys into parts of equal load, and predicts the work of each part.
//!
//! Neighbours that could be merged are cut as one run. So two ranges can become three, and nine can become one.

use super::model::{Model, Part, Source, Work};
use crate::merge_pairs::{join_bytes_max, may_join};
use rangedb_types::Span;

/// A range's work grows with its requests to this power, because a busier range fills its batches better. Fitted to
/// the rates of three servers with one range and with nine.
const WRITE_EXPONENT: f64 = 0.65;
const READ_EXPONENT: f64 = 0.9;
/// The exponent of writes applies in full if a follower has this share of the leader's work.
const WRITTEN_FOLLOWER_SHARE: f64 = 0.25;
/// The work of a transaction over several ranges, relative to one within a range: five proposals, but the same reads.
const SPANNING_FACTOR: f64 = 4.0;
/// A run with this share of the cluster's work for such transactions contains all their keys.
const SELF_CONTAINED_SHARE: f64 = 0.8;
/// A present bound is preferred to a key that is better by less than this share of a part.
const BOUND_TOLERANCE: f64 = 0.1;
/// No part has less than this share of an equal one.
const PART_MIN: f64 = 0.4;

/// Into how many parts the whole load is cut.
#[derive(Clone, Copy, Debug)]
pub(super) enum Grain {
    Present,
    /// Best for transactions between any keys.
    One,
    /// One for each disjoint group of nodes: best for writes.
    PerGroup,
    /// One for each member of such a group: best for reads. They merge without a copy if writes follow.
    PerMember,
    /// Needs fewer copies, and uses the nodes that fill no group.
    PerNode,
    /// For ranges of unequal load that cannot be merged.
    TwoPerNode,
}

impl Grain {
    /// Those that are less work to reach and to run come first.
    pub(super) const ALL: [Self; 6] = [
        Self::Present,
        Self::One,
        Self::PerGroup,
        Self::PerMember,
        Self::PerNode,
        Self::TwoPerNode,
    ];
}

/// A key at which a part may begin or end.
#[derive(Clone, Copy)]
struct Cut<'a> {
    key: &'a [u8],
    /// The requests of the run before the key, and those that a new bound there would cut, in an arbitrary unit.
    left: f64,
    severed: f64,
    is_bound: bool,
    /// The share of its range's load before the key.
    inner_share: f64,
    /// The range of the run that has the key.
    source: usize,
    /// Among the possible cuts of the run.
    position: usize,
}

/// The parts in key order, each on the nodes of its source.
pub(super) fn parts<'a>(model: &'a Model<'a>, grain: Grain) -> Vec<Part<'a>> {
    let (mut parts, mut rest) = (Vec::new(), &model.sources[..]);
    while !rest.is_empty() {
        let run;
        (run, rest) = rest.split_at(run_length(model, rest));
        match part_count(model, run, grain).and_then(|count| cut(model, run, grain, count)) {
            Some(new) => parts.extend(new),
            None => parts.extend(run.iter().map(Part::unchanged)),
        }
    }
    parts
}

/// How many of the first ranges could be one range that no setting would split.
fn run_length(model: &Model<'_>, sources: &[Source<'_>]) -> usize {
    let (cluster, policy) = (model.inputs.cluster, model.inputs.policy);
    let bytes_max = if policy.merges_any_size {
        join_bytes_max(policy, sources[0].range)
    } else {
        policy.merge_size_bytes
    };
    let limits = [bytes_max, policy.split_requests_per_second, policy.split_bytes_per_second];
    let figures = |Source { range, .. }: &Source<'_>| {
        [range.size_bytes.unwrap_or(0), range.requests(), range.bytes_written_per_second]
    };
    let mut sums = figures(&sources[0]);
    let joins = |pair: &&[Source<'_>]| {
        sums.iter_mut().zip(figures(&pair[1])).for_each(|(sum, it)| *sum = sum.saturating_add(it));
        sums.iter().zip(limits).all(|(sum, limit)| limit == 0 || *sum < limit)
            && pair.iter().all(|source| model.is_sound(source))
            && may_join(pair[0].range, pair[1].range, cluster, policy)
    };
    1 + sources.windows(2).take_while(joins).count()
}

/// The run's share of the parts; `None` if its bounds stay.
fn part_count(model: &Model<'_>, run: &[Source<'_>], grain: Grain) -> Option<usize> {
    let (cluster, policy) = (model.inputs.cluster, model.inputs.policy);
    let is_saturated = run.iter().flat_map(|it| &it.nodes).any(|it| model.nodes[*it].is_saturated);
    if !policy.layouts_change_bounds || model.by_requests || !model.is_sound(&run[0]) {
        return None;
    }
    let group = cluster.nodes[run[0].nodes[0]].group();
    let nodes = cluster.nodes.iter().zip(&model.nodes).filter(|(node, load)| {
        node.view.tier == group.tier && node.takes_part_in_balancing() && load.is_measured()
    });
    let leaders = nodes.clone().filter(|(node, _)| node.group() == group);
    let own: f64 = run.iter().map(|source| source.work.leader).sum();
    let all: f64 = leaders.clone().map(|(_, load)| load.led_work).sum();
    let members = run[0].nodes.len();
    let groups = nodes.count() / members;
    let count = match grain {
        Grain::Present => return None,
        Grain::One => 1,
        Grain::PerGroup => leaders.count().min(groups),
        Grain::PerMember => leaders.count().min(groups * members),
        Grain::PerNode => leaders.count(),
        Grain::TwoPerNode => 2 * leaders.count(),
    };
    let count = ((count as f64 * own / all.max(own)).round() as usize).max(1);
    (count < run.len() || is_saturated).then_some(count)
}

/// `None` if a part would join ranges of which none has nodes that may receive the others.
fn cut<'a>(
    model: &Model<'_>,
    run: &'a [Source<'a>],
    grain: Grain,
    count: usize,
) -> Option<Vec<Part<'a>>> {
    let sum = |of: fn(&Source<'_>) -> f64| run.iter().map(of).sum::<f64>();
    let (work, spanning) = (sum(|it| it.work.leader), sum(|it| it.spanning));
    let written = (sum(|it| it.work.follower) / work / WRITTEN_FOLLOWER_SHARE).min(1.0);
    let exponent = READ_EXPONENT + written * (WRITE_EXPONENT - READ_EXPONENT);
    let possible = possible_cuts(run, exponent);
    let members = run[0].nodes.len();
    let chosen = if matches!(grain, Grain::PerMember) && count.is_multiple_of(members) {
        choose_cuts_in_groups(&possible, count / members, members)
    } else {
        choose_cuts(&possible, count)
    };
    let is_united = chosen.len() == 2 && run.len() > 1;
    let factor = if is_united && spanning >= SELF_CONTAINED_SHARE * model.spanning {
        1.0 - (spanning / work).min(1.0) * (1.0 - 1.0 / SPANNING_FACTOR)
    } else {
        let severed =
            chosen.iter().map(|it| it.severed).sum::<f64>() / chosen[chosen.len() - 1].left;
        1.0 + severed.min(1.0) * (SPANNING_FACTOR - 1.0)
    };
    let part = |ends: &[Cut<'_>]| {
        let (start, end) = (ends[0], ends[1]);
        let middle = possible.partition_point(|it| it.left <= start.left.midpoint(end.left));
        let middle = &run[possible[middle.saturating_sub(1)].source];
        let contents = contents(run, start, end);
        let covered = || contents.iter().map(|(source, _)| *source);
        let source = std::iter::once(middle)
            .chain(covered())
            .find(|it| model.may_hold(&contents, &it.nodes))?;
        let all = covered().fold(Work::default(), |sum, it| Work {
            leader: sum.leader + it.work.leader,
            follower: sum.follower + it.work.follower,
        });
        let work = all.times(factor * (end.left - start.left).powf(exponent) / all.leader);
        let span = Span { start: start.key.to_vec(), end: end.key.to_vec() };
        Some(Part { source, span, nodes: source.nodes.clone(), work, contents })
    };
    chosen.windows(2).map(part).collect()
}

/// Nodes do not report the bytes between split keys, so a range's bytes are taken to lie where its load does.
fn contents<'a>(run: &'a [Source<'a>], start: Cut<'_>, end: Cut<'_>) -> Vec<(&'a Source<'a>, f64)> {
    let of = |index: usize| {
        let from = if index == start.source { start.inner_share } else { 0.0 };
        let to = if index == end.source { end.inner_share } else { 1.0 };
        (&run[index], run[index].bytes() * (to - from).max(0.0))
    };
    let begins_before_end = |index: &usize| {
        end.key.is_empty() || run[*index].range.descriptor.span.start.as_slice() < end.key
    };
    (start.source..=end.source).filter(begins_before_end).map(of).collect()
}

/// In key order, from the start of the run to its end.
fn possible_cuts<'a>(run: &'a [Source<'a>], exponent: f64) -> Vec<Cut<'a>> {
    let bound = |key, left, source| Cut {
        key,
        left,
        severed: 0.0,
        is_bound: true,
        inner_share: 0.0,
        source,
        position: 0,
    };
    let (mut cuts, mut left) = (Vec::new(), 0.0);
    for (source, Source { range, work, split_keys, .. }) in run.iter().enumerate() {
        let requests = work.leader.powf(1.0 / exponent);
        let share = |permille: u32| requests * f64::from(permille.min(1_000)) / 1e3;
        cuts.push(bound(&range.descriptor.span.start, left, source));
        cuts.extend(split_keys.iter().map(|it| Cut {
            key: &it.key,
            left: left + share(it.left_permille),
            severed: share(it.cut_permille),
            is_bound: false,
            inner_share: f64::from(it.left_permille.min(1_000)) / 1e3,
            source,
            position: 0,
        }));
        left += requests;
    }
    let last = run.len() - 1;
    cuts.push(Cut { inner_share: 1.0, ..bound(&run[last].range.descriptor.span.end, left, last) });
    cuts.into_iter().enumerate().map(|(position, cut)| Cut { position, ..cut }).collect()
}

/// Chooses the bounds between groups first, so that present groups keep their keys.
fn choose_cuts_in_groups<'a>(possible: &[Cut<'a>], groups: usize, members: usize) -> Vec<Cut<'a>> {
    let mut chosen = vec![possible[0]];
    for ends in choose_cuts(possible, groups).windows(2) {
        chosen.extend(&choose_cuts(&possible[ends[0].position..=ends[1].position], members)[1..]);
    }
    chosen
}

/// Both ends, and between them the cuts nearest to equal steps. A hot key, or too few keys, leave fewer parts.
fn choose_cuts<'a>(possible: &[Cut<'a>], count: usize) -> Vec<Cut<'a>> {
    let (start, end) = (possible[0], possible[possible.len() - 1]);
    let step = (end.left - start.left) / count as f64;
    let mut chosen = vec![start];
    for number in 1..count {
        let distance = |cut: &Cut<'_>| {
            ((cut.left - start.left) / step - number as f64).abs()
                - f64::from(cut.is_bound) * BOUND_TOLERANCE
        };
        let nearest = possible.iter().min_by(|a, b| distance(a).total_cmp(&distance(b)));
        let previous = chosen[chosen.len() - 1].left;
        chosen.extend(
            nearest.filter(|cut| (cut.left - previous).min(end.left - cut.left) >= PART_MIN * step),
        );
    }
    chosen.push(end);
    chosen
}
