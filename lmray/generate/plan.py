"""Planning of batch inference before any worker starts: model, adapters, rows and the run key."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls, shorten_server_url, shorten_urls
from lmray.components.recipes._pairs import SCHEMA as PAIR_SCHEMA
from lmray.components.recipes._pairs import PairRecipe
from lmray.components.tasks._judge.chat import read_server_address
from lmray.config import dump_for_run_key
from lmray.data.chat.template import SYSTEM, add_template_shims
from lmray.data.images.reader import has_image_processor
from lmray.data.prompts import read_prompts
from lmray.errors import ArtifactError, ConfigError, RunConflictError
from lmray.generate.choices import ChosenValues, choose_for_prompts, choose_temperature, turn_off_thinking
from lmray.generate.facts import AdapterFacts, DataFacts, ModelFacts
from lmray.generate.limits import Prompts, choose_limits
from lmray.generate.requests import RequestFile
from lmray.generate.teacher import TeacherPrompts, describe_synthesis
from lmray.generate.tool_calls import check_tool_format
from lmray.inference.engines._native.grammar import find_grammar_error, json_grammar
from lmray.inference.engines.base import EngineConfig, SamplingParams, get_context_length
from lmray.inference.output.responses import check_responses
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.pooling import ROUTES
from lmray.inference.protocol.sampling_defaults import (
    SamplingDefaults,
    describe_sampling_defaults,
    read_sampling_defaults,
    select_sampling_defaults,
)
from lmray.job import BatchJob, GenerateJob, SynthesizeJob
from lmray.job.changes import check_same_plan
from lmray.job.synthesize import has_server_teacher
from lmray.models.call import ModelCall
from lmray.models.chat import DECISION_FILE, HEAD_FILE
from lmray.models.kinds import get_image_inputs
from lmray.models.loading.adapters import ResolvedAdapter, find_adapter
from lmray.models.loading.load import load_empty_model, load_tokenizer
from lmray.models.loading.quantization import check_not_prequantized, check_quantizable
from lmray.models.loading.source import ResolvedModel, find_job_model, find_model
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.spec import LABELS, PoolingSpec, check_no_prompts, read_pooling_spec
from lmray.models.vision.processor import require_image_processor
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import check_writable, read_json, sha256_json
from lmray.store.storage.store import open_store, run_folder
from lmray.store.upgrade.plans import upgrade_plan

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

OWNER = "run.json"
"""Written to the output folder before any shard; names the run that owns it."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class PreparedGeneration:
    """A job's model, tokenizer, prompts and adapters, resolved on this machine."""

    model: ResolvedModel
    tokenizer: PreTrainedTokenizerBase
    prompts: Prompts
    adapters: Mapping[str, ResolvedAdapter]
    """Keyed by the reference used in the job or its rows."""
    pooling: PoolingSpec | None = None
    sampling_defaults: SamplingDefaults = field(default_factory=dict)
    """For a job with `requests`: the values of the sampling parameters that they omit."""
    system_messages: Mapping[str | None, str] = field(default_factory=dict)
    """The system message for a prompt without one, by the keys of `adapters`. The model's own is under None."""
    limits: ChosenValues = field(default_factory=ChosenValues)


@dataclass(frozen=True)
class GeneratePlan:
    """The plan of a batch inference run. Each worker must derive the same plan on its node."""

    name: str
    run_key: str
    fields: Mapping[str, Any]
    """The job's fields that affect the completions, by dotted path."""
    model: ModelFacts
    adapters: Mapping[str, AdapterFacts]
    """Keyed by the reference used in the job or its rows."""
    data: DataFacts
    num_shards: int
    limits: ChosenValues = field(default_factory=ChosenValues, compare=False)
    """The token limits and the other values that the plan has chosen for the job."""

    def to_json(self) -> dict[str, Any]:
        tree = asdict(self) | {"data": self.data.to_json()}
        del tree["limits"]
        return tree

    @property
    def owner(self) -> dict[str, str]:
        """The content of the output folder's `run.json`."""
        return {"run": self.name, "run_key": self.run_key}

    def lines(self) -> list[str]:
        """A human-readable summary, one fact per line."""
        adapters = ", ".join(dict.fromkeys(adapter.name for adapter in self.adapters.values())) or "none"
        size = self.fields["output.shard_size"]
        defaults = self.data.sampling_defaults
        synthesis = self.data.synthesis
        return [
            f"run        {self.name}, key {self.run_key[:12]}",
            f"model      {self.model.source}, digest {self.model.digest[:12]}",
            f"adapters   {adapters}",
            *(f"data       {line}" for line in self.data.formats),
            f"rows       {self.data.rows} in {self.num_shards} shard(s) of {size}",
            *([describe_sampling_defaults(defaults)] if defaults else ()),
            *(describe_synthesis(synthesis) if synthesis else ()),
            *self.limits.lines,
        ]


def output_folder(job: BatchJob) -> Path:
    name = "data" if isinstance(job, SynthesizeJob) else "answers"
    return Path(job.output.folder).expanduser() if job.output.folder else run_folder(job) / name


def read_output_owner(output: Path) -> str | None:
    """The name of the run that owns the output folder, if any."""
    path = output / OWNER
    return read_json(path, hint=RESTART_HINT).get("run") if path.is_file() else None


def prepare_generation(job: BatchJob, plan: GeneratePlan | None = None) -> PreparedGeneration:
    """Resolve the model and adapters (with `plan`, in its pinned versions) and read the prompts. Raises ArtifactError,
    ConfigError, DataError or CapacityError if the job cannot run."""
    if plan is not None:
        job = job.model_copy(update={"model": job.model.model_copy(update={"source": plan.model.source})})
    model = find_job_model(job, [job.adapter] if job.adapter else ())
    pooling = _plan_pooling(job, model)
    limits = choose_for_prompts(job) if plan is None else ChosenValues()  # a worker's job has its values
    prompts = _read_input(limits.apply(job), model, plan)
    needs_template = prompts.has_chats and pooling is None
    if plan is None and needs_template:
        turn_off_thinking(job, limits)
    job = limits.apply(job)
    if "model.chat_template_kwargs" in limits.values:
        model = model.without_chat().with_chat(job.model.chat, trust_remote_code=job.model.trust_remote_code)

    tokenizer = load_tokenizer(model.folder, chat=needs_template, trust_remote_code=job.model.trust_remote_code)
    decider = None
    if pooling is not None:  # refuses here a tokenizer or a head that the workers would refuse
        decider = Decider.from_folder(model.folder, TextEncoder(pooling, tokenizer))
    add_template_shims(tokenizer, prompts.features)
    if needs_template:
        check_responses(tokenizer, f"model `{job.model.source}`", action="read the answers of")
    if isinstance(prompts, TeacherPrompts) and prompts.first_with_tools is not None:
        check_tool_format(tokenizer, f"model `{job.model.source}`", row=prompts.first_with_tools)
    adapters = _resolve_adapters(job, model, prompts, _read_pinned_adapters(job, plan))
    system_messages = _read_system_messages(job, model, adapters)
    if plan is None:  # workers do not repeat the warning
        _refuse_decision_models(job, model, adapters)
    if system_messages and prompts.has_chats:
        add_template_shims(tokenizer, prompts.features | {SYSTEM})
    trust_remote_code = job.model.trust_remote_code
    scaling = job.model.rope_scaling
    meta_model = load_empty_model(
        model.folder, trust_remote_code=trust_remote_code, rope_scaling=scaling, pooling=pooling and pooling.task
    )
    if job.engine.needs_weights:
        check_not_prequantized(meta_model.config, model.folder, quantization=job.model.quantization)
    if job.model.quantization:
        check_quantizable(meta_model, job.model.quantization)

    if plan is None and pooling is None:  # an embedder cuts texts at its own limit
        folders = [model.folder, *(adapter.folder for adapter in adapters.values())]
        calls = [call for folder in folders if (call := ModelCall.from_folder(folder))]
        choose_limits(job, limits, prompts, tokenizer, calls, get_context_length(meta_model))
        answering = {name: adapter.folder for name, adapter in adapters.items()}
        choose_temperature(job, limits, answering or {job.model.source: model.folder})
        job = limits.apply(job)

    engine = resolve_engine(job).fit_to(meta_model)
    engine.check(meta_model, {adapter.name: adapter.folder for adapter in adapters.values()})
    if decider is not None and prompts.has_chats:
        decider.check_engine_length(engine.max_length)
    if prompts.first_image is not None:
        _check_takes_images(job, meta_model, tokenizer, prompts.first_image)
    make_sampling_params(job, 0, 0)
    _check_schema(job, tokenizer, get_json_schema(job, prompts))
    sampling_defaults = {} if pooling else _choose_sampling_defaults(job, model, plan)
    return PreparedGeneration(model, tokenizer, prompts, adapters, pooling, sampling_defaults, system_messages, limits)


def _read_pinned_adapters(job: BatchJob, plan: GeneratePlan | None) -> dict[str, str]:
    """The version of each adapter in `plan`, or else in the plan of an unfinished run, whose shards must agree."""
    if plan is not None:
        return {text: adapter.name for text, adapter in plan.adapters.items()}
    if RunFolder(run_folder(job)).is_finished:
        return {}
    stored = _read_plan(job)
    return {text: adapter["name"] for text, adapter in stored["adapters"].items()} if stored else {}


def _refuse_decision_models(job: BatchJob, model: ResolvedModel, adapters: Mapping[str, ResolvedAdapter]) -> None:
    if not isinstance(job, GenerateJob) or job.requests is not None:
        return
    folders = {name: adapter.folder for name, adapter in adapters.items()}
    if not job.adapter:
        folders[job.model.source] = model.folder

    for name, folder in folders.items():
        if (folder / DECISION_FILE).is_file():
            hint = "`Model.decide` labels a table, and so does a job with chat `requests` in place of `data`"
            raise ConfigError("data", f"gets completions, but `{name}` is a decision model and writes none", hint=hint)


def _read_system_messages(
    job: BatchJob, model: ResolvedModel, adapters: Mapping[str, ResolvedAdapter]
) -> dict[str | None, str]:
    """What the model and its adapters record. A recipe writes its own prompts, and `requests` go through a gateway."""
    if not isinstance(job, GenerateJob) or job.requests is not None:
        return {}

    folders: dict[str | None, Path] = {name: adapter.folder for name, adapter in adapters.items()}
    folders[None] = model.folder
    messages = {}
    for name, folder in folders.items():
        call = ModelCall.from_folder(folder)
        if call is not None and call.system_message is not None:
            messages[name] = call.system_message
    return messages


def _choose_sampling_defaults(job: BatchJob, model: ResolvedModel, plan: GeneratePlan | None) -> SamplingDefaults:
    """The model's defaults for the job's `requests`. A run that has begun keeps its own, so that all shards agree."""
    if not isinstance(job, GenerateJob) or job.requests is None:
        return {}
    begun = _read_begun_data(job, plan)
    if begun is not None:
        return dict(begun.get("sampling_defaults", {}))
    defaults = read_sampling_defaults(model.folder)
    use = job.requests.generation_config
    return select_sampling_defaults(defaults, use, model=job.model.source, section="requests")


def _read_begun_data(job: BatchJob, plan: GeneratePlan | None) -> Mapping[str, Any] | None:
    """The JSON of the `data` of `plan`, or else of the plan that an earlier attempt of the run has stored."""
    if plan is not None:
        return plan.data.to_json()
    stored = _read_plan(job)
    return stored["data"] if stored else None


def _plan_pooling(job: BatchJob, model: ResolvedModel) -> PoolingSpec | None:
    """Raises ConfigError if the model is an embedder or a reranker, and the job has no requests for one."""
    if (task := job.engine.choose_pooling(model.folder, job.model.source)) is None:
        return check_no_prompts(job.model)
    routes = [ROUTES[task]]
    if (model.folder / HEAD_FILE).is_file():  # a chat returns its label
        routes = [ROUTES[None], "/v1/responses", *routes]
    if not isinstance(job, GenerateJob) or job.requests is None or job.requests.endpoint not in routes or job.adapter:
        hint = f"give it `requests: {{source: FILE, endpoint: {routes[0]}}}`, and no adapter"
        raise ConfigError("model.source", f"is {LABELS[task]}, which generates no text", hint=hint)
    return read_pooling_spec(model.folder, task, job.model)


def resolve_engine(job: BatchJob) -> EngineConfig:
    """The job's engine, with its draft model, if any, as a local folder."""
    draft = job.engine.draft
    return job.engine if draft is None else job.engine.with_draft(find_model(draft, storage=job.storage).folder)


def _asks_for_json(job: SynthesizeJob, model: ResolvedModel, plan: GeneratePlan | None) -> bool:
    """Whether the teacher writes its pairs by JSON schema. A run that has begun keeps its choice."""
    recipe = job.recipe
    if not isinstance(recipe, PairRecipe):
        return False
    if recipe.structured_output is not None:
        return recipe.structured_output
    begun = _read_begun_data(job, plan)
    if begun is not None:
        return begun.get("synthesis", {}).get("structured_output", False)
    is_default = recipe.prompt == type(recipe).model_fields["prompt"].default
    is_free = job.sampling.json_schema is None and not job.sampling.stop
    is_installed = find_spec("llguidance") is not None and (model.folder / "tokenizer.json").is_file()
    return (
        is_default and is_free and is_installed and job.engine.loads_job_model and job.engine.supports_structured_output
    )


def get_json_schema(job: BatchJob, prompts: Prompts | None) -> dict[str, Any] | None:
    """The schema that constrains the completions: the job's, else the recipe's."""
    if job.sampling.json_schema is None and isinstance(prompts, TeacherPrompts) and prompts.asks_for_json:
        return PAIR_SCHEMA
    return job.sampling.json_schema


def _read_input(job: BatchJob, model: ResolvedModel, plan: GeneratePlan | None) -> Prompts:
    if isinstance(job, SynthesizeJob):
        return TeacherPrompts(job, asks_for_json=_asks_for_json(job, model, plan))
    if job.requests is not None:
        for text_filter in job.requests.filters:
            text_filter.check()
        return RequestFile(job.requests, open_store(job.storage))
    assert job.data is not None
    return read_prompts(job.data, takes_images=has_image_processor(model.folder))


def make_plan(job: BatchJob, prepared: PreparedGeneration) -> GeneratePlan:
    job = prepared.limits.apply(job)
    fields = _identity_fields(job)
    model = ModelFacts(source=prepared.model.source, digest=prepared.model.digest)
    adapters = {
        text: AdapterFacts(name=item.name, digest=item.digest) for text, item in sorted(prepared.adapters.items())
    }
    digests = {text: adapter.digest for text, adapter in adapters.items()}
    prompts = prepared.prompts
    data = DataFacts(
        digest=prompts.digest,
        rows=len(prompts),
        formats=list(prompts.formats),
        source_rows=redact_urls(prompts.source_rows),
    )
    if isinstance(job, SynthesizeJob) and isinstance(prompts, TeacherPrompts):
        data = replace(data, synthesis=prompts.summarize(job))
    if prepared.sampling_defaults:
        data = replace(data, sampling_defaults=dict(prepared.sampling_defaults))
    if prompts.first_image is not None:
        processor = require_image_processor(prepared.tokenizer, prompts.first_image)
        data = replace(data, digest=sha256_json([prompts.digest, processor.digest]))
    run_key = sha256_json([fields, model.digest, data.digest, digests])
    num_shards = -(-len(prompts) // job.output.shard_size)
    return GeneratePlan(job.name, run_key, shorten_urls(fields), model, adapters, data, num_shards, prepared.limits)


def plan_generation(job: BatchJob) -> GeneratePlan:
    """The plan of any batch job, with the identity of the run that it resumes. Raises like `prepare_generation`."""
    if has_server_teacher(job):
        return adopt_stored_identity(job, make_server_plan(job, read_server_prompts(job)))
    return adopt_stored_identity(job, make_plan(job, prepare_generation(job)))


def read_server_prompts(job: SynthesizeJob) -> TeacherPrompts:
    """The prompts for a chat server. Not every server takes a JSON schema, so only the recipe can ask for one."""
    asks_for_json = isinstance(job.recipe, PairRecipe) and bool(job.recipe.structured_output)
    return TeacherPrompts(job, asks_for_json=asks_for_json)


def make_server_plan(job: SynthesizeJob, prompts: TeacherPrompts) -> GeneratePlan:
    """A chat server is known only by its address and the model's name. Raises ConfigError for a missing key."""
    limits = choose_for_prompts(job)
    choose_limits(job, limits, prompts)
    job = limits.apply(job)
    assert job.server is not None
    read_server_address(job.server, "teacher")
    fields = _identity_fields(job) | {f"server.{name}": value for name, value in dump_for_run_key(job.server).items()}
    source = f"{job.model.source} at {job.server.base_url}"
    shown = f"{job.model.source} at {shorten_server_url(job.server.base_url)}"
    model = ModelFacts(source=shown, digest=sha256_json(source))
    data = DataFacts(
        digest=prompts.digest,
        rows=len(prompts),
        formats=list(prompts.formats),
        source_rows=redact_urls(prompts.source_rows),
        synthesis=replace(prompts.summarize(job), host=job.server.host),
    )
    run_key = sha256_json([fields, model.digest, prompts.digest, {}])
    num_shards = -(-len(prompts) // job.output.shard_size)
    return GeneratePlan(job.name, run_key, shorten_urls(fields), model, {}, data, num_shards, limits)


def _identity_fields(job: BatchJob) -> dict[str, Any]:
    """The fields that affect completions, which excludes batch sizes, placement and locations."""
    tree = dump_for_run_key(job)
    fields = {"adapter": tree["adapter"]}
    parts = ("model", "requests") if tree.get("requests") else ("model", "data", "sampling")
    if isinstance(job, SynthesizeJob):  # the real data counts through the prompts' digest
        recipe = {name: value for name, value in tree["recipe"].items() if name not in job.recipe.excluded_from_run_key}
        parts = ("model", "recipe", "sampling")
        tree["recipe"] = recipe | {"needs_logprobs": job.recipe.needs_logprobs}
    fields |= {f"{part}.{name}": value for part in parts for name, value in tree[part].items()}
    engine = {name: value for name, value in tree["engine"].items() if name not in job.engine.excluded_from_run_key}
    fields |= {f"engine.{name}": value for name, value in engine.items()}
    return fields | {f"output.{name}": tree["output"][name] for name in ("format", "shard_size")}


def check_worker_plan(plan: GeneratePlan, local: GeneratePlan) -> None:
    """Raise ArtifactError if the plan derived on a worker's node differs from the driver's."""
    if _list_digests(plan) == _list_digests(local):
        return
    parts = [name for name in ("model", "adapters", "data") if getattr(local, name) != getattr(plan, name)]
    hint = "put model, adapters and data on storage that all nodes share"
    raise ArtifactError(f"run `{plan.name}`", f"this node differs in: {', '.join(parts)}", hint=hint)


def _list_digests(plan: GeneratePlan) -> list[object]:
    return [plan.model.digest, plan.data.digest, plan.to_json()["adapters"]]


def adopt_stored_identity(job: BatchJob, plan: GeneratePlan) -> GeneratePlan:
    """`plan` with the identity of the run that it resumes, whose data may have moved since."""
    stored = _read_plan(job)
    if stored is None:
        return plan
    try:
        _check_same(stored, plan, job)
    except RunConflictError:  # `check_can_start` reports it
        return plan
    return replace(plan, run_key=stored["run_key"], fields=shorten_urls(stored["fields"]))


def check_can_start(job: BatchJob, plan: GeneratePlan) -> None:
    """Raise ConfigError if the run folder holds a different run or the output folder holds other files, and
    CapacityError if either is not writable."""
    if "://" in (job.output.folder or ""):
        hint = "remove it: with `storage` in a bucket, the completions are written to the run folder there"
        raise ConfigError("output.folder", f"`{job.output.folder}` is a URL", allowed="a folder", hint=hint)
    check_writable(run_folder(job))
    check_writable(output_folder(job))
    _check_run(job, plan)
    output = output_folder(job)
    existing = sorted(path.name for path in output.glob("[!.]*"))[:3]  # leftovers of killed writers are hidden files
    hint = "set `output.folder` to an empty or new folder"
    owned = (output / OWNER).is_file() and read_json(output / OWNER, hint=hint) == plan.owner
    if existing and not owned:
        raise ConfigError("output.folder", f"{output} already contains {', '.join(existing)}", hint=hint)


def _check_run(job: BatchJob, plan: GeneratePlan) -> None:
    """Raise ConfigError if the job's run folder holds a different run than `plan`."""
    path = run_folder(job) / RunFolder.PLAN
    stored = _read_plan(job)
    if stored is not None:
        _check_same(stored, plan, job)
    elif path.is_file():
        raise ArtifactError(str(path), "is not a batch inference plan", hint=RESTART_HINT)


def _check_same(stored: Mapping[str, Any], plan: GeneratePlan, job: BatchJob) -> None:
    ignore = [f"engine.{name}" for name in job.engine.excluded_from_run_key]
    check_same_plan(stored, plan.to_json(), job, run_folder(job), ignore=ignore, extra_keys=["adapters"])


def _read_plan(job: BatchJob) -> dict[str, Any] | None:
    """The plan that an earlier attempt has stored. None if there is none, or if it is of another kind of job."""
    path = run_folder(job) / RunFolder.PLAN
    record = read_json(path, hint=RESTART_HINT) if path.is_file() else None
    if not isinstance(record, dict) or not {"run_key", "fields", "model", "adapters", "data"} <= record.keys():
        return None
    return upgrade_plan(record, str(path))


def make_sampling_params(job: BatchJob, row: int, index: int, *, prompts: Prompts | None = None) -> SamplingParams:
    """Sampling parameters, with a distinct seed, for completion `index` of `row`. Raises DataError if invalid."""
    args = job.sampling
    schema = get_json_schema(job, prompts)
    return SamplingParams(
        max_tokens=args.max_tokens,
        temperature=args.temperature,
        top_p=args.top_p,
        top_k=args.top_k,
        min_p=args.min_p,
        repetition_penalty=args.repetition_penalty,
        frequency_penalty=args.frequency_penalty,
        presence_penalty=args.presence_penalty,
        seed=int(sha256_json([args.seed, row, index])[:12], 16),
        logprobs=0 if isinstance(job, SynthesizeJob) and job.recipe.needs_logprobs else None,
        grammar=None if schema is None else json_grammar(schema),
    )


def _resolve_adapters(
    job: BatchJob, base: ResolvedModel, prompts: Prompts, pinned: Mapping[str, str]
) -> dict[str, ResolvedAdapter]:
    column = job.data.adapter if isinstance(job, GenerateJob) and job.data else None
    named = {text: f"{where}: column `{column}`" for text, where in prompts.adapters.items()}
    named |= {job.adapter: "adapter"} if job.adapter else {}
    adapters: dict[str, ResolvedAdapter] = {}
    for text, where in named.items():
        options = {"storage": job.storage, "rope_scaling": job.model.rope_scaling}
        try:
            adapters[text] = find_adapter(pinned.get(text, text), base, **options)
        except ArtifactError as error:
            problem = f"{error.where}: {error.found}"
            raise ArtifactError(where, problem, allowed=error.allowed, hint=error.hint) from None
    count = len({adapter.name for adapter in adapters.values()})
    if count > job.engine.max_adapters:
        hint = f"set `engine.max_adapters` to {count}, or split them across several jobs"
        raise ConfigError("engine.max_adapters", f"{count} adapters exceed the engine's limit", hint=hint)
    return adapters


def _check_takes_images(job: BatchJob, model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, where: str) -> None:
    """Raise DataError, ArtifactError or ConfigError unless model and engine take the image at `where`."""
    _ = require_image_processor(tokenizer, where).placeholder  # loads the processor, which may need a missing package
    if job.engine.needs_weights and (inputs := get_image_inputs(model)) is not None:
        inputs.check(model.base_model)
    if not job.engine.supports_images:
        problem = f"`{job.engine.name}` does not take images as configured, and {where} has one"
        raise ConfigError("engine", problem, hint="set `engine.tokens: ids`, or `engine: {name: native}`")


def _check_schema(job: BatchJob, tokenizer: PreTrainedTokenizerBase, schema: dict[str, Any] | None) -> None:
    """Raise ConfigError for a JSON schema that cannot be enforced."""
    where = "recipe.structured_output" if job.sampling.json_schema is None else "sampling.json_schema"
    if schema is None:
        return
    if not job.engine.supports_structured_output:
        problem = f"engine `{job.engine.name}` does not support structured output as configured"
        raise ConfigError(where, problem, hint="set `engine.tokens: ids`, or `engine: {name: native}`")
    if find_spec("llguidance") is None:
        raise ConfigError(where, "structured output is not installed", hint="install `lmray[guided]`")
    if not getattr(tokenizer, "is_fast", False):
        raise ConfigError(where, "needs a fast tokenizer, which this model lacks", hint="use another model")
    error = find_grammar_error(json_grammar(schema))
    if error is not None:
        raise ConfigError(where, error, hint="use a simpler schema")
