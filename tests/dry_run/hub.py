"""An offline Hub cache with the published dimensions of the configs' models, a byte tokenizer, and weights of zeros in
sparse files."""

from __future__ import annotations

import hashlib
from copy import deepcopy
from pathlib import Path

import torch
import transformers
from transformers import GptOssConfig

from lmray.models.kinds import get_model_kind
from lmray.models.loading.load import load_tokenizer
from lmray.models.transformers_internals import revert_weight_conversion
from lmray.store.storage.files import write_json
from lmray.testing.families import PROCESSORS, tiny_family_folder
from lmray.testing.tiny import tiny_tokenizer
from tests.dry_run.fake_gpu import write_sparse_weights
from tests.large_models import MODELS

COMMIT = "0" * 40
NUM_SHARDS = 32
MXFP4_BLOCK_SIZE = 32


def publish(cache: Path, repo: str, *, num_layers: int | None = None) -> str:
    """Returns the model's name, which is another if it is cut to `num_layers`."""
    config = deepcopy(MODELS[repo])
    if num_layers is not None:
        repo = f"{repo}-{num_layers}-layers"
        text_config = config.get_text_config()
        text_config.num_hidden_layers = num_layers
        if getattr(text_config, "layer_types", None):
            text_config.layer_types = text_config.layer_types[-num_layers:]  # a hybrid's attention is last
    folder = write_repo(cache, repo, config)
    root = folder.parents[1]
    tokenizer = tiny_tokenizer()
    if processor := PROCESSORS.get(config.model_type):
        tokenizer = load_tokenizer(tiny_family_folder(root / "tiny", config.model_type))
        write_json(folder / "processor_config.json", processor.settings)
        write_json(folder / "preprocessor_config.json", processor.image_settings | {"patch_size": 16})
        tiny = type(config).from_pretrained(root / "tiny")
        config.update({name: value for name, value in vars(tiny).items() if name.endswith("_token_id")})
    tokenizer.chat_template += "{% if enable_thinking %}{% endif %}"
    tokenizer.save_pretrained(folder)
    config.save_pretrained(folder)
    return repo


def write_repo(cache: Path, repo: str, config) -> Path:
    """Writes config and weights, and returns their folder."""
    root = cache / f"models--{repo.replace('/', '--')}"
    folder = root / "snapshots" / COMMIT
    for directory in (folder, root / "blobs", root / "refs"):
        directory.mkdir(parents=True)
    (root / "refs" / "main").write_text(COMMIT)
    _write_shards(folder, root / "blobs", _list_tensors(config))
    config.save_pretrained(folder)
    return folder


def _write_shards(folder: Path, blobs: Path, tensors: dict) -> None:
    """A blob's name counts as its digest, so nothing is hashed."""
    names, files = list(tensors), {}
    per_shard = -(-len(names) // NUM_SHARDS)
    for start in range(0, len(names), per_shard):
        shard = {name: tensors[name] for name in names[start : start + per_shard]}
        file = f"model-{start:05d}.safetensors"
        write_sparse_weights(blob := blobs / hashlib.sha256(file.encode()).hexdigest(), shard)
        (folder / file).symlink_to(blob)
        files |= dict.fromkeys(shard, file)
    write_json(folder / "model.safetensors.index.json", {"metadata": {}, "weight_map": files})


def _list_tensors(config) -> dict[str, tuple[torch.dtype, tuple[int, ...]]]:
    with torch.device("meta"):
        if config.architectures:
            model = getattr(transformers, config.architectures[0])(deepcopy(config))
        else:
            model = get_model_kind(config).auto_class.from_config(deepcopy(config))
    state = (
        revert_weight_conversion(model, model.state_dict()) if config.model_type == "qwen3_moe" else model.state_dict()
    )
    tensors = {}
    for name, tensor in state.items():
        if isinstance(config, GptOssConfig) and name.endswith(("experts.gate_up_proj", "experts.down_proj")):
            num_experts, num_inputs, num_outputs = tensor.shape
            blocks = (num_experts, num_outputs, num_inputs // MXFP4_BLOCK_SIZE)
            tensors[f"{name}_blocks"] = torch.uint8, (*blocks, MXFP4_BLOCK_SIZE // 2)
            tensors[f"{name}_scales"] = torch.uint8, blocks
        else:
            tensors[name] = torch.bfloat16, tuple(tensor.shape)
    return tensors
