"""Starts, signals and ends the processes of a cluster, and calls `rangedb-cli`."""

import json
import random
import subprocess
import time
from pathlib import Path
from typing import Any, Callable

from launcher import ENVIRONMENT, Launcher, Process, free_port, program, wait_until
from links import Links

PLACEMENT = [f"placement-{number}" for number in (1, 2, 3)]
NODES = [f"node-{number}" for number in (1, 2, 3, 4)]
GATEWAYS = [f"gateway-{number}" for number in (1, 2)]
PROCESSES = PLACEMENT + NODES + GATEWAYS


class CommandError(Exception):
    def __init__(self, message: str, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.launcher = Launcher(folder)
        self.grpc = {name: free_port() for name in PROCESSES}
        self.http = {name: free_port() for name in PROCESSES}
        self.proxy = {name: free_port() for name in PLACEMENT + NODES}
        self.rest_ports = [self.http[name] for name in GATEWAYS]
        self.processes: dict[str, Process] = {}
        self.links = Links()
        self.closed = False

    def start(self) -> None:
        for name, port in self.proxy.items():
            self.links.start_proxy(name, port, self.grpc[name])
        for name in PROCESSES:
            self.start_process(name)

    def start_process(self, name: str) -> None:
        if self.closed:
            return
        kind, number = name.split("-")
        members = [f"127.0.0.1:{self.proxy[member]}" for member in PLACEMENT]
        own = {"address": f"127.0.0.1:{self.grpc[name]}", "http": f"127.0.0.1:{self.http[name]}"}
        advertise = ["--advertise", f"127.0.0.1:{self.proxy[name]}"] if name in self.proxy else []
        if kind == "placement":
            peers = ",".join(f"{id}={each}" for id, each in enumerate(members, 1))
            started = self.launcher.start_placement(name, "--id", number, "--peers", peers, *advertise, **own)
        elif kind == "node":
            started = self.launcher.start_node(name, ",".join(members), *advertise, **own)
        else:
            started = self.launcher.start_gateway(name, ",".join(members), **own)
        self.processes[name], self.links.pids[name] = started, started.process.pid

    def kill(self, name: str) -> None:
        process = self.processes.pop(name, None)
        if process:
            process.kill()

    def close(self) -> None:
        self.closed = True
        while self.processes:
            self.kill(next(iter(self.processes)))

    def find_crashes(self) -> list[str]:
        exits = [f"{name} exited with {each.process.returncode}" for name, each in self.processes.items()
                 if each.process.poll() is not None]
        return exits + [f"{log.name}: {line}" for log in self.folder.glob("*.log")
                        for line in log.read_text(errors="replace").splitlines() if "panicked" in line]

    def admin(self, *arguments: object, timeout: float = 8, exit_codes: tuple[int, ...] = (0,)) -> Any:
        endpoints = ",".join(f"127.0.0.1:{self.grpc[name]}" for name in random.sample(GATEWAYS, len(GATEWAYS)))
        environment = ENVIRONMENT | {"RANGEDB_ENDPOINTS": endpoints, "RANGEDB_OUTPUT": "json"}
        command = [str(program("rangedb-cli")), "admin", *map(str, arguments)]
        try:
            result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=timeout)
        except subprocess.TimeoutExpired as error:
            self.note(f"admin {' '.join(command[2:])}: no answer")
            raise CommandError("no answer") from error
        if not {"list", "status"} & set(command):
            self.note(f"admin {' '.join(command[2:])}: {result.returncode} {result.stderr.strip()}")
        if result.returncode not in exit_codes or not result.stdout.strip():
            raise CommandError(result.stderr.strip(), result.returncode)
        return json.loads(result.stdout)

    def note(self, text: str) -> None:
        """Appends to the timeline of faults and commands, with the time in the form of the servers' logs."""
        now = time.time()
        with open(self.folder / "timeline.txt", "a") as timeline:
            print(f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03} {text}", file=timeline)


def wait_for(what: str, condition: Callable[[], Any], seconds: float = 40) -> Any:
    """Returns the first true result of `condition`. Commands that fail are repeated."""
    return wait_until(what, condition, seconds, retried=CommandError, pause=0.2)
