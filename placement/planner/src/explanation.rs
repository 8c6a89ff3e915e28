//! Explains why changes that are needed are not in the plan, and what was decided about load.

/// Maximum number of reasons kept in full; the others are only counted.
const PENDING_MAX: usize = 100;

/// Changes that are needed and cannot start yet, as sentences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    pending: Vec<String>,
    omitted: usize,
    /// The number of ranges with fewer live replicas than the replication factor.
    pub under_replicated: usize,
    pub misplaced: Misplaced,
}

/// Numbers of ranges with a replica outside their tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Misplaced {
    pub ranges: usize,
    /// Those for which no node of the tier is available.
    pub blocked: usize,
}

impl Explanation {
    pub(crate) fn add_pending(&mut self, why: impl FnOnce() -> String) {
        if self.pending.len() < PENDING_MAX {
            self.pending.push(why());
        } else {
            self.omitted += 1;
        }
    }

    /// One sentence for each pending change; the last one counts those left out.
    pub fn pending(&self) -> Vec<String> {
        let mut pending = self.pending.clone();
        if self.omitted > 0 {
            pending.push(format!("and {} more", self.omitted));
        }
        pending
    }
}

/// A decision about load, with its figures. It names no keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadDecision {
    pub text: String,
    /// Like the decision before, it changes nothing.
    pub is_repeated: bool,
}

impl LoadDecision {
    pub(crate) const fn new(text: String) -> Self {
        Self { text, is_repeated: false }
    }
}

/// "1 node is up", "2 nodes are up".
pub(crate) fn nodes_are_up(count: usize) -> String {
    if count == 1 { "1 node is up".to_owned() } else { format!("{count} nodes are up") }
}

/// "1 voter", "2 voters".
pub fn count_of(count: usize, thing: &str) -> String {
    if count == 1 { format!("1 {thing}") } else { format!("{count} {thing}s") }
}
