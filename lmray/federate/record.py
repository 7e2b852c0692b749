"""The round records on disk, from which a federation resumes. Field names are stored in `round.json`.

In the run folder, `rounds/0003/` holds `adapter/` (the global adapter in PEFT format), `together` (the same in wire
format), each site's upload and, written last, `round.json`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lmray.store.run_folder import RunFolder
from lmray.store.runs.written import RunFiles
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.rounds import upgrade_round

ROUNDS_FOLDER = "rounds"
ROUND_FILE = "round.json"
GLOBAL_ADAPTER_FILE = "together"
ADAPTER_FOLDER = "adapter"
SiteStatus = Literal["counted", "refused", "failed", "late"]


@dataclass(frozen=True)
class SiteState:
    """A site's state between two rounds."""

    since: int = 0
    """The round in which its training run started; 0 if it has none."""
    step: int = 0
    """The last optimizer step of that run."""
    own: str = ""
    """Path of its own adapter."""
    sent: int = 0
    """The round in which it sent that adapter; 0 if the coordinator has no trusted copy."""
    changes: Mapping[str, Any] = field(default_factory=dict)
    """The job overrides that its run started with."""
    plan: Mapping[str, Any] = field(default_factory=dict)
    """The site's current `SitePlan`, as a dict."""


@dataclass(frozen=True)
class SiteOutcome:
    """A site's outcome in one round."""

    state: SiteStatus
    words: str = ""
    """The reason why its update was not accepted."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """The site's metrics, plus the update's `norm`, `weight` (its share of the round), `bytes_up`, `bytes_down`,
    `virtual_seconds` (all work and transfers), `round_seconds` (a typical round) and `rest_seconds` (the part of that
    outside steps)."""


@dataclass(frozen=True)
class RoundRecord:
    """A finished round."""

    number: int
    counts: bool
    """Whether the round was accepted as the best so far."""
    loss: float | None
    """Held-out loss after the round."""
    good: int
    """The last accepted round, including this one; 0 if there is none."""
    ahead: int = 0
    """A slightly worse round that the next one starts from instead of `good`; otherwise 0."""
    losses: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """Held-out loss and number of examples by evaluating site, of round `good` or else of the base model."""
    words: str = ""
    seconds: float = 0.0
    sites: Mapping[str, SiteOutcome] = field(default_factory=dict)
    standing: Mapping[str, SiteState] = field(default_factory=dict)
    weighting: Literal["rows", "samples"] = "rows"
    """What the sites are weighted by, in this and all later rounds."""
    loss_digest: str | None = None
    """Of an accepted round: the digest of `best_loss` as a score, if it is known."""

    @property
    def best_loss(self) -> float | None:
        """Held-out loss of the last accepted round."""
        return mean_loss(self.losses, self.losses)

    @property
    def next_start(self) -> int:
        """The round that the next one starts from; 0 for the base model."""
        return self.ahead or self.good

    @property
    def virtual_seconds(self) -> float:
        """The round's duration if every site had its own machine: that of the slowest accepted site."""
        counted = [site for site in self.sites.values() if site.state == "counted"]
        return max((site.numbers.get("virtual_seconds", 0.0) for site in counted), default=0.0)

    @property
    def num_bytes(self) -> float:
        return sum(site.numbers.get(name, 0.0) for site in self.sites.values() for name in ("bytes_up", "bytes_down"))


def mean_loss(losses: Mapping[str, Sequence[float]], sites: Collection[str]) -> float | None:
    """The example-weighted mean of the losses of `sites`."""
    rows = sum(losses[name][1] for name in sites)
    return sum(losses[name][0] * losses[name][1] for name in sites) / rows if rows else None


def get_round_folder(folder: Path, number: int) -> Path:
    return folder / ROUNDS_FOLDER / f"{number:04d}"


def get_upload_file(folder: Path, number: int, site: str) -> Path:
    return get_round_folder(folder, number) / f"{site}.safetensors"


def write_round(folder: Path, record: RoundRecord) -> None:
    """Records a finished round, and removes the files that no later round needs."""
    write_json(get_round_folder(folder, record.number) / ROUND_FILE, with_format(asdict(record)))
    needed = {record.number, record.good, record.next_start, *(state.sent for state in record.standing.values())}
    for path in (folder / ROUNDS_FOLDER).iterdir():
        if not path.name.isdigit() or int(path.name) in needed or os.listdir(path) == [ROUND_FILE]:
            continue
        place = f"{ROUNDS_FOLDER}/{path.name}"
        RunFiles(FileStore(folder.parent), folder.name, place).remove(spared=[f"{place}/{ROUND_FILE}"])


def read_rounds(folder: Path) -> tuple[RoundRecord, ...]:
    """All finished rounds, in order."""
    return tuple(map(_read_round, sorted((folder / ROUNDS_FOLDER).glob(f"*/{ROUND_FILE}"))))


def list_known_sites(folder: Path) -> set[str]:
    """The sites that the run in `folder` may have asked to train. A site is planned before its first request."""
    known = {name for record in read_rounds(folder) for name in record.standing}
    if (path := folder / RunFolder.PLAN).is_file():
        known |= {entry["site"] for entry in read_json(path, hint="remove it to replan the sites")["sites"]}
    return known


def _read_round(path: Path) -> RoundRecord:
    fields = upgrade_round(json.loads(path.read_text(encoding="utf-8")), str(path))
    record = RoundRecord(**fields)
    sites = {name: SiteOutcome(**entry) for name, entry in fields["sites"].items()}
    states = {name: SiteState(**entry) for name, entry in fields["standing"].items()}
    return replace(record, sites=sites, standing=states)
