"""What a pipeline's steps leave out: the data of the training that they follow, and the gates before a promotion.

The functions read the steps as they are written, as plain trees. `lmray.pipeline.choices` gives the marks that they
leave in a step their values, once that step's dependencies have run.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress

from lmray.errors import ConfigError
from lmray.job.base import EvaluateArgs, Job
from lmray.job.graph import TRAINING_KINDS, Tree, artifact_of, find_dependencies, find_references, kind_of
from lmray.store.run_folder import RunFolder

CHOSEN_TASKS = ("loss", "decision", "json_match", "accuracy", "macro_f1", "exact_match", "rouge", "retrieval")
"""The tasks that a plan may choose."""
CHOSEN_SCORES = ("eval.accuracy", "eval.json_match", "eval.exact_match", "eval.rougeL", "eval.ndcg_at_10")
"""The main metrics of those tasks, but for the loss."""
YIELD_GATE = "synthesize.yield >= 0.1"
_INHERITED = re.compile(r"\$\{steps\.([^.]+)\.run\}/job\.yaml")


def make_inherited_data(training: str) -> Tree:
    """The section `data` that stands for the data of the step `training`. It refers to that step's stored job."""
    return {"train": [{"source": f"${{steps.{training}.run}}/{RunFolder.JOB}"}]}


def get_data_step(job: Job) -> str | None:
    """The step whose data `job` inherits, if it does."""
    sources = getattr(getattr(job, "data", None), "train", ())
    match = _INHERITED.fullmatch(sources[0].source) if sources else None
    return None if match is None else match[1]


def find_training(steps: Mapping[str, Tree], name: str, *, passed: tuple[str, ...] = ()) -> str | None:
    """The training that step `name` follows, directly or through promotions. Of several, the last that it refers to
    counts, or else the last under `after`."""
    step = steps[name]
    job = step.get("job")
    targets = job.get("targets") if isinstance(job, Mapping) else None
    after = step.get("after")
    named = list(map(str, after)) if isinstance(after, list) else []
    named += [text.strip().removeprefix("steps.").partition(".")[0] for _, text in find_references([step, targets])]

    for other in reversed(named):
        kind = kind_of(steps.get(other, {}))
        if kind in TRAINING_KINDS and other != name:
            return other
        if kind != "promote" or other in passed:  # a cycle has an error of its own
            continue
        if training := find_training(steps, other, passed=(*passed, other)):
            return training
    return None


def find_inheriting_steps(steps: Mapping[str, Tree]) -> dict[str, str]:
    """The steps that name no `data`, each with the training whose data it takes."""
    inheriting = {}
    for name, step in steps.items():
        if kind_of(step) not in ("train", "evaluate", "synthesize") or "data" in step["job"]:
            continue
        if kind_of(step) == "evaluate" and not _may_need_data(step["job"].get("evaluate")):
            continue
        training = find_training(steps, name)
        if training is not None and kind_of(steps[training]) != "federate":  # the rows of a federation are its sites'
            inheriting[name] = training
    return inheriting


def _may_need_data(args: object) -> bool:
    if isinstance(args, Mapping) and "tasks" in args:
        with suppress(ConfigError, ValueError):  # decoding the job reports it
            return EvaluateArgs.model_validate({"tasks": args["tasks"]}).needs_data
    return True


def has_open_scores(job: Job) -> bool:
    """Whether only the plan of a step's `job` will tell its tasks, or the rows that they score."""
    scored = getattr(job, "job", job) if job.kind == "sweep" else job
    args = getattr(scored, "evaluate", None)
    return args is not None and ("tasks" not in args.model_fields_set or get_data_step(scored) is not None)


def assume_choices(step: Tree) -> Tree:
    """`step` as if its plan had chosen a validation set and every task that it may, so that its gates can name them."""
    job = step.get("job")
    kind = kind_of(step)
    if not isinstance(job, Mapping) or kind not in ("train", "evaluate", "sweep"):
        return step
    if kind == "sweep":
        return {**step, "job": {"objectives": ["eval.loss", *CHOSEN_SCORES], **job}}

    data = job.get("data")
    args = job.get("evaluate", {})
    if not isinstance(data, Mapping) or not isinstance(args, Mapping) or data.get("eval", True) is None:
        return step
    return {**step, "job": {**job, "data": {"eval": True, **data}, "evaluate": {"tasks": CHOSEN_TASKS, **args}}}


def list_ungated_steps(steps: Mapping[str, Tree]) -> set[str]:
    """The steps of a valid graph that get the default gate.

    If no step of a promoted artifact has `gate`, those are its training and its evaluations before the promotion.
    A pipeline that promotes also gates its syntheses.
    """
    promotions = [name for name, step in steps.items() if kind_of(step) == "promote"]
    needs = find_dependencies(steps)

    def depends(name: str, other: str) -> bool:
        return any(parent == other or depends(parent, other) for parent in needs[name])

    ungated = set[str]()
    for promotion in promotions:
        earlier = {name: step for name, step in steps.items() if not depends(name, promotion)}
        ungated.update(name for name, step in earlier.items() if kind_of(step) == "synthesize" and "gate" not in step)

        training = find_training(steps, promotion)
        if training is None or not any(find_references(steps[promotion])):
            continue
        scoring = [name for name in steps if artifact_of(steps, name) == artifact_of(steps, training)]
        if any("gate" in steps[name] for name in scoring):
            continue

        evaluations = [name for name in scoring if kind_of(earlier.get(name, {})) == "evaluate"]
        evaluations = [name for name in evaluations if find_training(steps, name) == training]
        ungated.update(evaluations)
        # An evaluation may lack the base model or a score, so it does not replace the training's own gate.
        if steps[training]["job"].get("data", {}).get("eval", True) is not None:
            ungated.add(training)
    return ungated
