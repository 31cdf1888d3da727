"""Process supervisor: run a command, and kill its process group when stdin closes.

A server therefore never outlives its owner, even one that is killed. Run this file as the leader of a new process
group, with a folder and the command as arguments. An owner that shuts down cleanly writes `KEEP_FOLDER` before
closing the
pipe; otherwise the owner is presumed dead and the folder is removed. Without a command, only the folder is cleaned up.
Imports only the standard library.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time

GRACE_SECONDS = 10.0
"""Seconds between SIGTERM and SIGKILL."""
KEEP_FOLDER = b"k"
"""Byte that a live owner writes to keep the folder."""


def main(folder: str, command: list[str]) -> int:
    """Run the command under supervision and return its exit code."""
    if not command:
        os.read(0, 1)
        shutil.rmtree(folder, ignore_errors=True)
        return 0
    orphaned = threading.Event()
    # Survive the SIGTERM that is sent to the whole group. The command gets the default handler back.
    signal.signal(signal.SIGTERM, lambda *_: None)
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    threading.Thread(target=_kill_group_when_stdin_closes, args=(folder, orphaned), daemon=True).start()
    code = child.wait()
    if orphaned.is_set():
        shutil.rmtree(folder, ignore_errors=True)
    return code if code >= 0 else 128 - code  # 128 + signal number, as in a shell


def _kill_group_when_stdin_closes(folder: str, orphaned: threading.Event) -> None:
    kept = False
    while byte := os.read(0, 1):  # not sys.stdin: its lock would be held during interpreter shutdown
        if byte == KEEP_FOLDER:
            kept = True
    if not kept:
        orphaned.set()
    os.killpg(0, signal.SIGTERM)
    time.sleep(GRACE_SECONDS)
    if not kept:
        shutil.rmtree(folder, ignore_errors=True)
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
