"""The images and the chart of a release in /inputs, and the Dockerfile with prebuilt programs."""

import json
import re
import tarfile
import unittest
from hashlib import sha256
from pathlib import Path

from box import commands_of, run, start_docker, wait_for

VERSION = run("rangedb-cli --version 2>/dev/null").split()[-1]
IMAGE = f"rangedb:{VERSION}"
DOCKERFILE = Path("/source/Dockerfile").read_text(encoding="utf-8")
# What the stages after the compilation run.
TOOLS = "basename bash cp dirname env grep ldd ln mkdir mktemp rm sh sort strip tar"


def import_tools() -> None:
    """The image `tools` has the layout of a distribution, and the libraries of the programs."""
    run(f"""
        mkdir -p tools/{{tmp,usr/{{bin,lib,lib64}}}}; ln -s usr/{{bin,lib,lib64}} tools
        programs=$(PATH=/usr/bin type -P {TOOLS})
        libraries=$({{ ldd $programs /programs/rangedb-cli || true; }} | grep -oP '\\s\\K/\\S+' | sort -u)
        cp -L --parents $programs $libraries /lib/*/libnss_{{files,dns}}.so.2 /etc/ssl/certs/ca-certificates.crt tools
        tar -c -C tools . | docker import - tools
        mkdir -p context/{{programs,source/deploy}}
        cp /programs/rangedb-{{cli,gateway,placement,storage-node}} context/programs
        cp /source/deploy/*.sh context/source/deploy""")


def build_without_compiling(name: str, flags: str = "") -> None:
    stages = re.sub(r"(?s)(?<= AS build\n).*?(?=\nFROM )", "COPY . /\nWORKDIR /source\n", DOCKERFILE)
    Path("context/Dockerfile").write_text(stages, encoding="utf-8")
    run(f"DOCKER_BUILDKIT=1 docker build --network none --build-arg BUILD_IMAGE=tools {flags} -t {name} context")


def content_of(image: str) -> dict[str, object]:
    """The settings and the files."""
    settings = json.loads(run(f"docker image inspect {image}"))[0]["Config"]
    content = {name: value for name, value in settings.items() if value}
    run(f"docker export -o files.tar $(docker create {image})")
    with tarfile.open("files.tar") as archive:
        for member in archive:
            file = archive.extractfile(member) if member.isfile() else None
            data = sha256(file.read()).hexdigest() if file else member.linkname
            content[f"/{member.name}"] = (oct(member.mode & 0o7777), member.uid, member.gid, data)
    return content


class Release(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls) -> None:
        start_docker()
        import_tools()
        run("for file in /inputs/image-*; do docker load -i $file; done")

    def check_serves(self, image: str) -> None:
        self.addCleanup(run, "docker rm -f rangedb; docker volume rm rangedb")
        run(commands_of("docs/start/docker.md")[0].replace("rangedb:local", image))
        wait_for("docker logs rangedb |& grep ^ready")
        run("rangedb-cli put greeting hello")
        self.assertEqual(run("rangedb-cli get greeting"), "hello")

    def test_every_file_has_a_checksum(self) -> None:
        checked = run("cd /inputs; sha256sum --check SHA256SUMS | cut -d: -f1").split()
        self.assertCountEqual([*checked, "SHA256SUMS"], run("ls /inputs").split())

    def test_the_tag_of_another_version_is_refused(self) -> None:
        self.assertIn(f"whose tag is v{VERSION}", run("/source/deploy/release.sh v0.0.1", 1))

    def test_the_image_serves(self) -> None:
        self.check_serves(IMAGE)

    def test_the_servers_are_links(self) -> None:
        content = content_of(IMAGE)
        for server in "rangedb-gateway", "rangedb-placement", "rangedb-storage-node":
            self.assertEqual(content[f"/usr/bin/{server}"], ("0o777", 0, 0, "rangedb-cli"))
            self.assertEqual(run(f"docker run {IMAGE} {server} --help"), run(f"{server} --help"))

    @unittest.skipUnless(Path("/programs/rangedb-operator").exists(), "RANGEDB_BIN_DIR HAS NO OPERATOR")
    def test_the_operator_runs(self) -> None:
        self.assertIn(VERSION, run(f"docker run rangedb-operator:{VERSION} rangedb-operator --version"))

    def test_the_chart_names_the_images_of_the_release(self) -> None:
        objects = run(f"helm template db /inputs/chart-rangedb-{VERSION}.tgz --set operator.enabled=true")
        self.assertEqual(set(re.findall(r'image: "(rangedb.*)"', objects)), {IMAGE, f"rangedb-operator:{VERSION}"})

    def test_make_image_and_the_dockerfile_give_the_image_of_the_release(self) -> None:
        self.assertEqual(run("docker images -q rangedb:local"), run(f"docker images -q {IMAGE}"))
        build_without_compiling("built")
        self.assertEqual(content_of("built"), content_of(IMAGE))

    def test_the_dockerfile_takes_another_base(self) -> None:
        build_without_compiling("based", "--build-arg BASE_IMAGE=tools")
        self.check_serves("based")
        self.assertEqual(run("docker exec rangedb bash -c 'echo $UID'"), "65532")

    def test_the_dockerfile_has_the_rust_of_the_repository(self) -> None:
        channel = run("grep ^channel /source/rust-toolchain.toml").split('"')[1]
        self.assertIn(f"BUILD_IMAGE=rust:{channel}-", DOCKERFILE)


if __name__ == "__main__":
    unittest.main(verbosity=2)
