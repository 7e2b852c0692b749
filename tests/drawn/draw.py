"""Draws jobs from the options, so that many pairs of options meet in few jobs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

from tests.drawn.options import AXES, Option

NUM_CANDIDATES = 12
FIXED_DRAWS = Path(__file__).with_name("fixed.txt")


@dataclass(frozen=True)
class Draw:
    names: dict[str, str]
    """The name of the option that was taken, by axis."""

    @classmethod
    def parse(cls, text: str) -> Draw:
        """The inverse of `str`. Raises ValueError for an unknown axis or option."""
        names = {}
        for word in text.split():
            axis, _, name = word.partition("=")
            if axis not in AXES:
                raise ValueError(f"`{word}` names no axis; allowed: {', '.join(AXES)}")
            if name not in AXES[axis].options:
                raise ValueError(f"`{word}` names no option; allowed: {', '.join(AXES[axis].options)}")
            names[axis] = name
        return cls({axis: names[axis] for axis in AXES if axis in names})

    def __str__(self) -> str:
        return " ".join(f"{axis}={name}" for axis, name in self.names.items())

    @property
    def command(self) -> str:
        """It names the options and no seed, so it repeats the job also after the table has grown."""
        return f".venv/bin/python -m tests.drawn {self}"

    @property
    def options(self) -> list[Option]:
        return [AXES[axis].options[name] for axis, name in self.names.items()]

    @property
    def overrides(self) -> list[str]:
        return [override for option in self.options for override in option.overrides]

    @property
    def traits(self) -> set[str]:
        return {*self.names, *self.names.values()}.union(*(option.has for option in self.options))

    @property
    def pairs(self) -> set[tuple[str, str]]:
        return set(combinations(str(self).split(), 2))

    @property
    def is_consistent(self) -> bool:
        traits = self.traits
        return all(option.needs <= traits and not option.avoids & traits for option in self.options)

    def has(self, *traits: str) -> bool:
        """Whether it has any of `traits`."""
        return not self.traits.isdisjoint(traits)


def read_fixed_draws() -> list[Draw]:
    lines = FIXED_DRAWS.read_text(encoding="utf-8").splitlines()
    return [Draw.parse(line) for line in lines if line and not line.startswith("#")]


def draw_jobs(seed: int) -> Iterator[Draw]:
    """An endless series, in which the methods take turns. Of several candidates, that with most new pairs is taken."""
    generator = random.Random(seed)
    methods = list(AXES["method"].options)
    met: set[tuple[str, str]] = set()

    def score(draw: Draw) -> float:
        # Without the division, the longest draw would nearly always win.
        return len(draw.pairs - met) / len(draw.names) ** 1.5

    while True:
        generator.shuffle(methods)
        for method in methods:
            candidates = [_complete(Draw({"method": method}), generator) for _ in range(NUM_CANDIDATES)]
            chosen = max(candidates, key=score)
            met.update(chosen.pairs)
            yield chosen


def _complete(draw: Draw, generator: random.Random) -> Draw:
    for axis_name, axis in AXES.items():
        if axis_name in draw.names or generator.random() >= axis.probability:
            continue
        longer = [Draw(draw.names | {axis_name: name}) for name in axis.options]
        consistent = [candidate for candidate in longer if candidate.is_consistent]
        if consistent:
            draw = generator.choice(consistent)
    return draw
