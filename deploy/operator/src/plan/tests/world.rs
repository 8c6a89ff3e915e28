//! A model of Kubernetes and of a cluster with one range, whose parts move one step at a time in a random order.
//!
//! It panics if the operator takes a majority away, or deletes a claim with a replica. The image `vN` has feature level
//! N, and any other image does not start.

use crate::action::Action;
use crate::plan::{Plan, plan};
use crate::resource::{Spec, Status};
use crate::state::{Claim, Group, Members, ObjectId, Pod, State, Workload};
use crate::status::status;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_diagnosis::ServerKind::{self, Gateway, Node, Placement};
use rangedb_diagnosis::{ClusterFacts, Survey, SurveyedProcess};
use rangedb_proto::v1 as wire;
use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

const TICKS_MAX: usize = 3000;

/// A pod, or a process at its address.
pub type Slot = (ServerKind, u32);

#[derive(Default)]
pub struct World {
    pub spec: Spec,
    pub status: Status,
    pub workloads: BTreeMap<ServerKind, Workload>,
    /// With their images.
    pub pods: BTreeMap<Slot, (Pod, String)>,
    /// With the id of the node or member whose data they have, or 0.
    pub claims: BTreeMap<Slot, (Claim, u64)>,
    pub members: Option<Members>,
    pub trial: Option<(Pod, String)>,
    /// What placement lists, with the ordinals.
    pub listed: BTreeMap<(ServerKind, u64), u32>,
    pub draining: BTreeSet<u64>,
    pub replicas: BTreeSet<u64>,
    /// Nodes that have started and not caught up.
    pub lagging: BTreeSet<u64>,
    pub unschedulable: Option<Slot>,
    pub level: u32,
    pub actions: Vec<Action>,
    pub random: Option<StdRng>,
    /// The claims on which a member was refused, by UID, with the id that it has left there.
    refused: BTreeMap<String, u64>,
    counter: u64,
}

fn level_of(image: &str) -> Option<u32> {
    image.strip_prefix('v')?.parse().ok()
}

impl World {
    /// Three members, three nodes and two gateways of `v1`.
    pub fn new(seed: u64) -> Self {
        let mut world =
            Self { level: 1, random: Some(StdRng::seed_from_u64(seed)), ..Self::default() };
        let spec = &mut world.spec;
        (spec.image, spec.replication_factor, spec.gateway.replicas) = ("v1".into(), 3, 2);
        for group in [&mut spec.placement, &mut spec.storage] {
            (group.replicas, group.volume_size) = (3, "1Ki".into());
        }
        world.listed = (0..3).map(|at| ((Placement, u64::from(at) + 1), at)).collect();
        world.settle();
        world.actions.clear();
        world
    }

    pub fn below(&mut self, limit: u32) -> u32 {
        self.random.as_mut().unwrap().random_range(0..limit)
    }

    pub fn change(&mut self, change: impl FnOnce(&mut Spec)) {
        change(&mut self.spec);
        self.workloads.values_mut().for_each(|workload| workload.is_applied = false);
        self.trial.iter_mut().for_each(|(pod, _)| pod.is_outdated = true);
    }

    pub fn ids(&self, kind: ServerKind) -> Vec<u64> {
        self.listed.keys().filter(|it| it.0 == kind).map(|it| it.1).collect()
    }

    fn runs(&self, kind: ServerKind, id: u64) -> bool {
        let slot = (kind, self.listed[&(kind, id)]);
        self.pods.get(&slot).is_some_and(|(pod, _)| pod.is_ready)
            && self.claims.get(&slot).is_some_and(|(_, owner)| *owner == id)
    }

    pub fn has_majorities(&self) -> bool {
        let members = self.ids(Placement);
        let caught_up = self.replicas.difference(&self.lagging).filter(|id| self.runs(Node, **id));
        2 * members.iter().filter(|id| self.runs(Placement, **id)).count() > members.len()
            && 2 * caught_up.count() > self.replicas.len()
    }

    pub fn state(&self) -> State {
        let group = |kind: ServerKind| {
            let slots = (kind, 0)..(kind, u32::MAX);
            let image = self.workloads.get(&kind).map(|it| &it.image);
            let pods = self.pods.range(slots.clone());
            let pods = pods.map(|(at, (pod, own))| {
                (at.1, Pod { is_outdated: Some(own) != image, ..pod.clone() })
            });
            Group {
                kind,
                name: kind.name().to_owned(),
                workload: self.workloads.get(&kind).cloned(),
                pods: pods.collect(),
                claims: self
                    .claims
                    .range(slots)
                    .map(|(at, (claim, _))| (at.1, claim.clone()))
                    .collect(),
            }
        };
        State {
            generation: 1,
            spec: self.spec.clone(),
            status: self.status.clone(),
            placement: group(Placement),
            storage: group(Node),
            gateway: group(Gateway),
            members: self.members.clone(),
            trial: self.trial.clone().map(|(pod, _)| pod),
            survey: self.survey(),
        }
    }

    fn survey(&self) -> Survey {
        let (mut facts, mut processes) = (ClusterFacts::default(), Vec::new());
        let release =
            |kind: ServerKind, id, address: &str, image: Option<&String>| wire::ProcessStatus {
                kind: kind.name().into(),
                id,
                address: address.into(),
                level_max: image.and_then(|it| level_of(it)).unwrap_or_default(),
                persisted_level: self.level,
                ..Default::default()
            };
        for (&(kind, id), &ordinal) in &self.listed {
            let (address, runs) = (format!("{}-{ordinal}.db:1", kind.name()), self.runs(kind, id));
            let image = self.pods.get(&(kind, ordinal)).map(|it| &it.1).filter(|_| runs);
            facts.upgrade.processes.push(release(kind, id, &address, image));
            self.list(&mut facts.status, kind, id, address.clone());
            let report = if runs { Ok(Default::default()) } else { Err("refused".to_owned()) };
            let (asked, answered) = (UNIX_EPOCH, UNIX_EPOCH);
            processes.push(SurveyedProcess {
                kind,
                id,
                address,
                is_discovered: false,
                asked,
                answered,
                report,
            });
        }
        facts
            .upgrade
            .processes
            .extend(self.trial.iter().map(|it| release(Gateway, 0, "trial:1", Some(&it.1))));
        facts.upgrade.newest_level =
            facts.upgrade.processes.iter().map(|it| it.level_max).max().unwrap();
        (facts.upgrade.active_level, facts.status.cluster_id) = (self.level, "c".into());
        let voter = |&node_id| wire::ReplicaStatus { node_id, replica_id: 0, role: "voter".into() };
        facts.ranges.push(wire::RangeStatus {
            leader_node_id: self.replicas.first().copied().unwrap_or_default(),
            replicas: self.replicas.iter().map(voter).collect(),
            lagging_node_ids: self.lagging.iter().copied().collect(),
            ..Default::default()
        });
        let responding = facts.status.placement.iter().filter(|it| it.role != "down").count();
        let has_leader = 2 * responding > facts.status.placement.len();
        let cluster = if has_leader { Ok(facts) } else { Err("no leader".to_owned()) };
        Survey { taken: UNIX_EPOCH, cluster, processes, cut_off: Vec::new() }
    }

    fn list(
        &self,
        status: &mut wire::ClusterStatusResponse,
        kind: ServerKind,
        id: u64,
        address: String,
    ) {
        let has_leader = status.placement.iter().any(|it| it.role == "leader");
        let state = match (kind, self.runs(kind, id)) {
            (_, false) => "down",
            (Placement, _) => {
                if has_leader {
                    "follower"
                } else {
                    "leader"
                }
            }
            _ if !self.draining.contains(&id) => "up",
            _ => {
                if self.replicas.contains(&id) {
                    "draining"
                } else {
                    "drained"
                }
            }
        };
        if kind == Placement {
            let (role, lag_entries) = (state.into(), Some(0));
            status.placement.push(wire::PlacementMember {
                id,
                address,
                role,
                lag_entries,
                last_contact_ms: None,
            });
        } else {
            status.nodes.push(wire::NodeStatus {
                node_id: id,
                address,
                state: state.into(),
                ..Default::default()
            });
        }
    }

    /// One round of a new operator, and one move of everything else.
    pub fn tick(&mut self) -> Plan {
        let (state, had_majorities) = (self.state(), self.has_majorities());
        let plan = plan(&state);
        self.status = status(&state, &plan, None, "now");
        // The operator may be killed before each step.
        for step in plan.steps.iter().take(self.below(4) as usize) {
            self.actions.push(step.action.clone());
            self.execute(step.action.clone());
        }
        for kind in [Placement, Node] {
            let ordinal = self.below(6);
            self.move_pod((kind, ordinal));
        }
        self.move_others();
        let is_serving = self.has_majorities() || !had_majorities || self.spec.allow_downtime;
        assert!(is_serving, "a majority is lost after {:?}", self.actions);
        plan
    }

    /// Runs until the operator has had nothing to do for a while, and returns its last plan.
    pub fn settle(&mut self) -> Plan {
        let mut idle = 0;
        for _ in 0..TICKS_MAX {
            let plan = self.tick();
            idle = if plan.steps.is_empty() { idle + 1 } else { 0 };
            let is_full = self.replicas.len() == self.spec.replication_factor as usize
                && self.lagging.is_empty();
            if idle > 300
                || (idle > 0 && plan.blockers.is_empty() && plan.refusal.is_none() && is_full)
            {
                return plan;
            }
        }
        panic!("no end: {:?}", plan(&self.state()));
    }

    fn claim(&mut self, id: &ObjectId) -> &mut (Claim, u64) {
        self.claims.values_mut().find(|(claim, _)| claim.id == *id).unwrap()
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Apply { kind, replicas } => {
                let (image, ready) = (self.spec.image.clone(), replicas);
                self.workloads.insert(
                    kind,
                    Workload { replicas, ready, image, is_applied: true, is_observed: true },
                );
            }
            Action::Scale { kind, replicas } => {
                let workload = self.workloads.get_mut(&kind).unwrap();
                (workload.replicas, workload.ready) = (replicas, replicas);
            }
            Action::WriteMembers(members) => self.members = Some(members),
            Action::StartTrial => {
                let id = ObjectId { name: "trial".into(), uid: String::new() };
                self.trial = Some((Pod { id, ..Pod::default() }, self.spec.image.clone()));
            }
            Action::DeletePod(id) => {
                let mut pods = self.pods.values_mut().chain(&mut self.trial);
                pods.find(|(pod, _)| pod.id == id).unwrap().0.is_deleted = true;
            }
            Action::MarkClaim(id, leaving) => self.claim(&id).0.leaving = Some(leaving),
            Action::KeepNode(id, node) => {
                self.draining.remove(&node);
                self.claim(&id).0.leaving = None;
            }
            Action::GrowClaim(id, size) => {
                self.claim(&id).0.size_bytes = crate::resource::quantity_bytes(&size)
            }
            Action::DeleteClaim(id) => {
                let kind = if id.name.starts_with("node") { Node } else { Placement };
                let (claim, owner) = self.claim(&id).clone();
                assert!(
                    claim.is_lost || !self.listed.contains_key(&(kind, owner)),
                    "{claim:?} is needed"
                );
                self.claim(&id).0.is_deleted = true;
            }
            Action::DrainNode(id) => drop(self.draining.insert(id)),
            Action::RemoveNode(id) => {
                assert!(!self.replicas.contains(&id) && !self.runs(Node, id));
                self.listed.remove(&(Node, id));
            }
            Action::AddMember { ordinal, id } => {
                let owner = &mut self.claims.get_mut(&(Placement, ordinal)).unwrap().1;
                assert_eq!(std::mem::replace(owner, id), 0, "a member is added with old data");
                self.pods.get_mut(&(Placement, ordinal)).unwrap().0.is_ready = true;
                self.listed.insert((Placement, id), ordinal);
            }
            Action::RemoveMember(id) => drop(self.listed.remove(&(Placement, id))),
            Action::Finalise => self.level = level_of(&self.spec.image).unwrap(),
            Action::RecordSkippedRelease(_) | Action::SetReplicationFactor(_) => {}
        }
    }

    fn move_pod(&mut self, slot: Slot) {
        let Some(workload) = self.workloads.get(&slot.0).cloned() else { return };
        self.counter += 1;
        let id = ObjectId {
            name: format!("{}-{}", slot.0.name(), slot.1),
            uid: self.counter.to_string(),
        };
        let is_wanted = slot.1 < workload.replicas;
        match (self.pods.get(&slot), self.claims.get(&slot)) {
            (Some((pod, _)), _) if pod.is_deleted || !is_wanted => drop(self.pods.remove(&slot)),
            (None, Some((claim, _))) if claim.is_deleted => drop(self.claims.remove(&slot)),
            (None, _) if is_wanted => {
                let claim = Claim { id: id.clone(), size_bytes: Some(1024), ..Claim::default() };
                self.claims.entry(slot).or_insert((claim, 0));
                self.pods.insert(slot, (Pod { id, ..Pod::default() }, workload.image));
            }
            (Some((pod, _)), Some((claim, _))) if !pod.is_running && !claim.is_lost => {
                self.start(slot)
            }
            _ => {}
        }
    }

    fn start(&mut self, slot: Slot) {
        if self.unschedulable == Some(slot) {
            return;
        }
        let is_founded = !self.status.cluster_id.is_empty() && !self.replicas.is_empty();
        let (pod, image) = self.pods.get_mut(&slot).unwrap();
        let (claim, owner) = self.claims.get_mut(&slot).unwrap();
        let id =
            self.members.as_ref().unwrap().ids.get(slot.1 as usize).copied().unwrap_or_default();
        let is_member = self.listed.contains_key(&(Placement, id));
        match slot.0 {
            _ if level_of(image).is_none() => return pod.failure = Some("it crashes".into()),
            Node if *owner == 0 => {
                *owner = self.counter;
                self.listed.insert((Node, *owner), slot.1);
            }
            Placement if self.refused.get(&claim.id.uid).is_some_and(|old| *old != id) => {
                return pod.failure = Some("the data folder belongs to another id".into());
            }
            Placement if *owner == 0 && is_member && is_founded => {
                // The first member listens for calls before it writes to its folder.
                let cause = if id == 1 {
                    "cluster c still calls a (from b), so the data folder d".to_owned()
                } else {
                    self.refused.insert(claim.id.uid.clone(), id);
                    format!("member {id} is known to its cluster with another data folder, so it")
                };
                let line = if id == 1 {
                    format!("{cause} is gone; lost_member_id={id}")
                } else {
                    format!("{cause} was wiped or replaced; run `admin placement remove {id}`")
                };
                return pod.failure = Some(line);
            }
            Placement if *owner == 0 && is_member => *owner = id,
            _ => {}
        }
        (pod.is_running, pod.is_ready) = (true, self.listed.contains_key(&(slot.0, *owner)));
        self.lagging.extend(self.replicas.get(owner).filter(|_| slot.0 == Node));
    }

    fn move_others(&mut self) {
        match self.below(8) {
            0 => drop(self.lagging.pop_first()),
            1 => self.trial = self.trial.take().filter(|(pod, _)| !pod.is_deleted),
            2 => {
                let Some((pod, image)) = &mut self.trial else { return };
                pod.is_ready = level_of(image) >= Some(self.level);
                pod.failure = (!pod.is_ready).then(|| "it is refused".to_owned());
            }
            3 if self.ids(Placement).iter().all(|id| self.runs(Placement, *id))
                || self.has_majorities() =>
            {
                let usable = |id: &u64| self.runs(Node, *id) && !self.draining.contains(id);
                let mut free = self.ids(Node).into_iter().filter(|id| !self.replicas.contains(id));
                let Some(target) = free.rfind(usable) else { return };
                let source = self.replicas.intersection(&self.draining).next().copied();
                if self.replicas.len() < self.spec.replication_factor as usize || source.is_some() {
                    self.replicas.retain(|id| Some(*id) != source);
                    self.replicas.insert(target);
                }
            }
            _ => {}
        }
    }

    /// The process ends, and finds an empty folder at its next start.
    pub fn wipe(&mut self, slot: Slot) {
        self.claims.get_mut(&slot).unwrap().1 = 0;
        let (pod, _) = self.pods.get_mut(&slot).unwrap();
        (pod.is_running, pod.is_ready) = (false, false);
    }
}
