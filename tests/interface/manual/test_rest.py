"""The sessions with curl get the answers that the manual shows.

Versions, cursors and tokens differ from those on the page, so later commands get the real ones. An answer to a
released session may have further members, and other texts.
"""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from database import Database, run
from documents import IS_RELEASED, blocks, read
from launcher import Launcher, wait_until

# A command with its continued lines, and its output.
STEP = re.compile(r"^\$ (.*(?:\n  .*)*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
# The page names no timeout, and a busy machine needs more than the default.
CURL = 'curl() { command curl --silent --show-error -H "Timeout-Ms: 60000" --dump-header head "$@"; }\n'
# Members whose values every answer chooses anew.
CHOSEN = (".version", ".id", ".cursor", ".token")
# Members of which only the type is compared.
VARYING = (".expires_at", ".statistics.bytes_received", *((".title", ".detail") if IS_RELEASED else ()))
EVENT = re.compile(r"^id: (\d+)\nevent: (\w+)\ndata: (.*)\n\n", re.MULTILINE)
VERSION = re.compile(r"\d{18}")
SECURE_ADDRESS = "db.example:8080"
SESSIONS = blocks(read("docs/reference/rest.md"), "console")


class Session:
    def __init__(self, database: Database) -> None:
        self.database = database
        # The real values by those of the page.
        self.real: dict[str, str] = {}

    def with_real_values(self, text: str) -> str:
        for shown, real in self.real.items():
            text = text.replace(shown, real)
        return self.database.with_addresses(text)

    def compare(self, shown: Any, real: Any, path: str = "") -> None:
        assert type(shown) is type(real), f"{path} is {real!r}, and not like {shown!r}"
        if isinstance(shown, dict):
            assert shown.keys() <= real.keys() if IS_RELEASED else shown.keys() == real.keys(), f"{path} is {real}"
            for name, value in shown.items():
                self.compare(value, real[name], f"{path}.{name}")
        elif isinstance(shown, list):
            assert len(shown) == len(real), f"{path} is {real}"
            for index, value in enumerate(shown):
                self.compare(value, real[index], f"{path}[{index}]")
        elif path in CHOSEN or (isinstance(shown, str) and VERSION.fullmatch(shown) and shown not in self.real):
            self.real[shown] = real
        elif path not in VARYING:
            assert real == (self.real.get(shown, shown) if isinstance(shown, str) else shown), f"{path} is {real!r}"

    def compare_lines(self, shown: list[str], printed: list[str]) -> None:
        assert len(shown) == len(printed), printed
        for expected, line in zip(shown, printed):
            if expected.startswith("{"):
                self.compare(json.loads(expected), json.loads(line))
            else:
                assert line == self.with_real_values(expected)

    def check(self, command: str, shown: str) -> None:
        printed = self.database.run("bash", "-c", CURL + self.with_real_values(command))
        print(f"$ {command}\n{printed}")
        if command.startswith("curl"):
            status = (self.database.folder / "head").read_text().split()[1]
            assert [status] == (re.findall(r'"status":(\d+)', shown) or ["200"])
        head, gap, body = shown.rpartition("…\n")
        if gap:
            real_head, _, printed = printed.partition("\n\n")
            assert set(self.with_real_values(head).splitlines()) <= set(real_head.splitlines())
        if shown:
            self.compare_lines(body.splitlines(), printed.splitlines())

    def check_watch(self, command: str, shown: str, launcher: Launcher) -> None:
        """Writes a key after the first event, which is `progress`. The watch must send that change and no other."""
        command = self.with_real_values(command).replace("curl", "exec curl --silent", 1)
        curl = launcher.launch(f"watch-{len(launcher.processes)}", "bash", "-c", command)

        def events(kind: str) -> list[tuple[str, str]]:
            curl.check_alive()
            return [(id, data) for id, own, data in EVENT.findall(curl.log.read_text()) if own == kind]

        wait_until("the watch begins", lambda: events("progress"))
        version = self.database.put("stock/1", "3")
        [(_id, change)] = wait_until("the change arrives", lambda: events("put"))
        assert json.loads(change)["version"] == version
        assert len(EVENT.findall(shown)) == shown.count("data: ")
        for shown_id, kind, data in EVENT.findall(shown):
            real_id, real_data = events(kind)[0]
            self.compare(json.loads(data), json.loads(real_data))
            self.real[shown_id] = real_id


def steps(sessions: list[str]) -> list[tuple[str, str]]:
    found = [step for session in sessions for step in STEP.findall(session)]
    assert len(found) == "\n".join(["", *sessions]).count("\n$ ") > 0
    return found


def test_the_sessions_of_the_reference(database: Database, launcher: Launcher) -> None:
    # The keys that the page reads without having written them.
    orders = {f"orders/{number}": json.dumps({"total": 250 if number == 7 else 1}) for number in range(1, 10)}
    for key, value in {"..": "dots", "user/1": "Ada", "user/3": "Grace", "stock": "3", **orders}.items():
        database.put(key, value)
    database.run("rangedb-cli", "put", "--base64", "dXNlci8y", "/w==")
    session = Session(database)
    for command, shown in steps([it for it in SESSIONS if SECURE_ADDRESS not in it]):
        if "/watch" in command:
            session.check_watch(command, shown, launcher)
        else:
            session.check(command, shown)
    assert database.values().keys() - {"session/1"} == {"..", "a", "b", "stock", "stock/1", *orders}
    assert database.values()["stock"] == "2"


def test_the_session_of_counters(database: Database) -> None:
    session = Session(database)
    for command, shown in steps(blocks(read("docs/develop/counters.md"), "console")):
        session.check(command, shown)


def test_the_login(launcher: Launcher, tmp_path: Path) -> None:
    launcher.use_tls(tmp_path)
    server = launcher.start_server()
    server.wait_for_ready_line()
    curl = ("curl", "--fail-with-body", "--silent", "--cacert", "ca.crt", "-X", "PUT", "-H", "Timeout-Ms: 60000")
    key = launcher.first_admin_key(server).strip()
    headers = ("-H", f"Authorization: Bearer {key}", "-H", "Content-Type: application/json")
    for path, body in {
        "auth/roles/greeted": '{"grants":["read:greeting"]}',
        "auth/users/ann": '{"password":"correct horse","roles":["greeted"]}',
        "keys/greeting": "hello",
    }.items():
        run(*curl, *headers, "-d", body, f"https://{server.http}/{path}", cwd=tmp_path)
    session = Session(Database(server.address, server.http, tmp_path))
    for command, shown in steps([it for it in SESSIONS if SECURE_ADDRESS in it]):
        session.check(command.replace(SECURE_ADDRESS, server.http), shown)


@pytest.mark.parametrize("real", ['{"a":[2],"b":"1"}', '{"a":[1,1],"b":"1"}', '{"a":[1],"b":1}', '{"a":[1],"c":"1"}'])
def test_another_answer_is_noticed(real: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError):
        Session(Database("", "", tmp_path)).compare_lines(['{"a":[1],"b":"1"}'], [real])
