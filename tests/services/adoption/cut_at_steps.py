"""meshd, frozen before each change that it has not yet been frozen before, for a power cut."""

import os
import re
import signal
import sys
from pathlib import Path

from meshd.cli import main

SEEN, FROZEN = Path("/root/steps"), Path("/root/frozen")
FILES = re.compile(r"^/etc/|adoption|identity|meshd-cluster|meshd.yaml|order.json|permit|released")
VERBS = {"disable", "enable", "restart", "start", "stop"}


def freeze(event, arguments):
    if event == "subprocess.Popen" and arguments[0] == "systemctl" and VERBS & {*arguments[1]}:
        step = " ".join(arguments[1])
    elif event in ("os.rename", "os.remove"):
        path = str(arguments[event == "os.rename"])
        if path.endswith(".new") or not FILES.search(path):
            return
        stage = Path(arguments[0]).read_text()[:20] if path.endswith("adoption.json") else ""
        step = re.sub(r"-\d+/", "/", f"{event} {path} {stage}")  # Each try numbers its directory.
    else:
        return
    if step not in SEEN.read_text().splitlines():
        SEEN.write_text(f"{SEEN.read_text()}{step}\n")
        FROZEN.touch()
        os.kill(os.getpid(), signal.SIGSTOP)


if __name__ == "__main__":
    sys.addaudithook(freeze)
    sys.exit(main())
