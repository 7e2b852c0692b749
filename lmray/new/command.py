"""What `lmray new train` and `lmray.new_job` generate: a training job, or a pipeline that writes its data first."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NoReturn

from lmray.errors import ArtifactError, ConfigError, RemoteError
from lmray.models.default_models import (
    PIPELINE_MODELS,
    SMALL_EMBEDDER,
    SMALL_MODEL,
    SMALL_TEACHER,
    SMALL_VISION_MODEL,
    TEXT_MODELS,
    VISION_MODELS,
)
from lmray.new.hints import reword_errors
from lmray.new.model_choice import (
    ModelChoice,
    SmallestGpu,
    choose_by_hardware,
    describe_model,
    find_kept_base,
    find_smallest_gpu,
    read_overridden,
    require_model,
    take_small_model,
    trains_all_weights,
)

if TYPE_CHECKING:
    from lmray.config.writer import Scaffold
    from lmray.models.saved import ModelTask
    from lmray.new.pipeline import PipelineInputs

DEFAULT_MODEL = SMALL_MODEL.source
DEFAULT_VISION_MODEL = SMALL_VISION_MODEL.source
DEFAULT_EMBEDDER = SMALL_EMBEDDER.source
DEFAULT_TEACHER = SMALL_TEACHER.source
LANGUAGE_TASKS: tuple[ModelTask, ...] = ("generate", "decide", "reward")
"""The tasks of the artifacts whose base model is a language model."""
NODE_SELECTORS = ("accelerator_type", "label_selector")


def scaffold_training(
    data: Sequence[str],
    *,
    model: str | None,
    name: str | None,
    embed: bool,
    mapping: object,
    generate: bool,
    documents: Sequence[str] = (),
    unlabeled: Sequence[str] = (),
    teacher: str | None = None,
    reading: Mapping[str, str | int | None],
    on_cluster: bool,
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
) -> Scaffold:
    """Generates the file of a training job, or of a pipeline that writes the training data first.

    The arguments that are not listed are the options of `lmray new train`.

    Args:
        reading: The sources' `sheet`, `header_row`, `encoding` and `quoting`.
        on_cluster: Choose the model for the GPUs of the cluster that this process runs on.
        overrides: Changes to the training job, like `data.bad_rows=skip`.
    """
    if not (data or documents or unlabeled):
        raise ConfigError(
            "DATA", "is missing", hint="name a file of examples, `--documents FOLDER` or `--unlabeled FILE`"
        )
    if teacher is not None and not (documents or unlabeled):
        raise ConfigError("--teacher", "has nothing to work on", hint="add `--documents FOLDER` or `--unlabeled FILE`")
    if eval and not data:
        hint = "name labeled rows as DATA; a pipeline validates on them"
        raise ConfigError("--eval", "is read like DATA, which is missing", hint=hint)
    if embed and unlabeled:
        raise ConfigError("--unlabeled", "does not apply with `--embed`", hint="pass the texts as `--documents`")
    if embed and generate:
        raise ConfigError("--generate", "does not apply with `--embed`", hint="leave it out")
    if mapping is not None and not (data or unlabeled):
        raise ConfigError("--mapping", "does not apply to `--documents`", hint="leave it out, or name a table too")

    from lmray.config import Document, decode
    from lmray.config.writer import expand_overrides
    from lmray.data.spec import DataSource
    from lmray.job import TrainJob
    from lmray.new.pipeline import PipelineInputs
    from lmray.new.train import derive_name

    overrides = expand_overrides(TrainJob, overrides)  # the draft finds its overrides by their keys
    options: dict[str, Any] = dict(reading)
    fields = {"source": "DATA", "mapping": mapping, **options}
    source = decode(DataSource, Document("command line", fields))  # refuses an unknown encoding too
    if source.mapping is not None:
        _check_mapping(source.mapping.name, embed=embed, generates=generate or bool(documents or unlabeled))
        options["mapping"] = source.mapping

    name = name or derive_name([*data, *documents, *unlabeled][0])
    inputs = PipelineInputs(list(data), list(documents), list(unlabeled), options, list(eval), tuple(overrides))
    if documents or unlabeled:
        return _scaffold_pipeline(inputs, model, teacher, name, embed=embed, on_cluster=on_cluster)
    return _scaffold_job(inputs, model, name, embed=embed, generate=generate, on_cluster=on_cluster)


def _check_mapping(name: str, *, embed: bool, generates: bool) -> None:
    if name in ("retrieval", "beir") and not embed:
        raise ConfigError("--mapping", f"`{name}` is for embedders and rerankers", hint="add `--embed`")
    if name == "decision" and generates:
        hint = "name the columns as `--mapping '{prompt: COLUMN, completion: COLUMN}'`"
        raise ConfigError("--mapping", "`decision` does not apply to a model that writes its answers", hint=hint)


def _scaffold_pipeline(
    inputs: PipelineInputs,
    model: str | None,
    teacher: str | None,
    name: str,
    *,
    embed: bool,
    on_cluster: bool,
) -> Scaffold:
    from lmray.new.pipeline import scaffold_embed_pipeline, scaffold_pipeline

    if not embed:
        teacher = teacher or model
    model = model or _get_overridden_model(inputs.overrides)
    if model is not None and not embed and _is_pooling_model(model):
        _refuse_writing(model, "--unlabeled" if inputs.unlabeled else "--documents without `--embed`")

    # A cluster is only probed if a choice depends on its GPUs.
    @cache
    def find_gpu() -> SmallestGpu | None:
        return _find_gpu(on_cluster, inputs.overrides)

    @cache
    def choose_generator(*, is_full: bool) -> ModelChoice:
        return choose_by_hardware(PIPELINE_MODELS, SMALL_MODEL, find_gpu(), is_full=is_full)

    if model is not None:
        choice = ModelChoice(model)
    elif embed:
        choice = _choose_model(name, inputs.overrides, ["embed"], _choose_embedder)
    else:
        choose_student = partial(choose_generator, is_full=trains_all_weights(inputs.overrides))
        choice = _choose_model(name, inputs.overrides, LANGUAGE_TASKS, choose_student)

    findings = list(choice.findings)
    if teacher is None:
        with reword_errors(_name_teacher):
            generator = choose_generator(is_full=False)
        teacher = DEFAULT_TEACHER if generator.source == DEFAULT_MODEL else generator.source
        findings.append(f"teacher    {describe_model(teacher)}; `--teacher OWNER/NAME` names another")

    inputs = replace(inputs, overrides=_list_overrides(choice, inputs.overrides))
    write = scaffold_embed_pipeline if embed else scaffold_pipeline
    scaffold = write(inputs, model=choice.source, teacher=teacher, name=name)
    return replace(scaffold, findings=(*findings, *scaffold.findings))


def _name_teacher(message: str) -> str:
    return message.replace("`--model", "`--teacher")


def _scaffold_job(
    inputs: PipelineInputs,
    model: str | None,
    name: str,
    *,
    embed: bool,
    generate: bool,
    on_cluster: bool,
) -> Scaffold:
    from lmray.data.guessing.guess import has_images
    from lmray.new.embed import scaffold_embed_job
    from lmray.new.head import choose_deciding_embedder, scaffold_head_job
    from lmray.new.train import scaffold_train_job

    takes_images = not embed and any(has_images(source, **inputs.options) for source in inputs.labeled)
    gpu = _find_gpu(on_cluster, inputs.overrides)

    model = model or _get_overridden_model(inputs.overrides)
    if model is not None:
        choice = ModelChoice(model)
    elif embed:
        choice = _choose_model(name, inputs.overrides, ["embed", "rerank"], _choose_embedder)
    else:
        may_have_head = not (generate or takes_images)

        def choose_new() -> ModelChoice:
            if gpu is None and may_have_head:
                embedder = choose_deciding_embedder(inputs.labeled, inputs.eval, inputs.overrides, inputs.options)
                if embedder is not None:
                    return embedder
            models = VISION_MODELS if takes_images else TEXT_MODELS
            small = SMALL_VISION_MODEL if takes_images else SMALL_MODEL
            is_full = trains_all_weights(inputs.overrides)
            return choose_by_hardware(models, small, gpu, is_full=is_full)

        choice = _choose_model(
            name, inputs.overrides, LANGUAGE_TASKS, choose_new, has_images=takes_images, may_have_head=may_have_head
        )

    has_head = not embed and _is_pooling_model(choice.source)
    if has_head and generate:
        _refuse_writing(choice.source, "--generate")
    if embed:
        scaffold_job = scaffold_embed_job
    elif has_head:
        scaffold_job = scaffold_head_job
    else:
        scaffold_job = partial(scaffold_train_job, generate=generate, on_gpu=gpu is not None)

    scaffold = scaffold_job(
        inputs.labeled,
        model=choice.source,
        name=name,
        eval=inputs.eval,
        overrides=_list_overrides(choice, inputs.overrides),
        **inputs.options,
    )
    return replace(scaffold, findings=(*choice.findings, *scaffold.findings))


def _list_overrides(choice: ModelChoice, own: Sequence[str]) -> list[str]:
    """The user's `own` overrides, after the settings of an artifact's base model. A new model gets its settings from
    the plan."""
    return choice.list_overrides(own) if choice.is_kept else list(own)


def _is_pooling_model(source: str) -> bool:
    from lmray.models.loading.source import find_model
    from lmray.models.pooling.spec import find_pooling_task

    try:
        return find_pooling_task(find_model(source, weights=False).folder) is not None
    except (ArtifactError, RemoteError):  # whatever needs the model reports this
        return False


def _refuse_writing(source: str, option: str) -> NoReturn:
    found = f"needs a model that writes, and `{source}` is an embedder or a reranker"
    raise ConfigError(option, found, hint="leave it out, or name a language model with `--model OWNER/NAME`")


def _get_overridden_model(overrides: Sequence[str]) -> str | None:
    source = read_overridden(overrides, "model").get("source")
    return source if isinstance(source, str) else None


def _choose_embedder() -> ModelChoice:
    """The same model on any hardware, since the size of its vectors is the user's decision."""
    return take_small_model(SMALL_EMBEDDER, "the default embedder")


def _choose_model(
    name: str,
    overrides: Sequence[str],
    tasks: Collection[ModelTask],
    choose_new: Callable[[], ModelChoice],
    *,
    has_images: bool = False,
    may_have_head: bool = False,
) -> ModelChoice:
    """The base model of the artifact that the job `name` registers, if the job can keep it; else `choose_new()`."""
    artifact = read_overridden(overrides, "output").get("artifact", name)
    kept = None
    if isinstance(artifact, str):
        kept = find_kept_base(artifact, tasks, has_images=has_images, may_have_head=may_have_head)
    if isinstance(kept, ModelChoice):
        return kept

    choice = choose_new()
    require_model(choice.source, "is the default")
    return choice if kept is None else replace(choice, findings=(*choice.findings, kept))


def _find_gpu(on_cluster: bool, overrides: Sequence[str]) -> SmallestGpu | None:
    """The smallest GPU that a worker with `gpus_per_worker: auto` can get, on the cluster or else on this machine."""
    if not on_cluster:
        from lmray.scheduling.resources.hardware import get_local_machine

        return find_smallest_gpu([get_local_machine()], overrides)

    from lmray.config import Document, decode
    from lmray.on_ray.preflight import find_cluster_machines, find_cluster_nodes
    from lmray.scheduling.queue import to_request
    from lmray.scheduling.resources.spec import Resources

    nodes = find_cluster_nodes()
    on_gpu = any(node.gpus for node in nodes)
    resources = Resources.model_validate({"gpus_per_worker": int(on_gpu)})

    # The user may select one of several types of GPU. If this cluster lacks that type, the file is for another one.
    selectors = {key: value for key, value in read_overridden(overrides, "resources").items() if key in NODE_SELECTORS}
    if on_gpu and selectors:
        selecting = decode(Resources, Document("resources", {"gpus_per_worker": 1, **selectors}))
        if selected := [node for node in nodes if to_request(selecting).count_workers(node)]:
            resources = selecting
            nodes = selected

    machines = find_cluster_machines(on_gpu=on_gpu, speed_in=None, resources=resources)
    return find_smallest_gpu(machines, overrides, nodes=nodes)
