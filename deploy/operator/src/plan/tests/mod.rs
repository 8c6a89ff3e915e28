//! Scenarios for the decisions, each run to its end in the model of `world`.

mod world;

use super::plan;
use crate::action::Action;
use crate::state::Leaving;
use crate::status::{events, status};
use rangedb_diagnosis::ServerKind::{Node, Placement};
use world::World;

/// Runs the operator to its end, and checks that the cluster is as the resource says.
fn complete(world: &mut World) {
    let plan = world.settle();
    assert!(
        plan.blockers.is_empty() && plan.refusal.is_none(),
        "{plan:?} after {:?}",
        world.actions
    );
    let counts = [world.spec.placement.replicas, world.spec.storage.replicas];
    assert_eq!([Placement, Node].map(|kind| world.ids(kind).len() as u32), counts);
    assert_eq!(world.pods.len() as u32, counts[0] + counts[1]);
    assert!(world.pods.values().all(|(pod, image)| pod.is_ready && *image == world.spec.image));
    // A claim may stay if no process has ever used it.
    let mut claims =
        world.claims.iter().filter(|(_, (claim, owner))| !claim.is_deleted && *owner != 0);
    assert!(
        claims.all(|(slot, (claim, _))| world.pods.contains_key(slot) && claim.leaving.is_none())
    );
    assert!(world.ids(Node).iter().all(|id| !world.draining.contains(id)));
}

/// Five nodes, of which the last two have replicas.
fn five_nodes(seed: u64) -> World {
    let mut world = World::new(seed);
    world.change(|spec| spec.storage.replicas = 5);
    complete(&mut world);
    world.replicas = [0, 3, 4].map(|at| world.claims[&(Node, at)].1).into();
    world.actions.clear();
    world
}

fn deleted_pods(world: &World) -> Vec<&str> {
    let deleted = world.actions.iter().filter_map(|action| match action {
        Action::DeletePod(pod) => Some(pod.name.as_str()),
        _ => None,
    });
    deleted.collect()
}

#[test]
fn random_changes_that_interrupt_each_other_complete_and_keep_every_majority() {
    let seeds = std::env::var("RANGEDB_TEST_ROUNDS").map_or(15, |it| it.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut world = five_nodes(seed);
        for _ in 0..6 {
            let number = world.below(3);
            match world.below(4) {
                0 | 1 => world.change(|spec| spec.storage.replicas = 3 + number),
                2 => world.change(|spec| spec.placement.replicas = 3 + number / 2 * 2),
                _ => world.change(|spec| spec.image = format!("v{}", 1 + number % 2)),
            }
            (0..world.below(60)).for_each(|_| drop(world.tick()));
        }
        complete(&mut world);
    }
}

#[test]
fn a_node_is_drained_before_its_pod_goes_and_removed_before_its_claim_goes() {
    let mut world = five_nodes(1);
    world.change(|spec| spec.storage.replicas = 3);
    let last = world.claims[&(Node, 4)].clone();
    complete(&mut world);
    let steps = [
        Action::DrainNode(last.1),
        Action::Scale { kind: Node, replicas: 3 },
        Action::RemoveNode(last.1),
        Action::DeleteClaim(last.0.id),
    ];
    let positions = steps.map(|step| world.actions.iter().position(|it| *it == step).unwrap());
    assert!(positions.is_sorted(), "{:?}", world.actions);
}

#[test]
fn pods_with_replicas_return_after_their_statefulset_was_scaled_by_hand() {
    let mut world = five_nodes(2);
    world.spec.storage.replicas = 3;
    world.workloads.get_mut(&Node).unwrap().replicas = 3;
    assert_eq!(plan(&world.state()).steps[0].action, Action::Scale { kind: Node, replicas: 5 });
}

#[test]
fn a_claim_stays_unless_this_cluster_has_removed_its_node() {
    let mut world = World::new(3);
    let mark = |cluster_id: &str, id| Some(Leaving { cluster_id: cluster_id.into(), id });
    let listed = world.ids(Node)[0];
    for (leaving, goes) in [
        (None, false),
        (mark("other", 999), false),
        (mark("c", listed), false),
        (mark("c", 999), true),
    ] {
        world.claims.entry((Node, 7)).or_default().0.leaving = leaving;
        assert_eq!(plan(&world.state()).steps.is_empty(), !goes);
    }
    let mut state = world.state();
    state.survey.cluster = Err("no leader".into());
    assert_eq!(plan(&state).steps, []);
}

#[test]
fn an_upgrade_restarts_followers_then_the_leader_then_nodes_and_finalises_only_when_told() {
    let mut world = World::new(4);
    world.change(|spec| (spec.image, spec.finalise_image) = ("v2".into(), "v1".into()));
    complete(&mut world);
    let order =
        ["trial", "placement-1", "placement-2", "placement-0", "node-0", "node-1", "node-2"];
    assert_eq!(deleted_pods(&world), order);
    assert!(matches!(world.actions.last(), Some(Action::Apply { replicas: 2, .. })));
    assert_eq!((world.level, &*world.status.conditions[1].reason), (1, "NotFinalised"));
    world.change(|spec| spec.finalise_image = "v2".into());
    complete(&mut world);
    assert_eq!((world.level, &*world.status.conditions[1].reason), (2, "Done"));
}

#[test]
fn a_skipped_release_or_an_image_that_does_not_run_changes_nothing_and_repairs_continue() {
    for (image, why) in [("v3", "skips a release"), ("typo", "does not run in this cluster")] {
        let mut world = World::new(5);
        world.change(|spec| (spec.image, spec.storage.replicas) = (image.into(), 4));
        assert!(world.settle().refusal.unwrap().contains(why));
        assert_eq!(world.status.conditions[0].status, "False");
        assert!(deleted_pods(&world).iter().all(|pod| *pod == "trial"));
        assert!(world.workloads.values().all(|it| it.image == "v1" && it.replicas <= 3));
        world.wipe((Placement, 1));
        world.settle();
        assert_eq!(world.ids(Placement), [1, 3, 4]);
        world.change(|spec| spec.image = "v2".into());
        complete(&mut world);
    }
}

#[test]
fn a_template_that_breaks_a_pod_stops_the_restarts_and_can_be_taken_back() {
    let mut world = World::new(6);
    world.workloads.get_mut(&Placement).unwrap().image = "broken".into();
    world.spec.image = "broken".into();
    assert_eq!(world.settle().blockers, ["pod placement-1 is not ready: it crashes"]);
    world.change(|spec| spec.image = "v1".into());
    complete(&mut world);
}

#[test]
fn a_single_member_restarts_only_if_downtime_is_allowed() {
    let mut world = World::new(7);
    world.change(|spec| spec.placement.replicas = 1);
    complete(&mut world);
    world.change(|spec| spec.image = "v2".into());
    assert!(world.settle().blockers[0].contains("placement has no majority"));
    world.change(|spec| spec.allow_downtime = true);
    complete(&mut world);
}

#[test]
fn a_member_and_a_node_that_lose_their_volumes_together_are_replaced() {
    for seed in 0..12 {
        let mut world = World::new(seed);
        let (nodes, at) = (world.ids(Node), world.below(3));
        for slot in [(Placement, at), (Node, at)] {
            if seed % 3 != 0 {
                world.wipe(slot);
            }
            let claim = &mut world.claims.get_mut(&slot).unwrap().0;
            (claim.is_deleted, claim.is_lost) = (seed % 3 == 0, seed % 3 == 1);
        }
        complete(&mut world);
        assert_eq!(world.members.as_ref().unwrap().ids[at as usize], 4, "seed {seed}");
        assert_eq!(world.ids(Node).iter().filter(|id| nodes.contains(id)).count(), 2);
    }
}

#[test]
fn claims_that_are_all_deleted_at_once_are_released_one_at_a_time() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        world.claims.values_mut().for_each(|(claim, _)| claim.is_deleted = true);
        world.change(|spec| spec.image = "v2".into());
        complete(&mut world);
        assert_eq!(world.ids(Placement), [4, 5, 6], "seed {seed}");
    }
}

#[test]
fn a_deleted_claim_is_kept_while_a_majority_needs_it_even_if_downtime_is_allowed() {
    let mut world = World::new(8);
    world.change(|spec| (spec.image, spec.allow_downtime) = ("v2".into(), true));
    world.claims.get_mut(&(Node, 0)).unwrap().0.is_deleted = true;
    world.pods.get_mut(&(Node, 0)).unwrap().0.is_running = false;
    world.workloads.values_mut().for_each(|it| (it.image, it.is_applied) = ("v2".into(), true));
    world.lagging.insert(world.claims[&(Node, 1)].1);
    let plan = plan(&world.state());
    assert!(
        plan.steps.is_empty() && plan.blockers[0].contains("would have no majority"),
        "{plan:?}"
    );
}

#[test]
fn a_deleted_claim_is_kept_while_a_new_leader_of_placement_counts_a_lost_node_as_up() {
    let mut world = World::new(14);
    world.claims.get_mut(&(Node, 1)).unwrap().0.is_deleted = true;
    let mut state = world.state();
    assert!(matches!(plan(&state).steps[0].action, Action::DeletePod(_)));
    let lost = state.survey.processes.iter_mut().find(|it| it.address.starts_with("node-0"));
    lost.unwrap().report = Err("another node answers".into());
    let plan = plan(&state);
    assert!(plan.steps.is_empty() && plan.blockers[0].contains("another node answers"), "{plan:?}");
}

#[test]
fn the_ids_of_members_are_not_reused_and_survive_the_loss_of_their_configmap() {
    let mut world = World::new(9);
    for count in [5, 3, 5] {
        world.change(|spec| spec.placement.replicas = count);
        complete(&mut world);
    }
    assert_eq!(world.ids(Placement), [1, 2, 3, 6, 7]);
    world.members = None;
    complete(&mut world);
    assert_eq!(world.members.take().unwrap().ids, [1, 2, 3, 6, 7]);
    // A new installation on the claims of one without the operator.
    world.workloads.clear();
    world.spec.first_member_ids = vec![1, 2, 3, 6, 7];
    world.pods.clear();
    complete(&mut world);
    assert_eq!(world.ids(Placement), [1, 2, 3, 6, 7]);
}

#[test]
fn a_member_whose_pod_cannot_be_scheduled_can_be_taken_back_and_added_later() {
    let mut world = World::new(13);
    world.unschedulable = Some((Placement, 3));
    world.change(|spec| spec.placement.replicas = 5);
    assert_eq!(world.settle().blockers, ["pod placement-3 does not run as member 4 yet"]);
    world.change(|spec| spec.placement.replicas = 3);
    complete(&mut world);
    world.unschedulable = None;
    world.change(|spec| spec.placement.replicas = 5);
    complete(&mut world);
    assert_eq!(world.ids(Placement), [1, 2, 3, 5, 6]);
}

#[test]
fn claims_grow_and_a_pause_holds_everything() {
    let mut world = World::new(10);
    world.change(|spec| (spec.storage.volume_size, spec.paused) = ("2Ki".into(), true));
    world.settle();
    assert_eq!(world.actions, []);
    world.change(|spec| spec.paused = false);
    complete(&mut world);
    let sizes: Vec<_> = world.claims.values().map(|(claim, _)| claim.size_bytes.unwrap()).collect();
    assert_eq!(sizes, [1024, 1024, 1024, 2048, 2048, 2048]);
}

#[test]
fn a_rebuild_that_is_stuck_does_not_keep_claims_from_growing_or_nodes_from_joining() {
    let mut world = World::new(12);
    world.wipe((Node, 0));
    while world.ids(Node).len() < 4 {
        world.tick();
    }
    world.change(|spec| (spec.storage.volume_size, spec.storage.replicas) = ("2Ki".into(), 4));
    world.workloads.values_mut().for_each(|workload| workload.is_applied = true);
    let reasons = |world: &World| -> Vec<_> {
        plan(&world.state()).steps.iter().map(|it| it.reason).collect()
    };
    assert_eq!(reasons(&world), ["Scaling", "GrowingClaim"]);
    world.spec.storage.replicas = 3;
    assert_eq!(reasons(&world), ["GrowingClaim", "ReplacingNode"]);
}

#[test]
fn a_problem_is_reported_once_in_the_words_of_the_doctor() {
    let mut world = World::new(11);
    world.wipe((Node, 1));
    world.pods.get_mut(&(Node, 1)).unwrap().0.failure = Some("\u{1b}[2J".into());
    let state = world.state();
    let after = status(&state, &plan(&state), None, "later");
    let found = &rangedb_diagnosis::diagnose(&state.survey)[0];
    let [accepted, reconciled, healthy] = &after.conditions[..] else { panic!("{after:?}") };
    assert_eq!((&*healthy.status, &*healthy.reason), ("False", "NoResponse"));
    assert!(healthy.message.contains(&found.problem) && healthy.message.contains(&found.remedy));
    assert_eq!(reconciled.message, r"pod node-1 is not ready: \u{1b}[2J");
    assert_eq!([&accepted.last_transition_time, &healthy.last_transition_time], ["now", "later"]);
    let reasons =
        |before, after| events(before, after).into_iter().map(|it| it.reason).collect::<Vec<_>>();
    assert_eq!(reasons(&state.status, &after), ["NoResponse"]);
    assert!(reasons(&after, &after).is_empty());
    assert_eq!(reasons(&after, &state.status), ["Done", "Healthy"]);
}
