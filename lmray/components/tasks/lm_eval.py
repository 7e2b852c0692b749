"""Benchmarks of EleutherAI's lm-evaluation-harness, run on the loaded model with its adapter.

Gao et al., A framework for few-shot language model evaluation. The harness uses its own prompts and scoring; the job's
data is not used. Needs the optional package `lm_eval`.
"""

from __future__ import annotations

import io
import logging
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BeforeValidator, Field

from lmray.components.tasks.base import Task
from lmray.config import HoldsPath
from lmray.errors import ConfigError, DataError, did_you_mean

if TYPE_CHECKING:
    import torch
    from lm_eval.tasks import TaskManager
    from transformers import PreTrainedTokenizerBase

WHERE = "task `lm_eval`"
NUM_RESAMPLES = 1000
"""Bootstrap iterations of the harness, for the standard errors of metrics that are not means."""
SEED = 1234
"""The harness's default seed, for few-shot selection and sampling."""

Names = Annotated[
    tuple[str, ...], Field(min_length=1), BeforeValidator(lambda value: [value] if isinstance(value, str) else value)
]


class LmEval(Task):
    """`eval.lm_eval.BENCHMARK.METRIC` and its standard error `..._stderr`: benchmarks of the lm-evaluation-harness.

    A metric with several filters ends in the filter's name: `gsm8k.exact_match.strict-match`.
    """

    tasks: Names
    """Benchmarks, groups or tags of the harness, by name or pattern: `[arc_easy, "mmlu_*"]`."""
    num_fewshot: Annotated[int, Field(ge=0)] | None = None
    """Number of few-shot examples. Default: the benchmark's own. A benchmark that sets it to 0 stays zero-shot."""
    limit: Annotated[int, Field(ge=1)] | None = None
    """Evaluate only the first this many examples of each benchmark. Default: all."""
    apply_chat_template: bool = False
    """Format prompts with the model's chat template instead of as plain text."""
    include_path: Annotated[str | None, HoldsPath()] = None
    """Folder with custom benchmarks in the harness's YAML format. Python code that they reference is executed."""

    needs = "model"
    metrics = ("lm_eval.*",)

    def check(self) -> None:
        """Also loads the benchmarks' data (by default from the Hugging Face Hub), so that it fails before training."""
        if find_spec("lm_eval") is None:
            hint = "pip install 'lmray[lm-eval]', here and on the workers, or remove it from `evaluate.tasks`"
            raise ConfigError(WHERE, "needs the package `lm_eval`", hint=hint)
        if self.include_path is not None and not Path(self.include_path).is_dir():
            raise ConfigError(WHERE, f"`include_path` is `{self.include_path}`", allowed="a folder")
        manager = _get_task_manager(self.include_path, self.tasks)
        for name in self.tasks:
            if not manager.match_tasks([name]):
                hint = did_you_mean(name, manager.all_tasks) or "`lm-eval ls tasks` lists them"
                raise ConfigError(WHERE, f"unknown benchmark `{name}`", hint=hint)
        for name, benchmark in self._load()["tasks"].items():
            if getattr(benchmark, "UNSAFE_CODE", False):
                problem = f"`{name}` executes model-generated code on this machine"
                raise ConfigError(WHERE, problem, hint="remove it from `tasks`")
            if getattr(benchmark, "MULTIMODAL", False):
                hint = "give its rows as the job's data, and score them with `multiple_choice` or `exact_match`"
                raise ConfigError(WHERE, f"`{name}` has images or audio", allowed="text benchmarks", hint=hint)

    def run(self, model: torch.nn.Module, tokenizer: PreTrainedTokenizerBase, *, batch_size: int) -> dict[str, float]:
        import numpy as np
        import torch
        from lm_eval import evaluator
        from lm_eval.models.huggingface import HFLM

        from lmray.data.chat.content_format import make_format_options
        from lmray.models.precision import mixed_precision

        benchmarks = self._load()
        for benchmark in benchmarks["tasks"].values():
            default = benchmark.get_config("num_fewshot")
            if default != 0:
                benchmark.set_config("num_fewshot", (default or 0) if self.num_fewshot is None else self.num_fewshot)
            benchmark.set_fewshot_seed(seed=SEED)
        random.seed(SEED)
        np.random.seed(SEED)
        options: Any = {"batch_size": batch_size}
        if content_format := make_format_options(tokenizer):  # such a template drops the harness's string contents
            options["chat_template_args"] = content_format
        with _quiet(), mixed_precision(model), torch.random.fork_rng():
            torch.manual_seed(SEED)
            output: Any = evaluator.evaluate(
                HFLM(pretrained=model, tokenizer=tokenizer, **options),  # type: ignore[arg-type]
                benchmarks,
                limit=self.limit,
                bootstrap_iters=NUM_RESAMPLES,
                log_samples=False,
                apply_chat_template=self.apply_chat_template,
                fewshot_as_multiturn=self.apply_chat_template,
            )
        return flatten_results({**output["results"], **output.get("groups", {})})

    def _load(self) -> Any:
        manager = _get_task_manager(self.include_path, self.tasks)
        try:
            with _quiet():
                return manager.load(manager.match_tasks(list(self.tasks)))
        except Exception as error:  # from the harness, `datasets` or a benchmark's code
            reason = (str(error).strip().splitlines() or [type(error).__name__])[0][:200]
            hint = "its data comes from the Hugging Face Hub unless its YAML names local files"
            raise DataError(f"{WHERE}: {', '.join(self.tasks)}", f"cannot be loaded: {reason}", hint=hint) from error


def flatten_results(results: Mapping[str, Mapping[str, Any]]) -> dict[str, float]:
    """Flatten the harness's `{benchmark: {"acc,none": ..., "acc_stderr,none": ...}}` to
    `lm_eval.BENCHMARK.METRIC[.FILTER]` and `..._stderr`, dropping non-numbers such as the stderr of one example."""
    metrics: dict[str, float] = {}
    for benchmark, values in results.items():
        for key, value in values.items():
            metric, sign, filter_name = key.partition(",")
            if sign and isinstance(value, int | float) and value == value:
                bare = metric.removesuffix("_stderr")
                error = "_stderr" if metric.endswith("_stderr") else ""
                name = ".".join(["lm_eval", benchmark, bare, *([] if filter_name == "none" else [filter_name])])
                metrics[name + error] = float(value)
    return metrics


def _get_task_manager(include_path: str | None, tasks: tuple[str, ...]) -> TaskManager:
    """The task manager. The harness's thousands of built-in files are only indexed if a task is not a custom one."""
    if include_path is not None:
        custom = _index(include_path, include_defaults=False)
        if set(tasks) <= set(custom.all_subtasks):
            return custom
    return _index(include_path, include_defaults=True)


@cache
def _index(include_path: str | None, *, include_defaults: bool) -> TaskManager:
    from lm_eval.tasks import TaskManager

    with _quiet():
        return TaskManager(include_path=include_path, include_defaults=include_defaults)


@contextmanager
def _quiet() -> Iterator[None]:
    """Silence the harness's log and progress bars."""
    logger = logging.getLogger("lm_eval")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with redirect_stderr(io.StringIO()):
            yield
    finally:
        logger.setLevel(level)
