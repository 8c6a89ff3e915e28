//! Finds cycles: strongly connected components (Tarjan, "Depth-First Search and Linear Graph Algorithms", SIAM J.
//! Comput. 1972), and short cycles inside them.

use super::graph::{Kinds, State, Subgraph};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of components searched for a cycle; there may be thousands.
const COMPONENTS_MAX: usize = 200;
/// Maximum number of edges of a component through which the shortest cycle is searched.
const TRIES_MAX: usize = 12;
const NONE: usize = usize::MAX;

/// Returns one short cycle per component, as edge numbers, with at least one edge of a kind in `with`, and the
/// number of components that have one.
pub fn cycles(subgraph: Subgraph<'_>, with: Kinds) -> (Vec<Vec<usize>>, usize) {
    let components = components(subgraph);
    let mut through: BTreeMap<usize, Vec<(State, usize, State)>> = BTreeMap::new();
    for (edge, is_with) in subgraph.graph.edges().iter().map(|e| with.has(e.kind)).enumerate() {
        for from in subgraph.sources(edge).filter(|_| is_with) {
            if let Some(to) = subgraph.step(from, edge)
                && components[from] == components[to]
            {
                through.entry(components[from]).or_default().push((from, edge, to));
            }
        }
    }
    let predecessors = vec![None; subgraph.states()];
    let mut search =
        Search { subgraph, components: &components, predecessors, reached: Vec::new() };
    let mut found = Vec::new();
    for edges in through.values().take(COMPONENTS_MAX) {
        let every = edges.len().div_ceil(TRIES_MAX);
        let tried = edges.iter().step_by(every).filter_map(|(from, edge, to)| {
            let mut cycle = search.path(*to, *from)?;
            cycle.insert(0, *edge);
            Some(cycle)
        });
        found.extend(tried.min_by_key(Vec::len));
    }
    (found, through.len())
}

struct Search<'a> {
    subgraph: Subgraph<'a>,
    components: &'a [usize],
    /// For each reached state, the previous state and the edge.
    predecessors: Vec<Option<(State, usize)>>,
    /// The states that have an entry in `predecessors`.
    reached: Vec<State>,
}

impl Search<'_> {
    /// The shortest path inside a component.
    fn path(&mut self, from: State, to: State) -> Option<Vec<usize>> {
        for state in self.reached.drain(..) {
            self.predecessors[state] = None;
        }
        let mut queue = VecDeque::from([from]);
        while let Some(state) = queue.pop_front() {
            if state == to {
                return Some(self.path_back(from, to));
            }
            for edge in self.subgraph.out(state) {
                let Some(next) = self.subgraph.step(state, edge) else { continue };
                let inside = self.components[next] == self.components[from];
                if inside && next != from && self.predecessors[next].is_none() {
                    self.predecessors[next] = Some((state, edge));
                    self.reached.push(next);
                    queue.push_back(next);
                }
            }
        }
        None
    }

    fn path_back(&self, from: State, to: State) -> Vec<usize> {
        let (mut path, mut at) = (Vec::new(), to);
        while let Some((before, edge)) = self.predecessors[at].filter(|_| at != from) {
            path.push(edge);
            at = before;
        }
        path.reverse();
        path
    }
}

/// The component number of each state.
fn components(subgraph: Subgraph<'_>) -> Vec<usize> {
    let size = subgraph.states();
    let mut tarjan = Tarjan {
        subgraph,
        found: vec![NONE; size],
        low: vec![NONE; size],
        component: vec![NONE; size],
        stack: Vec::new(),
        visited: 0,
        components: 0,
    };
    for state in 0..size {
        if tarjan.found[state] == NONE {
            tarjan.visit(state);
        }
    }
    tarjan.component
}

struct Tarjan<'a> {
    subgraph: Subgraph<'a>,
    /// The visiting order of the states.
    found: Vec<usize>,
    /// The earliest state known to be reachable in the same component.
    low: Vec<usize>,
    component: Vec<usize>,
    stack: Vec<State>,
    visited: usize,
    components: usize,
}

impl Tarjan<'_> {
    fn enter(&mut self, state: State) -> (State, std::ops::Range<usize>) {
        self.found[state] = self.visited;
        self.low[state] = self.visited;
        self.visited += 1;
        self.stack.push(state);
        (state, self.subgraph.out(state))
    }

    /// Uses an explicit stack, because a chain of transactions may be deeper than a thread's stack.
    fn visit(&mut self, root: State) {
        let mut calls = vec![self.enter(root)];
        while let Some((state, edges)) = calls.last_mut() {
            let state = *state;
            if let Some(edge) = edges.next() {
                let Some(next) = self.subgraph.step(state, edge) else { continue };
                if self.found[next] == NONE {
                    calls.push(self.enter(next));
                } else if self.component[next] == NONE {
                    self.low[state] = self.low[state].min(self.found[next]);
                }
                continue;
            }
            calls.pop();
            if let Some((above, _)) = calls.last() {
                self.low[*above] = self.low[*above].min(self.low[state]);
            }
            if self.low[state] == self.found[state] {
                self.close(state);
            }
        }
    }

    fn close(&mut self, root: State) {
        while let Some(state) = self.stack.pop() {
            self.component[state] = self.components;
            if state == root {
                break;
            }
        }
        self.components += 1;
    }
}
