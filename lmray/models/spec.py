"""What a job says of its model."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field, JsonValue, field_validator

from lmray.config import Config, HoldsPath, Later
from lmray.models.builtin import CATALOGUE
from lmray.models.chat import Chat, read_template
from lmray.models.rope import RopeScaling
from lmray.models.vocabulary import Vocabulary

MODEL_PATH = HoldsPath(or_name=True, names=frozenset(CATALOGUE))
"""Of fields that name a model."""


class ModelSpec(Config):
    source: Annotated[str, MODEL_PATH]
    """An id of the Hugging Face Hub, a folder, a `.gguf` file, `pypi:PACKAGE[==VERSION][/PATH IN THE WHEEL]`, or
    `artifact:NAME[@STAGE|@VERSION]`: a whole model of the job's store, or an adapter of it merged into its base."""
    revision: str | None = None
    """Commit, tag or branch of a Hub id; must stay empty for the other sources."""
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """Type of the weights. `auto`: bfloat16 where the device computes it in hardware, else float32."""
    quantization: Literal["nf4", "int8"] | None = None
    """Keep the frozen weights of linear layers in 4 or 8 bits (QLoRA), for training and measuring. What is trained is
    not quantised; an export merges it into the weights as they were."""
    kernels: Literal["auto", "plain", "fused", "liger"] = "auto"
    """How training steps are computed: as `transformers` and `peft` do it, by fused functions for CPUs, or by Liger's
    kernels for GPUs. `auto`: by what is there and fits the architecture and the adapter."""
    attn_implementation: Literal["auto", "eager", "sdpa", "flash_attention_2", "flex_attention"] = "auto"
    """How training steps compute attention, by the names of `transformers`. `auto`: FlashAttention on GPUs where
    `flash-attn` is installed and it spares masks or padding, else as `transformers` chooses for the architecture; fused
    kernels compute their own."""
    rope_scaling: RopeScaling | None = None
    """Positions beyond those the model was trained with. Empty: its own."""
    trust_remote_code: bool = False
    """Run the Python code that lies beside the weights, on every worker, as the user who runs the job."""
    chat_template: Annotated[Annotated[str, AfterValidator(read_template)] | None, Later()] = None
    """How conversations are written for the model: a name that `lmray show templates` lists, or a `.jinja` file.
    Special tokens of a named one that the tokenizer lacks are added. Empty: as the model's folder says."""
    add_tokens: Annotated[tuple[str, ...], Later()] = ()
    """Special tokens that the tokenizer gets, or has and is to learn: their rows in embedding and head are trained and
    kept, also beside an adapter."""
    chat_template_kwargs: Annotated[dict[str, JsonValue], Later()] = Field(default_factory=dict)
    """Variables of the chat template, such as `enable_thinking: false`, for training, evaluation and serving. They are
    saved as the template's defaults, so exports carry them; a request may override them."""
    vocabulary: Annotated[Vocabulary | None, Later()] = None
    """Added tokens, EOS and embedding size of an imported adapter, so that it runs beside its base. `lmray new serve`,
    `lmray evaluate` and `lmray chat` take it from the artifact."""
    split_special_tokens: Annotated[bool, Later()] = True
    """Encode special tokens such as `<|im_end|>` in messages as ordinary text, except those of `add_tokens`. False:
    as the tokens, with which any message can end its turn and open another."""

    @field_validator("chat_template_kwargs")
    @classmethod
    def _are_variables(cls, value: dict[str, JsonValue]):
        for name in value:
            if not (name.isascii() and name.isidentifier()) or name in ("messages", "tools", "add_generation_prompt"):
                raise ValueError(f"cannot set `{name}`; allowed: the template's own variables, like `enable_thinking`")
        return value

    @field_validator("add_tokens")
    @classmethod
    def _are_tokens(cls, value: tuple[str, ...]):
        for token in value:
            if token != token.strip() or not token:
                raise ValueError(f"holds {token!r}; allowed: tokens without spaces around them, like `<|call|>`")
        if len(set(value)) < len(value):
            raise ValueError(f"names a token twice: {', '.join(value)}")
        return value

    @property
    def chat(self) -> Chat:
        return Chat(
            self.chat_template, self.add_tokens, self.chat_template_kwargs, self.vocabulary, self.split_special_tokens
        )
