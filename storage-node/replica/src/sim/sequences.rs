//! No write of a sequence enters the log unless the one before it will be applied first.

use super::{Cluster, Input, write_of};
use crate::command::{BoundaryChange, MergeId};
use crate::error::ProposeError::{self, OutOfSequence, Overloaded};
use crate::proposals::{Sequence, WriteProposal};
use rangedb_types::RangeId;
use std::sync::Arc;

impl Cluster {
    fn propose_in_sequence(&mut self, id: u64, value: u64, size_bytes: usize, sequence: &Sequence) {
        let (results, of_reply) = (Arc::clone(&self.results), sequence.clone());
        let reply = Box::new(move |result: Result<(), ProposeError>| {
            results.lock().push((value, result.inspect_err(|_| of_reply.set_broken())));
        });
        let (term, sequence, mut command) =
            (self.replica(id).term(), Some(sequence.clone()), write_of(value));
        command.mutations[0].key = vec![b'k'; size_bytes].into();
        let write = WriteProposal {
            term,
            epoch_version: 1,
            command,
            size_bytes,
            reply,
            on_commit: None,
            sequence,
        };
        self.step(id, Input::Propose(write));
    }
}

#[test]
fn a_small_write_does_not_follow_a_large_one_for_which_the_log_has_no_room() {
    let (mut cluster, sequence) = (Cluster::voters(3), Sequence::default());
    let leader = cluster.elect();
    for (value, size_bytes) in [(1, 10), (2, 64 << 20), (3, 10)] {
        cluster.propose_in_sequence(leader, value, size_bytes, &sequence);
    }
    cluster.process(leader);
    cluster.deliver_all();
    assert_eq!(
        *cluster.results.lock(),
        [(2, Err(Overloaded)), (3, Err(OutOfSequence)), (1, Ok(()))]
    );
}

#[test]
fn a_sequence_ends_at_a_pending_freeze() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let epoch = cluster.replica(leader).descriptor().epoch;
    let change = BoundaryChange::Freeze(MergeId { left_range_id: RangeId(2), left_version: 1 });
    cluster.step(leader, Input::ChangeBoundary { epoch, change, reply: Box::new(drop) });
    cluster.propose_in_sequence(leader, 1, 10, &Sequence::default());
    cluster.process(leader);
    assert_eq!(*cluster.results.lock(), [(1, Err(OutOfSequence))]);
}
