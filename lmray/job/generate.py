"""The batch inference job: generates completions for the prompts of a dataset."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import model_validator

from lmray.components import ENGINES
from lmray.config import Component, HoldsPath
from lmray.config.generation import OutputFiles, SamplingArgs
from lmray.data.spec import PromptSpec
from lmray.engines.base import EngineConfig
from lmray.job.base import Job
from lmray.models.spec import ModelSpec
from lmray.resources.spec import WHOLE_GPUS, Resources


class GenerateJob(Job):
    kind: Literal["generate"] = "generate"
    model: ModelSpec
    adapter: Annotated[str | None, HoldsPath(or_name=True)] = None
    """An artifact (`NAME`, `NAME@STAGE`, `NAME@VERSION`) or an adapter folder. Empty: no adapter."""
    data: PromptSpec
    engine: Annotated[EngineConfig, Component(ENGINES)]
    sampling: SamplingArgs = SamplingArgs()
    output: OutputFiles = OutputFiles()
    resources: Annotated[Resources, WHOLE_GPUS] = Resources()

    @model_validator(mode="after")
    def _check_length(self):
        check_engine(self.engine, self.model, self.sampling)
        return self


def check_engine(engine: EngineConfig, model: ModelSpec, sampling: SamplingArgs) -> None:
    """Raises ValueError if `engine` cannot run `model` or completions of this length."""
    engine.check_spec(model)
    if sampling.max_tokens >= engine.max_length:
        found = f"`sampling.max_tokens` {sampling.max_tokens} leaves no tokens for a prompt"
        raise ValueError(f"{found}; hint: raise `engine.max_length`, which is {engine.max_length}")
