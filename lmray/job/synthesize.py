"""The synthesis job: a teacher model writes training rows by a recipe, and filters select among them."""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeGuard, cast

from pydantic import Field, model_validator

from lmray.component_types import ENGINES, RECIPES, REWARDS
from lmray.components.recipes.base import Recipe
from lmray.components.rewards.base import Reward
from lmray.components.tasks._judge.config import ChatServer
from lmray.config import Component, Config, HoldsPath, ShortForm, ShortSection
from lmray.config.generation import MAX_COMPLETIONS, OutputFiles, SamplingArgs
from lmray.data.bad_rows import BadRows
from lmray.data.spec import EvalData, Sources
from lmray.inference.engines.base import EngineConfig
from lmray.job.base import Job
from lmray.job.generate import GenerateJob
from lmray.models.spec import ModelSpec
from lmray.scheduling.resources.spec import Resources

QUESTIONS_PER_PASSAGE = 4


class RealData(ShortSection):
    """The real rows, written as in the training job that will read the result."""

    short_form = ShortForm(string="train", array="train", example="`FILE`, or `{train: FILE, eval: 0.1}`")

    train: Sources = ()
    """The seed rows of `paraphrase` and `self_instruct`. With any recipe, a new row with one of their prompts is
    dropped."""
    eval: EvalData | None = None
    """The validation set. The teacher never sees it, and new rows that resemble it are dropped."""
    bad_rows: BadRows = "error"
    """Handling of unreadable rows and documents. `error` lists them and does not start the run. `skip` drops them, and
    lists them in the plan and the report."""

    @model_validator(mode="after")
    def _check_split(self):
        if self.eval is not None and self.eval.split is not None and not self.train:
            raise ValueError("`eval.split` needs `train`; hint: name the validation rows in `eval.sources`")
        return self


class RowFilters(Config):
    """Conditions for keeping a new row. Changing them filters the stored completions again, without the teacher."""

    max_similarity: Annotated[float, Field(gt=0.0, le=1.0)] = 0.7
    """A row is dropped if the ROUGE-L F-measure between its last user turn and a validation row's reaches this. 1:
    only for the same words in the same order, which is the default with the recipe `label`."""
    rewards: tuple[Annotated[Reward, Component(REWARDS)], ...] = ()
    """Rewards that score a row's completion; see `lmray show rewards`."""
    min_reward: float | None = None
    """Minimum weighted sum of the `rewards`."""

    @model_validator(mode="after")
    def _check_rewards(self):
        if bool(self.rewards) != (self.min_reward is not None):
            raise ValueError("needs both `rewards` and `min_reward`, or neither; hint: `min_reward: 1.0`")
        return self


class TeacherSampling(SamplingArgs):
    """The teacher's sampling parameters, under OpenAI's names."""

    temperature: Annotated[float, Field(ge=0.0, le=2.0)] = 0.7
    """0: greedy decoding, which is the default for one completion of the recipe `label`."""
    n: Annotated[int, Field(ge=1, le=MAX_COMPLETIONS)] = 1
    """Completions per prompt. The default with the recipe `document_qa` is 4."""


class SynthesisOutput(OutputFiles):
    folder: Annotated[str | None, HoldsPath(is_output=True)] = None
    """Output folder, visible to every worker. Empty: `data` in the run folder."""
    format: Literal["jsonl"] = "jsonl"  # type: ignore[assignment]
    """File format of the rows: always JSON lines."""
    shard_size: Annotated[int, Field(ge=1)] = 32
    """Prompts per file of completions. An interrupted run resumes with the missing files."""


class SynthesizeJob(Job):
    kind: Literal["synthesize"] = "synthesize"
    model: ModelSpec
    """The teacher. With `engine: openai`, only its tokenizer and config are loaded. With `server`, `source` is its
    name there, and nothing is loaded."""
    server: ChatServer | None = None
    """A server with OpenAI's chat completions API that runs the teacher, and to which the prompts are sent. Default:
    `engine`."""
    adapter: Annotated[str | None, HoldsPath(or_name=True)] = None
    """The teacher's adapter: an artifact (`NAME`, `NAME@STAGE`, `NAME@VERSION`) or a folder. Empty: no adapter."""
    data: RealData = RealData()
    """The real rows: seeds for the recipe, and the validation set that new rows must not resemble."""
    recipe: Annotated[Recipe, Component(RECIPES)]
    """How the teacher is prompted and its completions become rows; see `lmray show recipes`."""
    filters: RowFilters = RowFilters()
    """Conditions for keeping a new row."""
    engine: Annotated[EngineConfig, Component(ENGINES, default="auto")] = Field(
        default=cast(Any, "auto"), validate_default=True
    )
    """The inference engine that runs the teacher; see `lmray show engines`."""
    sampling: TeacherSampling = TeacherSampling()
    """The teacher's sampling parameters."""
    output: SynthesisOutput = SynthesisOutput()
    """Where the new rows are written."""
    resources: Resources = Resources()
    """The number of workers, and the hardware of each."""

    def is_name_on_server(self, field: str) -> bool:
        return field == "model" and self.server is not None

    def list_recipe_defaults(self) -> list[tuple[str, float, str]]:
        """The dotted key, the value and the reason of each default that its recipe changes."""
        defaults = []
        if self.recipe.name == "label":
            reason = "these prompts are real, so only those equal to a validation prompt are dropped"
            defaults.append(("filters.max_similarity", 1.0, reason))
            if self.sampling.n == 1:
                defaults.append(("sampling.temperature", 0.0, "a prompt gets one completion, which is the likeliest"))
        if self.recipe.name == "document_qa" and self.sampling.temperature:
            defaults.append(("sampling.n", QUESTIONS_PER_PASSAGE, "that many questions about each passage"))
        return defaults

    @model_validator(mode="after")
    def _apply_recipe_defaults(self):
        for key, value, _ in self.list_recipe_defaults():
            name, field = key.split(".")
            section = getattr(self, name)
            if field not in section.model_fields_set:
                values = dict(section) | {field: value}
                object.__setattr__(self, name, type(section).model_construct(set(section.model_fields_set), **values))
        return self

    @model_validator(mode="after")
    def _check_server(self):
        if self.server is None:
            return self
        is_set = {
            "`adapter`": self.adapter is not None,
            "`engine`": self.engine != ENGINES.load("auto")(),
            "all of `model` but `source`": self.model != ModelSpec(source=self.model.source),
            "`resources.gpus_per_worker`": bool(self.resources.gpus_per_worker),
        }
        if unused := [name for name in is_set if is_set[name]]:
            raise ValueError(f"`server` runs the teacher itself; hint: remove {' and '.join(unused)}")

        for name in ("top_k", "min_p", "repetition_penalty"):
            if getattr(self.sampling, name) != TeacherSampling.model_fields[name].default:
                hint = "move it to `server.extra_body` if this server knows it"
                raise ValueError(f"OpenAI's chat API has no `sampling.{name}`; hint: {hint}")
        if self.recipe.needs_logprobs:
            hint = "use `recipe.min_agreement` in place of `recipe.min_confidence`"
            raise ValueError(f"the recipe needs log-probabilities, and `server` gives only text; hint: {hint}")
        if any(reward.name == "length" for reward in self.filters.rewards):
            hint = "set `sampling.max_tokens` instead, which drops longer completions"
            raise ValueError(f"the reward `length` needs the teacher's tokenizer, which `server` lacks; hint: {hint}")
        return self

    @model_validator(mode="after")
    def _check_recipe(self):
        self.engine.check_resources(self.resources.num_gpus)
        self.engine.check_spec(self.model)
        self.recipe.check_num_samples(self.sampling.n)
        if self.recipe.needs_examples and not self.data.train:
            raise ValueError(f"`{self.recipe.name}` needs seed rows; hint: `data: {{train: [{{source: FILE}}]}}`")
        if self.recipe.needs_logprobs and not self.engine.supports_logprobs:
            hint = "set `engine.tokens: ids`, or use `recipe.min_agreement`"
            raise ValueError(f"the recipe needs log-probabilities, which the engine lacks as configured; hint: {hint}")
        return self


BatchJob = GenerateJob | SynthesizeJob
"""The jobs that the batch inference program runs."""


def has_server_teacher(job: Job) -> TypeGuard[SynthesizeJob]:
    """Whether `job` is a synthesis whose teacher is a chat server, so that it has no model to load."""
    return isinstance(job, SynthesizeJob) and job.server is not None
