"""What is on disk of each round, from where a federation goes on after any end.

Below the run folder, `rounds/0003/` holds `adapter/` (what all have come to, in PEFT's layout), `together` (the same as
it is sent), what each site sent, and last `round.json`.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lmray.storage.files import write_json

ROUNDS, ROUND, TOGETHER, ADAPTER = "rounds", "round.json", "together", "adapter"
State = Literal["counted", "refused", "failed", "late"]


@dataclass(frozen=True)
class Standing:
    """Where a site stands between two rounds."""

    since: int = 0
    """The round in which its training run began; 0: it has none."""
    step: int = 0
    """Of that run."""
    own: str = ""
    """Where it left its adapter."""
    sent: int = 0
    """The round in which it sent that; 0: what it has is not known here, or not trusted."""
    changes: Mapping[str, Any] = field(default_factory=dict)
    """What its run has of the job, by its plan then."""
    plan: Mapping[str, Any] = field(default_factory=dict)
    """Its plan now, a `SitePlan`."""


@dataclass(frozen=True)
class Part:
    """A site's part of a round."""

    state: State
    words: str = ""
    """Why it does not count."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """What the site reported, with `norm` of its update, `bytes_up`, `bytes_down`, `virtual_seconds` (all of its
    work and sending), `round_seconds` (that of a usual round) and what of it is in no step (`rest_seconds`)."""


@dataclass(frozen=True)
class Round:
    """A round that is over."""

    number: int
    counts: bool
    """Whether what it came to is the best yet."""
    loss: float | None
    """Held-out, of what it came to."""
    good: int
    """The last round that counts, this one included; 0: none does."""
    ahead: int = 0
    """The round that the next one begins with, where that is another than `good`: it came to a little worse."""
    losses: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """Held-out loss of `good`, and of how many rows, by who measured it; of the untouched model where there is none."""
    words: str = ""
    seconds: float = 0.0
    sites: Mapping[str, Part] = field(default_factory=dict)
    standing: Mapping[str, Standing] = field(default_factory=dict)

    @property
    def best(self) -> float | None:
        """Held-out loss of what is kept."""
        return mean_loss(self.losses, self.losses)

    @property
    def onward(self) -> int:
        """The round that the next one begins with; 0: the untouched model."""
        return self.ahead or self.good

    @property
    def virtual_seconds(self) -> float:
        """How long it would have taken with every site on a machine of its own: as long as the slowest that counts."""
        counted = [one for one in self.sites.values() if one.state == "counted"]
        return max((one.numbers.get("virtual_seconds", 0.0) for one in counted), default=0.0)

    @property
    def num_bytes(self) -> float:
        return sum(one.numbers.get(name, 0.0) for one in self.sites.values() for name in ("bytes_up", "bytes_down"))


def mean_loss(losses: Mapping[str, Sequence[float]], among: Collection[str]) -> float | None:
    """Over the rows of those `among` who measured."""
    rows = sum(losses[name][1] for name in among)
    return sum(losses[name][0] * losses[name][1] for name in among) / rows if rows else None


def round_folder(folder: Path, number: int) -> Path:
    return folder / ROUNDS / f"{number:04d}"


def sent_file(folder: Path, number: int, site: str) -> Path:
    """What `site` sent in round `number`."""
    return round_folder(folder, number) / f"{site}.safetensors"


def write_round(folder: Path, one: Round) -> None:
    """Notes that `one` is over, and removes what no later one needs."""
    write_json(round_folder(folder, one.number) / ROUND, asdict(one))
    needed = {one.number, one.good, one.onward, *(standing.sent for standing in one.standing.values())}
    for path in (folder / ROUNDS).iterdir():
        if int(path.name) in needed:
            continue
        for old in path.iterdir():
            if old.is_dir():
                shutil.rmtree(old)
            elif old.name != ROUND:
                old.unlink()


def read_rounds(folder: Path) -> tuple[Round, ...]:
    """All that are over, in their order."""
    return tuple(map(_round, sorted((folder / ROUNDS).glob(f"*/{ROUND}"))))


def _round(path: Path) -> Round:
    fields = json.loads(path.read_text(encoding="utf-8"))
    found = Round(**fields)
    sites = {name: Part(**one) for name, one in fields["sites"].items()}
    return replace(found, sites=sites, standing={name: Standing(**one) for name, one in fields["standing"].items()})
