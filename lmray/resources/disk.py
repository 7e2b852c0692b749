"""Free disk space on this machine, held against what is about to be written."""

from __future__ import annotations

import platform
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from lmray.errors import CapacityError
from lmray.units import human_bytes


@dataclass(frozen=True)
class DiskNeed:
    """Bytes that are still to be written below a folder, which need not exist yet."""

    what: str
    folder: Path
    num_bytes: int
    hint: str


def check_disk(list_needs: Callable[[], Sequence[DiskNeed]]) -> None:
    """Raises CapacityError where the needs on one file system together exceed its free space.

    Free space is read before and after the needs are listed, and the larger counts: another process may be writing the
    same files meanwhile, which lowers both."""
    before = [_read_space(one.folder) for one in list_needs()]
    needs = [(one, _read_space(one.folder)) for one in list_needs() if one.num_bytes > 0]
    spaces = [space for space in (*before, *(space for _, space in needs)) if space is not None]
    for device in sorted({device for device, _ in spaces}):
        free = max(size for other, size in spaces if other == device)
        sharing = sorted((one for one, space in needs if space and space[0] == device), key=lambda one: -one.num_bytes)
        if (total := sum(one.num_bytes for one in sharing)) > free:
            parts = ", ".join(f"{human_bytes(one.num_bytes)} for {one.what} in {one.folder}" for one in sharing)
            found = f"needs {human_bytes(total)} on one file system: {parts}" if len(sharing) > 1 else f"needs {parts}"
            hint = "; or ".join(("free some space", *dict.fromkeys(one.hint for one in sharing)))
            raise CapacityError(f"disk of {platform.node()}", found, allowed=f"{human_bytes(free)} free", hint=hint)


def count_bytes(paths: Iterable[Path]) -> int:
    """The size of the files among `paths`; those that vanish meanwhile count as empty."""
    total = 0
    with suppress(OSError):
        for path in paths:
            with suppress(OSError):
                total += path.stat().st_size if path.is_file() else 0
    return total


def share_disk(first: Path, second: Path) -> bool:
    """Whether two folders are known to be on one file system."""
    one, other = _read_space(first), _read_space(second)
    return one is not None and other is not None and one[0] == other[0]


def _read_space(folder: Path) -> tuple[int, int] | None:
    """Device and free bytes of the file system that `folder` is, or will be, on. None where that does not say, as some
    FUSE mounts."""
    folder = folder.absolute()
    with suppress(OSError):
        existing = next(one for one in (folder, *folder.parents) if one.exists())
        if (usage := shutil.disk_usage(existing)).total:
            return existing.stat().st_dev, usage.free
    return None
