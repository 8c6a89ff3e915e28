//! Everything that a decision depends on: the resource, the objects in Kubernetes, and a survey of the database.
//!
//! Invariant: the survey was taken after the pods were read, so it knows of every restart that they show.

use crate::resource::{Spec, Status};
use rangedb_diagnosis::{ClusterFacts, ServerKind, Survey, SurveyedProcess};
use std::collections::BTreeMap;

#[derive(Debug)]
pub struct State {
    pub generation: i64,
    pub spec: Spec,
    /// As the previous round has left it.
    pub status: Status,
    pub placement: Group,
    pub storage: Group,
    pub gateway: Group,
    /// `None` until their ConfigMap exists.
    pub members: Option<Members>,
    /// The gateway that tries a new image, outside the Service.
    pub trial: Option<Pod>,
    pub survey: Survey,
}

/// A workload with its pods and claims, by ordinal. Those of the gateways are not listed.
#[derive(Clone, Debug)]
pub struct Group {
    pub kind: ServerKind,
    pub name: String,
    pub workload: Option<Workload>,
    pub pods: BTreeMap<u32, Pod>,
    pub claims: BTreeMap<u32, Claim>,
}

#[derive(Clone, Debug, Default)]
pub struct Workload {
    pub replicas: u32,
    pub ready: u32,
    pub image: String,
    /// It has the manifest and the image of the resource.
    pub is_applied: bool,
    /// Its controller has seen the last change. For gateways: and has replaced all pods.
    pub is_observed: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Pod {
    pub id: ObjectId,
    pub is_running: bool,
    pub is_ready: bool,
    pub is_deleted: bool,
    /// It was made from an earlier template.
    pub is_outdated: bool,
    /// Why its process has ended last, or cannot start.
    pub failure: Option<String>,
    /// Why the scheduler finds no machine for it.
    pub unschedulable: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Claim {
    pub id: ObjectId,
    /// What it requests; `None` unless it is bound.
    pub size_bytes: Option<u64>,
    /// Kubernetes deletes it, with its data, as soon as no pod uses it.
    pub is_deleted: bool,
    /// Its volume no longer exists.
    pub is_lost: bool,
    pub leaving: Option<Leaving>,
}

/// With the UID, a late request cannot hit a later object of the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectId {
    pub name: String,
    pub uid: String,
}

/// The mark on a claim whose node or member is leaving this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaving {
    pub cluster_id: String,
    pub id: u64,
}

/// The ids with which the pods of placement start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// By ordinal.
    pub ids: Vec<u64>,
    /// The greatest id that was ever given. Ids are never reused.
    pub id_max: u64,
}

impl State {
    pub fn cluster(&self) -> Option<&ClusterFacts> {
        self.survey.cluster.as_ref().ok()
    }

    pub const fn group(&self, kind: ServerKind) -> &Group {
        match kind {
            ServerKind::Placement => &self.placement,
            ServerKind::Node => &self.storage,
            ServerKind::Gateway => &self.gateway,
        }
    }

    /// The processes that placement lists at the address of a pod: more than one after its volume was lost.
    pub fn processes<'a>(
        &'a self,
        group: &'a Group,
        ordinal: u32,
    ) -> impl Iterator<Item = &'a SurveyedProcess> {
        self.survey
            .of_kind(group.kind)
            .filter(move |it| group.ordinal(&it.address) == Some(ordinal))
    }
}

impl Group {
    pub fn replicas(&self) -> u32 {
        self.workload.as_ref().map_or(0, |workload| workload.replicas)
    }

    pub fn pod_name(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// Of the name of a pod, or of an address that begins with it.
    pub fn ordinal(&self, address: &str) -> Option<u32> {
        let pod = address.split(['.', ':']).next()?;
        let ordinal = pod.rsplit('-').next()?.parse().ok()?;
        (self.pod_name(ordinal) == pod).then_some(ordinal)
    }
}

impl Pod {
    /// Why it does not serve, as the end of a message. Empty if Kubernetes gives no reason.
    pub fn cause(&self) -> String {
        let cause = self.failure.as_ref().or(self.unschedulable.as_ref());
        cause.map(|why| format!(": {why}")).unwrap_or_default()
    }

    pub const fn is_serving(&self) -> bool {
        self.is_ready && !self.is_deleted
    }
}
