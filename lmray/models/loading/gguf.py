"""Converts a GGUF file to a safetensors model folder.

An artifact or an export has the model's own config, generation config and tokenizer beside the file, and only its
weights are read from the file. A file alone is left to `transformers`, which rebuilds all that from its metadata.

`transformers` does not read a GGUF file's RoPE scaling, so it is recovered here: from metadata keys for `linear` and
`yarn`, and from a tensor of frequency divisors for `llama3`. Shapes: P frequencies of a head.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from gguf import GGUFReader, ReaderTensor, dequantize
from huggingface_hub.errors import StrictDataclassError
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig, AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.models.architectures import get_architecture
from lmray.models.gguf_layout import make_name_map, reorder_rows
from lmray.models.loading.lazy_model import LazyModel, Reader
from lmray.models.loading.load import load_config, load_empty_model, make_model
from lmray.models.loading.sharded_load import weights_on_meta
from lmray.models.loading.weight_files import ModelWriter
from lmray.models.quiet import quiet
from lmray.models.saved import BFLOAT16_DIGESTS, CONFIG, GGUF_CONFIGS, copy_call_files
from lmray.store.artifacts.artifact import GGUF_FILE
from lmray.store.storage.files import replace_folder, sha256_file, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

    from lmray.models.types import HFModel

logger = get_logger(__name__)


def convert_gguf(gguf: Path, folder: Path) -> None:
    """Writes the file `gguf` as a model folder, atomically: weights, tokenizer and chat template. The weights get the
    dtype of the config beside the file, or else bfloat16."""
    has_tokenizer = all((gguf.parent / name).is_file() for name in ("tokenizer.json", "tokenizer_config.json"))
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".gguf-") as scratch, quiet():
        target = Path(scratch) / "model"
        model = _find_described_model(gguf) if has_tokenizer else None
        if model is None:
            _load_from_metadata(gguf).save_pretrained(target)
        else:
            _write_described_model(model, gguf, target)
            _record_configs(gguf, target)

        if has_tokenizer:
            # Given `gguf_file`, transformers takes this vocabulary too, but then has neither the special tokens nor
            # the chat template.
            tokenizer = AutoTokenizer.from_pretrained(gguf.parent, trust_remote_code=False)
        else:
            tokenizer = AutoTokenizer.from_pretrained(gguf.parent, gguf_file=gguf.name, trust_remote_code=False)
        tokenizer.save_pretrained(target)
        copy_call_files(gguf.parent, target)
        replace_folder(target, folder)
        shutil.rmtree(target)


def load_lazy_gguf(folder: Path, dtype: str = "float32") -> LazyModel:
    """The model of the GGUF file and the configs that a run wrote to `folder`, with lazy weights."""
    with quiet(), weights_on_meta():
        lazy = LazyModel(make_model(load_config(folder), dtype).eval())
    lazy.defer_weights(make_weight_readers(lazy.model, folder / GGUF_FILE).__getitem__)
    if (folder / "generation_config.json").is_file():
        lazy.model.generation_config = GenerationConfig.from_pretrained(folder, local_files_only=True)
    return lazy


def load_gguf(folder: Path, dtype: str, *, device: str) -> Any:
    """The model that `convert_gguf` would write for a run's `folder`, without taking disk space for it."""
    lazy = load_lazy_gguf(folder, dtype)
    stored_dtype = load_config(folder).dtype or torch.float32
    for weight in lazy.model.parameters():
        weight.data = lazy.read(weight).to(stored_dtype).to(weight.dtype)
    return lazy.model.to(device)


def make_weight_readers(model: HFModel, file: Path) -> dict[str, Reader]:
    """For each weight of `model`, by name, a function that reads it from the GGUF `file`, dequantized. Raises
    ArtifactError unless the file has exactly the model's weights."""
    stored = {tensor.name: tensor for tensor in GGUFReader(file).tensors if not tensor.name.startswith("rope_")}
    names = make_name_map(model.config)
    readers: dict[str, Reader] = {}
    for name, parameter in model.named_parameters():
        tensor = stored.pop(names.get_name(name, try_suffixes=(".weight", ".bias")) or name, None)
        if tensor is None or tensor.shape.tolist()[::-1] != list(parameter.shape):  # GGUF lists the last axis first
            raise ArtifactError(str(file), f"has no `{name}` of the shape {list(parameter.shape)}")
        rows = reorder_rows(torch.arange(len(parameter)), name.rpartition(".")[0], model.config)
        readers[name] = partial(_read_dequantized, file, tensor, rows.argsort())
    if stored:
        raise ArtifactError(str(file), f"has `{min(stored)}`, which the model lacks")
    return readers


def _read_dequantized(file: Path, tensor: ReaderTensor, rows: torch.Tensor) -> torch.Tensor:
    """The `rows` of `tensor`. Not from the reader's memory map, whose pages would stay in this process's memory."""
    HEARTBEAT.beat(f"reading {tensor.name}")
    data = np.fromfile(file, tensor.data.dtype, tensor.data.size, offset=tensor.data_offset).reshape(tensor.data.shape)
    return torch.from_numpy(dequantize(data[rows.numpy()], tensor.tensor_type))


def _find_described_model(gguf: Path) -> Any | None:
    """The model of the config beside `gguf`, on the meta device. None without a config that fits the file's weights,
    and if the folder has safetensors: then the config is theirs."""
    if not (gguf.parent / "config.json").is_file() or any(gguf.parent.glob("*.safetensors*")):
        return None
    try:
        model = load_empty_model(gguf.parent)
        if not get_architecture(model.config.model_type).gguf or hasattr(model.config, "quantization_config"):
            return None
        make_weight_readers(model, gguf)
    except ArtifactError as error:
        logger.warning("the config beside %s is not used: %s %s", gguf.name, error.where, error.found)
        return None
    return model


def _write_described_model(model: PreTrainedModel, gguf: Path, target: Path) -> None:
    """Writes the empty `model` with the weights in `gguf`, and with the generation config beside that file."""
    dtype = model.dtype
    readers = make_weight_readers(model, gguf)
    model.load_state_dict({name: read().bfloat16() for name, read in readers.items()}, assign=True, strict=False)
    model.tie_weights()
    model.save_pretrained(target)

    # Run keys and adapters know a GGUF model by the digests of these files, so another dtype keeps those digests.
    if dtype != torch.bfloat16:
        digests = {path.name: sha256_file(path) for path in target.glob("*.safetensors")}
        shutil.rmtree(target)
        target.mkdir()
        ModelWriter(model, dtype).write(target, lambda name, _rank: readers[name]())
        write_json(target / BFLOAT16_DIGESTS, digests)

    if (generation_config := gguf.with_name("generation_config.json")).is_file():
        shutil.copyfile(generation_config, target / generation_config.name)


def _record_configs(gguf: Path, target: Path) -> None:
    """Writes `GGUF_CONFIGS`, since run keys know a GGUF teacher by the config that its metadata gives."""
    try:
        config = AutoConfig.from_pretrained(gguf.parent, gguf_file=gguf.name, trust_remote_code=False)
        config = _correct_config(config, gguf)
    except (ValueError, StrictDataclassError):  # the metadata cannot describe this model, so no run key holds it
        return
    config.dtype = torch.bfloat16
    model_class = cast(type, MODEL_FOR_CAUSAL_LM_MAPPING[type(config)])
    config.architectures = [model_class.__name__]
    beside = json.loads((target / CONFIG).read_bytes())
    write_json(target / GGUF_CONFIGS, {"beside": beside, "metadata": json.loads(config.to_json_string())})


def _load_from_metadata(gguf: Path) -> Any:
    """The model in bfloat16. `transformers` refuses to save a model loaded from GGUF, whose config marks it as
    quantized, so the weights move into a new model without `quantization_config`."""
    loaded = AutoModelForCausalLM.from_pretrained(
        gguf.parent, gguf_file=gguf.name, dtype=torch.bfloat16, use_kernels=False
    )
    config = _correct_config(loaded.config, gguf)
    with torch.device("meta"):
        model = type(loaded)(config)
    model.load_state_dict(loaded.state_dict(), assign=True)
    model.tie_weights()
    return model


def _correct_config(config: PreTrainedConfig, gguf: Path) -> PreTrainedConfig:
    """The `config` that `transformers` has read from `gguf`, unquantized and with the file's RoPE scaling."""
    config_fields = config.to_dict()
    config_fields.pop("quantization_config", None)
    config_fields.pop("_name_or_path", None)
    if (rope := config_fields.get("rope_parameters") or {}).get("rope_type") == "default":
        config_fields["rope_parameters"] = rope | _read_rope_scaling(gguf, rope["rope_theta"])
    return type(config).from_dict(config_fields)


def _read_rope_scaling(path: Path, rope_theta: float) -> dict[str, Any]:
    """The file's additions to `rope_parameters`. Raises ValueError for a scaling that `transformers` does not have."""
    reader = GGUFReader(path)
    prefix = f"{reader.fields['general.architecture'].contents()}.rope.scaling."
    keys = {key.removeprefix(prefix): item.contents() for key, item in reader.fields.items() if key.startswith(prefix)}
    tensors = {entry.name: entry.data for entry in reader.tensors if entry.name.startswith("rope_")}
    kind = keys.get("type", "linear" if "factor" in keys else "none")
    if "rope_freqs.weight" in tensors and kind == "none":
        return _fit_llama3(np.asarray(tensors["rope_freqs.weight"], dtype=np.float64), rope_theta)
    if tensors or kind not in ("none", "linear", "yarn"):
        raise ValueError(f"its RoPE scaling ({', '.join(tensors) or kind}) is not supported")
    if kind == "none" or keys.get("factor", 1.0) in (0.0, 1.0):
        return {}
    scaling = {"rope_type": kind, "factor": float(keys["factor"])}
    if kind == "yarn":
        names = {"original_context_length": "original_max_position_embeddings"}
        names |= {"yarn_beta_fast": "beta_fast", "yarn_beta_slow": "beta_slow"}
        scaling |= {config_key: keys[gguf_key] for gguf_key, config_key in names.items() if gguf_key in keys}
    return scaling


def _fit_llama3(divisors_P: np.ndarray, rope_theta: float) -> dict[str, Any]:
    factor = float(np.float32(divisors_P.max()).round(4))
    if np.allclose(divisors_P, 1.0):
        return {}
    wavelengths_P = 2 * np.pi * rope_theta ** (np.arange(len(divisors_P)) / len(divisors_P))
    # Between the two bands, the weight of the unscaled frequency is linear in 1 / wavelength.
    weights_P = (1 / divisors_P - 1 / factor) / (1 - 1 / factor)
    for length, high in _guess_bands(weights_P, wavelengths_P):
        if np.allclose(np.clip((length / wavelengths_P - 1) / (high - 1), 0, 1), weights_P, atol=1e-3):
            bands = {"low_freq_factor": 1.0, "high_freq_factor": high, "original_max_position_embeddings": length}
            return {"rope_type": "llama3", "factor": factor, **bands}
    raise ValueError("its RoPE frequencies (rope_freqs.weight) do not follow `llama3` scaling")


def _guess_bands(weights_P: np.ndarray, wavelengths_P: np.ndarray) -> Iterator[tuple[int, float]]:
    """Candidate pairs of original context length and `high_freq_factor`: the published ones, then a fit."""
    yield from ((length, 4.0) for length in (8192, *(2**power for power in range(3, 21))))
    between = (weights_P > 1e-3) & (weights_P < 1 - 1e-3)
    if between.sum() >= 2:
        slope, offset = np.polyfit(1 / wavelengths_P[between], weights_P[between], 1)
        yield round(-slope / offset), round(float(1 - 1 / offset), 4)
