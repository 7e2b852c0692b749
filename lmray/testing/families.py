"""Tiny random models of today's architectures, saved like published ones: with a tokenizer and, if any, a processor.

Nearly all have two layers of width 32 over the byte vocabulary. Sliding windows are `WINDOW` tokens wide.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import PIL.Image
import torch
from transformers import AutoConfig

from lmray.models.kinds import get_model_kind
from lmray.models.quiet import quiet
from lmray.store.storage.files import write_json
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_tokenizer

WINDOW = 16
VOCAB_SIZE = 320
_make_config = AutoConfig.for_model
_IDS = {"vocab_size": VOCAB_SIZE, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
_SIZES = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
_TEXT = {**_IDS, **_SIZES, "num_key_value_heads": 2, "head_dim": 8, "max_position_embeddings": 1024}
_TOWER = {**_SIZES, "image_size": 32, "patch_size": 8}
_NO_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
_SLIDING = {"sliding_window": WINDOW, "layer_types": ["sliding_attention", "full_attention"]}
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
_MROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1], "mrope_interleaved": True}
_HYBRID = {
    **_TEXT,
    "layer_types": ["linear_attention", "full_attention"],
    "rope_parameters": {**_MROPE, "partial_rotary_factor": 1.0},
    **{"linear_key_head_dim": 8, "linear_value_head_dim": 8, "linear_num_key_heads": 2, "linear_num_value_heads": 4},
}
_QWEN_TOWER = {"depth": 2, "hidden_size": 32, "intermediate_size": 64, "num_heads": 4, "out_hidden_size": 32}
_QWEN_TOWER |= {"patch_size": 8, "num_position_embeddings": 16}
_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n"
    "{% if message['content'] is string %}STRING{% else %}{% for part in message['content'] %}"
    "{% if part['type'] == 'image' %}IMAGE{% else %}{{ part['text'] }}{% endif %}{% endfor %}{% endif %}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@dataclass(frozen=True)
class TinyProcessor:
    """The files of a vision-language model besides its weights."""

    tokens: dict[str, str]
    """Special tokens by the tokenizer's attribute for them."""
    image: str
    """What the chat template writes for an image."""
    settings: dict[str, Any]
    image_settings: dict[str, Any]
    extra_tokens: tuple[str, ...] = ()
    takes_strings: bool = True
    """False: like LLaVA's, the template renders only content that is a list of parts."""


def _make_qwen(model_type: str, text: dict[str, Any], **tower: object) -> Callable[[dict[str, int]], Any]:
    names = ("image_token", "video_token", "vision_start_token", "vision_end_token")
    return lambda ids: _make_config(
        model_type,
        text_config=text,
        vision_config={**_QWEN_TOWER, **tower},
        **{f"{name}_id": ids[name] for name in names},
    )


def _make_gemma3(ids: dict[str, int]) -> Any:
    tokens = {f"{name}_index": token_id for name, token_id in ids.items()}
    text = {**_TEXT, **_SLIDING, "query_pre_attn_scalar": 8}
    tower = {**_TOWER, "vision_use_head": False}
    return _make_config("gemma3", text_config=text, vision_config=tower, mm_tokens_per_image=4, **tokens)


def _make_gemma4(ids: dict[str, int]) -> Any:
    text = {**_TEXT, **_SLIDING, "global_head_dim": 16, "use_bidirectional_attention": "vision"}
    text |= {"vocab_size_per_layer_input": VOCAB_SIZE, "hidden_size_per_layer_input": 8}
    text |= {"final_logit_softcapping": 30.0}
    tower = {**_SIZES, "num_key_value_heads": 4, "head_dim": 8, "patch_size": 2, "pooling_kernel_size": 2}
    tokens = {f"{name}_id": token_id for name, token_id in ids.items()}
    return _make_config(
        "gemma4", text_config=text, vision_config={**tower, "position_embedding_size": 80}, audio_config=None, **tokens
    )


def _make_mistral3(ids: dict[str, int]) -> Any:
    text = {**_TEXT, "model_type": "mistral", "sliding_window": None}
    tower = {**_TOWER, "model_type": "pixtral", "head_dim": 8}
    return _make_config("mistral3", text_config=text, vision_config=tower, image_token_index=ids["image_token"])


def _make_idefics3(ids: dict[str, int]) -> Any:
    text = {**_TEXT, "model_type": "llama"}
    tokens = {"image_token_id": ids["image_token"], "pad_token_id": 0}
    return _make_config("idefics3", text_config=text, vision_config=_TOWER, scale_factor=2, **tokens)


def _make_llava(ids: dict[str, int]) -> Any:
    text = {**_TEXT, "model_type": "llama"}
    tower = {**_TOWER, "model_type": "clip_vision_model"}
    return _make_config("llava", text_config=text, vision_config=tower, image_token_index=ids["image_token"])


def _make_gemma4_unified(ids: dict[str, int]) -> Any:
    text = {**_TEXT, **_SLIDING, "global_head_dim": 16, "final_logit_softcapping": 30.0}
    tower = {"patch_size": 2, "pooling_kernel_size": 2, "mm_embed_dim": 32, "output_proj_dims": 32}
    return _make_config("gemma4_unified", text_config=text, vision_config=tower, audio_config=None)


def _make_muse_glimmer(ids: dict[str, int]) -> Any:
    tower = {**_SIZES, "patch_size": 8, "pos_emb_height": 4, "pos_emb_width": 4}
    projector = {"out_hidden_size": 128, "projector_hidden_size": 32}
    return _make_config("muse_glimmer", text_config={**_TEXT, **_SLIDING}, vision_config=tower, **projector)


def _make_mistral4(ids: dict[str, int]) -> Any:
    """`transformers` has no causal language model of this type: it is the decoder of a `mistral3`."""
    tower = {**_TOWER, "model_type": "pixtral", "head_dim": 8}
    return _make_config("mistral3", text_config={**_LATENT, "model_type": "mistral4"}, vision_config=tower)


def _make_nemotron_h(ids: dict[str, int]) -> Any:
    """Each of its layers has only one part, so it takes four."""
    layers = {"num_hidden_layers": 4, "layers_block_type": ["linear_attention", "moe", "full_attention", "mlp"]}
    mamba = {"mamba_num_heads": 4, "mamba_head_dim": 8, "ssm_state_size": 8, "n_groups": 2, "chunk_size": 16}
    return _make_config("nemotron_h", **_TEXT | layers, **mamba, **_ROUTED, moe_shared_expert_intermediate_size=16)


_ROUTED = {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
_LATENT = {**_IDS, **_SIZES, **_ROUTED, "num_key_value_heads": 4, "max_position_embeddings": 1024}
_LATENT |= {"kv_lora_rank": 16, "q_lora_rank": 16, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 16}
_INDEXER = {"indexer_n_heads": 8, "indexer_head_dim": 8, "indexer_budget": WINDOW, "hc_count": 2, "hc_lowrank": 8}
_NGRAMS = {"ple_layer_ids": [1], "heads_per_ngram": 2, "ngram_vocab_size_base": 64, "split_ngram_parts": 2}
_HYBRID_MOE = {**_HYBRID, **_EXPERTS, "shared_expert_intermediate_size": 16}
CONFIGS: dict[str, Callable[[dict[str, int]], Any]] = {
    "llama": lambda _: _make_config("llama", **_TEXT),
    "qwen3": lambda _: _make_config("qwen3", **_TEXT),
    "qwen3_moe": lambda _: _make_config("qwen3_moe", **_TEXT, **_EXPERTS),
    "qwen3_vl": _make_qwen("qwen3_vl", {**_TEXT, "rope_parameters": _MROPE}, deepstack_visual_indexes=[0]),
    "qwen3_5": _make_qwen("qwen3_5", _HYBRID),
    "qwen3_5_moe": _make_qwen("qwen3_5_moe", _HYBRID_MOE),
    "qwen4": _make_qwen("qwen4", _HYBRID | _INDEXER),
    "qwen4_moe": _make_qwen("qwen4_moe", _HYBRID_MOE | _INDEXER | _NGRAMS),
    "nemotron_h": _make_nemotron_h,
    "gemma3": _make_gemma3,
    "gemma4": _make_gemma4,
    "gemma4_unified": _make_gemma4_unified,
    "muse_glimmer": _make_muse_glimmer,
    "glm4_moe_lite": lambda _: _make_config("glm4_moe_lite", **_LATENT),
    "mistral4": _make_mistral4,
    "gpt_oss": lambda _: _make_config("gpt_oss", **_TEXT, **_SLIDING, num_local_experts=4, num_experts_per_tok=2),
    "mistral3": _make_mistral3,
    "phi3": lambda _: _make_config("phi3", **_TEXT, sliding_window=WINDOW),
    "gpt2": lambda _: _make_config("gpt2", **_IDS, n_embd=32, n_layer=2, n_head=4, n_positions=1024, **_NO_DROPOUT),
    "idefics3": _make_idefics3,
    "llava": _make_llava,
}
"""`model_type` -> its config, given the ids of its special tokens."""

_QWEN_PROCESSOR = TinyProcessor(
    {"image_token": "<|image_pad|>", "video_token": "<|video_pad|>"}
    | {"vision_start_token": "<|vision_start|>", "vision_end_token": "<|vision_end|>"},
    "<|vision_start|><|image_pad|><|vision_end|>",
    {"processor_class": "Qwen3VLProcessor"},
    {"image_processor_type": "Qwen2VLImageProcessor", "patch_size": 8}
    | {"size": {"shortest_edge": 32 * 32, "longest_edge": 64 * 64}},
)
_TILE_TOKENS = tuple(f"<row_{row}_col_{column}>" for row in (1, 2) for column in (1, 2))
PROCESSORS = {
    **dict.fromkeys(("qwen3_vl", "qwen3_5", "qwen3_5_moe", "qwen4", "qwen4_moe"), _QWEN_PROCESSOR),
    "gemma3": TinyProcessor(
        {"boi_token": "<start_of_image>", "eoi_token": "<end_of_image>", "image_token": "<image_soft_token>"},
        "<start_of_image>",
        {"processor_class": "Gemma3Processor", "image_seq_length": 4},
        {"image_processor_type": "Gemma3ImageProcessor", "size": {"height": 32, "width": 32}},
    ),
    "gemma4": TinyProcessor(
        {"boi_token": "<|image>", "eoi_token": "<image|>", "image_token": "<|image|>", "video_token": "<|video|>"}
        | {"audio_token": "<|audio|>", "boa_token": "<|audio>", "eoa_token": "<audio|>"},
        "<|image|>",
        {"processor_class": "Gemma4Processor"},
        {"image_processor_type": "Gemma4ImageProcessor", "patch_size": 2}
        | {"pooling_kernel_size": 2, "max_soft_tokens": 70},
    ),
    "mistral3": TinyProcessor(
        {"image_token": "[IMG]"},
        "[IMG]",
        {"processor_class": "PixtralProcessor", "patch_size": 8, "spatial_merge_size": 2},
        {"image_processor_type": "PixtralImageProcessor", "patch_size": 8, "size": {"longest_edge": 32}},
        ("[IMG_BREAK]", "[IMG_END]"),
    ),
    "idefics3": TinyProcessor(
        {"image_token": "<image>"},
        "<image>",
        {"processor_class": "Idefics3Processor", "image_seq_len": 4},
        {"image_processor_type": "Idefics3ImageProcessor", "do_image_splitting": False}
        | {"size": {"longest_edge": 64}, "max_image_size": {"longest_edge": 32}},
        ("<fake_token_around_image>", "<global-img>", "<end_of_utterance>", *_TILE_TOKENS),
    ),
    "llava": TinyProcessor(
        {"image_token": "<image>"},
        "<image>\n",
        {"processor_class": "LlavaProcessor", "patch_size": 8}
        | {"vision_feature_select_strategy": "default", "num_additional_image_tokens": 1},
        {"image_processor_type": "CLIPImageProcessor", "size": {"shortest_edge": 32}}
        | {"crop_size": {"height": 32, "width": 32}},
        takes_strings=False,
    ),
}
"""The families that take images."""
NEEDS_TORCHVISION = ("mistral3",)
"""The model families whose processor cannot be imported without torchvision."""


def tiny_family_folder(folder: Path, family: str, *, seed: int = 0) -> Path:
    """Saves a model of `family`, a key of `CONFIGS`, into `folder`. Equal seeds give equal weights."""
    tokenizer: Any = tiny_tokenizer()
    ids: dict[str, int] = {}
    if processor := PROCESSORS.get(family):
        tokenizer.add_tokens([*processor.tokens.values(), *processor.extra_tokens], special_tokens=True)
        tokenizer._set_model_specific_special_tokens(processor.tokens)
        string = "{{ message['content'] }}" if processor.takes_strings else ""
        tokenizer.chat_template = _TEMPLATE.replace("IMAGE", processor.image).replace("STRING", string)
        ids = {name: tokenizer.convert_tokens_to_ids(token) for name, token in processor.tokens.items()}
        write_json(folder / "processor_config.json", processor.settings)
        write_json(folder / "preprocessor_config.json", processor.image_settings)
    config = CONFIGS[family](ids)
    with torch.random.fork_rng(devices=[]), quiet():
        torch.manual_seed(seed)
        model = get_model_kind(config).auto_class.from_config(config)
        for name, parameter in model.named_parameters():  # large enough that greedy output varies
            if parameter.dim() > 1:
                torch.nn.init.normal_(parameter, std=0.05 if "embed_tokens" in name and "gemma" in family else 0.3)
        model.generation_config.eos_token_id = 2
        model.generation_config.pad_token_id = 0
        model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def make_image_bytes(seed: int, size: tuple[int, int] = (32, 32), format: str = "PNG") -> bytes:
    """An image file of random pixels; `size` is width and height."""
    pixels = np.random.default_rng(seed).integers(0, 256, (size[1], size[0], 3), dtype=np.uint8)
    file = BytesIO()
    PIL.Image.fromarray(pixels).save(file, format)
    return file.getvalue()


def write_image_rows(path: Path, images: Sequence[Sequence[int]], *, as_pairs: bool = False) -> Path:
    """Writes one row for each entry of `images`, which holds the seeds of its images, and those beside it."""
    rows = []
    for index, seeds in enumerate(images):
        for seed in seeds:
            (path.parent / f"{seed}.png").write_bytes(make_image_bytes(seed))
        answers = {"chosen": f"yes {index}", "rejected": "no"} if as_pairs else {"completion": f"number {index}"}
        rows.append(
            {"prompt": "<image>" * len(seeds) + "what?", **answers, "images": [f"{seed}.png" for seed in seeds]}
        )
    return write_jsonl(path, rows)
