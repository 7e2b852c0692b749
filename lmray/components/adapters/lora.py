"""LoRA: a frozen weight W gets a trained low-rank update, W x + (alpha / r) B A x.

Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", arXiv 2106.09685, equation 3, via `peft`. Variants:
rank-stabilized scaling (arXiv 2312.03732), DoRA (arXiv 2402.09353), LoRA+ (arXiv 2402.12354), and initialization from
the weight's largest singular values (PiSSA, arXiv 2404.02948), its QR decomposition (OLoRA, arXiv 2406.01775) or its
quantization error (LoftQ, arXiv 2310.08659; one iteration, see `_loftq`).
Differs from the papers in: nothing; by default B is zero and A is Kaiming uniform, as in `peft`.

PiSSA and OLoRA subtract B_0 A_0 from W, and LoftQ uses it to offset the quantization error. These are saved as [A, A_0]
and [B, -B_0], of twice the rank, so that the adapter applies to the original W. In a layer that is narrower than
the rank, PiSSA and OLoRA find smaller factors. Those are saved with zeros appended, since vLLM takes only one rank.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, cast

from pydantic import Field, PrivateAttr, model_validator

from lmray.components.adapters._peft import ADAPTER_NAME, WEIGHTS, PeftAdapter
from lmray.components.adapters.base import ALL_LINEAR
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch
    from peft import LoraConfig, PeftModel

    from lmray.components.adapters._targets import TargetResolver
    from lmray.models.types import HFModel

Positive = Annotated[float, Field(gt=0.0)]
Rank = Annotated[int, Field(ge=1)]


class Lora(PeftAdapter):
    """Low-rank adaptation (LoRA) and its variants."""

    r: Rank = 16
    """LoRA rank. The plan takes 64 for very large data, and that of `init_from`."""
    lora_alpha: Positive = 32
    """LoRA scaling factor: the update is multiplied by `lora_alpha / r`."""
    lora_dropout: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.0
    """Dropout probability on the adapter's input."""
    target_modules: str | tuple[str, ...] = "all-linear"
    """Names of the linear layers to adapt; `all-linear` means all of the language model but the output head and
    routers, and includes routed experts."""
    target_parameters: tuple[str, ...] | None = None
    """Names of matrices to adapt that are not in a linear layer: stacked experts (`experts.gate_up_proj`,
    `experts.down_proj`) and routers (`gate.weight`). Default: with `all-linear`, the experts. `[]`: none."""
    use_rslora: bool = False
    """Rank-stabilized LoRA: scale by `lora_alpha / sqrt(r)`, so that high ranks learn as fast as low ones."""
    use_dora: bool = False
    """DoRA: train the magnitude of each weight's columns separately from their direction."""
    lora_plus_ratio: Positive | None = None
    """LoRA+: B's learning rate as a multiple of A's; the paper uses 16. Default: the same rate."""
    init_lora_weights: (
        Literal[True, "gaussian", "orthogonal", "pissa", "olora", "loftq"]
        | Annotated[str, Field(pattern=r"^pissa_niter_[1-9]\d*$")]
    ) = True
    """LoRA initialization. `true`: A random, B zero. `pissa`: from the weight's largest singular values;
    `pissa_niter_16`: the same with 16 iterations of randomized SVD. `olora`: from its QR decomposition. `loftq`: from
    the quantization error of `model.quantization: nf4`."""
    init_from: str | None = None
    """`NAME@VERSION` of a registered adapter with this rank and scale, whose weights the run starts from. The job
    may train more layers than it has. The reference model of `dpo`, `kto` and `grpo` is still the base model."""
    modules_to_save: tuple[str, ...] = ()
    """Modules that are fully trained and saved with the adapter, such as `lm_head`."""
    layers_to_transform: tuple[int, ...] | None = None
    """Indices of the decoder layers to adapt, from 0. Default: all."""
    rank_pattern: dict[str, Rank] = Field(default_factory=dict)
    """Per-layer overrides of `r`, keyed by a layer name's suffix or a regular expression."""
    alpha_pattern: dict[str, Positive] = Field(default_factory=dict)
    """Per-layer overrides of `lora_alpha`, keyed by a layer name's suffix or a regular expression."""
    bias: Literal["none", "all", "lora_only"] = "none"
    """Biases of the base model to train as well."""
    freeze_a: bool = False
    """Freeze A and train only B, about half the parameters. Federated sites that share A can then average B exactly."""

    _token_ids: tuple[int, ...] = PrivateAttr(default=())

    @model_validator(mode="after")
    def _check_combinations(self):
        if self.layers_to_transform is not None and isinstance(self.target_modules, str):
            raise ValueError(
                "`layers_to_transform` needs a list in `target_modules`; hint: name the linear layers, such as "
                "`target_modules: [q_proj, v_proj]`"
            )
        if self.init_from is not None and self.init_lora_weights is not True:
            raise ValueError("`init_from` replaces `init_lora_weights`; hint: remove one of them")
        if self.init_lora_weights == "orthogonal" and any(r % 2 for r in (self.r, *self.rank_pattern.values())):
            raise ValueError("`orthogonal` initialization does not support an odd rank; hint: make `r` even")
        if self.target_parameters and (conflict := self._parameter_conflict):
            raise ValueError(f"`peft` does not support `target_parameters` with {conflict}; hint: remove one of them")
        if self._has_nonzero_init and (self.use_dora or self.modules_to_save or self.bias != "none" or self.freeze_a):
            raise ValueError(
                f"`{self.init_lora_weights}` initialization does not support `use_dora`, `modules_to_save`, `bias` or "
                "`freeze_a`; hint: use `init_lora_weights: true`"
            )
        return self

    def with_tokens(self, ids: Sequence[int]) -> Lora:
        if ids and self._has_nonzero_init:
            found = f"`{self.init_lora_weights}` does not support new tokens"
            raise ConfigError("adapter.init_lora_weights", found, allowed="true, gaussian, orthogonal")
        changed = self.model_copy()
        changed._token_ids = tuple(ids)
        return changed

    def with_head(self) -> Lora:
        if self._has_nonzero_init:
            found = f"`{self.init_lora_weights}` does not support a new output head"
            raise ConfigError("adapter.init_lora_weights", found, allowed="true, gaussian, orthogonal")
        return self.model_copy(update={"modules_to_save": (*self.modules_to_save, "lm_head")})

    @property
    def _parameter_conflict(self) -> str | None:
        """The setting with which `peft` can adapt only linear layers, and no bare matrices."""
        if self.init_lora_weights not in (True, "gaussian"):
            return f"`init_lora_weights: {self.init_lora_weights}`"
        if self.lora_dropout:
            return "`lora_dropout`"
        if self.use_dora:
            return "`use_dora`"
        return None

    @property
    def _implies_experts(self) -> bool:
        return self.target_modules == ALL_LINEAR and self.target_parameters is None and self._target_rule == "default"

    @property
    def frozen_experts_reason(self) -> str | None:
        if self._target_rule == "linear" and self.target_modules == ALL_LINEAR and self.target_parameters is None:
            return "federated sites aggregate the updates of linear layers only"
        conflict = self._parameter_conflict
        return f"`peft` cannot adapt them with {conflict}" if conflict and self._implies_experts else None

    @property
    def needs_unsharded_weights(self) -> bool:
        return bool(self._token_ids)

    @property
    def is_pure_lora(self) -> bool:
        has_extras = self.use_dora or self.modules_to_save or self.bias != "none" or self._token_ids
        return not (has_extras or self._has_nonzero_init)

    @property
    def init_modifies_base(self) -> bool:
        return isinstance(self.init_lora_weights, str) and self.init_lora_weights.startswith(("pissa", "olora"))

    @property
    def init_reads_quantization_error(self) -> bool:
        return self.init_lora_weights == "loftq"

    @property
    def _has_nonzero_init(self) -> bool:
        """Whether the initial update is nonzero, so that the saved adapter is the difference from it."""
        return self.init_modifies_base or self.init_reads_quantization_error

    @property
    def init_reads_base(self) -> bool:
        copies_weights = self.use_dora or bool(self.modules_to_save) or bool(self._token_ids)
        return self._has_nonzero_init or copies_weights or self.bias != "none"

    @property
    def changes_base(self) -> bool:
        return self.init_modifies_base or self.bias != "none"

    def config(self) -> LoraConfig:
        from peft import LoraConfig

        targets = self.target_modules if isinstance(self.target_modules, str) else list(self.target_modules)
        return LoraConfig(
            r=self.r,
            lora_alpha=_int_if_integral(self.lora_alpha),  # type: ignore[arg-type]  # PEFT divides by r; a fraction is fine
            lora_dropout=self.lora_dropout,
            target_modules=targets,
            use_rslora=self.use_rslora,
            use_dora=self.use_dora,
            init_lora_weights=self.init_reads_quantization_error or self.init_lora_weights,  # type: ignore[arg-type]
            modules_to_save=list(self.modules_to_save) or None,
            ensure_weight_tying=bool(self.modules_to_save),
            layers_to_transform=None if self.layers_to_transform is None else list(self.layers_to_transform),
            rank_pattern=dict(self.rank_pattern),
            alpha_pattern={name: _int_if_integral(alpha) for name, alpha in self.alpha_pattern.items()},
            bias=self.bias,
            task_type="CAUSAL_LM",
        )

    def config_for(self, model: HFModel) -> LoraConfig:
        config: Any = super().config_for(model)
        if self._token_ids:
            config.trainable_token_indices = _find_trainable_token_indices(model, config, self._token_ids)
        return config

    def _resolve_targets(self, config: LoraConfig, resolver: TargetResolver) -> None:
        if self.bias == "all" and resolver.parts.non_language and resolver.rule != "peft":
            found = "`all` would also train the biases outside the language model"
            raise ConfigError("adapter.bias", found, allowed="none, lora_only")
        parameters = resolver.list_bare_matrices(config)
        if parameters and (conflict := self._parameter_conflict):
            module = min(parameters).rpartition(".")[0]
            found = f"`{module}` has no linear layer, and `peft` cannot adapt its matrix with {conflict}"
            raise ConfigError("model.vision", found, hint=f"remove {conflict}, or set `modules_to_save: [{module}]`")
        if any(layer.is_quantized for layer in resolver.experts):
            found = "the routed experts are quantized, and no gradient passes through their kernels"
            raise ConfigError("model.source", found, hint="load the model with `dequantize=True`, as jobs do")
        if self._implies_experts and not self._parameter_conflict:
            if any(not layer.weights for layer in resolver.experts):
                found = "the routed experts are not stacked matrices, so `peft` cannot adapt them"
                raise ConfigError("adapter.target_parameters", found, hint="set `adapter.target_parameters=[]`")
            parameters |= {name for layer in resolver.experts for name in layer.weights}
        parameters |= resolver.match_parameters(config, self.target_parameters or ())
        config.target_parameters = sorted(parameters) or None
        resolver.resolve_modules(config, has_parameters=self.target_parameters is not None)

    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        from lmray.components.adapters._loftq import init_loftq

        if not self._has_nonzero_init:
            return self._apply_freeze_a(super().attach(model, seed=seed))
        if next(model.parameters()).device.type == "meta":  # nothing to decompose; no factor will be larger
            with suppress(ValueError):  # `attach` reports those
                self.config_for(cast("HFModel", model))  # refuses what only this initialization cannot adapt
            adapted: Any = self.model_copy(update={"init_lora_weights": True}).attach(model, seed=seed)
            if self.init_modifies_base:
                _check_tied_embeddings(adapted, self.init_lora_weights)
            return adapted
        adapted = super().attach(model, seed=seed)
        if self.init_reads_quantization_error:
            init_loftq(adapted)
        adapted.initial_factors = {name: tensor.detach().cpu().clone() for name, tensor in self._state(adapted).items()}
        return adapted

    def _state(
        self, model: torch.nn.Module, state: Mapping[str, torch.Tensor] | None = None
    ) -> dict[str, torch.Tensor]:
        """Returns the adapter's weights under PEFT's names, from `state` if it is given, and else from `model`.

        PEFT's own function is slow, because it scans all of the model's weights and their names repeatedly. So if only
        LoRA's matrices are trained, this method takes them directly from the model's parameters.
        """
        others = (name for name, param in model.named_parameters() if param.requires_grad and ".lora_" not in name)
        if state is not None or not self.is_pure_lora or any(others):
            return super()._state(model, state)
        infix = f".{ADAPTER_NAME}"
        return {name.replace(infix, ""): parameter for name, parameter in model.named_parameters() if ".lora_" in name}

    def _apply_freeze_a(self, adapted: torch.nn.Module) -> torch.nn.Module:
        for name, parameter in adapted.named_parameters():
            if self.freeze_a and ".lora_A." in name:
                parameter.requires_grad_(False)
        return adapted

    def parameter_groups(self, model: torch.nn.Module) -> list[dict[str, Any]]:
        if self.lora_plus_ratio is None:
            return super().parameter_groups(model)
        trained = self.trainable_parameters(model)
        fast = [parameter for name, parameter in trained.items() if "lora_B" in name or "lora_embedding_B" in name]
        slow = [param for name, param in trained.items() if not ("lora_B" in name or "lora_embedding_B" in name)]
        return [{"params": slow}, {"params": fast, "lr_scale": self.lora_plus_ratio}]

    def resume_state(self, model: PeftModel) -> dict[str, torch.Tensor]:
        """LoftQ's initial factors: quantization may round differently on another machine and yield other factors."""
        return dict(model.initial_factors) if self.init_reads_quantization_error else {}

    def resume(self, model: Any, state: Mapping[str, torch.Tensor], *, step: int) -> None:
        if self.init_reads_quantization_error:
            model.initial_factors = dict(state)

    def saved_config(self, model: torch.nn.Module) -> dict[str, Any]:
        config = super().saved_config(model)
        if self._has_nonzero_init:
            factor = math.sqrt(2) if self.use_rslora else 2
            config |= {"r": 2 * config["r"], "lora_alpha": factor * config["lora_alpha"], "init_lora_weights": True}
            config["rank_pattern"] = {name: 2 * r for name, r in config["rank_pattern"].items()}
            config["alpha_pattern"] = {name: factor * alpha for name, alpha in config["alpha_pattern"].items()}
        return config

    def to_saved_state(self, model: PeftModel, state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        import torch

        if not self._has_nonzero_init:
            return state
        initial = model.initial_factors
        doubled = {
            name: torch.cat(_pair_with_initial(name, tensor.cpu(), initial[name]), dim=_get_rank_dim(name))
            for name, tensor in state.items()
        }
        return _pad_narrow_factors(model, doubled)

    def _read_weights(self, model: torch.nn.Module, path: Path) -> dict[str, torch.Tensor]:
        saved = super()._read_weights(model, path)
        if self._has_nonzero_init:  # a checkpoint may hold narrow factors without their padding
            return _pad_narrow_factors(model, saved)
        return saved

    def list_shapes(self, model: torch.nn.Module) -> dict[str, list[int]]:
        """The shapes of the adapter's weights by their saved names. `model` may be on the meta device."""
        return {name: list(tensor.shape) for name, tensor in self._state(model).items()}

    def load_subset(self, model: torch.nn.Module, folder: Path) -> None:
        """Loads an adapter that has some of the weights of `list_shapes`. The others keep their initial values."""
        self._set_state(model, self._state(model) | self._read_weights(model, folder / WEIGHTS))

    def from_saved_state(self, model: Any, state: Mapping[str, torch.Tensor]) -> Mapping[str, torch.Tensor]:
        """The trained factors. If the saved initial factors differ from the model's, they replace them; for PiSSA and
        OLoRA the base weights are adjusted to match."""
        import torch

        if not self._has_nonzero_init:
            return state
        halves = {}
        for name, tensor in state.items():
            dim = _get_rank_dim(name)
            rank = model.initial_factors[name].shape[dim]
            halves[name] = tensor.split(rank, dim=dim)[:2]  # any further parts are padding
        initial = {name: _pair_with_initial(name, *pair)[1] for name, pair in halves.items()}
        if any(not torch.equal(initial[name], tensor) for name, tensor in model.initial_factors.items()):
            if self.init_modifies_base:
                for sign, factors in ((1, model.initial_factors), (-1, initial)):
                    self._set_state(model, factors)
                    _add_updates(model, sign)
            model.initial_factors = {name: tensor.clone() for name, tensor in initial.items()}
        return {name: pair[0].contiguous() for name, pair in halves.items()}


def _get_rank_dim(name: str) -> int:
    return 0 if "lora_A" in name or "lora_embedding_A" in name else 1


def _pad_narrow_factors(model: Any, doubled: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Appends zeros to the `doubled` factors of narrow layers, up to the rank that the saved config states."""
    from torch.nn.functional import pad

    padded = dict(doubled)
    for name, initial in model.initial_factors.items():
        dim = _get_rank_dim(name)
        rank = initial.shape[dim]
        layer = model.get_submodule(name.partition(".lora_")[0])
        missing = 2 * (layer.r[ADAPTER_NAME] - rank)
        if missing > 0 and name in doubled and doubled[name].shape[dim] == 2 * rank:
            padded[name] = pad(doubled[name], (0, missing) if dim else (0, 0, 0, missing))
    return padded


def _pair_with_initial(name: str, trained: torch.Tensor, initial: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """(A, A_0) or (B, -B_0)."""
    return trained, initial if _get_rank_dim(name) == 0 else -initial


def _add_updates(model: torch.nn.Module, sign: int) -> None:
    """Adds `sign` times each layer's LoRA update to its base weight."""
    import torch

    for layer in model.modules():
        if hasattr(layer, "lora_A") and ADAPTER_NAME in layer.lora_A:  # type: ignore[operator]
            lora_layer: Any = layer
            weight = lora_layer.get_base_layer().weight
            with torch.no_grad():
                weight.add_(sign * lora_layer.get_delta_weight(ADAPTER_NAME).to(weight.dtype))


def _int_if_integral(alpha: float) -> int | float:
    return int(alpha) if float(alpha).is_integer() else alpha


def _find_trainable_token_indices(
    model: HFModel, config: LoraConfig, ids: Sequence[int]
) -> dict[str, list[int]] | None:
    """PEFT's `trainable_token_indices` for `ids` in the input and output embeddings, except those in `modules_to_save`.
    A tied head shares the input embedding's rows. Raises ConfigError if `peft` cannot train single rows."""
    from lmray.models.peft_internals import check_target_module_exists

    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if getattr(head, "bias", None) is not None:
        found = "the model's output head has a bias, so `peft` cannot train single rows of it"
        raise ConfigError("model.add_tokens", found, hint="use `adapter: full`")
    names = {id(module): name for name, module in model.named_modules()}
    embeddings = [names[id(layer)] for layer in (embedding, head) if layer is not None]
    fully_trained = set(config.modules_to_save or ())
    for name in embeddings:
        if check_target_module_exists(config, name):
            found = f"`{name}` cannot have both a LoRA update and trainable rows for new tokens"
            raise ConfigError("adapter.target_modules", found, hint="remove it, or list it in `modules_to_save`")
    if head is None or head.weight is embedding.weight:
        return None if fully_trained & {name.rpartition(".")[2] for name in embeddings} else {embeddings[0]: list(ids)}
    return {name: list(ids) for name in embeddings if name.rpartition(".")[2] not in fully_trained} or None


def _check_tied_embeddings(adapted: Any, init: object) -> None:
    """Raises ConfigError if an initialization that modifies base weights targets tied embeddings: the part subtracted
    from one would also be missing from the other."""
    from lmray.models.peft_internals import LoraLayer

    base = adapted.get_base_model()
    embeddings = (base.get_input_embeddings(), base.get_output_embeddings())
    if getattr(base, "all_tied_weights_keys", None) and any(isinstance(layer, LoraLayer) for layer in embeddings):
        found = f"`{init}` modifies the input embedding, which is tied to the output head"
        hint = "remove `embed_tokens` and `lm_head` from `target_modules`"
        raise ConfigError("adapter.init_lora_weights", found, allowed="true, gaussian, orthogonal", hint=hint)
