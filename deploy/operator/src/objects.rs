//! Converts between the objects of Kubernetes and the operator's state. Pure.
//!
//! The chart is the only description of the pods. This module names the labels and annotations, and makes the
//! operator's changes to the chart's manifests.

use crate::resource::quantity_bytes;
use crate::state::{Claim, Leaving, Members, ObjectId, Pod, Workload};
use serde_json::{Value, json};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

pub const INSTANCE_LABEL: &str = "app.kubernetes.io/instance";
const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
/// On a claim: `CLUSTER_ID/ID`.
pub const LEAVING: &str = "rangedb.io/leaving";
/// On a workload and the trial pod: a hash of what it was made from.
const APPLIED: &str = "rangedb.io/applied";
/// On a workload: the image as the resource names it. Admission controllers may rewrite that of a container.
const IMAGE: &str = "rangedb.io/image";
/// On the ConfigMap of the members.
const ID_MAX: &str = "rangedb.io/id-max";
/// Reasons for which a container waits although nothing is wrong.
const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn count(value: &Value) -> u32 {
    value.as_u64().and_then(|number| number.try_into().ok()).unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

fn id(object: &Value) -> ObjectId {
    ObjectId { name: name(object).to_owned(), uid: text(&object["metadata"]["uid"]).to_owned() }
}

fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Another build may hash differently, which only repeats a write that changes nothing.
fn version(resource: &Value, manifest: &Value) -> String {
    let inputs = (id(resource).uid, text(&resource["spec"]["image"]), manifest);
    format!("{:016x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(inputs))
}

fn gateway_manifest(resource: &Value) -> &Value {
    &resource["spec"]["workloads"]["gateway"]
}

pub fn read_workload(object: &Value, resource: &Value, manifest: &Value) -> Workload {
    let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
    let replicas = count(&spec["replicas"]);
    let is_rolling = object["kind"] == "Deployment"
        && [&status["replicas"], &status["updatedReplicas"]].map(count) != [replicas; 2];
    Workload {
        replicas,
        ready: count(&status["readyReplicas"]),
        image: text(&metadata["annotations"][IMAGE]).to_owned(),
        is_applied: metadata["annotations"][APPLIED] == version(resource, manifest),
        is_observed: status["observedGeneration"] == metadata["generation"] && !is_rolling,
    }
}

/// `workload` is its StatefulSet, or null.
pub fn read_pod(object: &Value, workload: &Value) -> Pod {
    let (container, status) = (&object["spec"]["containers"][0], &object["status"]);
    let statuses = items(&status["containerStatuses"]);
    let server = statuses.iter().find(|it| it["name"] == container["name"]).unwrap_or(&Value::Null);
    let revision = &object["metadata"]["labels"]["controller-revision-hash"];
    Pod {
        id: id(object),
        is_running: server["state"]["running"].is_object(),
        is_ready: items(&status["conditions"])
            .iter()
            .any(|it| it["type"] == "Ready" && it["status"] == "True"),
        is_deleted: is_deleted(object),
        is_outdated: workload["status"]["updateRevision"].as_str().is_some_and(|it| revision != it),
        failure: failure(server),
        unschedulable: items(&status["conditions"])
            .iter()
            .find(|it| it["type"] == "PodScheduled" && it["status"] == "False")
            .map(|it| text(&it["message"]).to_owned()),
    }
}

pub fn read_trial(object: &Value, resource: &Value) -> Pod {
    let is_outdated =
        object["metadata"]["annotations"][APPLIED] != version(resource, gateway_manifest(resource));
    // An evicted pod is never started again.
    let is_outdated = is_outdated || object["status"]["phase"] == "Failed";
    Pod { is_outdated, ..read_pod(object, &Value::Null) }
}

/// A server ends with one line that says why.
fn failure(container: &Value) -> Option<String> {
    let mut ends =
        [&container["state"], &container["lastState"]].into_iter().map(|it| &it["terminated"]);
    if let Some(end) = ends.find(|end| end.is_object()) {
        let mut lines = text(&end["message"]).lines().rev().filter(|line| !line.is_empty());
        let line =
            lines.clone().find(|line| line.starts_with("rangedb-") || line.starts_with("error"));
        let exit = || format!("it ended with exit code {}", end["exitCode"]);
        return Some(line.or_else(|| lines.next()).map_or_else(exit, str::to_owned));
    }
    let waiting = &container["state"]["waiting"];
    let reason = waiting["reason"].as_str().filter(|reason| !STARTING.contains(reason))?;
    Some(format!("{reason} {}", text(&waiting["message"])).trim_end().to_owned())
}

pub fn read_claim(object: &Value) -> Claim {
    let mark = text(&object["metadata"]["annotations"][LEAVING]).split_once('/');
    let phase = text(&object["status"]["phase"]);
    let size = text(&object["spec"]["resources"]["requests"]["storage"]);
    Claim {
        id: id(object),
        size_bytes: quantity_bytes(size).filter(|_| phase == "Bound"),
        is_deleted: is_deleted(object),
        is_lost: phase == "Lost",
        leaving: mark.and_then(|(cluster_id, id)| {
            Some(Leaving { cluster_id: cluster_id.to_owned(), id: id.parse().ok()? })
        }),
    }
}

/// The name of a claim is this, and the name of its pod.
pub fn claim_prefix(manifest: &Value) -> String {
    format!("{}-", name(&manifest["spec"]["volumeClaimTemplates"][0]))
}

/// `None` if it has no file for the first pod.
pub fn read_members(object: &Value, placement: &str) -> Option<Members> {
    let id_of = |ordinal| {
        let file = text(&object["data"][format!("{placement}-{ordinal}.json")]);
        serde_json::from_str::<Value>(file).ok()?["id"].as_u64()
    };
    let ids: Vec<_> = (0..).map_while(id_of).collect();
    let id_max = text(&object["metadata"]["annotations"][ID_MAX]).parse().unwrap_or_default();
    Some(Members { id_max: ids.iter().max()?.to_owned().max(id_max), ids })
}

/// The settings file of each member. It has no owner, because the claims outlive the resource and need their ids.
pub fn members_config(
    resource: &Value,
    config_name: &str,
    members: &Members,
    address: impl Fn(u32) -> String,
) -> Value {
    let manifest = &resource["spec"]["workloads"]["placement"];
    let placement = name(manifest);
    // A cluster's policy may require the user's labels and annotations on every object.
    let mut metadata = manifest["metadata"].clone();
    metadata["name"] = config_name.into();
    metadata["labels"][INSTANCE_LABEL] = name(resource).into();
    metadata["annotations"][ID_MAX] = members.id_max.to_string().into();
    let ids = || (0..).zip(&members.ids);
    let peers: Vec<_> = ids().map(|(ordinal, id)| format!("{id}={}", address(ordinal))).collect();
    let files = ids().map(|(ordinal, id)| {
        (format!("{placement}-{ordinal}.json"), json!({ "id": id, "peers": peers }).to_string())
    });
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": files.collect::<Value>(),
    })
}

pub fn reference(resource: &Value) -> Value {
    let ObjectId { name, uid } = id(resource);
    json!({ "apiVersion": resource["apiVersion"], "kind": resource["kind"], "name": name, "uid": uid })
}

/// The template with the image of the resource in every container that has the image of the first.
fn template(resource: &Value, manifest: &Value) -> Value {
    let mut template = manifest["spec"]["template"].clone();
    let rendered = template["spec"]["containers"][0]["image"].clone();
    for list in ["/spec/initContainers", "/spec/containers"] {
        let containers =
            template.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for container in containers.filter(|container| container["image"] == rendered) {
            container["image"] = resource["spec"]["image"].clone();
        }
    }
    template
}

/// `existing` is the present workload, or null.
pub fn workload(resource: &Value, manifest: &Value, existing: &Value, replicas: u32) -> Value {
    let mut object = manifest.clone();
    object["metadata"]["ownerReferences"] = json!([reference(resource)]);
    object["metadata"]["annotations"][APPLIED] = version(resource, manifest).into();
    object["metadata"]["annotations"][IMAGE] = resource["spec"]["image"].clone();
    let spec = &mut object["spec"];
    spec["replicas"] = replicas.into();
    spec["template"] = template(resource, manifest);
    if manifest["kind"] == "StatefulSet" {
        // Only the operator stops a pod or deletes a claim.
        spec["updateStrategy"] = json!({ "type": "OnDelete" });
        spec["persistentVolumeClaimRetentionPolicy"] =
            json!({ "whenDeleted": "Retain", "whenScaled": "Retain" });
        // Kubernetes refuses any change of these. The claims themselves grow.
        if let Some(claims) = existing.pointer("/spec/volumeClaimTemplates") {
            spec["volumeClaimTemplates"] = claims.clone();
        }
    }
    object
}

pub fn trial_name(resource: &Value) -> String {
    format!("{}-trial", name(resource))
}

/// A gateway that neither the Service nor the Deployment selects, and that placement lists under the name of its pod.
pub fn trial_pod(resource: &Value) -> Value {
    let mut pod = template(resource, gateway_manifest(resource));
    (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
    pod["metadata"]["name"] = trial_name(resource).into();
    pod["metadata"]["labels"][COMPONENT_LABEL] = "trial".into();
    pod["metadata"]["annotations"][APPLIED] = version(resource, gateway_manifest(resource)).into();
    pod["metadata"]["ownerReferences"] = json!([reference(resource)]);
    if let Some(arguments) =
        pod.pointer_mut("/spec/containers/0/args").and_then(Value::as_array_mut)
    {
        if let Some(at) = arguments.iter().position(|argument| argument == "--advertise") {
            arguments.drain(at..arguments.len().min(at + 2));
        }
        arguments.extend(["--advertise".into(), format!("{}:8081", trial_name(resource)).into()]);
    }
    pod
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(image: &str) -> Value {
        let containers = json!([{ "image": "old", "args": ["--advertise", "a:1", "--x"] }, { "image": "proxy" }]);
        let template = json!({ "spec": { "containers": containers } });
        let storage = json!({ "kind": "StatefulSet", "spec": { "template": template, "volumeClaimTemplates": [2] } });
        let workloads =
            json!({ "storage": storage, "gateway": { "spec": { "template": template } } });
        json!({ "metadata": { "name": "db", "uid": "u" }, "spec": { "image": image, "workloads": workloads } })
    }

    #[test]
    fn a_workload_gets_the_image_and_keeps_other_containers_and_its_claim_templates() {
        let (first, second) = (resource("first"), resource("second"));
        let manifest = &first["spec"]["workloads"]["storage"];
        let object =
            workload(&first, manifest, &json!({ "spec": { "volumeClaimTemplates": [1] } }), 4);
        let images = items(&object["spec"]["template"]["spec"]["containers"])
            .iter()
            .map(|it| text(&it["image"]));
        assert_eq!(images.collect::<Vec<_>>(), ["first", "proxy"]);
        assert_eq!(object["spec"]["volumeClaimTemplates"], json!([1]));
        assert_eq!(
            [&first, &second].map(|it| read_workload(&object, it, manifest).is_applied),
            [true, false]
        );
    }

    #[test]
    fn the_trial_is_no_gateway_of_the_service_and_advertises_its_name() {
        let pod = trial_pod(&resource("new"));
        assert_eq!(pod["metadata"]["labels"][COMPONENT_LABEL], "trial");
        assert_eq!(
            pod["spec"]["containers"][0]["args"],
            json!(["--x", "--advertise", "db-trial:8081"])
        );
        assert_eq!(
            ["new", "newer"].map(|it| read_trial(&pod, &resource(it)).is_outdated),
            [false, true]
        );
    }

    #[test]
    fn the_failure_of_a_container_is_the_last_line_of_its_program() {
        let ended = |message| {
            failure(
                &json!({ "lastState": { "terminated": { "message": message, "exitCode": 137 } } }),
            )
        };
        assert_eq!(
            ended("INFO a\nrangedb-placement: why\nINFO b\n").unwrap(),
            "rangedb-placement: why"
        );
        assert_eq!(ended("").unwrap(), "it ended with exit code 137");
        assert_eq!(
            failure(&json!({ "state": { "waiting": { "reason": "ContainerCreating" } } })),
            None
        );
    }
}
