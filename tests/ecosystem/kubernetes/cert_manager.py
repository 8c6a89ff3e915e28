"""A stand-in for cert-manager: signs each Certificate as its `spec` says, with openssl."""

import base64

from api import Json
from bed import Background, Bed

USAGES = {"client auth": "clientAuth", "server auth": "serverAuth"}


def define(bed: Bed, group: str, *kinds: str) -> None:
    """Makes the API server store objects of these kinds, without checking them."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in kinds:
        plural = f"{kind.lower()}s"
        spec: Json = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        bed.api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        bed.kubectl("wait", "--for=condition=Established", f"crd/{plural}.{group}")


class CertManager(Background):
    pause_seconds = 1

    def __init__(self, bed: Bed) -> None:
        super().__init__(bed)
        self.folder, self.path = bed.folder / "cert-manager", f"/apis/cert-manager.io/v1/namespaces/{bed.namespace}"
        self.issued: set[str] = set()
        self.folder.mkdir()
        define(bed, "cert-manager.io", "Issuer", "Certificate")

    def step(self) -> None:
        issuers = {it["metadata"]["name"]: it["spec"] for it in self.bed.api("GET", f"{self.path}/issuers")["items"]}
        for certificate in self.bed.api("GET", f"{self.path}/certificates")["items"]:
            spec = certificate["spec"]
            issuer = issuers.get(spec["issuerRef"]["name"], {})
            authority = issuer.get("ca", {}).get("secretName", "")
            if issuer and spec["secretName"] not in self.issued and authority in ("", *self.issued):
                self.issue(spec, authority)

    def issue(self, spec: Json, authority: str) -> None:
        name = spec["secretName"]
        own, signer = self.folder / name, self.folder / (authority or name)
        kinds = {"uris": "URI", "dnsNames": "DNS", "ipAddresses": "IP"}
        extensions = {
            "basicConstraints": f"critical,CA:{str(spec.get('isCA', False)).upper()}",
            "keyUsage": "critical,digitalSignature,keyCertSign" if spec.get("isCA") else "",
            "subjectAltName": ",".join(f"{kind}:{it}" for field, kind in kinds.items() for it in spec.get(field, [])),
            "extendedKeyUsage": ",".join(USAGES[it] for it in spec.get("usages", []) if it in USAGES),
        }
        command = ["openssl", "req", "-x509", "-config", "/dev/null", "-subj", f"/O={name}", "-nodes"]
        command += ["-newkey", "ec", "-pkeyopt", f"ec_paramgen_curve:P-{spec['privateKey']['size']}"]
        command += [f"-addext={key}={value}" for key, value in extensions.items() if value]
        command += ["-CA", f"{signer}.crt", "-CAkey", f"{signer}.key"] if authority else []
        self.bed.run([*command, "-keyout", f"{own}.key", "-out", f"{own}.crt"])
        files = {"tls.crt": f"{name}.crt", "tls.key": f"{name}.key", "ca.crt": f"{signer.name}.crt"}
        data = {key: base64.b64encode((self.folder / file).read_bytes()).decode() for key, file in files.items()}
        secret = {"metadata": {"name": name}, "type": "kubernetes.io/tls", "data": data}
        self.bed.api("POST", f"/api/v1/namespaces/{self.bed.namespace}/secrets", secret)
        self.issued.add(name)
