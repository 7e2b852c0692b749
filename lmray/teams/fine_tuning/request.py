"""The body of `POST /v1/fine_tuning/jobs`. It has only ids, numbers, fixed choices and plain text: no field names a
path, a URL or a component. Unknown fields are refused."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from lmray.components.rewards._grader import check_reads_sample, check_template
from lmray.config.search import Seed
from lmray.data.spec import Encoding, RowNumber
from lmray.inference.protocol.failures import RequestError
from lmray.job.fine_tuning import MethodType
from lmray.teams.request import Metadata, RequestSection

Auto = Literal["auto"]
ColumnName = Annotated[str, Field(min_length=1, max_length=256)]
Column = ColumnName | None
Template = Annotated[str, Field(max_length=4096), AfterValidator(check_template)]
REFUSED_GRADERS = {
    "python": "a key cannot run code",
    "score_model": "a key cannot call a judge",
    "label_model": "a key cannot call a judge",
    "multi": "its formula would have to be evaluated",
}


class SupervisedHyperparameters(RequestSection):
    n_epochs: Annotated[int, Field(ge=1, le=50)] | Auto = "auto"
    batch_size: Annotated[int, Field(ge=1, le=256)] | Auto = "auto"
    """Examples per optimizer step: pairs for `dpo`, prompts for `reinforcement`."""
    learning_rate_multiplier: Annotated[float, Field(ge=1e-6, le=100.0)] | Auto = "auto"
    """Factor on the template's learning rate, or on the one that `lmray new train` chooses."""


class DpoHyperparameters(SupervisedHyperparameters):
    beta: Annotated[float, Field(gt=0.0, le=2.0)] | Auto = "auto"


class ReinforcementHyperparameters(SupervisedHyperparameters):
    compute_multiplier: Annotated[float, Field(gt=0.0, le=10.0)] | Auto = "auto"
    """Factor on the number of completions that are sampled per prompt."""
    eval_interval: Annotated[int, Field(ge=1, le=10**6)] | Auto = "auto"
    eval_samples: Annotated[int, Field(ge=1, le=10**6)] | Auto = "auto"
    """Validation prompts per evaluation."""
    reasoning_effort: Literal["default"] = "default"


class _GraderSection(RequestSection):
    name: Annotated[str, Field(max_length=256)] = ""
    """A label, which selects nothing."""
    input: Template
    reference: Template

    @model_validator(mode="after")
    def _check_reads_sample(self) -> Self:
        check_reads_sample(self.input, self.reference)
        return self


class StringCheckGrader(_GraderSection):
    type: Literal["string_check"]
    operation: Literal["eq", "ne", "like", "ilike"]


class TextSimilarityGrader(_GraderSection):
    type: Literal["text_similarity"]
    evaluation_metric: Literal[
        "fuzzy_match", "bleu", "gleu", "rouge_1", "rouge_2", "rouge_3", "rouge_4", "rouge_5", "rouge_l"
    ]


class SupervisedSettings(RequestSection):
    hyperparameters: SupervisedHyperparameters = SupervisedHyperparameters()


class DpoSettings(RequestSection):
    hyperparameters: DpoHyperparameters = DpoHyperparameters()


class ReinforcementSettings(RequestSection):
    grader: Annotated[StringCheckGrader | TextSimilarityGrader, Field(discriminator="type")]
    hyperparameters: ReinforcementHyperparameters = ReinforcementHyperparameters()


class TuningMethod(RequestSection):
    """The method, with its settings under its own name."""

    type: MethodType = "supervised"
    supervised: SupervisedSettings | None = None
    dpo: DpoSettings | None = None
    reinforcement: ReinforcementSettings | None = None

    @model_validator(mode="after")
    def _check_settings(self) -> Self:
        for name in ("supervised", "dpo", "reinforcement"):
            if name != self.type and getattr(self, name) is not None:
                raise ValueError(f"has settings for `{name}`, but its `type` is `{self.type}`; hint: remove them")
        if self.type == "reinforcement" and self.reinforcement is None:
            raise ValueError("needs `reinforcement.grader`; hint: one of type `string_check` or `text_similarity`")
        return self

    @property
    def settings(self) -> SupervisedSettings | DpoSettings | ReinforcementSettings:
        return getattr(self, self.type) or (DpoSettings() if self.type == "dpo" else SupervisedSettings())


class DataColumns(RequestSection):
    """The columns of the files, by their roles."""

    prompt: Column | Annotated[list[ColumnName], Field(min_length=1, max_length=64)] = None
    """Of a list of columns, each gives a line `NAME: TEXT`."""
    completion: Column = None
    system: Column = None
    context: Column = None
    """Appended to the prompt on a new line."""
    messages: Column = None
    """A whole conversation, in place of the columns above."""
    chosen: Column = None
    rejected: Column = None
    image: Column = None
    """Images as `data:` URLs."""

    @model_validator(mode="after")
    def _check_prompt(self) -> Self:
        if isinstance(self.prompt, list) and (self.context or self.chosen):
            raise ValueError("a list as `prompt` cannot go with `context` or `chosen`; hint: name one column")
        return self


class DataOptions(RequestSection):
    """lmray's extension: how the files are read."""

    columns: DataColumns | None = None
    """Default: detected, else guessed from their cells and names."""
    sheet: Column = None
    header_row: RowNumber | None = None
    encoding: Annotated[Encoding, Field(pattern=r"^[A-Za-z0-9_-]{1,32}$")] | None = None
    quoting: Literal["csv", "none"] | None = None
    bad_rows: Literal["error", "skip"] | None = None


class FineTuningRequest(RequestSection):
    """Create a fine-tuning job."""

    model: Annotated[str, Field(max_length=256)]
    training_file: Annotated[str, Field(max_length=256)]
    validation_file: Annotated[str, Field(max_length=256)] | None = None
    method: TuningMethod = TuningMethod()
    hyperparameters: SupervisedHyperparameters | None = None
    """The older place of `method.TYPE.hyperparameters`."""
    suffix: Annotated[str, Field(pattern=r"^[A-Za-z0-9_.-]{0,64}$")] = ""
    seed: Seed | None = None
    metadata: Metadata | None = None
    integrations: Annotated[list[Any], Field(max_length=0)] | None = None
    """Must be empty: the template's `report_to` names the trackers."""
    lmray: DataOptions = DataOptions()

    @property
    def requested(self) -> dict[str, Any]:
        """All hyperparameters of the method, from either place."""
        older = self.hyperparameters.model_dump(exclude_defaults=True) if self.hyperparameters else {}
        return self.method.settings.hyperparameters.model_dump() | older


_COLUMN_SETS: dict[MethodType, tuple[tuple[set[str], set[str]], ...]] = {
    "supervised": (({"prompt", "completion"}, {"system", "context"}), ({"messages"}, set())),
    "dpo": (({"prompt", "chosen", "rejected"}, {"system", "context"}), ({"chosen", "rejected"}, {"system"})),
    "reinforcement": (({"prompt"}, {"system", "context"}), ({"messages"}, set())),
}
"""The alternative pairs of required and optional columns that each method accepts. `image` goes with all."""


def parse_fine_tuning_request(body: object) -> FineTuningRequest:
    """Validates decoded JSON. Raises RequestError, which names the field."""
    _check_grader_type(body)
    _check_names(body)
    request = FineTuningRequest.parse(body)
    method = request.method
    columns = request.lmray.columns
    for name, value in method.settings.hyperparameters.model_dump(exclude_defaults=True).items():
        if request.requested[name] != value:
            found = f"differs from `method.{method.type}.hyperparameters.{name}`"
            raise RequestError(f"hyperparameters.{name}", found, hint="give it in one place")
    given = set(columns.model_dump(exclude_none=True)) - {"image"} if columns else set()
    sets = _COLUMN_SETS[method.type]
    if given and not any(required <= given <= required | optional for required, optional in sets):
        allowed = "; or ".join(", ".join([*sorted(one), *(f"[{name}]" for name in sorted(more))]) for one, more in sets)
        raise RequestError(
            "lmray.columns", f"has {', '.join(sorted(given))}", allowed=f"for `{method.type}`: {allowed}"
        )
    return request


def _check_grader_type(body: object) -> None:
    path = ("method", "reinforcement", "grader", "type")
    for key in path:
        body = body.get(key) if isinstance(body, dict) else None
    if isinstance(body, str) and body in REFUSED_GRADERS:
        found = f"the `{body}` grader is refused: {REFUSED_GRADERS[body]}"
        raise RequestError(".".join(path), found, allowed="string_check, text_similarity")


def _check_names(body: object) -> None:
    """Says in words what pydantic would say with a pattern and a list's length."""
    fields = body if isinstance(body, dict) else {}
    if isinstance(suffix := fields.get("suffix"), str) and not re.fullmatch(r"[A-Za-z0-9_.-]{0,64}", suffix):
        raise RequestError("suffix", f"is {suffix[:80]!r}", allowed="up to 64 letters, digits, `.`, `_` and `-`")
    if fields.get("integrations"):
        raise RequestError("integrations", "are not supported", hint="remove them: the operator chooses the trackers")
