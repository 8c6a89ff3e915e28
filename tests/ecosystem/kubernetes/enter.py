"""Becomes the process of a container. The argument describes it in JSON; `Container.command` writes that.

The process has the network of its pod, a read-only root with nothing but its image and its volumes, its user, and no
capabilities. It has no limits of memory or processor time, and no filter of system calls.
"""

import ctypes
import json
import os
import signal
import sys

CLONE_NEWNS, CLONE_NEWNET, PR_SET_NO_NEW_PRIVS = 0x20000, 0x40000000, 38
MS_RDONLY, MS_REMOUNT, MS_BIND, MS_REC = 1, 32, 4096, 16384
libc = ctypes.CDLL(None, use_errno=True)


def call(function, *arguments):
    if function(*(it.encode() if isinstance(it, str) else it for it in arguments)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(arguments))


def main(described):
    root = described["root"]
    call(libc.setns, os.open(described["network"], os.O_RDONLY), CLONE_NEWNET)
    call(libc.unshare, CLONE_NEWNS)
    os.umask(0o022)
    call(libc.mount, "image", root, "tmpfs", 0, "mode=755")
    os.mkdir(f"{root}/data")
    for path, source, is_read_only in sorted(described["mounts"]):
        target = root + path
        os.makedirs(target if os.path.isdir(source) else os.path.dirname(target), exist_ok=True)
        if not os.path.exists(target):
            os.mknod(target)
        call(libc.mount, source, target, None, MS_BIND | MS_REC, None)
        if is_read_only:
            call(libc.mount, None, target, None, MS_REMOUNT | MS_BIND | MS_RDONLY, None)
    call(libc.mount, None, root, None, MS_REMOUNT | MS_BIND | MS_RDONLY, None)
    os.chroot(root)
    os.chdir(described["folder"])
    os.setgroups(described["groups"])
    os.setgid(described["groups"][0])
    os.setuid(described["user"])
    call(libc.prctl, PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    # `os.execvp` would import modules, which the image does not have.
    program = described["command"][0]
    os.execve(os.path.join("/usr/bin", program), described["command"], described["environment"])


main(json.loads(sys.argv[1]))
