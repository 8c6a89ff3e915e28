"""What the tests of the chart's default form share, with the operator and without it."""

from api import Json
from bed import Bed
from manual import alias

PAGE = "docs/operate/kubernetes-separate.md"
# Each machine of the bed may have only two cores, which the default requests nearly fill.
FEW_CORES = "placement.cpu=100m,storage.cpu=100m,gateway.cpu=100m"


def follow(bed: Bed, script: str) -> str:
    """Runs commands of the manual."""
    return bed.shell(alias() + script)


def with_few_cores(script: str) -> str:
    return script.replace("helm install", f"helm install --set {FEW_CORES}")


def pods(bed: Bed, release: str, components: str) -> list[Json]:
    selector = f"app.kubernetes.io/instance={release},app.kubernetes.io/component in ({components})"
    return [it for it in bed.list("pods", labelSelector=selector) if "deletionTimestamp" not in it["metadata"]]
