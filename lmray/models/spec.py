"""The `model` section of a job."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field, JsonValue, field_validator

from lmray.config import HoldsPath, ShortForm, ShortSection
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.chat import ChatSettings, read_template
from lmray.models.rope import RopeScaling
from lmray.models.vision.spec import VisionSpec
from lmray.models.vocabulary import Vocabulary

MODEL_PATH = HoldsPath(or_name=True, names=frozenset(BUILTIN_MODELS))
"""Annotation for fields that name a model."""
Role = Literal["query", "document"]


class ModelSpec(ShortSection):
    """The model to load: its source, precision, kernels and chat format. `model: NAME` sets `source`."""

    short_form = ShortForm(string="source", example="`OWNER/NAME`, or `{source: OWNER/NAME, dtype: bfloat16}`")

    source: Annotated[str, MODEL_PATH]
    """Model to load: a Hugging Face Hub id, a folder or a `.gguf` file (also at `s3://`, `gs://` or `az://`),
    `pypi:PACKAGE[==VERSION][/PATH IN THE WHEEL]`, or `artifact:NAME[@STAGE|@VERSION]` for a registered full model or a
    registered adapter merged into its base model."""
    revision: str | None = None
    """Commit, tag or branch of a Hub id. For an adapter as `artifact:NAME`, `rounded` keeps the merge in the base
    model's dtype, even if that loses the update. Must stay empty for the other sources."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """Dtype of the weights. `auto`: bfloat16 if the device has native bf16, else float32; training on a T4 or V100 uses
    float16 with loss scaling. A merged model whose update 16 bits would round away gets float32."""
    quantization: Literal["nf4", "int8"] | None = None
    """Quantization of the frozen linear layers to 4 or 8 bits (QLoRA), for training and evaluation. Trainable weights
    are not quantized; an export merges them into the original weights."""
    kernels: Literal["auto", "plain", "fused", "liger"] = "auto"
    """Training kernels. `plain`: stock `transformers` and `peft`. `fused`: lmray's fused CPU kernels. `liger`: Liger's
    GPU kernels. `auto`: whichever is available and supports the architecture and the adapter. With all but `plain`,
    LoRA's scale and sum are folded into its matmuls."""
    attn_implementation: Literal["auto", "eager", "sdpa", "varlen", "flash_attention_2", "flex_attention"] = "auto"
    """Attention implementation for training, as `transformers` names it; `varlen` is PyTorch's own FlashAttention.
    `auto`: on GPUs `varlen` where it avoids masks or padding, or FlexAttention for a model with attention sinks or a
    soft cap; else the architecture's default. The fused kernels have their own."""
    rope_scaling: RopeScaling | None = None
    """RoPE scaling, to extend the context beyond the length that the model was trained with. Default: none."""
    trust_remote_code: bool = False
    """Allow the model's own Python code (remote code) to run, on every worker, as the user who runs the job."""
    chat_template: Annotated[str, AfterValidator(read_template)] | None = None
    """Chat template: a name that `lmray show templates` lists, or a `.jinja` file. Special tokens of a named template
    are added to the tokenizer if missing. Default: the model's own."""
    add_tokens: tuple[str, ...] = ()
    """Special tokens to add to the tokenizer, or existing ones to learn. Their input and output embeddings are trained
    and saved, also with an adapter."""
    chat_template_kwargs: dict[str, JsonValue] = Field(default_factory=dict)
    """Variables of the chat template, such as `enable_thinking: false`, for training, evaluation and serving. They are
    saved as the template's defaults, so exports carry them; a request may override them."""
    vocabulary: Vocabulary | None = None
    """Added tokens, EOS and embedding size of an imported adapter, so that it runs unmerged. `lmray new serve`, `lmray
    evaluate` and `lmray chat` take it from the artifact."""
    split_special_tokens: bool = True
    """Encode special tokens such as `<|im_end|>` in messages as ordinary text, except those in `add_tokens`. False:
    encode them as special tokens, which lets any message end its turn and start another."""
    vision: VisionSpec = VisionSpec()
    """Settings of a vision-language model."""
    prompts: dict[Role, str] = Field(default_factory=dict)
    """Of an embedder: what precedes a `query` and a `document`, such as E5's `"query: "` and `"passage: "`. A trained
    model keeps them. Default: the model's own."""

    @field_validator("chat_template_kwargs")
    @classmethod
    def _check_variable_names(cls, value: dict[str, JsonValue]):
        for name in value:
            if not (name.isascii() and name.isidentifier()) or name in ("messages", "tools", "add_generation_prompt"):
                raise ValueError(f"cannot set `{name}`; allowed: the template's own variables, like `enable_thinking`")
        return value

    @field_validator("add_tokens")
    @classmethod
    def _check_tokens(cls, value: tuple[str, ...]):
        for token in value:
            if token != token.strip() or not token:
                raise ValueError(f"has {token!r}; allowed: tokens without surrounding whitespace, such as `<|call|>`")
        if len(set(value)) < len(value):
            raise ValueError(f"lists a token twice: {', '.join(value)}")
        return value

    @property
    def chat(self) -> ChatSettings:
        recorded = self.chat_template, self.add_tokens, self.chat_template_kwargs, self.vocabulary
        return ChatSettings(*recorded, self.split_special_tokens, self.vision.processor_kwargs)
