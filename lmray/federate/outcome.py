"""The end of a federation: evaluates and registers the adapter of the last accepted round, and writes the report."""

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

    def measure(self, request: Look, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]: ...


def look_at(folder: Path | None, plans: Mapping[str, SitePlan], *, is_last: bool = False) -> Look:
    """The request to evaluate the adapter in `folder` (None: the base model), in the dtypes of the sites' `plans`."""
    weights = {
        name: {key: value for key, value in plan.weights.items() if key.startswith("model.")}
        for name, plan in plans.items()
    }
    if folder is None:
        return Look(b"", {}, is_last, weights)
    config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
    return Look((folder / WEIGHTS).read_bytes(), config, is_last, weights)


def conclude(
    job: FederateJob, folder: Path, sites: Measures, setup: Setting, *, is_whole: bool, seconds: float
) -> Result:
    """Evaluates and registers the result, unless interrupted, and reports it. Raises if no round was accepted."""
    rounds = read_rounds(folder)
    if not is_whole or not rounds:
        write_report(folder, job, rounds)
        return Result("stopped", str(folder), metrics=_summarize_rounds(rounds), seconds=seconds)
    best_round = rounds[-1].good
    if not best_round:
        write_report(folder, job, rounds)
        reason = rounds[-1].words or "none improved on the base model"
        hint = f"see {folder}/report.html; lower `job.train.learning_rate` or `local_steps`"
        raise LmrayError(f"federation `{job.name}`", f"no round was accepted: {reason}", hint=hint)
    replace_folder(round_folder(folder, best_round) / ADAPTER, folder / ADAPTER)
    setup.tokenizer.save_pretrained(folder / ADAPTER)
    if job.job.model.rope_scaling is not None:
        job.job.model.rope_scaling.save(folder / ADAPTER)
    metrics = _summarize_rounds(rounds)
    if job.job.evaluate.tasks:
        request = look_at(round_folder(folder, best_round) / ADAPTER, plans_in(rounds[-1].standing), is_last=True)
        by_site = sites.measure(request, ())
        metrics |= _average_metrics([*by_site.values()])
    metrics["run.seconds"] = round(seconds, 3)
    lineage = {"kind": "adapter", "base": dict(setup.base), "parents": (), "run_key": sha256_json(identity(job))}
    details: dict[str, Any] = {"adapter": str(folder / ADAPTER), "round": best_round, "rounds": len(rounds), **lineage}
    artifact = None
    if job.job.output is not None:
        artifacts = Artifacts(open_store(storage_of(job)))
        artifact = artifacts.keep(job.job.output.artifact, folder / ADAPTER, metrics=metrics, **lineage).ref
    result = Result("succeeded", str(folder), artifact, metrics, seconds, details)
    write_report(folder, job, rounds, result)
    write_json(folder / RESULT, result.to_json())
    return result


def _average_metrics(by_site: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """The mean of several sites' metrics, weighted by their numbers of examples."""
    rows = sum(metrics["rows"] for metrics in by_site)
    names = [name for name in by_site[0] if name.startswith(("eval.", "base."))]
    return {name: sum(metrics[name] * metrics["rows"] for metrics in by_site) / rows for name in names}


def _summarize_rounds(rounds: tuple[Round, ...]) -> dict[str, float]:
    best = [record.best for record in rounds if record.best is not None]
    virtual, sent = sum(record.virtual_seconds for record in rounds), sum(record.num_bytes for record in rounds)
    totals = {"federate.seconds": round(virtual, 3), "federate.bytes": sent}
    return ({"eval.loss": best[-1]} if best else {}) | totals
