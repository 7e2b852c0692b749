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
from typing import TYPE_CHECKING, Any

import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.models.architectures import get_architecture
from lmray.models.exporting._llm_compressor import SMOOTHING_FAILED
from lmray.models.hetero import MODEL_TYPE as HETERO
from lmray.models.kinds import get_model_kind
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.quantization import get_embedding_ids, list_quantized_layers
from lmray.models.loading.stored_weights import read_stored_headers
from lmray.models.loading.unloaded_weights import find_unloaded_weights
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.storage.files import MANIFEST, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

SCHEMES = ("fp8", "w8a8", "w4a16")
CALIBRATED_SCHEMES = ("w8a8", "w4a16")
GROUP_SIZES = (128, 64, 32)
"""Weights that share a scale in `w4a16`: the sizes of vLLM's kernels, best first."""
PYTHON_VARIABLE = "LMRAY_QUANTIZER_PYTHON"
DEFAULT_PYTHON = "~/llm-compressor/bin/python"
RELEASE = "llmcompressor==0.15.0"
INSTALL = f"python -m venv ~/llm-compressor && ~/llm-compressor/bin/pip install {RELEASE}"
INSTALL_HINT = f"run `{INSTALL}`, or name another interpreter that has it in {PYTHON_VARIABLE}"
SCRIPT = Path(__file__).with_name("_llm_compressor.py")
UNINHERITED_VARIABLES = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV", "RANK", "WORLD_SIZE", "LOCAL_RANK")
POLL_S = 1.0
NUM_LOG_LINES = 4
PROBE = """
import os, sys
from importlib.util import find_spec
if find_spec("llmcompressor") is None:
    print("no library")
elif not os.path.isdir(os.path.join(find_spec("transformers").submodule_search_locations[0], "models", sys.argv[1])):
    print("no architecture")
"""
"""Says what the quantizer's environment lacks, without the half minute that importing it takes."""
logger = get_logger(__name__)


def find_quantizer() -> str:
    """The interpreter that has llm-compressor. Raises CapacityError if this machine has none."""
    program = os.environ.get(PYTHON_VARIABLE, DEFAULT_PYTHON)
    if (found := shutil.which(Path(program).expanduser())) is None:
        raise CapacityError("llm-compressor", f"`{program}` is not on this node", hint=INSTALL_HINT)
    return found


def check_quantizer_environment(config: PreTrainedConfig, *, where: str) -> None:
    """Raises CapacityError if this machine has no llm-compressor, and ConfigError if the release of `transformers` that
    it pins does not have the model of `config`."""
    python = find_quantizer()
    package = type(config).__module__.split(".")[-2]  # transformers.models.PACKAGE.configuration_NAME
    command = [python, "-c", PROBE, package]
    probe = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, env=_list_variables(), check=False)
    if b"no library" in probe.stdout:
        raise CapacityError("llm-compressor", f"is not installed for `{python}`", hint=INSTALL_HINT)
    if b"no architecture" in probe.stdout:
        found = f"the `transformers` that llm-compressor uses, in `{python}`, does not have `{config.model_type}`"
        raise ConfigError(where, found, hint="keep it unquantized")


def is_smoothed(scheme: str, config: PreTrainedConfig) -> bool:
    """Whether SmoothQuant comes before GPTQ. With a wrong idea of the model's layout, it would ruin the model."""
    return scheme == "w8a8" and get_architecture(config.model_type).smoothquant


def list_input_widths(model: PreTrainedModel, *, where: str) -> set[int]:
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
        command = [find_quantizer(), SCRIPT, source.absolute(), target.absolute(), scheme, str(group_size), rows]
        options = ["smooth"] if is_smoothed(scheme, model.config) else []
        code = _run([*command, *options], log, device, progress)
        if options and code == SMOOTHING_FAILED:
            logger.warning("SmoothQuant changed the logits of this model, so it is quantized with GPTQ alone")
            code = _run(command, log, device, progress)
        if code or not (target / "config.json").is_file():
            tail = "\n".join(log.read_text(encoding="utf-8", errors="replace").strip().splitlines()[-NUM_LOG_LINES:])
            hint = "try another scheme; `fp8` is the simplest, as it does not run the model"
            if code < 0:
                hint = "it needs host memory for the unquantized model"
            elif scheme == "fp8":
                hint = f"lmray is tested with {RELEASE}"
            raise ArtifactError("llm-compressor", f"exited with code {code}; end of its log:\n{tail}", hint=hint)

    _restore_metadata(model, source, target)

    unloaded = find_unloaded_weights(model)
    if unloaded.kept and not unloaded.kept.keys() <= read_stored_headers(target).keys():
        unloaded = unloaded.drop("llm-compressor does not write them")
    unloaded.report(target)


def _restore_metadata(model: PreTrainedModel, source: Path, target: Path) -> None:
    """Gives `target` the other files of `source`, as this release of `transformers` wrote them. Of what llm-compressor
    wrote there, only the `quantization_config` stays."""
    quantization = json.loads((target / "config.json").read_text(encoding="utf-8"))["quantization_config"]
    # `ignore` has the names in the files, as vLLM needs. `transformers` matches the names of its modules, and would
    # take a head that is stored under another name, as GPT-NeoX's, for a quantized one whose scales are missing.
    head = next(name for name, module in model.named_modules() if module is model.get_output_embeddings())
    quantization["ignore"] = sorted({*(quantization.get("ignore") or ()), head})

    (target / "recipe.yaml").unlink(missing_ok=True)
    copy_metadata(source, target)
    config = json.loads((target / "config.json").read_text(encoding="utf-8"))
    write_json(target / "config.json", config | {"quantization_config": quantization})


def copy_metadata(source: Path, target: Path) -> None:
    """Copies all of a model folder but its weights, also from subfolders such as that of the named chat templates."""
    for path in source.rglob("*"):
        if path.is_file() and ".safetensors" not in path.name and path.name != MANIFEST:
            copy = target / path.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)


def _list_variables() -> dict[str, str]:
    """The environment variables of the quantizer's interpreter."""
    variables = {name: value for name, value in os.environ.items() if name not in UNINHERITED_VARIABLES}
    return variables | {"PYTHONSAFEPATH": "1", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": str(torch.get_num_threads())}


def _run(command: Sequence[Any], log: Path, device: str, progress: ProgressCallback) -> int:
    variables = _list_variables()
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
