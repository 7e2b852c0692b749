"""The end of a federation: evaluates and registers the adapter of the last accepted round, and writes the report."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Protocol

from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.exact_match import ExactMatch
from lmray.components.tasks.json_match import JsonMatch
from lmray.config import dump_for_run_key
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.evaluate.confidence import ScoreInterval, wilson_interval
from lmray.evaluate.rivals import compare_with_rivals
from lmray.evaluate.verdict import describe_comparisons
from lmray.federate.call import describe_call_without_rows
from lmray.federate.jobs import get_storage
from lmray.federate.messages import EvalRequest, join_digests
from lmray.federate.plan import SitePlan, get_plans
from lmray.federate.record import ADAPTER_FOLDER, RoundRecord, get_round_folder, read_rounds
from lmray.federate.report import write_report
from lmray.federate.setup import FederationSetup
from lmray.job import FederateJob
from lmray.models.loading.load import save_tokenizer
from lmray.models.lora_delta import CONFIG, WEIGHTS
from lmray.models.registration import NOT_COMPARED, Candidate, register_model, verify_model
from lmray.result_details import FederationDetails
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.names import ANSWER_SHARES
from lmray.store.run_folder import RunFolder
from lmray.store.runs.written import clear_subfolder
from lmray.store.storage.files import replace_folder, sha256_json
from lmray.store.storage.store import open_store

RATE_TASKS = (Accuracy, ExactMatch, JsonMatch)
"""The tasks whose scores are the fraction of rows that are right."""


class EvaluatingSites(Protocol):
    """See `lmray.federate.program.Sites`."""

    def evaluate(self, request: EvalRequest, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]: ...


def make_eval_request(folder: Path | None, plans: Mapping[str, SitePlan], *, is_last: bool = False) -> EvalRequest:
    """The request to evaluate the adapter in `folder` (None: the base model), in the dtypes of the sites' `plans`."""
    weights = {
        name: {key: value for key, value in plan.weights.items() if key.startswith("model.")}
        for name, plan in plans.items()
    }
    if folder is None:
        return EvalRequest(b"", {}, is_last, weights)
    config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
    return EvalRequest((folder / WEIGHTS).read_bytes(), config, is_last, weights)


def finalize_federation(
    job: FederateJob, folder: Path, sites: EvaluatingSites, setup: FederationSetup, *, is_complete: bool, seconds: float
) -> Result:
    """Evaluates and registers the result, unless interrupted, and reports it. Raises if no round was accepted."""
    rounds = read_rounds(folder)
    if not is_complete or not rounds:
        write_report(folder, job, rounds)
        return Result("stopped", str(folder), metrics=_summarize_rounds(rounds), seconds=seconds)
    best_round = rounds[-1].good
    if not best_round:
        write_report(folder, job, rounds)
        reason = rounds[-1].words or "none improved on the base model"
        hint = f"see {folder}/report.html; lower `job.train.learning_rate` or `local_steps`"
        raise LmrayError(f"federation `{job.name}`", f"no round was accepted: {reason}", hint=hint)
    best_adapter = get_round_folder(folder, best_round) / ADAPTER_FOLDER
    adapter = folder / ADAPTER_FOLDER
    clear_subfolder(adapter)
    replace_folder(best_adapter, adapter)
    save_tokenizer(setup.tokenizer, adapter)
    (setup.call or describe_call_without_rows(job)).save(adapter)
    if job.job.model.rope_scaling is not None:
        job.job.model.rope_scaling.save(adapter)
    metrics = _summarize_rounds(rounds)
    accepted = next(record for record in rounds if record.number == best_round)
    digests = {"eval.loss": accepted.loss_digest}
    intervals = {}
    if job.job.evaluate.tasks:
        request = make_eval_request(best_adapter, get_plans(rounds[-1].standing), is_last=True)
        by_site = sites.evaluate(request, ())
        averaged = _average_metrics([*by_site.values()])
        metrics |= averaged
        digests |= {name: join_digests(by_site, name) for name in averaged}
        intervals = estimate_intervals(job, [*by_site.values()])
    origin: dict[str, Any] = {"score_digests": {name: digest for name, digest in digests.items() if digest is not None}}
    if quantization := _find_quantization(job, get_plans(rounds[-1].standing)):
        origin["quantization"] = quantization
    origin |= describe_comparisons(FederationDetails(intervals=intervals), metrics)
    metrics["run.seconds"] = round(seconds, 3)
    details = FederationDetails(
        kind="adapter",
        adapter=str(adapter),
        base=dict(setup.base),
        run_key=sha256_json(dump_for_run_key(job)),
        origin=origin,
        round=best_round,
        rounds=len(rounds),
        intervals=intervals,
    )
    artifact = None
    if job.job.output is not None and job.job.output.registry:
        # No site has trained the aggregate, and none may send its rows, so there is no probe.
        storage = get_storage(job)
        candidate = replace(Candidate.from_details(details.to_json()), base=job.job.output.extend_base(setup.base))
        verification = NOT_COMPARED
        if "digest" in setup.base:  # sites of the caller's own may train a model that lmray has never resolved
            verification = verify_model(candidate, storage=storage, trust_remote_code=job.job.model.trust_remote_code)
        artifacts = Artifacts(open_store(storage))
        name = job.job.output.artifact
        version = register_model(artifacts, name, candidate, verification, metrics=metrics, link=False)
        artifact = version.ref

        args = job.job.evaluate.model_copy(update={"base": False})  # the sites have scored the base model
        training = job.job.model_copy(update={"storage": storage, "evaluate": args})
        details = replace(details, production=compare_with_rivals(training, version, setup.run_evaluation) or {})
    result = Result("succeeded", str(folder), artifact, metrics, seconds, details.to_json())
    write_report(folder, job, rounds, result)
    RunFolder(folder).write_result(result.to_json())
    return result


def _find_quantization(job: FederateJob, plans: Mapping[str, SitePlan]) -> str | None:
    """The quantization of the base model that all sites have in common, or else the job's."""
    asked = job.job.model.quantization
    used = {plan.weights.get("model.quantization", asked) for plan in plans.values()}
    return used.pop() if len(used) == 1 else asked


def _average_metrics(by_site: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """The mean of several sites' metrics, weighted by their numbers of examples."""
    rows = sum(metrics["rows"] for metrics in by_site)
    names = [name for name in by_site[0] if name.startswith(("eval.", "base."))]
    # Each site installs lmray itself, and may send no shares of cut-off and unreadable answers.
    shares = [name for name in names if name.replace("base.", "eval.", 1) in ANSWER_SHARES]
    names = [name for name in names if name not in shares or all(name in metrics for metrics in by_site)]
    return {name: sum(metrics[name] * metrics["rows"] for metrics in by_site) / rows for name in names}


def estimate_intervals(job: FederateJob, by_site: Sequence[Mapping[str, float]]) -> dict[str, dict[str, Any]]:
    """Wilson's intervals of the sites' mean rates, as the entry `intervals` of a result's `details`.

    A rate's interval follows from the rate and the number of rows, which the sites send anyway. The interval of any
    other score, or of a difference, would need the score of each row, which stays at its site.
    """
    rows = [metrics["rows"] for metrics in by_site]
    if min(rows) < 1:
        return {}
    scored = [min(count, job.job.evaluate.max_examples or count) for count in rows]
    # Kish's effective sample size: a site is weighted by all its rows, even if `max_examples` has it score only some.
    effective = sum(rows) ** 2 / sum(count**2 / num_scored for count, num_scored in zip(rows, scored, strict=True))

    tasks = [task for task in job.job.evaluate.tasks if type(task) in RATE_TASKS]
    intervals: dict[str, dict[str, Any]] = {}
    for name, rate in _average_metrics(by_site).items():
        if any(task.reports(name) for task in tasks) and 0 <= rate <= 1:  # another organization may send any number
            prefix, _, score = name.partition(".")
            label = "base" if prefix == "base" else "tuned"
            low, high = wilson_interval(rate, round(effective))
            intervals.setdefault(label, {})[f"eval.{score}"] = asdict(ScoreInterval(low, high, round(sum(scored))))
    return intervals


def _summarize_rounds(rounds: tuple[RoundRecord, ...]) -> dict[str, float]:
    best = [record.best_loss for record in rounds if record.best_loss is not None]
    virtual = sum(record.virtual_seconds for record in rounds)
    sent = sum(record.num_bytes for record in rounds)
    totals = {"federate.seconds": round(virtual, 3), "federate.bytes": sent}
    return ({"eval.loss": best[-1]} if best else {}) | totals
