"""Stored jobs: the `job.yaml` of a run or of a submission, a sweep's `best.yaml`, and the job of a pipeline's step.

Today's record has the value of every field, and under `written` the dotted keys that the user wrote. A record of
format 0 has six fields under other names, lacks the fields that came after its release, and does not say what was
written.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from lmray.store.upgrade.formats import FORMAT_KEY, split_format
from lmray.store.upgrade.sections import Section, Tree, find_section, walk_sections

WRITTEN_KEY = "written"
RECORD_FILES = ("job.yaml", "best.yaml")

_RENAMED = {
    ("resources", "answer_workers"): "rollout_workers",
    ("method", "num_questions"): "num_prompts",
    ("on_policy", "num_questions"): "num_prompts",
    ("protect", "detour"): "max_loss_increase",
    ("plan", "raise_rate"): "scale_learning_rate",
    ("plan", "off_by"): "replan_threshold",
}
"""A section and a key in it -> the field's name."""

_VLLM_SIZES = ("max_batch_size", "max_length", "max_adapters", "max_lora_rank", "max_loras")
_EPISODE_FIELDS = (
    *("tools", "environment", "max_tool_calling_iterations", "max_tool_result_length"),
    *("tool_timeout_s", "episode_timeout_s", "rewards", "max_completion_length"),
)
_OPEN = {
    "TrainArgs": ("activation_offloading",),
    "methods.atp": ("calibration_rows",),
    "methods.prune": ("calibration_rows",),
    "tasks.episodes": _EPISODE_FIELDS,
    "engines.vllm": _VLLM_SIZES,
    "engines.best_available": (*_VLLM_SIZES, "gguf_type"),
}
"""The fields that a record lacks if the job left them to its plan, its GPU or its method's episodes. They stay open."""

_FULL_ADAPTERS = ("full", "lisa", "partial")
_BEST_METRICS = {
    **dict.fromkeys(("dpo", "kto", "orpo", "simpo", "reward"), "eval.preference_loss"),
    **dict.fromkeys(("grpo", "raft"), "eval.reward"),
}
"""The methods whose sweeps had another default objective than `eval.loss`."""


def is_job_record(tree: Mapping[str, Any], file_name: str) -> bool:
    """Whether lmray has stored the job file with this `tree`, as opposed to a user's own file.

    A record of format 0 has no mark, and may have been downloaded from its run's folder. But it spells out all that the
    first release knew, which a user's file does not.
    """
    if FORMAT_KEY in tree and WRITTEN_KEY in tree:
        return True
    if file_name not in RECORD_FILES or "extends" in tree:
        return False

    sections = [(section, fields) for _, section, fields in walk_sections("jobs", dict(tree))]
    resources = [fields for section, fields in sections if section.name == "Resources"]
    if not resources or any("rollout_workers" in fields for fields in resources):  # no record had this name
        return False
    return all(_is_spelled_out(*one) for one in sections if one[0].name.startswith(("jobs.", "Resources")))


def _is_spelled_out(section: Section, fields: Tree) -> bool:
    optional = {*section.later, "priority", "preemptible", "max_concurrent_trials"}
    return section.defaults.keys() - optional <= fields.keys()


def upgrade_job(record: Mapping[str, Any], where: str) -> tuple[Tree, list[str]]:
    """Returns the values of the stored job `record`, and the dotted keys of the fields that its user wrote.

    Raises:
        ArtifactError: A newer release has written the record, which `where` names.
    """
    number, values = split_format(record, where)
    if number == 0:
        return upgrade_values("jobs", values)
    written = values.pop(WRITTEN_KEY, None)
    return values, list(written or ())


def upgrade_values(part: str, values: Mapping[str, Any]) -> tuple[Tree, list[str]]:
    """`upgrade_job` for the `values` of format 0 of any `part` of a job, such as a pipeline's `Promotion`."""
    upgraded = rename_fields(values)
    fill_in_defaults(part, upgraded)
    written = list(_list_written(part, upgraded))

    for _, section, fields in walk_sections(part, upgraded):
        # Every record spelled out this default. Today it is a user's choice, which opens their files to the machine.
        if section.name == "Http" and not fields["require_api_key"]:
            fields["require_api_key"] = None
        # A training validated on all rows, and its stored losses are of those rows.
        if section.name == "jobs.train" and isinstance(fields.get("data"), dict):
            fields["data"].setdefault("score_seen_rows", True)
    return upgraded, written


def rename_fields(tree: Any, parent: str = "") -> Any:
    """Returns a copy of `tree` with today's names of fields, also in dotted keys such as those of a sweep's space."""
    if isinstance(tree, list):
        return [rename_fields(item, parent) for item in tree]
    if not isinstance(tree, Mapping):
        return tree

    renamed = {}
    for key, value in tree.items():
        names = [parent, *str(key).split(".")]
        name = _RENAMED.get((names[-2], names[-1]))
        new_key = key if name is None else ".".join([*names[1:-1], name])
        renamed[new_key] = rename_fields(value, parent if key == "choice" else names[-1])
    return renamed


def fill_in_defaults(part: str, value: object) -> None:
    """Writes out every default that `value`, a `part` of a job of format 0, relied on."""
    for _, section, fields in walk_sections(part, value):
        if section.name == "jobs.train" and isinstance(fields.get("train"), dict):
            fields["train"] = _get_method_defaults(fields) | _get_accumulation(fields) | fields["train"]
        for name in list_closed_fields(section):
            fields.setdefault(name, section.copy_default(name))


def fill_in_split(split: object) -> None:
    """Writes out that a dumped `data.eval` without `by_content` goes by position."""
    if isinstance(split, dict):
        split.setdefault("by_content", False)


def list_closed_fields(section: Section) -> list[str]:
    """The fields of `section` that have their default if a record lacks them."""
    return [name for name in section.defaults if name not in _OPEN.get(section.name, ())]


def _get_name(job: Tree, component: str) -> object:
    fields = job.get(component)
    return fields.get("name") if isinstance(fields, dict) else None


def _get_method_defaults(job: Tree) -> Tree:
    if _get_name(job, "method") != "grpo":
        return {}
    is_full = _get_name(job, "adapter") in _FULL_ADAPTERS
    return {"learning_rate": 1e-6 if is_full else 1e-5, "lr_scheduler_type": {"name": "constant"}}


def _get_accumulation(job: Tree) -> Tree:
    """The gradient accumulation of a GRPO job that left its batch size to the method: four steps of micro-batches of
    eight rows trained on the rollouts of a round."""
    if _get_name(job, "method") != "grpo" or "per_device_train_batch_size" in job["train"]:
        return {}

    method = {**find_section("methods", job["method"]).defaults, **job["method"]}
    num_rollouts = method["num_prompts"] * method["num_generations"] * method["num_iterations"]
    workers = job.get("resources", {}).get("workers", 1)
    max_workers = workers["max"] if isinstance(workers, dict) else workers
    data_parallel_size = max(1, max_workers // job.get("sharding", {}).get("context_parallel", 1))
    return {"gradient_accumulation_steps": math.ceil(num_rollouts / (4 * 8 * data_parallel_size))}


def _list_written(part: str, values: Tree) -> Iterator[str]:
    """A value counts as chosen by lmray if it equals its old default, and else as written."""
    derived = set[str]()
    for key, section, fields in walk_sections(part, values):
        derived.update(key + name for name in _list_derived(section, fields))
        for name, value in fields.items():
            if key + name not in derived and not _is_default(section, name, value):
                yield key + name


def _is_default(section: Section, name: str, value: object) -> bool:
    if name == "name" and "." in section.name and not section.name.startswith("jobs."):
        return True  # the field that holds the component says whether its name was written
    if name not in section.defaults:
        return False

    default = section.copy_default(name)
    if name in section.parts and isinstance(default, dict) and isinstance(value, dict):
        return value.get("name") == default.get("name", find_section(section.parts[name], default).defaults.get("name"))
    return value == default


def _list_derived(section: Section, fields: Tree) -> Iterator[str]:
    """The keys in `fields` whose values are defaults that depended on other fields."""
    job = fields.get("job") if section.name == "jobs.sweep" else fields
    if not isinstance(job, dict) or not isinstance(job.get("train"), dict):
        return
    train = job["train"]
    method = str(_get_name(job, "method"))

    if section.name == "jobs.train":
        for name, default in _get_method_defaults(job).items():
            value = train[name]
            if value == default or (isinstance(value, dict) and value.get("name") == default["name"]):
                yield f"train.{name}"
        if method == "grpo":  # it depended on the number of workers
            yield "train.gradient_accumulation_steps"
    elif section.name == "jobs.sweep":
        best_metric = train.get("metric_for_best_model")
        defaults = [best_metric] if best_metric else ["eval.loss", _BEST_METRICS.get(method)]
        if list(fields.get("objectives") or ()) in [[name] for name in defaults]:
            yield "objectives"
