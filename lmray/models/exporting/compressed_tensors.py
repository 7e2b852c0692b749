"""Writes a model in the compressed-tensors format, which vLLM and `transformers` load, with llm-compressor.

That library pins its own `transformers`, so it runs in an environment of its own, as vLLM does.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.heartbeat import HEARTBEAT
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.hetero import MODEL_TYPE as HETERO
from lmray.models.kinds import get_model_kind
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.quantization import get_embedding_ids, list_quantized_layers
from lmray.models.loading.stored_weights import read_stored_headers
from lmray.models.loading.unloaded_weights import find_unloaded_weights
from lmray.storage.files import write_json

SCHEMES = ("fp8", "w8a8", "w4a16")
CALIBRATED_SCHEMES = ("w8a8", "w4a16")
GROUP_SIZES = (128, 64, 32)
"""Weights that share a scale in `w4a16`: the sizes of vLLM's kernels, best first."""
PYTHON_VARIABLE = "LMRAY_QUANTIZER_PYTHON"
DEFAULT_PYTHON = "~/llm-compressor/bin/python"
INSTALL = "python -m venv ~/llm-compressor && ~/llm-compressor/bin/pip install llmcompressor==0.15.0"
SCRIPT = Path(__file__).with_name("_llm_compressor.py")
UNINHERITED_VARIABLES = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV", "RANK", "WORLD_SIZE", "LOCAL_RANK")
POLL_S = 1.0
NUM_LOG_LINES = 4


def find_quantizer() -> str:
    """The interpreter that has llm-compressor. Raises CapacityError if this machine has none."""
    program = os.environ.get(PYTHON_VARIABLE, DEFAULT_PYTHON)
    if (found := shutil.which(Path(program).expanduser())) is None:
        hint = f"run `{INSTALL}`, or name another interpreter that has it in {PYTHON_VARIABLE}"
        raise CapacityError("llm-compressor", f"`{program}` is not on this node", hint=hint)
    return found


def list_input_widths(model: Any, *, where: str) -> set[int]:
    """The input widths of the layers to quantize. Raises ConfigError for a model that the format cannot hold here."""
    layers = list_quantized_layers(model, get_embedding_ids(model)).values()
    for applies, what in (
        (get_model_kind(model.config).takes_images, "a vision tower"),
        (any(".experts." in name for name, _ in model.named_parameters()), "routed experts"),
        (model.config.model_type == HETERO, "layers of different widths"),
        (model.is_remote_code(), "its own code"),
        (not layers, "no `torch.nn.Linear` in its layers"),
    ):
        if applies:
            found = f"`{model.config.model_type}` has {what}"
            raise ConfigError(where, found, allowed="a dense text model", hint="keep it unquantized")
    return {layer.in_features for layer in layers}


def choose_group_size(widths: Collection[int], *, where: str, hint: str = "use `w8a8` or `fp8`") -> int:
    """The largest group that divides all input `widths`. Raises ConfigError if there is none."""
    size = next((size for size in GROUP_SIZES if math.gcd(*widths) % size == 0), None)
    if size is None:
        width = next(width for width in sorted(widths) if width % GROUP_SIZES[-1])
        found = f"`w4a16` needs layers whose inputs are a multiple of {GROUP_SIZES[-1]}, and one may have {width}"
        raise ConfigError(where, found, hint=hint)
    return size


def write_compressed(
    source: Path,
    target: Path,
    scheme: str,
    sequences: Sequence[Sequence[int]],
    *,
    device: str = "cpu",
    progress: ProgressCallback = ignore_progress,
) -> None:
    """Writes the model in `source` to the new folder `target` in `scheme`, calibrated on the token ids `sequences`.
    `progress` may end it by raising. Raises ArtifactError, with the end of its log, if the quantizer fails."""
    model = load_empty_model(source)
    widths = list_input_widths(model, where=scheme)
    group_size = choose_group_size(widths, where=scheme) if scheme == "w4a16" else 0
    with tempfile.TemporaryDirectory() as scratch:
        rows = Path(scratch, "sequences.json")
        log = Path(scratch, "log")
        write_json(rows, sequences if scheme in CALIBRATED_SCHEMES else [])
        arguments = [SCRIPT, source.absolute(), target.absolute(), scheme, str(group_size), rows]
        code = _run([find_quantizer(), *arguments], log, device, progress)
        if code or not (target / "config.json").is_file():
            tail = "\n".join(log.read_text(encoding="utf-8", errors="replace").strip().splitlines()[-NUM_LOG_LINES:])
            hint = "it needs host memory for the unquantized model" if code < 0 else f"lmray is tested with `{INSTALL}`"
            raise ArtifactError("llm-compressor", f"exited with code {code}; end of its log:\n{tail}", hint=hint)
    quantization = json.loads((target / "config.json").read_text(encoding="utf-8"))["quantization_config"]
    (target / "recipe.yaml").unlink(missing_ok=True)
    copy_metadata(source, target)  # as this version of `transformers` wrote it
    config = json.loads((target / "config.json").read_text(encoding="utf-8"))
    write_json(target / "config.json", config | {"quantization_config": quantization})

    unloaded = find_unloaded_weights(model)
    if unloaded.kept and not unloaded.kept.keys() <= read_stored_headers(target).keys():
        unloaded = unloaded.drop("llm-compressor does not write them")
    unloaded.report(target)


def copy_metadata(source: Path, target: Path) -> None:
    """Copies all of a model folder but its weights."""
    for path in source.iterdir():
        if path.is_file() and ".safetensors" not in path.name:
            shutil.copyfile(path, target / path.name)


def _run(command: Sequence[Any], log: Path, device: str, progress: ProgressCallback) -> int:
    variables = {name: value for name, value in os.environ.items() if name not in UNINHERITED_VARIABLES}
    variables |= {"PYTHONSAFEPATH": "1", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": str(torch.get_num_threads())}
    index = torch.device(device).index or 0
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpu = visible.split(",")[index] if visible else str(index)
    variables["CUDA_VISIBLE_DEVICES"] = "" if device == "cpu" else gpu
    with (
        log.open("wb") as file,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=variables) as process,
    ):
        try:
            while process.returncode is None:
                HEARTBEAT.beat("quantizing")
                progress("quantizing", 0, 1)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_S)
        finally:
            process.kill()
    progress("quantizing", 1, 1)
    return process.returncode
