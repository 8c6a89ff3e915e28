//! Who has led placement and each range. The servers' logs tell it, because placement may be cut off, and reports late.

use crate::logs::range_in;
use rangedb_sim_world::{Machine, now};
use std::cell::RefCell;
use std::fmt;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Placement,
    Range(u64),
}

/// The beginning of a leader's term.
#[derive(Clone, Copy, Debug)]
pub struct Election {
    pub at: Duration,
    pub group: Group,
    pub leader: Machine,
}

thread_local! {
    static ELECTIONS: RefCell<Vec<Election>> = RefCell::default();
}

pub fn report_line(message: &str, fields: &str) {
    let group = match message {
        "serving as placement's leader" => Group::Placement,
        "became leader" => Group::Range(range_in(fields).get()),
        _ => return,
    };
    let election = Election { at: now(), group, leader: Machine::current() };
    ELECTIONS.with_borrow_mut(|elections| elections.push(election));
}

/// In their order. A leader that wins again is listed again.
pub fn since(time: Duration) -> Vec<Election> {
    ELECTIONS
        .with_borrow(|elections| elections.iter().filter(|it| it.at >= time).copied().collect())
}

pub fn latest(group: Group) -> Option<Machine> {
    ELECTIONS.with_borrow(|elections| Some(elections.iter().rfind(|it| it.group == group)?.leader))
}

impl fmt::Display for Group {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Placement => formatter.write_str("placement"),
            Self::Range(id) => write!(formatter, "range {id}"),
        }
    }
}
