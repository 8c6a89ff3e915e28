//! Reads a state, and carries out an action.

use crate::action::Action;
use crate::database::{Database, call};
use crate::kubernetes::{Error, Kind, Kubernetes, MANAGER};
use crate::objects::{self, INSTANCE_LABEL, LEAVING, name};
use crate::resource::Spec;
use crate::state::{Group, Leaving, ObjectId, State};
use crate::status::{Event, one_line};
use rangedb_diagnosis::ServerKind;
use rangedb_proto::v1 as wire;
use serde::Deserialize as _;
use serde_json::{Value, json};

pub struct Driver {
    pub kubernetes: Kubernetes,
    pub database: Database,
    /// The name of the ConfigMap of the members.
    pub members: String,
    /// The address of a member, after the name of its pod and a dot.
    pub member_domain: String,
}

const fn manifest(spec: &Spec, kind: ServerKind) -> (Kind, &Value) {
    match kind {
        ServerKind::Placement => (Kind::StatefulSet, &spec.workloads.placement),
        ServerKind::Node => (Kind::StatefulSet, &spec.workloads.storage),
        ServerKind::Gateway => (Kind::Deployment, &spec.workloads.gateway),
    }
}

impl Driver {
    pub async fn observe(&self, resource: &Value) -> Result<State, Error> {
        let spec = Spec::deserialize(&resource["spec"]).map_err(|error| {
            Error::Failed(format!(
                "the resource cannot be read ({error}); apply the crd.yaml of this operator"
            ))
        })?;
        let mut workloads = Vec::new();
        for kind in [ServerKind::Placement, ServerKind::Node, ServerKind::Gateway] {
            let (api, manifest) = manifest(&spec, kind);
            workloads.push(self.kubernetes.get(api, name(manifest)).await?);
        }
        // A claim is older than its pod, so in this order a pod never seems to lack one.
        let labels = format!("{INSTANCE_LABEL}={}", name(resource));
        let pods = self.kubernetes.list(Kind::Pod, &labels).await?;
        // A claim that was made by hand, for a restored volume, has no labels.
        let claims = self.kubernetes.list(Kind::Claim, "").await?;
        let group = |kind, workload: &Value| {
            let manifest = manifest(&spec, kind).1;
            let mut group = Group {
                kind,
                name: name(manifest).to_owned(),
                workload: workload
                    .is_object()
                    .then(|| objects::read_workload(workload, resource, manifest)),
                pods: Default::default(),
                claims: Default::default(),
            };
            let pod = |it| Some((group.ordinal(name(it))?, objects::read_pod(it, workload)));
            let prefix = objects::claim_prefix(manifest);
            let claim = |it| {
                Some((group.ordinal(name(it).strip_prefix(&prefix)?)?, objects::read_claim(it)))
            };
            (group.pods, group.claims) =
                (pods.iter().filter_map(pod).collect(), claims.iter().filter_map(claim).collect());
            group
        };
        let members = self.kubernetes.get(Kind::ConfigMap, &self.members).await?;
        let trial = pods.iter().find(|pod| name(pod) == objects::trial_name(resource));
        Ok(State {
            generation: resource["metadata"]["generation"].as_i64().unwrap_or_default(),
            status: serde_json::from_value(resource["status"].clone()).unwrap_or_default(),
            placement: group(ServerKind::Placement, &workloads[0]),
            storage: group(ServerKind::Node, &workloads[1]),
            gateway: group(ServerKind::Gateway, &workloads[2]),
            members: objects::read_members(&members, name(&spec.workloads.placement)),
            trial: trial.map(|pod| objects::read_trial(pod, resource)),
            survey: self.database.survey().await,
            spec,
        })
    }

    pub async fn execute(
        &self,
        resource: &Value,
        state: &State,
        action: &Action,
    ) -> Result<(), Error> {
        let kubernetes = &self.kubernetes;
        let address =
            |ordinal| format!("{}.{}", state.placement.pod_name(ordinal), self.member_domain);
        self.administer(action, &address).await.map_err(Error::Failed)?;
        match action {
            Action::Apply { kind, replicas } => {
                let (api, manifest) = manifest(&state.spec, *kind);
                let existing = kubernetes.get(api, name(manifest)).await?;
                let object = objects::workload(resource, manifest, &existing, *replicas);
                kubernetes.apply(api, name(manifest), &object).await
            }
            Action::Scale { kind, replicas } => {
                let (api, manifest) = manifest(&state.spec, *kind);
                kubernetes
                    .merge(api, name(manifest), &json!({ "spec": { "replicas": replicas } }))
                    .await
            }
            Action::WriteMembers(members) => {
                let object = objects::members_config(resource, &self.members, members, address);
                kubernetes.apply(Kind::ConfigMap, &self.members, &object).await
            }
            Action::StartTrial => {
                let pod = objects::trial_pod(resource);
                kubernetes.apply(Kind::Pod, name(&pod), &pod).await
            }
            Action::DeletePod(pod) => kubernetes.delete(Kind::Pod, pod).await,
            Action::DeleteClaim(claim) => kubernetes.delete(Kind::Claim, claim).await,
            Action::MarkClaim(claim, Leaving { cluster_id, id }) => {
                self.mark(claim, Some(format!("{cluster_id}/{id}"))).await
            }
            Action::KeepNode(claim, _) => self.mark(claim, None).await,
            Action::GrowClaim(claim, size) => {
                let change =
                    json!({ "spec": { "resources": { "requests": { "storage": size } } } });
                kubernetes.merge(Kind::Claim, &claim.name, &change).await
            }
            _ => Ok(Value::Null),
        }
        .map(drop)
    }

    /// The part of an action that changes the database.
    async fn administer(
        &self,
        action: &Action,
        address: &dyn Fn(u32) -> String,
    ) -> Result<(), String> {
        let admin = || self.database.admin();
        let drain = |node_id| wire::DrainNodeRequest { node_id, dry_run: false };
        match *action {
            Action::DrainNode(id) => call(admin()?.drain_node(drain(id))).await.map(drop),
            Action::KeepNode(_, node_id) => {
                let request = wire::UndrainNodeRequest { node_id, dry_run: false };
                call(admin()?.undrain_node(request)).await.map(drop)
            }
            Action::RemoveNode(node_id) => {
                // A node that has just stopped is removed only if it drains. One that is down needs no drain.
                let drained = call(admin()?.drain_node(drain(node_id))).await;
                let request = wire::RemoveNodeRequest { node_id, dry_run: false };
                let removed = call(admin()?.remove_node(request)).await;
                removed.map(drop).map_err(|why| drained.err().unwrap_or(why))
            }
            Action::AddMember { ordinal, id } => {
                let request = wire::AddPlacementRequest { id, address: address(ordinal) };
                call(admin()?.add_placement(request)).await.map(drop)
            }
            Action::RemoveMember(id) => {
                call(admin()?.remove_placement(wire::RemovePlacementRequest { id })).await.map(drop)
            }
            Action::SetReplicationFactor(factor) => {
                let (name, value) = ("replication_factor".to_owned(), factor.to_string());
                let request = wire::SetConfigRequest { name, value, expected_version: 0 };
                call(admin()?.set_config(request)).await.map(drop)
            }
            Action::Finalise => {
                call(admin()?.finalise_upgrade(wire::FinaliseUpgradeRequest {})).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    async fn mark(&self, claim: &ObjectId, mark: Option<String>) -> Result<Value, Error> {
        let change = json!({ "metadata": { "uid": claim.uid, "annotations": { LEAVING: mark } } });
        self.kubernetes.merge(Kind::Claim, &claim.name, &change).await
    }

    /// Logs the event, and adds it to the resource. A lost event does not delay the work.
    pub async fn publish(&self, resource: &Value, event: &Event, now: &str) {
        let message = one_line(&event.message);
        if event.is_warning {
            tracing::warn!(reason = event.reason, what = message, "event");
        } else {
            tracing::info!(reason = event.reason, what = message, "event");
        }
        let mut subject = objects::reference(resource);
        subject["namespace"] = self.kubernetes.namespace().into();
        let object = json!({
            "metadata": { "generateName": format!("{}.event-", name(resource)) },
            "involvedObject": subject,
            "type": if event.is_warning { "Warning" } else { "Normal" },
            "reason": event.reason,
            "message": message,
            "source": { "component": MANAGER },
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        if let Err(error) = self.kubernetes.create(Kind::Event, &object).await {
            tracing::warn!(%error, "an event was not recorded");
        }
    }
}
