"""Draws one option of each axis."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from random import Random

from tests.drawn_endpoints.options import AXES, UNMERGED_FORMS

MAX_ATTEMPTS = 10_000


@dataclass(frozen=True)
class Draw:
    seed: int
    number: int
    names: dict[str, str]
    """The name of the option that was taken, by axis."""
    overrides: tuple[str, ...] = ()
    """Changes to the serving job of which the oracle is not told."""

    def __getitem__(self, axis: str) -> str:
        return self.names[axis]

    @property
    def command(self) -> str:
        """It names every option, so it repeats the draw also after an axis has grown."""
        words = [f"{axis}={name}" for axis, name in self.names.items()]
        for override in self.overrides:
            words += ["--override", override]
        selection = f"--seed {self.seed} --skip {self.number} --draws {self.number + 1}"
        return f".venv/bin/python -m tests.drawn_endpoints {selection} {shlex.join(words)}"

    def make_generator(self, purpose: str) -> Random:
        """Each purpose has its own random numbers, so that changing one option changes little else."""
        return Random(f"{self.seed}/{self.number}/{purpose}")


def parse_options(words: Iterable[str]) -> dict[str, str]:
    """Reads words of the form `AXIS=OPTION`. Raises ValueError for an unknown axis or option."""
    names = {}
    for word in words:
        axis, _, name = word.partition("=")
        if axis not in AXES:
            raise ValueError(f"`{word}` names no axis; allowed: {', '.join(AXES)}")
        if name not in AXES[axis]:
            raise ValueError(f"`{word}` names no option; allowed: {', '.join(AXES[axis])}")
        names[axis] = name
    return names


def make_draw(seed: int, number: int, fixed: Mapping[str, str], overrides: Iterable[str] = ()) -> Draw:
    """Draws the axes that `fixed` leaves open. Raises ValueError if the fixed options exclude each other."""
    generator = Random(f"{seed}/{number}")
    # This axis has its own random numbers, so that it leaves the draws without an embedder as they are.
    generators = {"embedder": Random(f"{seed}/{number}/embedder")}
    conflict = None
    for _ in range(MAX_ATTEMPTS):
        names = {}
        for axis, weights in AXES.items():
            (name,) = generators.get(axis, generator).choices(list(weights), list(weights.values()))
            names[axis] = fixed.get(axis, name)
        conflict = _find_conflict(names)
        if conflict is None:
            return Draw(seed, number, names, tuple(overrides))
    raise ValueError(f"no draw has these options: {conflict}")


def _find_conflict(names: Mapping[str, str]) -> str | None:
    are_unmerged = names["form"] in UNMERGED_FORMS and names["next_form"] in UNMERGED_FORMS
    if not are_unmerged and (names["canary"] != "none" or names["neighbors"] == "yes"):
        return "a canary and neighbors need two unmerged adapters"
    if names["embedder"] != "none":
        if names["canary"] != "none" or names["neighbors"] == "yes":
            return "an embedder gets no canary and no neighbors"
        if names["engine"] not in ("generated", "small_batch"):
            return "this engine's settings are those of a language model"
    if names["neighbors"] == "yes" and names["template"] == "none":
        return "neighbors need the base model's chat template"
    if names["family"] != "llama" and names["engine"] in ("small_cache", "lookup"):
        return "this engine needs the paged cache of `family=llama`"
    return None
