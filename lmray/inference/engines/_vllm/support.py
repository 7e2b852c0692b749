"""What a release of vLLM cannot load, or would load wrongly: architectures, quantized weights and LoRA targets.

These are the limits of 0.32 to 0.36. A later release may try what those fail to load, since that fails loudly. What
they drop without an error stays refused until a release is seen to apply it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.inference.engines._vllm.arguments import has_option
from lmray.inference.engines._vllm.installation import BNB_PLUGIN, MIN_TESTED_VERSION, PINNED_VERSION, Installation
from lmray.models.architectures import FUTURE_VLLM, Release, format_release, get_architecture

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_BNB_IN_PLUGIN_SINCE = (0, 28)
_UNKNOWN_METHODS = (
    "aqlm", "bitnet", "eetq", "fouroversix", "gemma", "higgs", "hqq", "metal", "nvfp4", "quanto", "sinq", "spqr",
    "vptq",
)  # fmt: skip
"""The values of `quant_method` that `transformers` writes and vLLM does not read."""
_DEPRECATED_METHODS = ("fbgemm_fp8", "fp_quant")
_LORA_SINCE: dict[str, Release] = {
    "stablelm": (0, 34),
    "gptj": (0, 35),
    **dict.fromkeys(("bloom", "falcon", "gemma3n", "gemma3n_text", "gpt2", "mamba2", "zamba2"), FUTURE_VLLM),
}
"""Before this release, the server does not start with `--enable-lora`."""
_HEAD_OPTION = "--enable-lora-embedding-modules"
_HEAD_OPTION_SINCE = (0, 35)
_WITHOUT_HEAD_LORA = (
    "gemma2", "gemma3_text", "gemma4_text", "gemma4_unified_text", "glm4", "glm4_moe_lite", "gpt_oss", "idefics3",
    "ministral3", "mistral", "muse_glimmer", "qwen3_next", "smolvlm",
)  # fmt: skip
_HEAD_LORA_SINCE: dict[str, Release] = {
    **dict.fromkeys(("gemma", "olmo2", "olmo3", "qwen2", "smollm3"), (0, 35)),
    **dict.fromkeys(_WITHOUT_HEAD_LORA, FUTURE_VLLM),
}
"""Before this release, the server rejects LoRA on the `lm_head` of such a model or decoder."""
_FUSED_QKV_DROPPED_SINCE = (0, 35)
_SHARED_GATE_APPLIED_SINCE = (0, 35)
_Z_WITHOUT_QKV_SINCE = (0, 34)
_GEMMA4_STACKED_EXPERTS_SINCE = (0, 35)
_MERGE_HINT = "serve it with `merged: true`, or use `engine: {name: native}`"
logger = get_logger(__name__)


class TargetSupport:
    """Checks the adapters of a model of `config` against a vLLM that is started with `arguments`. If its release is not
    known, as on a laptop that submits to a cluster, the checks only warn of the limits of the pinned one. It keeps no
    config, and so is unpickled without torch."""

    def __init__(self, config: PreTrainedConfig, installation: Installation | None, arguments: Sequence[str] = ()):
        self.installation = installation
        self.arguments = arguments
        self._model_types = (config.model_type, config.get_text_config().model_type)
        """The model's own, and that of its decoder."""

    def check_targets(self, where: str, modules: Collection[str]) -> None:
        """Raises ArtifactError if the server would reject or ignore LoRA on one of `modules`, given by their paths."""
        self._refuse(self._find_target_errors(where, {module.rpartition(".")[2] for module in modules}))

    @property
    def _installed_release(self) -> Release | None:
        return None if self.installation is None else self.installation.release

    @property
    def _release(self) -> Release:
        return self._installed_release or PINNED_VERSION

    @property
    def _name(self) -> str:
        return f"vLLM {format_release(self._release)}"

    def _refuse(self, errors: Iterator[LmrayError]) -> None:
        for error in errors:
            if self._installed_release is not None:
                raise error
            logger.warning(f"{error.where}: {error.found} (the server's release is not known here); {error.hint}")

    def _is_before(self, release: Release | None) -> bool:
        return release is not None and self._release < release

    def _find_target_errors(self, where: str, names: Collection[str]) -> Iterator[ArtifactError]:
        for name in sorted(names):
            if self._rejects(name):
                outcome = f"rejects for a `{self._model_types[0]}`"
            elif name == "in_proj_z" and "in_proj_qkv" not in names and self._is_before(_Z_WITHOUT_QKV_SINCE):
                outcome = "rejects without `in_proj_qkv`"
            elif self._ignores(name):
                outcome = "would ignore"
            else:
                continue
            yield ArtifactError(where, f"has LoRA on `{name}`, which {self._name} {outcome}", hint=_MERGE_HINT)

    def _rejects(self, name: str) -> bool:
        if name == "lm_head":
            return any(self._is_before(_HEAD_LORA_SINCE.get(model_type)) for model_type in self._model_types)
        if name == "experts" and "gemma4_text" in self._model_types:
            is_converted = has_option(self.arguments, "--enable-mixed-moe-lora-format")
            return self._is_before(_GEMMA4_STACKED_EXPERTS_SINCE) and not is_converted
        # vLLM expects `gate_proj` and `up_proj`, which this architecture does not have.
        return name == "gate_up_proj" and "glm4" in self._model_types and self._is_before(FUTURE_VLLM)

    def _ignores(self, name: str) -> bool:
        if name == "lm_head":
            if has_option(self.arguments, "--lora-target-modules"):
                return not any("lm_head" in argument for argument in self.arguments)
            # lmray does not set this option, since it turns off the log-probabilities of prompts.
            return self._release >= _HEAD_OPTION_SINCE and not has_option(self.arguments, _HEAD_OPTION)
        if name == "qkv_proj":  # the Transformers backend, which runs Phi-3 since then, does not wrap this layer
            return "phi3" in self._model_types and self._release >= _FUSED_QKV_DROPPED_SINCE

        # These layers are called through a second reference, which still holds the layer without LoRA.
        if name == "shared_expert_gate":
            return self._is_before(_SHARED_GATE_APPLIED_SINCE)
        return name == "kv_b_proj"


class Support(TargetSupport):
    """Also checks the model itself."""

    def __init__(self, config: PreTrainedConfig, installation: Installation | None, arguments: Sequence[str] = ()):
        super().__init__(config, installation, arguments)
        self.config = config

    def check_model(self, *, with_lora: bool) -> None:
        """Raises ConfigError if the server would not start."""
        if not has_option(self.arguments, "--model-impl"):  # the user chose other code than the table describes
            self._refuse(self._find_architecture_errors(with_lora=with_lora))
        self._refuse(self._find_quantization_errors())

    def _find_architecture_errors(self, *, with_lora: bool) -> Iterator[ConfigError]:
        # A model's own limit comes first, since vLLM may have a class for it and none for its decoder alone.
        model_type, decoder_type = self._model_types
        limited_type = model_type if get_architecture(model_type).vllm_since else decoder_type
        since = get_architecture(limited_type).vllm_since
        if since is not None and self._is_before(since):
            allowed = None if since == FUTURE_VLLM else f"vLLM {format_release(since)} or later"
            hint = "use another engine, or a release of vLLM that has this architecture"
            yield ConfigError("engine.name", f"{self._name} cannot load a `{limited_type}`", allowed=allowed, hint=hint)

        since = get_architecture(decoder_type).vllm_head_dim_since
        if since is not None and self._is_before(since):
            decoder = self.config.get_text_config()
            assumed = decoder.hidden_size // decoder.num_attention_heads
            head_dim = getattr(decoder, "head_dim", None) or assumed
            if head_dim != assumed:
                found = f"{self._name} ignores the `head_dim` {head_dim} of a `{decoder_type}`, and takes {assumed}"
                hint = "use `engine: native`, or prune with `method.keep_heads=true`"
                yield ConfigError("engine.name", found, allowed=f"vLLM {format_release(since)} or later", hint=hint)

        if with_lora and self._is_before(_LORA_SINCE.get(model_type)):
            hint = "set `engine.max_adapters=0` and serve adapters with `merged: true`, or use `engine: native`"
            yield ConfigError("engine.max_adapters", f"{self._name} has no LoRA for a `{model_type}`", hint=hint)

    def _find_quantization_errors(self) -> Iterator[ConfigError]:
        from lmray.models.loading.quantization import get_stored_settings

        settings = get_stored_settings(self.config)
        method = settings.get("quant_method")
        found = f"the weights are pre-quantized ({method}), which {self._name} does not load"

        has_plugin = self.installation is not None and self.installation.has_bnb_plugin
        if method == "bitsandbytes" and self._release >= _BNB_IN_PLUGIN_SINCE and not has_plugin:
            hint = f"run `pip install {BNB_PLUGIN}` in vLLM's environment, or use `engine: native`"
            yield ConfigError("model.source", f"{found} without a plug-in", hint=hint)

        if not MIN_TESTED_VERSION <= self._release < FUTURE_VLLM:  # earlier releases had more formats
            return
        hint = "take the unquantized model, or quantize that with `output.quantize`"
        is_retired = method in _DEPRECATED_METHODS and not has_option(self.arguments, "--allow-deprecated-quantization")
        if method in _UNKNOWN_METHODS or is_retired:
            yield ConfigError("model.source", found, hint=hint)
        if setting := _find_group_ordering(settings):
            yield ConfigError("model.source", f"{found} with `{setting}`", hint=hint)


def _find_group_ordering(settings: Mapping[str, Any]) -> str | None:
    """The setting by which GPTQ grouped a weight's columns in the order of their activations, if it did."""
    if settings.get("quant_method") == "gptq" and settings.get("desc_act") and settings.get("group_size") != -1:
        return "desc_act: true"
    for group in (settings.get("config_groups") or {}).values():
        weights = group.get("weights") if isinstance(group, dict) else None  # a preset is a list of targets
        if weights and weights.get("actorder") in ("group", "dynamic"):
            return f"actorder: {weights['actorder']}"
    return None
