"""A saved model whose files are on this machine, and the ways from there to a model in memory or to a merged folder.

Imports of model code are local: an endpoint's driver and gateway open a model without torch.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.errors import ArtifactError
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.lora_format import PREFIX, WEIGHTS
from lmray.models.merge_rounding import MergeRounding, keep_merged_update
from lmray.models.pooling.spec import PoolingTask
from lmray.models.rope import RopeScaling
from lmray.models.saved import SavedModel
from lmray.store.artifacts.artifact import Artifact
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress

if TYPE_CHECKING:
    from peft import LoraConfig
    from transformers import PreTrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

    from lmray.models.types import HFModel


@dataclass(frozen=True)
class OpenedModel:
    """The result of `open_saved_model`. Weights on the Hub or in a bucket are downloaded when they are first needed."""

    saved: SavedModel
    folder: Path
    """A full model in safetensors: the saved one, or an adapter's base with the chat settings of its training."""
    digest: str
    """Digest of the weights in `folder`; empty if `from_folder` was given none."""
    adapter: Path | None = None
    job_rope_scaling: RopeScaling | None = None
    """The `model.rope_scaling` of the job that runs a full model."""

    @classmethod
    def from_folder(
        cls, folder: Path, digest: str = "", *, trust_remote_code: bool = False, rope_scaling: RopeScaling | None = None
    ) -> OpenedModel:
        """The full model in `folder`, whose weights are neither hashed nor converted, so only `load` reads a GGUF file.
        Raises ArtifactError for a missing or corrupt config."""
        saved = SavedModel.from_folder(folder, trust_remote_code=trust_remote_code)
        return cls(saved, folder, digest, job_rope_scaling=rope_scaling)

    @property
    def rope_scaling(self) -> RopeScaling | None:
        """The scaling to apply to the config in `folder`. A full model has its own in that config already."""
        return self.saved.base.rope_scaling if self.adapter else self.job_rope_scaling

    def load(self, dtype: str = "auto", *, device: str = "cpu") -> PreTrainedModel:
        """The model with the head of its task, in eval mode. An adapter is attached to its base, which is quantized as
        it was for the adapter's scores. Raises what `load_model` raises."""
        from lmray.models.loading.adapter_keys import match_adapter_keys
        from lmray.models.loading.classifier import load_classifier
        from lmray.models.precision import resolve_dtype

        trust_remote_code = self.saved.trust_remote_code
        dtype = keep_merged_update(dtype, self.folder)
        if self.saved.task == "reward":
            folder = fetch_weights(self.folder)
            return load_classifier(folder, device=device, dtype=dtype, trust_remote_code=trust_remote_code)

        dtype, _ = resolve_dtype(dtype, device)
        if self.saved.weights == "gguf" and self.folder == self.saved.location:  # `from_folder` converts nothing
            from lmray.models.loading.gguf import load_gguf

            return load_gguf(self.folder, dtype, device=device)
        if self.adapter is None:
            return self.load_weights(dtype, device=device, pooling=self.saved.pooling)
        quantization = self.saved.base.quantization
        if isinstance(self.saved.location, Artifact):
            quantization = self.saved.location.scored_quantization
        base = self.load_weights(dtype, device=device, quantization=quantization)
        return attach_adapter(base, match_adapter_keys(self.adapter, base))

    def load_weights(
        self, dtype: str, *, device: str, quantization: str | None = None, pooling: PoolingTask | None = None
    ) -> PreTrainedModel:
        """The model in `folder` without the adapter, which an engine attaches in its own way. It is a language model
        unless `pooling` is given. Raises what `load_model` raises, also if the files hold no such model."""
        from lmray.models.loading.load import load_model

        return load_model(
            self.folder,
            dtype,
            quantization=quantization,
            device=device,
            trust_remote_code=self.saved.trust_remote_code,
            rope_scaling=self.rope_scaling,
            pooling=pooling,
        )

    def load_empty(self, dtype: str = "auto", *, pooling: PoolingTask | None = None) -> PreTrainedModel:
        """The model of `load_weights` on the meta device."""
        from lmray.models.loading.load import load_empty_model

        return load_empty_model(
            self.folder,
            dtype=dtype,
            trust_remote_code=self.saved.trust_remote_code,
            rope_scaling=self.rope_scaling,
            pooling=pooling,
        )

    def load_config(self) -> PreTrainedConfig:
        """The config of the language model, with the RoPE scaling applied."""
        from lmray.models.loading.load import load_config

        return load_config(self.folder, trust_remote_code=self.saved.trust_remote_code, rope_scaling=self.rope_scaling)

    def load_tokenizer(self, *, chat: bool = True) -> PreTrainedTokenizerBase:
        """Raises ArtifactError if the tokenizer is missing or, with `chat`, has no chat template."""
        from lmray.models.loading.tokenizer import load_tokenizer

        return load_tokenizer(self.folder, chat=chat, trust_remote_code=self.saved.trust_remote_code)

    def write_merged(
        self,
        target: Path,
        *,
        dtype: str = "auto",
        final_dtype: str | None = None,
        is_widened: bool = False,
        progress: ProgressCallback = ignore_progress,
    ) -> MergeRounding:
        """Writes a full model in `dtype` to `target`, with the adapter merged in; see `write_merged`."""
        from lmray.models.loading.load import load_config
        from lmray.models.loading.merge_to_disk import write_merged

        if self.rope_scaling is not None:
            self.rope_scaling.check_savable(load_config(self.folder, trust_remote_code=self.saved.trust_remote_code))
        return write_merged(
            self.folder,
            self.adapter,
            target,
            dtype=dtype,
            final_dtype=final_dtype,
            is_widened=is_widened,
            rope_scaling=self.rope_scaling,
            trust_remote_code=self.saved.trust_remote_code,
            progress=progress,
        )


def attach_adapter(model: HFModel, folder: Path, name: str = "default") -> Any:
    """`model`, which may have other adapters, with the one in `folder`. Raises ArtifactError if they do not match."""
    import torch
    from peft import PeftModel

    device = str(model.device)  # or PEFT loads it onto any visible GPU
    try:
        config = _read_config_with_tied_head(folder)
        if isinstance(model, PeftModel):
            if config is not None:
                model.add_adapter(name, config)
            model.load_adapter(str(folder), name, torch_device=device)
            return model
        return PeftModel.from_pretrained(model, str(folder), name, config=config, torch_device=device).eval()
    except torch.OutOfMemoryError:
        raise
    except (ValueError, KeyError, TypeError, RuntimeError) as error:
        lines = str(error).strip().splitlines() or [type(error).__name__]
        hint = "pass the base model it was trained on as `--model` or `model.source`"
        raise ArtifactError(f"adapter in {folder}", f"does not match the model: {lines[0][:200]}", hint=hint) from None


def _read_config_with_tied_head(folder: Path) -> LoraConfig | None:
    """The corrected config of an adapter whose trained head PEFT would load into the base model's weights; else None.

    For a tied head, PEFT's saved config names only the embedding. When it loads that config, it ties the two again
    only if the embedding is called `embed_tokens`, which GPT-2's is not."""
    from peft import LoraConfig, PeftConfig
    from safetensors import safe_open

    config = PeftConfig.from_pretrained(str(folder))
    if not isinstance(config, LoraConfig) or not config.ensure_weight_tying:
        return None
    modules = config.modules_to_save
    if not modules or any(module.rpartition(".")[2] in ("embed_tokens", "lm_head") for module in modules):
        return None
    with safe_open(folder / WEIGHTS, framework="np") as file:
        if f"{PREFIX}lm_head.weight" not in file.keys():  # noqa: SIM118
            return None

    config.modules_to_save = [*modules, "lm_head"]
    return config
