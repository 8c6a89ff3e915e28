//! The scenarios: which clients run, where the keys lie, and which faults may occur.

use super::client::{Keys, Script};
use super::node::InjectedBug;
use std::time::Duration;

/// The ranges that contain the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ranges {
    One,
    /// One range for each key.
    Two,
    /// Two ranges for the first gateway, and one for all others: their routes are from before and after a merge.
    Merging,
}

impl Ranges {
    /// The ranges that the first gateway knows, and those that the others know.
    pub(super) const fn known(self) -> [&'static [u64]; 2] {
        match self {
            Self::One => [&[1], &[1]],
            Self::Two => [&[2, 3], &[2, 3]],
            Self::Merging => [&[2, 3], &[1]],
        }
    }
}

/// One scenario.
#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) ranges: Ranges,
    pub(super) clients: Vec<Script>,
    /// The number of clients, from the first on, that call the same gateway. With more than one, no gateway may crash.
    pub(super) at_first_gateway: usize,
    /// How long a client waits for an answer.
    pub(super) client_timeout: Duration,
    pub(super) bounds: Bounds,
    pub(super) bug: Option<InjectedBug>,
    /// States are also distinguished by the order of a gateway's answers. This results in more states, and suits
    /// small scenarios.
    pub(super) exact: bool,
}

impl Scenario {
    /// The keys that are read and written at the end of a run. `aa` lies in the range of `a`.
    pub(super) fn keys(&self) -> Keys {
        if self.at_first_gateway > 1 {
            return &["a", "aa", "ab", "b", "ba", "bb"];
        }
        let has_three = self.clients.iter().any(|script| {
            matches!(script, Script::MixedTokens { .. }) || script.writes().contains(&"aa")
        });
        if has_three { &["a", "aa", "b"] } else { &["a", "b"] }
    }
}

/// Limits for the number of faults and pauses in a run.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Bounds {
    pub(super) crashes: usize,
    /// Requests whose connection breaks before the answer.
    pub(super) losses: usize,
    /// Pauses after which waiting operations retry.
    pub(super) short_pauses: usize,
    /// Pauses after which the lifetime of intents has ended.
    pub(super) long_pauses: usize,
    /// Leaders of different ranges that are paused and replaced; must be 0 while ranges merge.
    pub(super) leader_changes: usize,
    /// How often all clients may wait before the choices end. From then on, messages are delivered in order.
    pub(super) waits: usize,
}
