"""The image on a real Docker daemon, with the commands of the README and the manual as they are written."""

import json
import os
import tempfile
import unittest
from urllib.request import urlopen

from box import commands_of, run, start_docker, wait_for

README_LINE = " ".join(commands_of("README.md")[0].replace("\\\n", "").split())
DEVELOPMENT, ALIAS, LOGIN = commands_of("docs/start/docker.md")
IMPORT = r"printf 'key,n,m\na,1,2\n' | docker exec -i rangedb rangedb-cli import - --format csv --infer-types"


def inspect(container: str, field: str) -> str:
    return run(f"docker inspect --format '{{{{.{field}}}}}' {container}")


def wait_for_log(container: str, pattern: str) -> None:
    found = f"docker logs {container} |& grep '{pattern}'"
    wait_for(f"{found} || docker inspect --format '{{{{.State.Running}}}}' {container} | grep false")
    run(f"docker logs {container}; {found}")


def serve(line: str) -> str:
    container = run(line).split()[-1]
    wait_for_log(container, "^ready")
    return container


class Docker(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        start_docker()

    def setUp(self) -> None:
        os.chdir(tempfile.mkdtemp())
        self.addCleanup(run, "docker ps -aq | xargs -r docker rm -f; docker volume ls -q | xargs -r docker volume rm")

    def test_the_readme_serves_the_host_and_a_new_container_has_the_data(self) -> None:
        first = serve(README_LINE)
        run("rangedb-cli put greeting hello")
        for path, expected in ("", b"<title>RangeDB"), ("keys/greeting", b"hello"):
            with urlopen(f"http://127.0.0.1:8080/{path}") as response:
                self.assertIn(expected, response.read())
        self.assertIn("no gateway listens", run("rangedb-cli --endpoints 10.9.0.1:8081 get greeting", 3))
        address = inspect(first, "NetworkSettings.IPAddress")
        run(f"docker stop {first}")
        self.assertEqual(inspect(first, "State.ExitCode"), "0")
        self.assertNotRegex(run(f"docker logs {first}"), "ERROR|published port")
        run(f"docker rm --volumes {first}; docker network create other")

        second = serve(README_LINE.replace("--name rangedb", "--name second --network other"))
        self.assertNotEqual(inspect(second, "NetworkSettings.Networks.other.IPAddress"), address)
        self.assertEqual(run("rangedb-cli get greeting"), "hello")
        run("rangedb-cli put greeting again")

    def test_the_first_argument_is_a_program_or_belongs_to_the_cli(self) -> None:
        for program in "rangedb-cli", "rangedb-placement", "rangedb-storage-node", "/usr/bin/rangedb-gateway":
            self.assertIn(f"Usage: {program.split('/')[-1]}", run(f"docker run rangedb:local {program} --help"))
        self.assertIn("Usage: rangedb-cli get", run("docker run rangedb:local --certs-dir=/certs get --help"))

    def test_nothing_is_opened_without_the_flag(self) -> None:
        self.assertIn(README_LINE, run("docker run rangedb:local", 2))
        self.assertIn("--insecure", run("docker run rangedb:local dev --listen 0.0.0.0:8081", 5))

    def test_server_and_client_explain_a_port_on_the_loopback_of_the_container(self) -> None:
        for command in "rangedb-cli dev", "server --cluster-init":
            container = serve(f"docker run -d -p 8081:8081 rangedb:local {command}")
            self.assertIn(README_LINE, run(f"docker logs {container}"))
            self.assertIn("listen on 0.0.0.0", run("rangedb-cli --timeout 2s get k", 3))
            run(f"docker rm -f {container}")

    def test_another_user_is_told_the_owner(self) -> None:
        for command in "dev", "server --cluster-init":
            refusal = run(f"docker run --user 1000 rangedb:local {command}", 5)
            self.assertIn("as user 1000, and /data belongs to user 65532", refusal)
        self.assertIn("to user 1000", run("! docker run --user 1000 rangedb:local rangedb-storage-node"))

    def test_the_manual_serves_with_a_login(self) -> None:
        run(f"rangedb-cli() {{ command rangedb-cli \"$@\" <<<'a long password'; }}\n{LOGIN}rangedb-cli put k v")
        run("mkdir public; cp certs/ca.crt public")
        self.assertEqual(run("rangedb-cli --certs-dir public get k"), "v")
        run("HOME=$PWD rangedb-cli --certs-dir public get k", 4)

    def test_the_alias_passes_input_and_output(self) -> None:
        serve(DEVELOPMENT)
        run(f"{ALIAS}{IMPORT}")
        self.assertEqual(run("rangedb-cli get greeting"), "hello")
        self.assertIn("summary.json", run("tar tzf debug.tar.gz"))
        self.assertIn("only with -i", run("docker exec rangedb rangedb-cli put k --value-file - <<<lost", 2))
        self.assertIn("no -t", run("docker exec -t rangedb rangedb-cli admin debug bundle -", 5))

    def test_a_read_only_container_imports(self) -> None:
        serve(README_LINE.replace(" -d ", " -d --read-only "))
        run(IMPORT)
        self.assertEqual(json.loads(run("rangedb-cli get a"))["n"], 1)

    def test_what_needs_a_shell_says_so(self) -> None:
        serve(README_LINE)
        refusal = run("docker exec rangedb rangedb-cli lock job -- rangedb-cli --version", 2)
        self.assertIn("where there is a shell", refusal)
        self.assertIn("--encryption-key-file", run("docker run rangedb:local dev --encryption-key-command keys", 5))

    def test_a_member_is_added_before_its_name_exists(self) -> None:
        server = "docker run -d --network peers --name {0} rangedb:local server --insecure --peer-address {0}:8281 {1}"
        run("docker network create peers")
        serve(server.format("one", "--cluster-init"))
        add = "--network container:one rangedb:local admin placement add 2 two:8281"
        self.assertIn("start the new member first", run(f"docker run {add} --timeout 5s", 1))
        run(f"docker run -d --name add {add}")
        wait_for_log("add", "waiting for member 2")
        run(server.format("two", "--join one:8281 --member-id 2"))
        self.assertEqual(run("docker wait add"), "0", run("docker logs add"))
        self.assertIn("two:8281", run("docker exec one rangedb-cli admin placement list"))

    def test_both_versions_of_compose_list_the_cluster_of_make_up(self) -> None:
        run("RANGEDB_COMPOSE_DIR=$PWD /source/deploy/compose/cluster.sh up")
        started = run("docker ps --quiet --no-trunc").split()
        self.assertEqual(len(started), 9)
        for compose in "/usr/bin/docker-compose", "/conda/bin/docker-compose":
            for command in f"cd /source/deploy/compose; {compose}", f"{compose} -f /source/deploy/compose/compose.yaml":
                self.assertCountEqual(run(f"{command} ps --quiet").split(), started, command)


if __name__ == "__main__":
    unittest.main(verbosity=2)
