"""What a federation leaves: the adapter of its last good round, kept like any other, and a report."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from lmray.artifacts.artifact import Artifacts
from lmray.config import identity
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.federate.jobs import storage_of
from lmray.federate.messages import Look
from lmray.federate.plan import SitePlan, plans_in
from lmray.federate.record import ADAPTER, Round, read_rounds, round_folder
from lmray.federate.report import write_report
from lmray.federate.setup import Setting
from lmray.job import FederateJob
from lmray.models.lora_delta import CONFIG, WEIGHTS
from lmray.storage.files import replace_folder, sha256_json, write_json
from lmray.storage.store import open_store

RESULT = "result.json"


class Measures(Protocol):
    """See `lmray.federate.program.Sites`."""

    def measure(self, look: Look, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]: ...


def look_at(folder: Path | None, plans: Mapping[str, SitePlan], *, is_last: bool = False) -> Look:
    """The adapter in `folder`; None: the model without one. `plans`: by which sites hold the model."""
    weights = {
        name: {key: value for key, value in one.weights.items() if key.startswith("model.")}
        for name, one in plans.items()
    }
    if folder is None:
        return Look(b"", {}, is_last, weights)
    config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
    return Look((folder / WEIGHTS).read_bytes(), config, is_last, weights)


def conclude(
    job: FederateJob, folder: Path, sites: Measures, setting: Setting, *, is_whole: bool, seconds: float
) -> Result:
    """Measures, keeps and reports what there is; of an interrupted federation it only reports. Raises LmrayError where
    no round counts."""
    rounds = read_rounds(folder)
    if not is_whole or not rounds:
        write_report(folder, job, rounds)
        return Result("stopped", str(folder), metrics=_metrics(rounds), seconds=seconds)
    good = rounds[-1].good
    if not good:
        write_report(folder, job, rounds)
        words = rounds[-1].words or "none was better than the untouched model"
        hint = f"see {folder}/report.html; lower `job.train.learning_rate`, or ask for fewer `local_steps`"
        raise LmrayError(f"federation `{job.name}`", f"no round counts: {words}", hint=hint)
    replace_folder(round_folder(folder, good) / ADAPTER, folder / ADAPTER)
    setting.tokenizer.save_pretrained(folder / ADAPTER)
    if job.job.model.rope_scaling is not None:
        job.job.model.rope_scaling.save(folder / ADAPTER)
    metrics = _metrics(rounds)
    if job.job.evaluate.tasks:
        found = sites.measure(
            look_at(round_folder(folder, good) / ADAPTER, plans_in(rounds[-1].standing), is_last=True), ()
        )
        metrics |= _mean([*found.values()])
    metrics["run.seconds"] = round(seconds, 3)
    own = {"kind": "adapter", "base": dict(setting.base), "parents": (), "run_key": sha256_json(identity(job))}
    details: dict[str, Any] = {"adapter": str(folder / ADAPTER), "round": good, "rounds": len(rounds), **own}
    kept = None
    if job.job.output is not None:
        artifacts = Artifacts(open_store(storage_of(job)))
        kept = artifacts.keep(job.job.output.artifact, folder / ADAPTER, metrics=metrics, **own).ref
    result = Result("succeeded", str(folder), kept, metrics, seconds, details)
    write_report(folder, job, rounds, result)
    write_json(folder / RESULT, result.to_json())
    return result


def _mean(measured: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Of metrics that several measured, by their rows."""
    rows = sum(one["rows"] for one in measured)
    names = [name for name in measured[0] if name.startswith(("eval.", "base."))]
    return {name: sum(one[name] * one["rows"] for one in measured) / rows for name in names}


def _metrics(rounds: tuple[Round, ...]) -> dict[str, float]:
    best = [one.best for one in rounds if one.best is not None]
    virtual, sent = sum(one.virtual_seconds for one in rounds), sum(one.num_bytes for one in rounds)
    found = {"federate.seconds": round(virtual, 3), "federate.bytes": sent}
    return ({"eval.loss": best[-1]} if best else {}) | found
