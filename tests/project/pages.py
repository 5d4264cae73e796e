"""The code blocks that users copy from the docs, and the reasons why tests do not run some."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
COPIED_FROM = [
    ROOT / "README.md",
    *(DOCS / "tutorials" / f"{name}.md" for name in ("one-machine", "three-machines", "kairos")),
    *sorted((DOCS / "how-to").glob("*.md")),
]
"""The pages that users copy from, in reading order."""

OTHER_PROGRAMS = {
    "ansible-playbook": "tests/services/remote/test_recipes.py types it",
    "butane": "tests/services/remote/test_recipes.py types it",
    "uv": "tests/services/remote/test_recipes.py types it",
    "apt-get": "tests/services installs the package",
    "aptly": "needs a signing key, and two packages",
    "chroot": "simulations/machines makes such images",
    "dnf": "needs Fedora",
    "docker": "needs docker, and the internet",
    "flux": "is not in Debian",
    "git": "needs the address of the repository",
    "install": "writes into an image, or needs a read-only /usr",
    "kairos-agent": "needs Kairos",
    "k3s-uninstall.sh": "comes with k3s' installer",
    "kubectl": "is not installed everywhere: tests/fake_k3s/test_kubectl.py types it",
    "make": "tests/lab/demo/test_tour.py runs the demo; the others run tests or take minutes",
    "mv": "needs a disk that was moved",
    "pipx": "needs the internet",
    "rm": "deletes the machine's state",
    "systemctl": "needs systemd",
    "tar": "tests/services unpacks the archive",
    "zypper": "needs openSUSE",
}
"""Commands other than meshd in the docs, each with the reason why the lab does not run it."""

NOT_TYPED = {
    "adopt": "needs systemd: tests/services/adoption types it",
    "release": "needs systemd: tests/services/adoption types it",
    "deploy": "needs SSH: tests/services/remote/test_deploy.py types it",
    "status --via": "needs SSH: tests/services/test_tutorial.py types it",
    "backup": "needs SSH: tests/services/remote/test_restore.py types it",
    "restore": "needs a backup: tests/services/remote/test_restore.py runs it",
    "fleet serve": "runs until interrupted: tests/lab/usage/test_fleet.py types it",
    "fleet init": "needs an inventory: tests/fleet/test_init.py types it",
    "fleet notify": "needs a receiver: tests/fleet/alerts/test_notifier.py types it",
    "fleet wait": "needs a server: tests/fleet/test_wait.py types it",
    "kubeconfig --via": "needs SSH: tests/cli/access/test_kubeconfig_servers.py types it",
    "token join --machines": "must be typed on a member: tests/lab/tokens/test_limits.py does it",
    "token rotate": "must be typed on a server: tests/lab/tokens/test_rotation.py does it",
    "token show": "must be typed on a member: tests/lab/tokens/test_rotation.py does it",
    "bundle": "needs a download server: tests/cli/setup/test_bundle.py types it",
    "upgrade": "needs a download server: tests/lab/maintenance types it",
    "reboot": "needs a power switch: tests/lab/maintenance/test_reboots.py types it",
    "poweroff": "needs a power switch: tests/lab/maintenance/test_reboots.py types it",
    "node pause": "must be typed on a server: tests/lab/maintenance/test_reboots.py does it",
    "node resume": "must be typed on a server: tests/lab/maintenance/test_reboots.py does it",
    "up": "needs systemd: tests/services types it",
    "down": "needs systemd: tests/services types it",
    "reset": "needs systemd: tests/services types it",
    "kubeconfig --key": "needs the key in every file: tests/lab/demo/test_subcommands.py types it",
    "node remove n4 --stolen": "must be typed on a server: tests/lab/tokens/test_stolen.py does it",
    "node remove": "must be typed on a server: tests/lab/recovery/test_repair.py does it",
    "roles set": "must be typed on a server: tests/lab/recovery/test_repair.py does it",
    "bootstrap reset": "is refused on a healthy cluster: tests/lab/recovery/test_reset.py types it",
}
"""Commands of meshd that the lab cannot run."""


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced code block in a page."""

    page: Path
    heading: str
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}, below {self.heading!r}"

    def pipes(self) -> list[list[list[str]]]:
        """Return each line of the block as a pipeline: a list of commands, split into words."""
        found = []
        for line in self.text.splitlines():
            words = shlex.split(line, comments=True)
            ends = [place for place, word in enumerate([*words, "|"]) if word == "|"]
            starts = [0, *(end + 1 for end in ends)]
            if words:
                found.append([words[start:end] for start, end in zip(starts, ends, strict=False)])
        return found


def blocks(page: Path) -> Iterator[Block]:
    """Yield a page's blocks in their order."""
    text = page.read_text(encoding="utf-8")
    for match in re.finditer(r"^( *)```(\w*)\n(.*?)^ *```$", text, re.DOTALL | re.MULTILINE):
        headings = re.findall(r"^#+ (.*)$", text[: match.start()], re.MULTILINE)
        inner = match[3].replace(f"\n{match[1]}", "\n").removeprefix(match[1])
        yield Block(page, headings[-1], match[2], inner)


def commands_below(page: Path, heading: str) -> list[list[list[str]]]:
    """Return the pipelines that a page shows below one heading."""
    found = [pipe for block in blocks(page) if block.heading == heading for pipe in block.pipes()]
    assert found, f"{page.name} has no commands below {heading!r}"
    return found


def why_not_typed(words: Sequence[str]) -> str | None:
    """Return the reason why the lab does not run a command, or None if it does."""
    program = command_name(words)
    if Path(program).name != "meshd":
        return OTHER_PROGRAMS[program]
    typed = " ".join(words[list(words).index(program) + 1 :])
    return next((why for start, why in NOT_TYPED.items() if typed.startswith(start)), None)


def command_name(words: Sequence[str]) -> str:
    """Return the name of a command, skipping leading variable assignments."""
    return next(word for word in words if not re.match(r"[A-Z_0-9]+=", word))
