"""Base of the methods that fine-tune and prune: the result's size and shape. They differ in how they choose masks."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from lmray.components.methods._distill import PruningTeacher
from lmray.components.methods.base import Collectives, Method, MethodCallback, Objective, Policy, TeacherConfig
from lmray.components.methods.sft import sft_loss
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch

    from lmray.components.pruning.masks import PruningBudget
    from lmray.components.pruning.search import MaskScheduler
    from lmray.components.pruning.structure import PrunableStructure
    from lmray.data.batching.batch import Batch

MAX_REMOVED_AT_ONCE = 1 / 3
"""Fraction of the prunable weights above which pruning at once loses more quality than pruning progressively."""

DEFAULT_CALIBRATION_ROWS = 32
"""It only stands in until the plan has chosen a number; see `counts_calibration_tokens`."""
REMAINING_TOLERANCE = 0.001
"""Tolerance by which `remaining` may exceed the fraction of remaining layers, so that three digits can express it."""
OMIT_LAYERS_HINT = "omit `layers`, so that all layers remain"
WIDTH_HINT = "`criterion: wanda_sp` prunes heads and MLP channels instead"


class PruningMethod(Method):
    """Structured pruning: chooses units, removes them, and recovers by fine-tuning."""

    prunes: ClassVar[bool] = True
    GRADUAL_HINT: ClassVar[str] = "set `schedule: progressive`"

    remaining: Annotated[float, Field(gt=0.0, le=1.0)] = 0.8
    """Fraction of the prunable weights (attention and MLP of the decoder layers) that remains: 1 - sparsity."""
    multiple_of: Annotated[int, Field(ge=1)] = 64
    """The pruned MLP width is a multiple of this, for efficient kernels. Channels are still chosen individually."""
    shape: Literal["uniform", "padded", "hetero"] = "uniform"
    """Architecture of the pruned model. `uniform`: all layers have the same size, as in the original. `padded`:
    each layer gets its own size and is zero-padded to the widest; better quality, but only as fast as the widest.
    `hetero` (experimental): MLPs of different widths in the format of DeciLM (Nemotron-NAS), which lmray loads and
    plain `transformers` does not."""
    layers: Annotated[int, Field(ge=1)] | None = None
    """Depth pruning: the number of decoder layers that remain (default: all). Those that change the hidden state least
    are removed first (block influence, arXiv 2403.03853); width pruning meets the rest of the budget."""
    tensor_parallel: Annotated[int, Field(ge=1)] = 1
    """Tensor-parallel size for serving. The remaining key-value heads and the MLP width will be divisible by it."""
    keep_heads: bool = False
    """Keep all attention heads, and meet the budget with MLP channels alone. A Qwen2 needs this for llama.cpp, and for
    vLLM before 0.35."""
    calibration_rows: Annotated[int, Field(ge=1)] = DEFAULT_CALIBRATION_ROWS
    """Training sequences on which importance is measured and layers are reconstructed, at most all. They are trained on
    as well. If it is left out, a new run counts tokens instead: four for each MLP channel, and at least 4,096."""
    reconstruct: bool = True
    """After slicing, refit each layer's `o_proj` and `down_proj` to the dense model by ridge regression."""
    recovery: Literal["sliced", "masked"] = "sliced"
    """The model that is fine-tuned once the masks are final. `sliced`: the smaller one. `masked`: the dense one with
    LoRA under its masks, without reconstruction, which is slower. A run that began that way resumes that way."""
    distill: Annotated[float, Field(ge=0.0)] = 0.0
    """Self-distillation weight: the coefficient of the KL divergence (nats/token) from the same weights without masks.
    Implies `recovery: masked`. 0 turns it off."""
    teacher: PruningTeacher | None = None
    """A frozen model to distill from, usually the dense model after fine-tuning: `{source: "artifact:NAME"}`. Also
    takes `alpha`, `divergence`, `temperature`, `beta` and `top_k`, as `method: distill` does."""

    @model_validator(mode="after")
    def _check_single_teacher(self):
        if self.distill and self.teacher is not None:
            found = "`distill` is self-distillation, and `teacher` is a second teacher"
            raise ValueError(f"{found}; hint: `distill: 0`, and weigh the teacher with `teacher.alpha`")
        return self

    @model_validator(mode="after")
    def _check_tensor_parallel(self):
        if self.tensor_parallel > 1 and self.shape != "uniform":
            raise ValueError("each layer would have different heads; hint: use `shape: uniform` with `tensor_parallel`")
        if self.multiple_of % self.tensor_parallel:
            problem = f"{self.tensor_parallel} devices do not divide `multiple_of: {self.multiple_of}`"
            raise ValueError(f"{problem}; hint: a `multiple_of` that `tensor_parallel` divides")
        return self

    @model_validator(mode="after")
    def _check_keep_heads(self):
        if self.keep_heads and self.shape != "uniform":
            raise ValueError(f"`{self.shape}` chooses each layer's heads; hint: use `shape: uniform` with `keep_heads`")
        return self

    @abstractmethod
    def make_decider(self, budget: PruningBudget, ranks: Collectives, *, steps: int, seed: int) -> MaskScheduler:
        """The mask search for a run of `steps` steps."""
        raise NotImplementedError

    @property
    def slices(self) -> bool:
        return self.recovery == "sliced" and not self.distill

    @property
    def prunes_heads(self) -> bool:
        """Whether the remaining layers may lose attention heads at a `remaining` below 1."""
        return not self.keep_heads

    @property
    def distills(self) -> bool:
        return self.distill > 0 or self.teacher is not None

    @property
    def teacher_config(self) -> TeacherConfig | None:
        if (teacher := self.teacher) is None:
            return None
        return TeacherConfig(teacher, teacher.top_k, teacher.temperature, is_cached=teacher.top_k is not None)

    @property
    def reconstructs(self) -> bool:
        """Whether the pruned layers are refitted on the calibration rows."""
        return self.slices and self.reconstruct and self.remaining < 1

    @property
    def uses_calibration(self) -> bool:
        """Whether the masks or the reconstruction need calibration rows."""
        return True

    @property
    def counts_calibration_tokens(self) -> bool:
        """Whether the job leaves `calibration_rows` to the plan; see `lmray.train.planning.calibration`."""
        return "calibration_rows" not in self.model_fields_set

    @property
    def is_progressive(self) -> bool:
        """Whether the budget is tightened in stages."""
        return False

    @property
    def removes_much_at_once(self) -> bool:
        return not self.is_progressive and self.remaining < 1 - MAX_REMOVED_AT_ONCE - 1e-9

    def with_masks(self) -> PruningMethod:
        """The method whose callback chooses this one's masks."""
        return self.model_copy(update={"recovery": "masked"})

    def objective(self) -> Objective:
        distillation_loss = self.teacher and self.teacher.make_loss()

        def loss(policy: Policy, batch: Batch) -> torch.Tensor:
            has_examples = bool(batch.lengths)  # a dummy micro-batch of the search has none for the teacher
            return (distillation_loss if distillation_loss and has_examples else sft_loss)(policy, batch)

        return Objective(self.name, loss, lambda batch: batch.num_supervised)

    def count_layers(self, total: int) -> int | None:
        """The number of the `total` decoder layers that remain; None: all."""
        return self.layers

    def make_budget(self, model: torch.nn.Module, structure: PrunableStructure) -> PruningBudget:
        """The pruning budget for `model`, which `structure` describes."""
        from lmray.components.pruning.masks import PruningBudget
        from lmray.components.pruning.shrink import group_counts

        counts = group_counts(model, structure, self.shape)
        counts = tuple(count for count in counts if count % self.tensor_parallel == 0)
        if self.keep_heads:
            counts = tuple(count for count in counts if count == structure.sizes.groups)
        layers = self.count_layers(structure.sizes.layers)
        return PruningBudget(structure.sizes, self.remaining, self.shape, counts, self.multiple_of, layers)

    def check(self, model: torch.nn.Module, *, steps: int) -> None:
        from lmray.components.pruning.gates import check_adapted
        from lmray.components.pruning.shrink import check_exportable
        from lmray.components.pruning.structure import find_structure
        from lmray.models.peft_internals import LoraLayer

        structure = find_structure(model, block=1)
        if self.trains_under_masks:
            if not any(isinstance(module, LoraLayer) for module in model.modules()):
                problem = "adds no LoRA to a linear layer, which training under masks needs"
                raise ConfigError("adapter.name", problem, allowed="lora", hint="`adapter: {name: lora}`")
            check_adapted(structure.layers(model), structure)
        sizes = structure.sizes
        if self.shape != "padded" and self.multiple_of > sizes.channels:
            problem = f"is {self.multiple_of}"
            allowed = f"1 to {sizes.channels}, the width of the MLP"
            raise ConfigError("method.multiple_of", problem, allowed=allowed)
        if sizes.groups % self.tensor_parallel:
            problem = f"{self.tensor_parallel} devices do not divide {sizes.groups} key-value heads"
            raise ConfigError("method.tensor_parallel", problem, hint="a divisor of them")
        if (layers := self.count_layers(sizes.layers)) is not None:
            self._check_layers(model, structure, layers)
        budget = self.make_budget(model, structure)
        if not budget.group_counts:
            problem = "no valid model config exists for any number of remaining heads"
            raise ConfigError("method.name", problem, hint="fine-tune this architecture with `method: sft`")
        if self.shape != "uniform" and len(budget.group_counts) < sizes.groups:
            counts = ", ".join(map(str, budget.group_counts))
            problem = f"may leave any number of key-value heads, but configs exist only for {counts}"
            raise ConfigError("method.shape", problem, allowed="uniform", hint="set `method.shape: uniform`")
        check_exportable(model, structure, budget.min_groups)
        if self.remaining < (fewest := budget.min_remaining):
            problem = f"{self.remaining:g} is below the smallest model that can be saved"
            width = 1
            hint = None
            if self.shape != "padded":
                smaller = ["`method.multiple_of`", *(["`method.tensor_parallel`"] if self.tensor_parallel > 1 else [])]
                width = self.multiple_of
                hint = f"a smaller {' or '.join(smaller)} allows less"
            if self.keep_heads:
                hint = "`method.keep_heads=false` allows less"
            allowed = f"{fewest:.3f} to 1: {budget.min_groups} key-value head(s) and {width} MLP channel(s)"
            raise ConfigError("method.remaining", problem, allowed=allowed, hint=hint)

    def _check_layers(self, model: torch.nn.Module, structure: PrunableStructure, layers: int) -> None:
        from lmray.components.pruning.structure import LAYOUTS, find_output_bias

        total = structure.sizes.layers
        if layers > total:
            raise ConfigError("method.layers", f"the model has {total} layers, not {layers}", allowed=f"1 to {total}")
        where, hint = ("method.layers", OMIT_LAYERS_HINT) if self.layers else ("method.criterion", WIDTH_HINT)
        if layers < total and structure.model_type not in LAYOUTS:
            problem = f"a fully masked layer of `{structure.model_type}` may still change the hidden state"
            raise ConfigError(where, problem, allowed=f"of {', '.join(LAYOUTS)}", hint=hint)
        if layers < total and (biased := find_output_bias(model, structure)):
            problem = f"`{biased}` has a bias, which a fully masked layer would still add"
            raise ConfigError(where, problem, hint=hint)
        if self.layers and self.remaining > layers / total + REMAINING_TOLERANCE:
            problem = f"{layers} of {total} layers are less than the {self.remaining:g} of the weights that remain"
            limit = math.ceil(layers / total / REMAINING_TOLERANCE) * REMAINING_TOLERANCE
            hint = f"`remaining: {limit:g}` or less, or more `layers`"
            allowed = f"{math.ceil((self.remaining - REMAINING_TOLERANCE) * total)} to {total}"
            raise ConfigError("method.layers", problem, allowed=allowed, hint=hint)

    def warnings(self) -> tuple[str, ...]:
        warnings: list[str] = []
        if self.remaining == 1:
            warnings += ["method.remaining: 1 removes nothing; use `method: sft` to only fine-tune"]
        if self.shape == "hetero":
            problem = "method.shape: plain `transformers` and vLLM cannot load a `hetero` model"
            warnings += [f"{problem}; they need `uniform` or `padded`"]
        if self.removes_much_at_once:
            problem = f"method: {1 - self.remaining:.0%} of the prunable weights are removed at once"
            warnings += [f"{problem}; above a third, quality drops: {self.GRADUAL_HINT}"]
        return tuple(warnings)

    def describe_pruning(self, steps: int) -> str:
        layers = f"in {self.layers} layers, " if self.layers is not None else ""
        summary = f"at most {self.remaining:.1%} of the attention and MLP weights remain, {layers}`{self.shape}`"
        recovery = "the dense model is trained under its masks"
        if self.slices:
            rows = f", reconstructed on up to {self.calibration_rows} training sequences" if self.reconstruct else ""
            recovery = f"sliced{rows}, then trained; memory is planned for the dense model, which is loaded first"
        return f"{summary}; {self.describe_schedule(steps)}; {recovery}"

    @abstractmethod
    def describe_schedule(self, steps: int) -> str:
        """A description of how the masks are chosen in a run of `steps` steps."""
        raise NotImplementedError

    def estimate_step_cost(self, steps: int) -> float:
        """A search step costs one more gradient; the teacher's forward pass costs half an adapter step."""
        sliced = steps - self.count_joint_steps(steps) if self.slices else 0
        dense = steps - sliced + self.num_search_steps(steps)
        return (dense + sliced * self.remaining) * (1.5 if self.distill else 1.0)

    def count_joint_steps(self, steps: int) -> int:
        """The number of the `steps` that train the weights while the masks are searched."""
        return self.num_search_steps(steps) if self.trains_under_masks else 0

    def num_search_steps(self, steps: int) -> int:
        """The number of steps that compute gradients on the search rows, in a run of `steps`."""
        return 0

    def make_callback(self, ranks: Collectives, *, steps: int, seed: int) -> MethodCallback | None:
        from lmray.components.methods._masking import Masking
        from lmray.components.pruning.structure import find_structure

        if self.slices:
            return None
        structure = find_structure(ranks.model, block=1)
        budget = self.make_budget(ranks.model, structure)
        decider = self.make_decider(budget, ranks, steps=steps, seed=seed)
        return Masking(ranks, structure, budget, decider, distill=self.distill)
