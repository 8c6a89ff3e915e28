"""Stand-ins for a volume provisioner, and for the kubelet's volumes. A volume is a folder of any size."""

import base64
import os
import shutil
from pathlib import Path

from objects import Objects, key_of, spawn

PROVISIONER = "rangedb.test/folder"
ZONE = "topology.kubernetes.io/zone"


class MissingError(Exception):
    """A container cannot start yet. The arguments are the reason and the message of its status."""


class Provisioner:
    """Gives each claim a new folder in the zone of its first pod, and deletes the folder with the claim."""

    def __init__(self, api, folder, stopped):
        self.api, self.folder, self.stopped = api, folder, stopped
        self.claims = Objects(api, "/api/v1/persistentvolumeclaims", stopped)
        self.volumes = Objects(api, "/api/v1/persistentvolumes", stopped)
        default = {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        own = {"provisioner": PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": True}
        api("POST", "/apis/storage.k8s.io/v1/storageclasses", {"metadata": default, **own})
        self.threads = [spawn(self.run)]

    def path(self, claim):
        return self.folder / f"pvc-{claim['metadata']['uid']}"

    def run(self):
        while not self.stopped.wait(0.2):
            for claim in self.claims.all():
                node = claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node")
                if node and not claim["spec"].get("volumeName") and not self.volumes.get(None, self.path(claim).name):
                    self.provide(claim, node)
            for volume in self.volumes.all():
                if volume["status"].get("phase") == "Released" and not volume["metadata"].get("deletionTimestamp"):
                    shutil.rmtree(volume["spec"]["hostPath"]["path"], ignore_errors=True)
                    self.api.call("DELETE", f"/api/v1/persistentvolumes/{volume['metadata']['name']}")

    def provide(self, claim, node):
        path, wanted = self.path(claim), claim["spec"]
        (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        spec = {
            "capacity": wanted["resources"]["requests"],
            "accessModes": wanted["accessModes"],
            "storageClassName": wanted["storageClassName"],
            "hostPath": {"path": str(path)},
            "claimRef": {name: claim["metadata"][name] for name in ("namespace", "name", "uid")},
        }
        zone = self.api("GET", f"/api/v1/nodes/{node}")["metadata"]["labels"].get(ZONE)
        if zone and "ReadWriteMany" not in wanted["accessModes"]:
            term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
        self.api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": path.name}, "spec": spec})


class Sources:
    """The contents of secrets and ConfigMaps."""

    def __init__(self, api, stopped):
        self.kinds = {kind: Objects(api, f"/api/v1/{kind.lower()}s", stopped) for kind in ("secret", "configMap")}

    def read(self, kind, namespace, reference, keys=None):
        name = reference.get("name") or reference["secretName"]
        data = (self.kinds[kind].get(namespace, name) or {"data": None}).get("data", {})
        if (data is None or not set(keys or []) <= set(data)) and not reference.get("optional"):
            raise MissingError("ContainerCreating", f"the {kind} {name} is missing, or one of its keys {keys}")
        decode = base64.b64decode if kind == "secret" else str.encode
        return {key: decode(value) for key, value in (data or {}).items() if keys is None or key in keys}


class PodVolumes:
    """The volumes of one pod. `refresh` creates them, and brings their files up to date."""

    def __init__(self, kubelet, pod, folder):
        self.kubelet, self.pod, self.folder = kubelet, pod, folder
        self.namespace, self.group = key_of(pod)[0], pod["spec"]["securityContext"].get("fsGroup")
        self.paths, self.written, self.token = {}, {}, None
        # A container runtime gives a pod without a level one of its own, and labels the pod's volumes with it.
        self.label = pod["spec"]["securityContext"].get("seLinuxOptions", {}).get("level", pod["metadata"]["uid"])

    def refresh(self):
        for volume in self.pod["spec"].get("volumes", []):
            ((kind, source),) = (it for it in volume.items() if it[0] != "name")
            path = self.folder / volume["name"]
            if kind in ("secret", "configMap", "projected"):
                self.write(path, source.get("sources") or [{kind: source}], source["defaultMode"])
            elif volume["name"] in self.paths:
                continue
            elif kind == "emptyDir":
                path.mkdir(parents=True)
                path.chmod(0o777)
            else:
                assert kind == "persistentVolumeClaim", f"the stand-in has no volumes of the kind {kind}"
                path = self.claimed(source["claimName"])
            self.paths[volume["name"]] = path

    def claimed(self, name):
        claim = self.kubelet.provisioner.claims.get(self.namespace, name)
        if not claim or claim["status"]["phase"] != "Bound":
            raise MissingError("ContainerCreating", f"the claim {name} is not bound")
        path = self.kubelet.provisioner.path(claim)
        for other in list(self.kubelet.pods.values()):
            is_locked_out = (
                other.running() and path in other.volumes.paths.values() and other.volumes.label != self.label
            )
            assert not is_locked_out, f"with SELinux, {key_of(self.pod)[1]} relabels {name} and locks {other.name} out"
        if self.group is not None:
            os.chown(path, 0, self.group)
            path.chmod(0o2775)
        return path

    def write(self, folder, sources, mode):
        files = {name: data for it in sources for name, data in self.files(*next(iter(it.items()))).items()}
        if self.written.get(folder) == files:
            return
        folder.mkdir(parents=True, exist_ok=True)
        for name, data in files.items():
            new = Path(folder, "..new")
            new.write_bytes(data)
            os.chown(new, 0, self.group or 0)
            new.chmod(mode if self.group is None else mode | 0o440)
            new.replace(folder / name)
        self.written[folder] = files

    def files(self, kind, source):
        if kind == "serviceAccountToken":
            return {source["path"]: self.account_token()}
        if kind == "downwardAPI":
            return {it["path"]: field(self.pod, it["fieldRef"]["fieldPath"]).encode() for it in source["items"]}
        paths = {it["key"]: it["path"] for it in source.get("items", [])}
        data = self.kubelet.sources.read(kind, self.namespace, source, list(paths) or None)
        return {paths.get(key, key): value for key, value in data.items()}

    def account_token(self):
        if not self.token:
            pod = {"kind": "Pod", "apiVersion": "v1", **{it: self.pod["metadata"][it] for it in ("name", "uid")}}
            account = f"/api/v1/namespaces/{self.namespace}/serviceaccounts/{self.pod['spec']['serviceAccountName']}"
            status, answer = self.kubelet.api.call("POST", f"{account}/token", {"spec": {"boundObjectRef": pod}})
            if status != 201:
                raise MissingError("ContainerCreating", f"no token: {answer}")
            self.token = answer["status"]["token"].encode()
        return self.token


def field(pod, path):
    """A value of the downward API, such as `metadata.labels['a']`. A missing label is empty."""
    path, _, key = path.removesuffix("']").partition("['")
    part, name = path.split(".")
    return pod[part].get(name, {}).get(key, "") if key else pod[part][name]
