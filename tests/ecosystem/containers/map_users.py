"""map_users.py FIRST COMMAND…: runs a command as root of a user namespace, whose users are those from FIRST on.

`unshare --map-users` would need entries in /etc/subuid.
"""

import ctypes
import os
import signal
import sys
from pathlib import Path

CLONE_NEWUSER = 0x10000000
# Includes the image's user, 65532.
USERS = 70_000


def main(first: str, *command: str) -> None:
    if child := os.fork():
        os.waitpid(child, os.WUNTRACED)
        for name in "uid_map", "gid_map":
            Path(f"/proc/{child}/{name}").write_text(f"0 {first} {USERS}")
        os.kill(child, signal.SIGCONT)
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    if ctypes.CDLL(None).unshare(CLONE_NEWUSER) != 0:
        sys.exit("cannot create a user namespace")
    os.kill(os.getpid(), signal.SIGSTOP)
    os.setgroups([])
    os.setgid(0)
    os.setuid(0)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
