"""The version of a build, and the help files in the packages."""

from __future__ import annotations

import os
import runpy
import subprocess
from pathlib import Path

from packaging.version import Version

from meshd.cli import GROUPS
from meshd.cli.remote.packages import version_key
from tests.project.pages import ROOT


def test_a_change_gives_another_and_higher_version(tmp_path: Path) -> None:
    version_of = runpy.run_path(str(ROOT / "packaging/hatch/build_version.py"))["build_version"]
    (source := tmp_path / "meshd/__init__.py").parent.mkdir()
    source.write_text('__version__ = "1.2.3"\n')
    commit = "git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm a"
    subprocess.run(["sh", "-ec", commit], cwd=tmp_path, check=True)
    first = version_of(tmp_path)
    os.utime(source, (0, 4e9))
    assert version_of(tmp_path) == first, "another checkout of the commit"
    later = []
    for comment in ("# a", "# b"):
        source.write_text(f'__version__ = "1.2.3" {comment}\n')
        os.utime(source, (0, 0))
        later.append(version_of(tmp_path))
    assert later[0] != later[1]
    assert all(key(one) > key(first) for one in later for key in (Version, version_key))


def test_the_man_page_has_every_public_command() -> None:
    page = runpy.run_path(str(ROOT / "packaging/help_files.py"))["man_page"]()
    named = {part.split()[1].replace("\\", "") for part in page.split("\n.SS\n")[1:]}
    assert named == {verb for verbs in GROUPS.values() for verb in verbs}
