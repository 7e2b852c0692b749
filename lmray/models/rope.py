"""RoPE scaling for longer contexts, applied through the model's config so that every consumer computes the same.

`linear`: positions are divided by the factor (Chen et al., arXiv 2306.15595, equation 4). `yarn`: high frequencies are
unchanged, low ones are divided, and attention is sharpened (Peng et al., arXiv 2309.00071, equations 19 and 22).
`llama3`: the scaling of Llama 3.1. `dynamic`: the frequency base grows with the sequence length (NTK-aware scaling,
Peng et al., section 3.3 and appendix B.2). `transformers` implements all of them.

It derives `dynamic` frequencies from the longest sequence of a batch, which makes results depend on batching; here they
are per example (`lmray.models.rope_by_example`). `longrope` would need its KV cache recomputed when a completion grows
beyond the original length: models that ship with it are limited to that length, and a job cannot request it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, ValidationInfo, field_validator, model_validator

from lmray.config import Config
from lmray.errors import ArtifactError, ConfigError
from lmray.store.storage.files import write_json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

# The RoPE types whose frequencies depend on the length of a sequence.
DYNAMIC = "dynamic"
LONGROPE = "longrope"

ROPE_SCALING_FILE = "rope_scaling.json"
"""File in an adapter's folder; absent without RoPE scaling."""
FIELDS_BY_TYPE: dict[str, dict[str, Any]] = {
    "linear": {},
    DYNAMIC: {},
    "yarn": {"original_max_position_embeddings": None, "attention_factor": None, "beta_fast": 32.0, "beta_slow": 1.0},
    "llama3": {"original_max_position_embeddings": None, "low_freq_factor": 1.0, "high_freq_factor": 4.0},
}
"""Each type's fields besides `factor`, with defaults; None: taken from the model's config, or computed."""
SCALABLE = ("default", "yarn", "llama3")
"""Types whose original context length is known."""
Positive = Annotated[float, Field(gt=0.0)]


class RopeScaling(Config):
    """RoPE scaling for a longer context. Field names are those of `rope_parameters` in a `transformers` config."""

    rope_type: Literal["linear", "dynamic", "yarn", "llama3"]
    """Scaling method."""
    factor: Annotated[float, Field(gt=1.0)]
    """Context extension factor: the new context length divided by the original one."""
    original_max_position_embeddings: Annotated[int, Field(ge=1)] | None = None
    """`yarn`, `llama3`: the pretraining context length, in tokens. Default: from the model's config."""
    attention_factor: Positive | None = None
    """`yarn`: scale of the RoPE cosine and sine. Default: 0.1 ln(factor) + 1."""
    beta_fast: Positive | None = None
    """`yarn`: frequencies with more rotations than this over the original length are not scaled. Default: 32."""
    beta_slow: Positive | None = None
    """`yarn`: frequencies with fewer rotations over the original length are divided by `factor`. Default: 1."""
    low_freq_factor: Positive | None = None
    """`llama3`: wavelengths above the original length divided by this are multiplied by `factor`. Default: 1."""
    high_freq_factor: Positive | None = None
    """`llama3`: wavelengths below the original length divided by this are not scaled. Default: 4."""

    @field_validator("rope_type", mode="before")
    @classmethod
    def _reject_longrope(cls, value: object):
        if value == LONGROPE:
            raise ValueError(
                f"`{value}` derives its frequencies from the longest example of a batch, so results would depend on "
                "batching; hint: use `yarn`, or `dynamic`, which is computed per example"
            )
        return value

    @field_validator(*{name: 0 for fields in FIELDS_BY_TYPE.values() for name in fields})
    @classmethod
    def _check_field_applies(cls, value: object, info: ValidationInfo):
        rope_type = info.data.get("rope_type")
        if value is not None and rope_type is not None and info.field_name not in FIELDS_BY_TYPE[rope_type]:
            takes = ", ".join(["factor", *FIELDS_BY_TYPE[rope_type]])
            raise ValueError(f"does not apply to `{rope_type}`; hint: it takes {takes}")
        return value

    @model_validator(mode="after")
    def _check_order(self):
        given = self.parameters()
        for low, high in (("beta_slow", "beta_fast"), ("low_freq_factor", "high_freq_factor")):
            if low in given and given[low] >= given[high]:
                raise ValueError(f"`{low}` {given[low]} is not below `{high}` {given[high]}")
        return self

    def parameters(self) -> dict[str, Any]:
        """The fields of this type, with defaults filled in; None if the value comes from the model's config."""
        defaults = FIELDS_BY_TYPE[self.rope_type]
        filled = defaults | {name: value for name in defaults if (value := getattr(self, name)) is not None}
        return {"rope_type": self.rope_type, "factor": self.factor, **filled}

    def apply(self, config: PreTrainedConfig) -> None:
        """Applies the scaling to a `transformers` config, in place. Raises ConfigError if that is not possible."""
        text = config.get_text_config()
        before = _get_rope_parameters(text)
        if before.get("rope_type") not in SCALABLE:
            problem = f"is already scaled: {before['rope_type']}" if "rope_type" in before else "differs by layer type"
            model = f"`{config.model_type}`"
            found = f"the RoPE of {model} {problem}" if before else f"{model} does not use RoPE"
            raise ConfigError("model.rope_scaling", found, hint="remove it")
        given = {name: value for name, value in self.parameters().items() if value is not None}
        known = before.get("original_max_position_embeddings") or text.max_position_embeddings
        length = self.original_max_position_embeddings or known
        if "original_max_position_embeddings" in FIELDS_BY_TYPE[self.rope_type]:
            given["original_max_position_embeddings"] = length
        names = ("rope_theta", "partial_rotary_factor", "mrope_section", "mrope_interleaved")
        unchanged = {name: before[name] for name in names if name in before}
        text.rope_parameters = unchanged | given
        if self.rope_type != DYNAMIC:  # `dynamic` reads this as the original length
            length = int(length * self.factor)
        text.max_position_embeddings = length
        if type(text).__module__.startswith("transformers.models.phi3.") and self.rope_type != DYNAMIC:
            _restate_as_longrope(text, unchanged)

    def check_savable(self, config: PreTrainedConfig) -> None:
        """Raises ConfigError unless `config`, which is not scaled yet, could be saved with the scaling and read back.
        `transformers` validates a config only then, and some architectures allow no scaling but their own."""
        scaled = deepcopy(config)
        self.apply(scaled)
        problem = _find_save_problem(scaled)
        if problem is not None and _find_save_problem(config) is None:
            found = f"a `{config.model_type}` model cannot be saved with `{self.rope_type}`: {problem}"
            hint = "serve an adapter unmerged, or train with another `model.rope_scaling.rope_type`"
            raise ConfigError("model.rope_scaling", found, hint=hint)

    def save(self, folder: Path) -> None:
        """Saves it in an adapter's folder, since the weights alone do not record it."""
        write_json(folder / ROPE_SCALING_FILE, self.model_dump(mode="json", exclude_none=True))

    @classmethod
    def from_folder(cls, folder: Path) -> RopeScaling | None:
        """The scaling saved in `folder`, if any. Raises ArtifactError if it is unreadable."""
        path = folder / ROPE_SCALING_FILE
        try:
            return cls.model_validate_json(path.read_bytes()) if path.is_file() else None
        except (OSError, ValueError):
            raise ArtifactError(str(path), "is not a valid RoPE scaling", hint="copy the adapter again") from None

    def __str__(self) -> str:
        """The scaling in job file syntax, with its type's defaults."""
        return ", ".join(f"{name}: {value}" for name, value in self.parameters().items() if value is not None)

    @classmethod
    def from_record(cls, base: Mapping[str, Any]) -> RopeScaling | None:
        """The scaling in `base`, an artifact's base model record."""
        record = base.get("rope_scaling")
        return None if record is None else cls.model_validate(record)


def check_same_scaling(adapter: str, trained: RopeScaling | None, scaling: RopeScaling | None) -> None:
    """Raises ArtifactError if the adapter, called `adapter` in the message, was trained with another scaling."""
    if (trained and trained.parameters()) == (scaling and scaling.parameters()):
        return
    hint = f"set `model.rope_scaling: {{{trained}}}`" if trained else "remove `model.rope_scaling`"
    found = f"was trained with RoPE scaling {trained or 'off'}"
    raise ArtifactError(adapter, found, allowed=f"RoPE scaling {scaling or 'off'}, as set by the job", hint=hint)


def _restate_as_longrope(text: PreTrainedConfig, unscaled: Mapping[str, Any]) -> None:
    """States the frequencies of the scaled config `text` as `longrope`, the only type that Phi-3's config can hold.
    Its short and long factors are equal, so no frequency depends on the length of a sequence."""
    import torch
    from transformers import ROPE_INIT_FUNCTIONS

    with torch.device("cpu"):
        frequencies, attention_factor = ROPE_INIT_FUNCTIONS[text.rope_parameters["rope_type"]](text)
    factors = [
        unscaled["rope_theta"] ** (-index / len(frequencies)) / frequency
        for index, frequency in enumerate(frequencies.tolist())
    ]

    text.original_max_position_embeddings = text.max_position_embeddings
    text.rope_parameters = {
        **unscaled,
        "rope_type": LONGROPE,
        "factor": 1.0,
        "short_factor": factors,
        "long_factor": factors,
        "attention_factor": attention_factor,
        "original_max_position_embeddings": text.max_position_embeddings,
    }
    if attention_factor != 1:  # vLLM reads the attention factor only by these names
        text.rope_parameters |= {"short_mscale": attention_factor, "long_mscale": attention_factor}


def _find_save_problem(config: PreTrainedConfig) -> str | None:
    try:
        if hasattr(config, "validate"):
            config.validate()
        restored = type(config).from_dict(config.to_dict())
    except Exception as error:  # each architecture has validators of its own, which may raise anything
        return " ".join(str(error.__cause__ or error).split())

    saved_type = _get_rope_parameters(config.get_text_config()).get("rope_type")
    restored_type = _get_rope_parameters(restored.get_text_config()).get("rope_type")
    return None if restored_type == saved_type else f"it would be read back as `{restored_type}`"


def _get_rope_parameters(text: PreTrainedConfig) -> Mapping[str, Any]:
    return getattr(text, "rope_parameters", None) or {}


def get_max_positions(config: Any) -> int | None:
    """The longest sequence, in tokens, whose positions do not depend on batching; None if there is no limit."""
    text = config.get_text_config()
    limit = getattr(text, "max_position_embeddings", None)
    rope = _get_rope_parameters(text)
    if rope.get("rope_type") == LONGROPE:
        return rope.get("original_max_position_embeddings") or limit
    if limit is not None and rope.get("rope_type") == DYNAMIC:
        return int(limit * rope["factor"])
    return limit


def uses_dynamic_rope(config: Any) -> bool:
    """Whether the model's RoPE frequencies depend on the length of each example."""
    return _get_rope_parameters(config.get_text_config()).get("rope_type") == DYNAMIC


def check_positions(config: PreTrainedConfig, max_length: int, scaling: RopeScaling | None = None) -> None:
    """Raises ConfigError if `max_length` exceeds the context length of `config`, which already has `scaling`."""
    limit = get_max_positions(config)
    rope = _get_rope_parameters(config.get_text_config())
    if limit is None or max_length <= limit:
        return
    hint = "lower it"
    if scaling is not None:
        hint += f", or set `model.rope_scaling.factor: {math.ceil(max_length / (limit / scaling.factor))}`"
    elif rope.get("rope_type") in SCALABLE:
        factor = math.ceil(max_length / (rope.get("original_max_position_embeddings") or limit))
        hint += f", or extend the context: `model.rope_scaling: {{rope_type: yarn, factor: {factor}}}`"
    found = f"{max_length} tokens exceed the model's context length"
    raise ConfigError("data.max_length", found, allowed=f"up to {limit}", hint=hint)
