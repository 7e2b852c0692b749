"""An environment that has the distribution `lmray-client` and nothing else, made without a package index."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from zipfile import ZipFile

from packaging.requirements import Requirement

CLIENT = Path(__file__).resolve().parents[1] / "client"
BUILD = "import sys, hatchling.build as backend; print(getattr(backend, sys.argv[1])(sys.argv[2]))"


def unpack_wheel(project: Path, target: Path, *, editable: bool = False) -> None:
    """Builds the wheel of the folder `project` as pip does, and unpacks it into `target`."""
    command = [sys.executable, "-c", BUILD, "build_editable" if editable else "build_wheel", str(target.parent)]
    built = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    with ZipFile(target.parent / built.stdout.split()[-1]) as archive:
        archive.extractall(target)


def install_client(folder: Path, *, editable: bool = False) -> Path:
    """Makes the virtual environment `folder`, and returns its `bin`. It gets the client's wheel, and links to those
    packages of this environment that the wheel requires. An `editable` one has the clone's byte code, and is faster."""
    venv.create(folder, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    unpack_wheel(CLIENT, site, editable=editable)
    (client,) = metadata.distributions(path=[str(site)])

    for distribution in _resolve(client.requires or ()):
        for name in {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}:
            if not (site / name).exists():
                (site / name).symlink_to(str(distribution.locate_file(name)))

    scripts = folder / "bin"
    for entry in client.entry_points.select(group="console_scripts"):
        program = f"#!{scripts / 'python'}\nfrom {entry.module} import {entry.attr}\n{entry.attr}()\n"
        (scripts / entry.name).write_text(program, encoding="utf-8")
        (scripts / entry.name).chmod(0o755)
    return scripts


def _resolve(lines: Iterable[str]) -> list[metadata.Distribution]:
    """The installed distributions that these requirements bring, directly or not."""
    found = {}
    pending = [Requirement(line) for line in lines]
    while pending:
        wanted = pending.pop()
        key = (wanted.name, frozenset(wanted.extras))
        if key in found:
            continue
        found[key] = metadata.distribution(wanted.name)
        extras = ("", *wanted.extras)
        for needed in map(Requirement, found[key].requires or ()):
            if needed.marker is None or any(needed.marker.evaluate({"extra": extra}) for extra in extras):
                pending.append(needed)
    return list(found.values())
