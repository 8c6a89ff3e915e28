//! When operators start and end, and the commands that they send.

use super::*;
use rangedb_types::Epoch;

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(Duration::from_millis(ms))
}

fn add(range: u64, conf_version: u64, node: u64) -> Operator {
    Operator {
        range_id: RangeId(range),
        epoch: Epoch { version: 1, conf_version },
        leader: NodeId(1),
        step: Step::AddLearner { node_id: NodeId(node) },
        why: String::new(),
    }
}

fn replica_of(outgoing: &OutgoingCommand) -> (u64, u64) {
    let Some(Command::ChangeReplicas(change)) = &outgoing.command.command else {
        panic!("a change of replicas")
    };
    let replica = change.changes[0].replica.as_ref().unwrap();
    (replica.replica_id, replica.node_id)
}

#[test]
fn a_command_is_sent_once_and_again_after_a_while_with_the_same_id() {
    let mut operators = OperatorController::default();
    operators.update(vec![add(1, 1, 2)], |_| 3, at(0));
    assert_eq!(operators.missing_ids(), 1);
    assert!(operators.due_commands(at(0)).is_empty(), "no id yet");
    operators.add_ids([50, 51]);
    let first = operators.due_commands(at(0));
    assert_eq!(replica_of(&first[0]), (50, 2));
    operators.update(vec![add(1, 1, 2)], |_| 3, at(0));
    assert!(operators.due_commands(at(2_999)).is_empty());
    assert_eq!(operators.due_commands(at(3_000)), first);
    // The range's epoch has changed: the next step is sent at once.
    operators.update(vec![add(1, 2, 3)], |_| 3, at(0));
    assert_eq!(replica_of(&operators.due_commands(at(3_001))[0]), (51, 3));
}

#[test]
fn another_target_for_the_same_epoch_does_not_race_with_the_first() {
    let mut operators = OperatorController::default();
    operators.add_ids([50, 51]);
    operators.update(vec![add(1, 1, 2)], |_| 3, at(0));
    let first = operators.due_commands(at(0));
    operators.update(vec![add(1, 1, 3)], |_| 3, at(0));
    assert_eq!(operators.due_commands(at(5_000)), first);
    operators.update(vec![add(1, 1, 3)], |_| 3, at(30_000));
    assert_eq!(replica_of(&operators.due_commands(at(30_000))[0]), (51, 3));
}

#[test]
fn operators_that_are_no_longer_planned_are_dropped() {
    let mut operators = OperatorController::default();
    operators.update(vec![add(1, 1, 2), add(2, 1, 2)], |_| 3, at(0));
    operators.update(vec![add(2, 1, 2)], |_| 3, at(0));
    assert_eq!(operators.running().map(|o| o.range_id).collect::<Vec<_>>(), [RangeId(2)]);
    operators.update(Vec::new(), |_| 3, at(0));
    assert_eq!(operators.running().count(), 0);
}

#[test]
fn a_command_that_could_not_be_sent_is_due_again() {
    let mut operators = OperatorController::default();
    operators.add_ids([50]);
    operators.update(vec![add(1, 1, 2)], |_| 3, at(0));
    assert_eq!(operators.due_commands(at(0)).len(), 1);
    operators.mark_not_sent(RangeId(1));
    assert_eq!(operators.due_commands(at(1)).len(), 1);
}

#[test]
fn leaving_a_joint_configuration_has_no_changes() {
    let mut operators = OperatorController::default();
    let leave = Operator { step: Step::LeaveJoint, ..add(1, 4, 0) };
    operators.update(vec![leave], |_| 3, at(0));
    let due = operators.due_commands(at(0));
    let Some(Command::ChangeReplicas(change)) = &due[0].command.command else { panic!() };
    assert!(change.leave_joint && change.changes.is_empty());
    assert_eq!(change.epoch, Some(Epoch { version: 1, conf_version: 4 }.into()));
}

#[test]
fn a_cut_needs_ids_for_each_new_piece() {
    let mut operators = OperatorController::default();
    let cut = Operator { step: Step::Split { at: SplitAt::Pieces(3) }, ..add(1, 4, 0) };
    operators.update(vec![cut], |_| 2, at(0));
    assert_eq!(operators.missing_ids(), 6);
    operators.add_ids(50..56);
    let due = operators.due_commands(at(0));
    let Some(Command::SplitRange(split)) = &due[0].command.command else { panic!("a split") };
    assert_eq!((split.new_range_id, split.new_replica_ids.clone()), (50, vec![51, 52]));
    let [last] = &split.more_parts[..] else { panic!("{split:?}") };
    assert_eq!((last.new_range_id, last.new_replica_ids.clone()), (53, vec![54, 55]));
}

#[test]
fn a_split_needs_an_id_for_the_range_and_for_each_replica() {
    let mut operators = OperatorController::default();
    let split = Operator { step: Step::Split { at: SplitAt::Size }, ..add(1, 4, 0) };
    operators.update(vec![split], |_| 3, at(0));
    assert_eq!(operators.missing_ids(), 4);
    operators.add_ids([50, 51, 52]);
    assert!(operators.due_commands(at(0)).is_empty(), "one id is missing");
    operators.add_ids([53]);
    let due = operators.due_commands(at(0));
    let Some(Command::SplitRange(split)) = &due[0].command.command else { panic!("a split") };
    assert_eq!((split.new_range_id, split.new_replica_ids.clone()), (50, vec![51, 52, 53]));
}
