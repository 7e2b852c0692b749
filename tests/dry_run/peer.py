"""The decoder as TRL builds it with FlashAttention and Liger: transformers' model with Liger's patches, PEFT's LoRA and
gradient checkpointing under autocast. Head, loss and optimizer are left out, so its counts are a lower bound."""

from __future__ import annotations

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from lmray.data.batching.batch import collate, flatten_sequences
from lmray.models.kernels.attention import VARLEN, has_varlen_attention
from tests.dry_run.fake_gpu import DEVICE
from tests.dry_run.meter import Counts, Meter


def run_peer(job, prepared, meter: Meter) -> Counts:
    from liger_kernel.transformers import _apply_liger_kernel_to_instance  # noqa: PLC0415

    assert has_varlen_attention()  # which stands in for `flash-attn`
    options = {"dtype": torch.bfloat16, "device_map": {"": DEVICE}, "attn_implementation": VARLEN}
    base = AutoModelForCausalLM.from_pretrained(job.model.source, use_kernels=False, **options)
    _apply_liger_kernel_to_instance(model=base, fused_linear_cross_entropy=False)
    base.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": False})
    settings = LoraConfig(r=job.adapter.r, lora_alpha=job.adapter.lora_alpha, target_modules="all-linear")
    get_peft_model(base, settings).train()
    rows = flatten_sequences(prepared.sequences[: job.train.per_device_train_batch_size])
    inputs = collate(rows, pad_token_id=0, return_cu_seqlens=True).to(DEVICE).inputs
    counts = meter.begin()
    with torch.autocast("cuda", torch.bfloat16):
        hidden = base.model(**inputs, use_cache=False).last_hidden_state
    hidden.sum().backward()
    return meter.end(counts)
