"""The batch inference job: generates completions for the prompts of a dataset."""

from __future__ import annotations

from typing import Annotated, Any, Literal, cast

from pydantic import Field, model_validator

from lmray.component_types import ENGINES, FILTERS
from lmray.config import Component, Config, HoldsPath
from lmray.config.endpoint import NO_OVERRIDES, GenerationConfigUse, HttpLimits, RequestDefaults
from lmray.config.generation import OutputFiles, SamplingArgs
from lmray.data.spec import PromptSpec
from lmray.inference.engines.base import EngineConfig
from lmray.inference.output.filters.base import TextFilter
from lmray.job.base import Job
from lmray.models.spec import ModelSpec
from lmray.scheduling.resources.spec import Resources

BatchEndpoint = Literal["/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/embeddings", "/v1/rerank"]


class BatchRequests(Config):
    """Requests in OpenAI's batch format. Each has its own sampling parameters, and gets an endpoint's response."""

    source: Annotated[str, HoldsPath()]
    """A JSON lines file with `custom_id`, `method`, `url` and `body`; or such an object below the job's `storage`."""
    endpoint: BatchEndpoint = "/v1/chat/completions"
    """The `url` of all requests."""
    filters: tuple[Annotated[TextFilter, Component(FILTERS)], ...] = ()
    """Content filters for prompts and completions, as at an endpoint."""
    separate_reasoning: bool = True
    """Return a model's reasoning as `reasoning_content`, apart from `content`."""
    generation_config: GenerationConfigUse = "auto"
    """The defaults of sampling parameters that a request omits, as in an endpoint's `http.generation_config`."""
    limits: HttpLimits = HttpLimits()
    """Size limits of each request. The timeouts do not apply."""
    defaults: RequestDefaults = NO_OVERRIDES
    """Overrides or turns off what a request gets from its version, as an endpoint's `http.defaults` does."""


class GenerateJob(Job):
    kind: Literal["generate"] = "generate"
    model: ModelSpec
    """The model that generates the completions."""
    adapter: Annotated[str | None, HoldsPath(or_name=True)] = None
    """An artifact (`NAME`, `NAME@STAGE`, `NAME@VERSION`) or an adapter folder. Empty: no adapter."""
    data: PromptSpec | None = None
    """The prompts. Required, unless the job has `requests`."""
    requests: BatchRequests | None = None
    """OpenAI requests, in place of `data` and `sampling`."""
    engine: Annotated[EngineConfig, Component(ENGINES, default="auto")] = Field(
        default=cast(Any, "auto"), validate_default=True
    )
    """The inference engine that runs the model; see `lmray show engines`."""
    sampling: SamplingArgs = SamplingArgs()
    """Sampling parameters of every prompt of `data`."""
    output: OutputFiles = OutputFiles()
    """Where the completions are written, and in which format."""
    resources: Resources = Resources()
    """The number of workers, and the hardware of each."""

    @model_validator(mode="after")
    def _check_input(self):
        self.engine.check_resources(self.resources.num_gpus)
        if (self.data is None) == (self.requests is None):
            raise ValueError("needs either `data` or `requests`; hint: `data: FILE`")
        self.engine.check_spec(self.model)
        if self.requests is None:
            return self
        if self.sampling != SamplingArgs():
            raise ValueError("`sampling` has no effect on `requests`; hint: set its fields in each request's `body`")
        if self.output.format != "jsonl":
            raise ValueError("the responses to `requests` are JSON lines; hint: remove `output.format`")
        return self
