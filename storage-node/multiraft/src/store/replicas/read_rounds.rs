//! Support rounds on request, which confirm a lease without a clock (`docs/internals/leases.md`).
//!
//! One round serves the reads of all ranges that were waiting when it began. The next one begins when it is answered,
//! so rounds get larger with the load. Those to distant nodes overlap, or a read would wait for two.

use crate::store::{Store, metrics};
use parking_lot::Mutex;
use rangedb_replica::support::{SupportRound, SupportTable};
use rangedb_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// How long a round may be unanswered before the next one begins.
const OVERLAP_AFTER: Duration = Duration::from_millis(2);

/// The rounds that reads have requested, and the reads that wait for them.
pub struct ReadRounds {
    support: Arc<SupportTable>,
    /// The cluster's setting `lease_reads`.
    trusts_leases: AtomicBool,
    state: Mutex<State>,
    /// Wakes the task of the rounds.
    due: Notify,
}

#[derive(Default)]
struct State {
    /// The nodes that the next round asks.
    nodes: Vec<NodeId>,
    /// The last requested round and its beginning, until a node acknowledges it.
    unanswered: Option<(SupportRound, Instant)>,
    /// Emptied by every periodic round.
    waiting: BTreeMap<SupportRound, Arc<Notify>>,
}

impl Store {
    /// Sets whether a lease alone confirms a read. Promises are kept in either case, so nodes may differ in this.
    pub fn set_lease_reads(&self, is_on: bool) {
        self.shared.read_rounds.trusts_leases.store(is_on, Ordering::Relaxed);
    }
}

impl ReadRounds {
    pub(crate) fn new(support: Arc<SupportTable>) -> Arc<Self> {
        let (trusts_leases, state, due) = Default::default();
        Arc::new(Self { support, trusts_leases, state, due })
    }

    pub(crate) fn trusts_leases(&self) -> bool {
        self.trusts_leases.load(Ordering::Relaxed)
    }

    /// Requests a round with these nodes that begins after this call.
    pub(crate) fn request(&self, nodes: impl Iterator<Item = NodeId>) -> SupportRound {
        let mut state = self.state.lock();
        if state.nodes.is_empty() {
            self.due.notify_one();
        }
        for node_id in nodes {
            if !state.nodes.contains(&node_id) {
                state.nodes.push(node_id);
            }
        }
        self.support.next_round()
    }

    /// Resolves at the next acknowledgement of `round` or of a later one, or at the next periodic round.
    pub(crate) fn changed(&self, round: SupportRound) -> impl Future<Output = ()> + use<> {
        let mut state = self.state.lock();
        Arc::clone(state.waiting.entry(round).or_default()).notified_owned()
    }

    pub(crate) fn record_acknowledgement(&self, round: SupportRound) {
        let mut state = self.state.lock();
        if state.unanswered.take_if(|(last, _)| *last <= round).is_some() && !state.nodes.is_empty()
        {
            self.due.notify_one();
        }
        while let Some(first) = state.waiting.first_entry().filter(|it| *it.key() <= round) {
            first.remove().notify_waiters();
        }
    }

    /// Lets the reads whose round is not answered check whether their lease has ended.
    pub(crate) fn wake_all(&self) {
        let waiting = std::mem::take(&mut self.state.lock().waiting);
        waiting.values().for_each(|reads| reads.notify_waiters());
    }

    /// Waits until a requested round is due, and begins it by `begin`. Returns the nodes that must get a frame.
    pub(crate) async fn next(&self, begin: impl FnOnce() -> SupportRound) -> Vec<NodeId> {
        loop {
            let overlap_at = {
                let (mut state, now) = (self.state.lock(), Instant::now());
                let overlap_at = state.unanswered.map(|(_, began)| began + OVERLAP_AFTER);
                if !state.nodes.is_empty() && overlap_at.is_none_or(|at| at <= now) {
                    metrics::READ_ROUNDS.inc();
                    state.unanswered = Some((begin(), now));
                    return std::mem::take(&mut state.nodes);
                }
                overlap_at.filter(|_| !state.nodes.is_empty())
            };
            match overlap_at {
                Some(at) => drop(timeout_at(at, self.due.notified()).await),
                None => self.due.notified().await,
            }
        }
    }
}
