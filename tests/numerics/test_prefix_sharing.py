"""Losses and gradients with shared prefixes equal those without, in every architecture that the table lists."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import AutoConfig

from lmray.components.adapters.lora import Lora
from lmray.components.methods._load_balancing import LoadBalancing
from lmray.components.methods.sft import Sft
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.models.architectures import list_model_types
from lmray.models.experts import find_expert_layers
from lmray.models.kernels.fused import FusedKernels
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.models.kernels.prefix_sharing import find_unsupported_reason
from lmray.models.kinds import get_model_kind
from lmray.models.layers import enable_gradient_checkpointing
from lmray.models.ops import packed_attention
from lmray.models.rope import RopeScaling
from lmray.models.rope_by_example import enable_per_example_rope
from lmray.testing.families import CONFIGS, PROCESSORS, WINDOW
from lmray.train.step.policy import MicroBatches, Policy

SMALL = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "pad_token_id": 0}
SMALL |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8, "bos_token_id": 1, "eos_token_id": 2}
WINDOWED = {"sliding_window": WINDOW}
ALTERNATING = {**WINDOWED, "layer_types": ["sliding_attention", "full_attention"]}
SETTINGS: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("mistral", "mixtral"), WINDOWED),
    **dict.fromkeys(("gemma2", "gemma3_text", "exaone4", "olmo3"), ALTERNATING),
    **{name: {**ALTERNATING, "use_sliding_window": True} for name in ("qwen2", "smollm3")},
}
QUICK = ("llama", "gemma4", "gpt_oss", "gpt2", "qwen3_vl", "mistral")
MODEL_TYPES = (*list_model_types("prefix_sharing"), "idefics3", "llava", "mistral3")


def make_config(model_type: str) -> Any:
    if model_type not in CONFIGS:
        return AutoConfig.for_model(model_type, **SMALL, **SETTINGS.get(model_type, {}))
    tokens = PROCESSORS[model_type].tokens if model_type in PROCESSORS else ()
    return CONFIGS[model_type]({name: 300 + number for number, name in enumerate(tokens)})


def make_model(config: Any, **options: Any) -> Any:
    """A model whose attention is far from uniform, with a nonzero adapter."""
    torch.manual_seed(0)
    model = get_model_kind(config).auto_class.from_config(config, **options)
    enable_per_example_rope(model)
    model = Lora(r=4).attach(model.requires_grad_(False), seed=0)
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.1 if parameter.requires_grad else 0.2)
    return model


def make_rows() -> list[tuple[TokenizedExample, ...]]:
    """Nested prefixes longer than a sliding window, supervised shared tokens, a duplicate, an example that is another's
    prefix, and one that shares nothing; some are packed."""
    generator = torch.Generator().manual_seed(0)
    system, first, second, *ends = (
        torch.randint(3, 64, (length,), generator=generator).tolist() for length in (20, 9, 25, 5, 3, 7, 12)
    )
    texts = [system + first + ends[0], ends[3], system + second + ends[1], system + first + ends[2]]
    texts += [system + second + ends[2], system + first + ends[0], system + first]
    a, b, c, d, e, f, g = (TokenizedExample(ids, [IGNORED] * 6 + ids[6:]) for ids in texts)
    return [(a, b), (c,), (d, e), (f,), (g,)]


def check_same_step(
    model: Any, sharing: PrefixSharing, *, fused: FusedKernels | None = None, packs: bool = True
) -> None:
    parallel = Single().parallelize(model, lambda model: torch.optim.SGD(model.parameters()), "cpu")
    balancing = LoadBalancing(model, 1.0) if find_expert_layers(model) else None
    policy = Policy(parallel, Sft().objective(), max_grad_norm=1.0, fused=fused, load_balancing=balancing)
    rows = policy.join_rows(make_rows()) if packs else [(example,) for row in make_rows() for example in row]
    batch = collate(rows, pad_token_id=0, isolate_padding=policy.isolate_padding)
    shared = sharing.attach_tree(batch, lambda length: length + 3)
    assert shared.num_computed_tokens < 0.75 * batch.num_tokens
    results, lengths = [], []
    model.get_input_embeddings().register_forward_hook(lambda _, args, output: lengths.append(output.shape[:2]))
    for each in (batch, shared):
        model.zero_grad()
        loss = policy.forward_backward(MicroBatches([each]))
        results.append((float(loss), torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])))
    assert shared.prefix_tree is not None and lengths[-1] == shared.prefix_tree.input_ids_RS.shape
    (loss, gradient), (shared_loss, shared_gradient) = results
    assert shared_loss == pytest.approx(loss, abs=1e-5)
    assert (shared_gradient - gradient).abs().max() <= 1e-5 * gradient.abs().max()
    _, grad_norm, _ = policy._update_weights(0.0, loss=torch.zeros(()), step=0, on_update=None)
    assert grad_norm == pytest.approx(float(gradient.norm()), rel=1e-4)


@pytest.mark.parametrize(
    "model_type", [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.slow]) for name in MODEL_TYPES]
)
def test_listed_architecture_is_exact(model_type):
    model = make_model(make_config(model_type))
    assert find_unsupported_reason(model) is None
    # Before transformers 5.27, packed examples of gpt-oss attend to each other, so lmray refuses to pack them.
    packs = model_type != "gpt_oss" or probe_packing_support(model.config).isolates_by_mask
    check_same_step(model, PrefixSharing(attention_cost=0.0), packs=packs)


@pytest.mark.parametrize("kernels", ["fused", "fused for long examples", "sdpa", "eager"])
@pytest.mark.parametrize("rope", ["default", "dynamic"])
def test_kernels_are_exact_with_gradient_checkpointing(kernels, rope, monkeypatch):
    if kernels == "fused for long examples":
        monkeypatch.setattr(packed_attention, "MAX_SHORT_TOKENS", 0)
    config = AutoConfig.for_model("llama", **SMALL, max_position_embeddings=40)  # two examples are longer
    if rope == "dynamic":
        RopeScaling(rope_type="dynamic", factor=4.0).apply(config)
    model = make_model(config, attn_implementation="eager" if kernels == "eager" else "sdpa")
    fused = FusedKernels(model) if kernels.startswith("fused") else None
    enable_gradient_checkpointing(model, fused and fused.reactivate)
    sharing = PrefixSharing(attention_cost=None if fused else 0.01, max_length=40 if rope == "dynamic" else None)
    check_same_step(model, sharing, fused=fused)
