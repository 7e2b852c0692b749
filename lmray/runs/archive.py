"""Starting over under a used name: the earlier run is set aside, whole, and nothing of it is lost."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from lmray.runs.storage import FolderHome, Home

HINT = "`--anew` sets the earlier run aside and starts over; or give the job another `name`"


@contextmanager
def set_aside(places: Sequence[Path | Home]) -> Iterator[dict[Path, Path]]:
    """Renames those of `places`, folders or where runs live, that are there to `NAME.1`, or the first number that is
    free, for the block to make them anew; gives by folder where each is now. Where the block fails before it made one,
    the earlier one takes its place again.

    Raises CapacityError where another process still writes to one."""
    moved: list[tuple[Home, Home]] = []
    homes = [FolderHome(one) if isinstance(one, Path) else one for one in places]
    try:
        for home in homes:
            if home.exists():
                with home.only_writer():
                    moved.append((home, _moved(home)))
        yield {home.folder: aside.folder for home, aside in moved}
    except BaseException:
        for home, aside in moved:
            if not home.exists():
                aside.move(home.folder.name)
        raise


def _moved(home: Home) -> Home:
    name = home.folder.name
    aside = next(one for number in count(1) if not (one := home.beside(f"{name}.{number}")).exists())
    home.move(aside.folder.name)
    return aside
