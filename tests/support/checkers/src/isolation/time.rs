//! The order of transaction starts and ends, and the edges that follow from it.

use super::graph::{Edge, Kind};
use super::index::{Index, Number};
use std::collections::HashMap;

/// The start or end of a committed transaction. A transaction with an unknown outcome has no end, because it may be
/// committed at any later time.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    Begun(Number),
    Ended(Number),
}

/// All events in time order. At the same time starts come before ends, so that no order is derived from them.
pub fn events(index: &Index<'_>) -> Vec<Event> {
    let mut events = Vec::new();
    for (number, _) in index.committed() {
        let transaction = &index.transactions[number];
        events.push((transaction.begun, 0, Event::Begun(number)));
        if transaction.version().is_some() {
            events.push((transaction.ended, 1, Event::Ended(number)));
        }
    }
    events.sort_by_key(|(time, kind, _)| (*time, *kind));
    events.into_iter().map(|(_, _, event)| event).collect()
}

/// Edges from each transaction to those that began after its end, without transitive edges.
pub fn edges(index: &Index<'_>) -> Vec<Edge> {
    let mut edges = Vec::new();
    let mut newest: Vec<Number> = Vec::new();
    let mut by_process: HashMap<u32, Number> = HashMap::new();
    for event in events(index) {
        match event {
            Event::Begun(number) => {
                let before = by_process.get(&index.transactions[number].process).copied();
                edges.extend(before.map(|before| Edge::in_time(before, number, Kind::Session)));
                let others = newest.iter().filter(|other| Some(**other) != before);
                edges.extend(others.map(|other| Edge::in_time(*other, number, Kind::RealTime)));
            }
            Event::Ended(number) => {
                let transaction = &index.transactions[number];
                newest.retain(|other| index.transactions[*other].ended >= transaction.begun);
                newest.push(number);
                by_process.insert(transaction.process, number);
            }
        }
    }
    edges
}
