"""`rangedb-cli lock`. All processes of a command share its stdout, so the end of that shows that none is left."""

import os
import pty
import signal
import subprocess
from subprocess import PIPE

import pytest
from launcher import program, wait_until

LIMIT = 60
# A lock with this time to live is neither renewed nor expires in a test.
HOUR = 3600
STUBBORN_CHILD = "(trap '' TERM; echo started; sleep 100) & wait"


def lock_command(gateway, name, ttl=HOUR, timeout=LIMIT):
    options = ["--endpoints", gateway.address, "--timeout", f"{timeout}s"]
    return [program("rangedb-cli"), *options, "lock", name, "--ttl", f"{ttl}s"]


@pytest.fixture
def command(database, prefix):
    return lock_command(database, prefix)


@pytest.fixture
def start(database, prefix):
    started = []

    def start(script, *flags, gateway=database, **times):
        command = lock_command(gateway, prefix, **times)
        words = ["env", "--default-signal", *command, *flags, "--", "sh", "-c", script]
        started.append(subprocess.Popen(words, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def finish(process, typed=None):
    out, errors = process.communicate(typed, LIMIT)
    return process.returncode, out, errors


def test_commands_take_turns_and_get_growing_tokens(start, client, prefix):
    script = "echo $RANGEDB_LOCK_TOKEN; read code; exit $code"
    first = start(script)
    token = int(first.stdout.readline())
    assert client.elect(prefix).leader().token == token and client.try_lock(prefix) is None
    second = start(script)
    code, out, errors = finish(start(script, "--wait", "0s"))
    assert (code, out) == (1, "") and "another holder" in errors
    assert finish(first, "42\n") == (42, "", "")
    code, out, _ = finish(second, "0\n")
    assert code == 0 and int(out) > token and not client.range(prefix=prefix)


def test_arguments_are_passed_unchanged_and_a_missing_program_leaves_no_lock(command, client, prefix):
    words = ["printf", "%s|", "--prefix", "-h", "--", "a b", b"\xff"]
    assert subprocess.check_output([*command, "--", *words], timeout=LIMIT) == b"--prefix|-h|--|a b|\xff|"
    missing = subprocess.run([*command, "--", "no-such-program"], capture_output=True, timeout=LIMIT)
    assert missing.returncode == 2 and b"no-such-program" in missing.stderr and not client.range(prefix=prefix)


@pytest.mark.parametrize("sent, code", [(signal.SIGTERM, 143), (signal.SIGINT, -signal.SIGINT), (signal.SIGHUP, 9)])
def test_signals_reach_the_command_and_its_children_end_with_it(start, client, prefix, sent, code):
    process = start("trap 'exit 9' HUP; (trap '' HUP; echo started; exec sleep 100) & wait")
    process.stdout.readline()
    process.send_signal(sent)
    assert finish(process)[0] == code and not client.range(prefix=prefix)


def test_a_renewed_and_then_lost_lock_ends_the_command_and_a_child_that_ignores_sigterm(start, client, prefix):
    def is_renewed():
        lease, token = client.get_entries([f"{prefix}/.lock/lease", f"{prefix}/.lock/token"])
        return lease and lease.version > token.version

    # A starved process rightly loses a short lock, even before its command begins.
    for ttl in (3, 6, 12, 24, 48):
        process = start(f"trap 'echo terminated; exit 0' TERM; {STUBBORN_CHILD}", ttl=ttl)
        process.stdout.readline()
        wait_until("a renewal or the loss", lambda process=process: process.poll() is not None or is_renewed())
        was_renewed = is_renewed()
        client.delete_range(prefix=prefix)
        with client.lock(prefix, ttl=HOUR) as next_holder:
            code, out, errors = finish(process)
            assert code in (3, 6) and "lost" in errors and next_holder.put(prefix, "still held")
        if was_renewed and out:
            break
    assert was_renewed and (code, out) == (6, "terminated\n")


def test_a_loss_after_the_last_renewal_is_not_reported_as_success(start, client, prefix):
    process = start("echo started; read line")
    process.stdout.readline()
    client.delete_range(prefix=prefix)
    with client.lock(prefix, ttl=HOUR) as next_holder:
        code, _, errors = finish(process, "\n")
        assert code == 6 and "lost" in errors and next_holder.put(prefix, "still held")


def test_a_pause_while_a_child_of_the_command_still_runs_is_not_reported_as_success(start, client, prefix):
    child = '(trap "kill -STOP $PPID; echo paused" TERM; echo started; while :; do sleep 1; done)'
    process = start(f"{child} & read line", ttl=5)
    assert process.stdout.readline() == "started\n"
    print(file=process.stdin, flush=True)
    assert process.stdout.readline() == "paused\n"
    with client.lock(prefix, ttl=HOUR, timeout=LIMIT):
        process.send_signal(signal.SIGCONT)
        code, _, errors = finish(process)
    assert code == 6 and "lost" in errors


def test_an_unanswered_acquisition_is_not_reported_as_a_lost_lock(start, lossy):
    lossy.responses_lost.update(Conditional=1_000_000)
    # On a slow machine the time may pass before the request is sent.
    for timeout in (1, 4, 16):
        assert finish(start("echo started", "--wait", "0s", gateway=lossy, timeout=timeout))[:2] == (3, "")
        if lossy.responses_lost["Conditional"] < 1_000_000:
            return
    pytest.fail("no acquisition has reached the gateway")


def test_the_command_does_not_outlive_a_killed_cli(start):
    process = start("trap 'echo supervised' HUP; (trap '' HUP TERM; echo started; sleep 100) & wait; wait")
    process.stdout.readline()
    # Signals are passed on only after the watchdog has been told the process group.
    process.send_signal(signal.SIGHUP)
    assert process.stdout.readline() == "supervised\n"
    process.kill()
    assert finish(process)[0] == -signal.SIGKILL


def test_the_command_reads_the_terminal_despite_ctrl_z_and_gives_it_back(command):
    keyboard, terminal = pty.openpty()
    echo = "read line; echo $line"
    script = f"\"$@\" -- sh -c '{echo}; {echo}'; {echo}"
    words = ["setsid", "--ctty", "sh", "-c", script, "sh", *command]
    process = subprocess.Popen(words, stdin=terminal, stdout=PIPE, text=True)
    try:
        os.write(keyboard, b"one\n")
        assert process.stdout.readline() == "one\n"
        os.write(keyboard, b"\x1atwo\nthree\n")
        assert finish(process)[:2] == (0, "two\nthree\n")
    finally:
        os.close(keyboard)
        os.close(terminal)
