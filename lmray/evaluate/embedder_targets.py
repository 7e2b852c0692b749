"""The targets of an evaluation that are embedders and decide with a head: which they are, and what they cannot do."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, ConfigError
from lmray.job import EvaluateJob, Target
from lmray.models.chat import DECISION_FILE
from lmray.models.loading.quantization import check_quantizable
from lmray.models.loading.source import ResolvedModel
from lmray.models.pooling.spec import find_pooling_task, read_pooling_spec

logger = get_logger(__name__)


def needs_head(job: EvaluateJob, folder: Path) -> bool:
    """Whether the model in `folder` is an embedder that decides, or that `job` asks to."""
    if job.evaluate.is_pooling or find_pooling_task(folder) != "embed":
        return False
    return (folder / DECISION_FILE).is_file() or any(task.needs == "decisions" for task in job.evaluate.tasks)


def check_embedder_targets(job: EvaluateJob, embedders: Mapping[str, ResolvedModel]) -> None:
    """Raises ConfigError or ArtifactError unless the `embedders`, by the label of their target, can do the job."""
    for target in job.local_targets:
        if target.label in embedders:
            _check_target(job, target, embedders[target.label])

    if job.engine is None or not embedders:
        return
    if len(embedders) == len(job.local_targets):
        found = "runs only language models, and no target is one"
        raise ConfigError("evaluate.engine", found, hint="remove it, or leave out `--engine`")
    logger.warning(f"`{job.engine.name}` runs only the language models; transformers runs {', '.join(embedders)}")


def _check_target(job: EvaluateJob, target: Target, model: ResolvedModel) -> None:
    where = f"target `{target.label}`"
    if target.adapter or target.num_fewshot:
        hint = "name a tuned embedder as `model: artifact:NAME`, without `adapter` and `num_fewshot`"
        raise ConfigError(where, "is an embedder with an adapter or few-shot examples", hint=hint)

    if not (model.folder / DECISION_FILE).is_file():
        hint = f"`lmray new train FILE --model {model.source}` writes a job that gives it one"
        if target.model is None:
            hint = f"leave out `{target.label}`: a training's report scores the frozen embedder with a head of its own"
        found = f"is the embedder `{model.source}`, which has no head to decide with"
        raise ArtifactError(where, found, allowed="a language model, or an embedder with a head", hint=hint)

    if others := [task.name for task in job.evaluate.tasks if task.needs != "decisions"]:
        allowed = "`decision`; or `retrieval` alone, if all targets are embedders"
        hint = "use `--tasks decision`, whose `eval.log_loss` compares embedders and language models"
        raise ConfigError(
            where, f"is an embedder, which the task `{others[0]}` cannot score", allowed=allowed, hint=hint
        )

    read_pooling_spec(model.folder, "embed")
    if job.model.quantization:
        empty = model.open(trust_remote_code=job.model.trust_remote_code).load_empty(pooling="embed")
        check_quantizable(empty, job.model.quantization)
