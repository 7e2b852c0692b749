"""The dependency graph of a pipeline, and its validation. It works on plain trees, so that all problems of a file are
reported at once.

`${steps.NAME.OUTPUT}` in a step's string refers to an output of another step, and makes that step a dependency.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from lmray.component_types import METHODS, TASKS
from lmray.components.methods.base import list_validation_metrics
from lmray.config import Component
from lmray.config.plugins import find_component
from lmray.errors import ConfigError, did_you_mean
from lmray.job.best_metric import normalize_metric
from lmray.job.gate import Gate
from lmray.job.train import DEFAULT_METHOD
from lmray.store.metrics.names import is_metric

REFERENCE = re.compile(r"\$\{([^{}]*)\}")
ACTIONS = ("promote", "export")
OUTPUTS = {
    "train": ("artifact", "run"),
    "sweep": ("artifact", "run"),
    "federate": ("artifact", "run"),
    "evaluate": ("run",),
    "generate": ("run", "answers"),
    "synthesize": ("run", "data"),
    "promote": ("artifact",),
    "export": ("folder",),
}
"""Kind of step -> its outputs: the registered `NAME@VERSION`, the run folder, the completions' folder, the file of
new rows, the export."""
TRAINING_KINDS = ("train", "sweep", "federate")
"""Kinds of job that register an artifact."""
DEFAULT_METRICS = {
    "train": ("train.loss", "train.steps", "train.tokens_per_s", "train.peak_memory_bytes", "model.*", "run.*"),
    "sweep": (),
    "federate": ("eval.loss", "federate.*", "run.seconds"),
    "evaluate": ("run.seconds",),
    "generate": ("generate.*", "run.seconds"),
    "synthesize": ("synthesize.*", "generate.*", "run.seconds"),
}
"""Kind of job -> patterns of the metrics that it always reports."""

Tree = Mapping[str, Any]
Place = tuple[str | int, ...]


@dataclass(frozen=True)
class GraphProblem:
    """A problem, with its key path below `steps`."""

    place: Place
    found: str
    allowed: str | None = None
    hint: str | None = None


def kind_of(step: Tree) -> str:
    """The kind of the step's job, else its action; empty if it has neither."""
    if isinstance(job := step.get("job"), Mapping):
        return str(job.get("kind", ""))
    return next((one for one in ACTIONS if step.get(one) is not None), "")


def find_references(tree: object, place: Place = ()) -> Iterator[tuple[Place, str]]:
    """Key path and content of every `${...}` in the strings of `tree`."""
    if isinstance(tree, str):
        yield from ((place, found) for found in REFERENCE.findall(tree))
    elif isinstance(tree, Mapping):
        for key, value in tree.items():
            yield from find_references(value, (*place, key))
    elif isinstance(tree, Sequence):
        for index, value in enumerate(tree):
            yield from find_references(value, (*place, index))


def _parse_reference(reference: str) -> tuple[str, str] | None:
    """The step and output of a reference; None if it is malformed."""
    words = reference.strip().split(".")
    return (words[1], words[2]) if len(words) == 3 and words[0] == "steps" else None


def find_dependencies(steps: Mapping[str, Tree]) -> dict[str, tuple[str, ...]]:
    """Step -> its dependencies: the steps it refers to or names in `after`. A promotion also depends on every gated
    step that does not depend on it."""
    found: dict[str, list[str]] = {}
    for name, step in steps.items():
        named = [parts[0] for _, text in find_references(step) if (parts := _parse_reference(text))]
        after = step.get("after") or ()
        named += [str(one) for one in after] if isinstance(after, Sequence) else []
        found[name] = [one for one in dict.fromkeys(named) if one in steps]
    gated = [name for name, step in steps.items() if step.get("gate")]
    for name, step in steps.items():
        if kind_of(step) == "promote":
            found[name] += [one for one in gated if one not in found[name] and name not in _find_ancestors(one, found)]
    return {name: tuple(one) for name, one in found.items()}


def _find_ancestors(name: str, needed: Mapping[str, Sequence[str]]) -> set[str]:
    found = set[str]()
    remaining = [name]
    while remaining:
        one = remaining.pop()
        if one not in found:
            found.add(one)
            remaining += needed.get(one, ())
    return found


def sort_into_levels(steps: Mapping[str, Tree]) -> list[list[str]]:
    """The steps in topological order, grouped into levels of independent steps. Steps in or behind a cycle are left
    out."""
    needed = find_dependencies(steps)
    done = set[str]()
    found = []
    while level := [name for name in steps if name not in done and done.issuperset(needed[name])]:
        found.append(level)
        done.update(level)
    return found


def artifact_of(steps: Mapping[str, Tree], name: str) -> str | None:
    """The artifact that a step's metrics belong to: a training job's output, or an evaluation's last target."""
    job = steps[name].get("job")
    if not isinstance(job, Mapping):
        return None
    if kind_of(steps[name]) in TRAINING_KINDS:
        return _get_output(job)
    targets = job.get("targets") or ()
    last = targets[-1] if isinstance(targets, Sequence) and targets else None
    text = (last.get("adapter") or last.get("model")) if isinstance(last, Mapping) else None
    if not isinstance(text, str):
        return None
    for _, reference in find_references(text):
        parts = _parse_reference(reference)
        return artifact_of(steps, parts[0]) if parts and parts[0] in steps and parts[0] != name else None
    return text.removeprefix("artifact:").partition("@")[0] if "/" not in text else None


def _get_output(job: Tree) -> str | None:
    training = job["job"] if isinstance(job.get("job"), Mapping) else job
    output = training.get("output", {})
    return output.get("artifact", training.get("name")) if isinstance(output, Mapping) else None


def list_metrics(job: Tree) -> tuple[str, ...]:
    """Patterns of the metrics that a job reports."""
    kind = str(job.get("kind", ""))
    args = job.get("evaluate")
    found = DEFAULT_METRICS.get(kind, ())
    if kind in ("federate", "sweep") and isinstance(job.get("job"), Mapping):
        args = job["job"].get("evaluate")
    if kind == "train" and isinstance(data := job.get("data"), Mapping) and data.get("eval"):
        found += _list_validation_metrics(job)
    args = args if isinstance(args, Mapping) else {}
    tasks = [one.get("name") if isinstance(one, Mapping) else one for one in args.get("tasks") or ()]
    names = []
    for task in tasks:
        if cls := find_component(TASKS, task):
            names += [*(cls.metrics or (task,)), *cls.list_answer_shares()]
    names = list(dict.fromkeys(names))
    if kind == "sweep":  # only now, since loading a plug-in's task registers its metrics
        objectives = job.get("objectives") or [_get_best_metric(job.get("job"))]
        extra = job.get("extra_metrics")
        return (*objectives, *extra) if isinstance(extra, list | tuple) else tuple(objectives)
    found += tuple(f"eval.{name}" for name in names)
    has_base = args.get("base", True) if kind in ("train", "federate") else _has_base_target(job)
    return found + tuple(f"base.{name}" for name in names if has_base)


def _get_best_metric(job: object) -> str:
    """`TrainJob.best_metric` of a job that is not decoded yet."""
    args = job.get("train") if isinstance(job, Mapping) else None
    name = args.get("metric_for_best_model") if isinstance(args, Mapping) else None
    return normalize_metric(name) if isinstance(name, str) else _list_method_metrics(job)[0]


def _list_validation_metrics(job: Tree) -> tuple[str, ...]:
    """The validation metrics that a training job ends with."""
    output = job.get("output")
    if not (isinstance(output, Mapping) and output.get("quantize")):
        return _list_method_metrics(job)

    args = job.get("evaluate")
    if isinstance(args, Mapping) and args.get("engine"):  # the method's metrics need the result on one device
        return ("eval.loss",)
    return tuple(dict.fromkeys(("eval.loss", *_list_method_metrics(job))))


def _list_method_metrics(job: object) -> tuple[str, ...]:
    """The validation metrics of a training job's method. If that is invalid, which decoding reports, any may be."""
    tree = job.get("method", {}) if isinstance(job, Mapping) else None
    try:
        method: Any = Component(METHODS, default=DEFAULT_METHOD).decode(tree)
    except (ConfigError, ValueError):
        return ("eval.*",)
    return list_validation_metrics(method)


def _has_base_target(job: Tree) -> bool:
    """Whether an evaluation has a target `base` before its last, whose metrics the step reports as `base.*`."""
    targets = job.get("targets")
    others = targets[:-1] if isinstance(targets, list | tuple) else ()
    return any(isinstance(target, Mapping) and target.get("label") == "base" for target in others)


def check_graph(steps: Mapping[str, Tree]) -> list[GraphProblem]:
    """All problems in the graph of `steps`."""
    found = [
        fault for name, step in steps.items() for fault in (*_check_references(steps, name), *_check_after(steps, name))
    ]
    found += [fault for name, step in steps.items() for fault in _check_gates(steps, name)]
    ordered = {name for level in sort_into_levels(steps) for name in level}
    if cycle := _find_cycle([name for name in steps if name not in ordered], find_dependencies(steps)):
        words = " -> ".join(cycle)
        found.append(
            GraphProblem((cycle[0],), f"has a dependency cycle: {words}", hint="remove one reference or `after`")
        )
    return found


def _find_cycle(remaining: Sequence[str], needed: Mapping[str, Sequence[str]]) -> list[str]:
    """One cycle among the steps that cannot be ordered, each depending on the next."""
    path: list[str] = list(remaining[:1])
    while path and path[-1] not in path[:-1]:
        path.append(next(one for one in needed[path[-1]] if one in remaining))
    return path[path.index(path[-1]) :] if path else []


def _check_references(steps: Mapping[str, Tree], name: str) -> Iterator[GraphProblem]:
    for place, text in find_references(steps[name]):
        where = (name, *place)
        parts = _parse_reference(text)
        if parts is None:
            yield GraphProblem(where, f"`${{{text}}}` is not a valid reference", "${steps.NAME.artifact} and the like")
        elif parts[0] not in steps:
            hint = did_you_mean(parts[0], steps)
            yield GraphProblem(where, f"`${{{text}}}`: there is no step `{parts[0]}`", ", ".join(steps), hint)
        elif (kind := kind_of(steps[parts[0]])) in OUTPUTS and parts[1] not in OUTPUTS[kind]:
            allowed = ", ".join(f"${{steps.{parts[0]}.{one}}}" for one in OUTPUTS[kind])
            yield GraphProblem(where, f"`{parts[0]}`, a step of kind {kind}, has no output `{parts[1]}`", allowed)
        elif parts[1] == "artifact" and kind in TRAINING_KINDS and not _get_output(steps[parts[0]]["job"]):
            hint = f"add `output: {{artifact: NAME}}` to the job of `{parts[0]}`"
            yield GraphProblem(where, f"`{parts[0]}` registers no artifact", hint=hint)


def _check_after(steps: Mapping[str, Tree], name: str) -> Iterator[GraphProblem]:
    after = steps[name].get("after") or ()
    for index, one in enumerate(after if isinstance(after, list | tuple) else ()):
        if one not in steps:
            hint = did_you_mean(str(one), steps)
            yield GraphProblem((name, "after", index), f"there is no step `{one}`", ", ".join(steps), hint)


def _check_gates(steps: Mapping[str, Tree], name: str) -> Iterator[GraphProblem]:
    job = steps[name].get("job")
    gates = steps[name].get("gate")
    if not isinstance(job, Mapping) or not isinstance(gates, list | tuple):
        return
    for index, text in enumerate(gates):
        try:
            gate = Gate.parse(str(text))
        except ValueError:  # decoding reports it
            continue
        reported = list_metrics(job)
        for one in filter(None, (gate.metric, gate.production, gate.base)):
            if not any(fnmatchcase(one, pattern) for pattern in reported) or not is_metric(one):
                found = f"`{name}` does not report `{one}`"
                hint = did_you_mean(one, reported) or "add a task to its job's `evaluate.tasks`"
                if one.startswith("base.") and job.get("kind") == "evaluate" and not _has_base_target(job):
                    hint = "add `{label: base}` as the first of its `targets`"
                yield GraphProblem((name, "gate", index), found, ", ".join(reported), hint)
                break
        else:
            if gate.production and artifact_of(steps, name) is None:
                hint = "the last target of an evaluation, or the `output` of a training job, must be an artifact"
                yield GraphProblem((name, "gate", index), "compares with production, but names no artifact", hint=hint)
