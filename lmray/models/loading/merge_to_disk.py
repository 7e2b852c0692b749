"""Merges an adapter into its base model and saves a full model for `from_pretrained`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftModel
from safetensors import SafetensorError, safe_open

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.adapter_keys import match_adapter_keys
from lmray.models.loading.classifier import add_score_head, to_classifier
from lmray.models.loading.lazy_model import LazyModel, Reader, load_lazy_model
from lmray.models.loading.load import load_config, load_tokenizer, save_tokenizer
from lmray.models.loading.progress import track_merging, track_writing
from lmray.models.loading.stored_weights import StoredWeights
from lmray.models.loading.weight_files import ModelWriter, choose_stored_dtypes, save_model
from lmray.models.merge_in_memory import (
    PEFT_WRAPPERS,
    check_probe_logits,
    compute_probe_logits,
    has_tied_weights,
    merge_adapter,
    merge_and_verify,
    untie_embeddings,
)
from lmray.models.merge_rounding import MergeRounding, RoundingMeter, require_float32, sample_values
from lmray.models.peft_internals import BaseTunerLayer, ParamWrapper, TrainableTokensWrapper
from lmray.models.pooling.spec import PoolingTask
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.models.saved import copy_call_files
from lmray.models.vision.processor import ImageProcessor
from lmray.scheduling.resources.hardware import is_out_of_memory
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress

if TYPE_CHECKING:
    from transformers import PreTrainedModel

WEIGHTS = "adapter_model.safetensors"
LAYER_INDEX = re.compile(r"\.\d+\.")
PRUNING_FILE = "pruning.json"
"""The pruning record, stored with a pruned model's weights and copied to models merged from it."""
logger = get_logger(__name__)


def changes_tied_embeddings(base: Path, adapter: Path, *, trust_remote_code: bool = False) -> bool:
    """Whether the adapter changes the input or output embedding of a base model that ties them."""
    config = load_config(base, trust_remote_code=trust_remote_code)
    if not getattr(config.get_text_config(), "tie_word_embeddings", False):
        return False
    try:
        with safe_open(adapter / WEIGHTS, framework="pt") as file:
            return any(LAYER_INDEX.search(name) is None for name in file.keys())  # noqa: SIM118
    except (SafetensorError, OSError):  # reported by the merge
        return False


def write_merged(
    base: Path,
    adapter: Path | None,
    target: Path,
    *,
    dtype: str = "auto",
    rope_scaling: RopeScaling | None = None,
    trust_remote_code: bool = False,
    pooling: PoolingTask | None = None,
    as_classifier: bool = False,
    final_dtype: str | None = None,
    is_widened: bool = False,
    progress: ProgressCallback = ignore_progress,
) -> MergeRounding:
    """Writes the model in `base`, with `rope_scaling` and with `adapter` merged in (None: no adapter), to `target`.

    Merges in float32, a weight at a time, and casts once to `dtype` (`float32`, `bfloat16`; `auto`: the base model's,
    and float32 for the tensors that it stores so). Uses the adapter's tokenizer if it has one. Copies the pruning
    record, and the tensors that `transformers` does not load. Raises ArtifactError if the adapter is not mergeable,
    does not match the base model, or contains NaN or infinity.

    With `as_classifier`, the adapter holds a score head, and a sequence classifier is written. With `pooling`, the
    model is an embedder or a reranker, whose other modules the caller copies. With `is_widened`, the model is written
    in float32 whatever `dtype` is, and its config says that it needs float32.

    Returns how much of the adapter's update is left in `dtype`, or in the `final_dtype` to which the caller will round
    the files, if that is coarser. The caller mends a loss, because the remedy depends on what the model is for.
    """
    if is_widened:
        dtype = "float32"
    with quiet():
        config = load_config(base, trust_remote_code=trust_remote_code, pooling=pooling)
        written_dtype = (config.dtype or torch.float32) if dtype == "auto" else getattr(torch, dtype)
        lazy = load_lazy_model(
            base,
            "float32",
            trust_remote_code=trust_remote_code,
            rope_scaling=rope_scaling,
            pooling=pooling,
            progress=progress,
        )
        in_float32 = set[str]()
        if dtype == "auto" and written_dtype != torch.float32:  # such as the decay rates of a hybrid's recurrent layers
            in_float32 = StoredWeights(lazy.model, base).list_float32()

        if is_widened:
            require_float32(lazy.model.config)
        if as_classifier:
            add_score_head(lazy.model)

        rounded_to = [written_dtype, getattr(torch, final_dtype)] if final_dtype else [written_dtype]
        meter = RoundingMeter(max(rounded_to, key=lambda candidate: torch.finfo(candidate).eps))
        write = _write_streamed if lazy.has_lazy_weights else _write_whole
        write(lazy, adapter, target, written_dtype, in_float32, meter, progress, as_classifier=as_classifier)

        tokenizer_from = adapter if adapter is not None and (adapter / "tokenizer_config.json").is_file() else base
        save_tokenizer(load_tokenizer(tokenizer_from, chat=False, trust_remote_code=trust_remote_code), target)
    if processor := ImageProcessor.find(base):  # an imported adapter may have a tokenizer only
        processor.save(target)
    if (base / PRUNING_FILE).is_file():
        shutil.copy(base / PRUNING_FILE, target)
    copy_call_files(adapter or base, target)  # an adapter outdates the call of its base model
    return meter.summarize()


def _write_whole(
    loaded: LazyModel,
    adapter: Path | None,
    target: Path,
    dtype: torch.dtype,
    in_float32: Collection[str],
    meter: RoundingMeter,
    progress: ProgressCallback,
    *,
    as_classifier: bool,
) -> None:
    model = loaded.model
    samples = {name: sample_values(weight) for name, weight in model.named_parameters(remove_duplicate=False)}
    if adapter is not None:
        with _blame(adapter), track_merging(attached := _attach(model, adapter), progress):
            model = merge_and_verify(attached)
    if as_classifier:
        model = to_classifier(model)

    dtypes = choose_stored_dtypes(model, dtype, in_float32)
    for name, weight in model.named_parameters():
        if name in samples and dtypes[name] == dtype:
            meter.add(samples[name], weight)
    for name, tensor in model.state_dict(keep_vars=True).items():
        tensor.data = tensor.data.to(dtypes[name])
    with track_writing(target, sum(parameter.nbytes for parameter in model.parameters()), progress):
        if in_float32:  # `save_model` would take one dtype for all, that of the first weight
            weights = model.state_dict()
            target.mkdir(parents=True, exist_ok=True)
            ModelWriter(model, dtype, in_float32=in_float32).write(target, lambda name, _rank: weights[name])
        else:
            save_model(model, target)


def _write_streamed(
    lazy: LazyModel,
    adapter: Path | None,
    target: Path,
    dtype: torch.dtype,
    in_float32: Collection[str],
    meter: RoundingMeter,
    progress: ProgressCallback,
    *,
    as_classifier: bool,
) -> None:
    originals = {name: lazy.get_reader(weight) for name, weight in lazy.model.named_parameters(remove_duplicate=False)}
    if adapter is not None:
        with _blame(adapter):
            _merge_lazily(lazy, adapter, progress)
    model = to_classifier(lazy.model) if as_classifier else lazy.model
    weights = model.state_dict()
    dtypes = choose_stored_dtypes(model, dtype, in_float32)

    def read_and_measure(name: str, _rank: int) -> torch.Tensor:
        is_changed = name in originals and lazy.get_reader(weights[name]) is not originals[name]
        if not is_changed or dtypes[name] != dtype:
            return lazy.read(weights[name])
        before = sample_values(originals[name]())  # first, so that the two tensors are not in memory together
        merged = lazy.read(weights[name])
        meter.add(before, merged)
        return merged

    target.mkdir(parents=True, exist_ok=True)
    with lazy.report_reads("writing weights", progress):
        ModelWriter(model, dtype, in_float32=in_float32).write(target, read_and_measure)


def _merge_lazily(lazy: LazyModel, adapter: Path, progress: ProgressCallback) -> None:
    """`merge_and_verify`, after which `lazy` merges each weight as it is read. The check reads the model twice."""
    matrices = (
        weight for layer in find_decoder_layers(lazy.model) for weight in layer.parameters() if weight.dim() > 1
    )
    stored = {weight: lazy.get_reader(weight) for weight in matrices}
    with lazy.activate():
        attached = _attach(lazy.model, adapter)
    if any(lazy.get_reader(weight) is not reader for weight, reader in stored.items()):
        logger.warning("adapter %s rewrites base weights when it is loaded, so they stay in host memory", adapter)
    with lazy.activate(), lazy.report_reads("running the unmerged model", progress):
        expected = compute_probe_logits(attached.eval())
    _defer_merges(lazy, adapter)
    with lazy.activate(), lazy.report_reads("checking the merged model", progress):
        check_probe_logits(merge_adapter(attached), expected)


def _defer_merges(lazy: LazyModel, adapter: Path) -> None:
    """Takes the adapter's layers out of the model, and makes each the reader of the weights that it changes."""
    if has_tied_weights(lazy.model):
        untie_embeddings(lazy.model, lambda weight: lazy.make_weight(weight, lazy.get_reader(weight)))
    shared = {id(weight): weight for weight in lazy.model.parameters()}
    for layer in _unload_layers(lazy.model):
        base = layer.get_base_layer()
        names = [layer.parameter_name] if isinstance(layer, ParamWrapper) else dict(base.named_parameters())
        readers = {name: lazy.get_reader(base.get_parameter(name)) for name in names}
        for name in names:
            lazy.set_reader(base.get_parameter(name), partial(_read_merged, name, layer, readers, shared, adapter))


def _unload_layers(parent: torch.nn.Module) -> Iterator[Any]:
    """Replaces PEFT's layers below `parent` by their base layers, and yields them in the order in which PEFT merges.
    Leaves to PEFT the layers that it unloads in another way, such as `modules_to_save`."""
    for name, module in list(parent.named_children()):
        layer: Any = module.token_adapter if isinstance(module, TrainableTokensWrapper) else module
        while isinstance(layer, ParamWrapper):  # there is one for each stacked matrix
            yield layer
            layer = layer.base_layer
        inner = getattr(layer, "base_layer", None)
        is_plain = isinstance(layer, BaseTunerLayer) and not hasattr(layer, "unload_and_optionally_merge_module")
        if is_plain and inner is not None and not isinstance(inner, PEFT_WRAPPERS):
            yield layer
            layer = inner
        if not isinstance(layer, PEFT_WRAPPERS):
            setattr(parent, name, layer)
            yield from _unload_layers(layer)


@torch.no_grad()
def _read_merged(
    name: str, layer: Any, readers: Mapping[str, Reader], shared: dict[int, Any], adapter: Path
) -> torch.Tensor:
    """The merged weight `name` of the base layer of `layer`. PEFT merges a copy of `layer`, which has the values of
    `readers` and shares all other parameters."""
    parameters = dict(shared)
    for key, read in readers.items():
        weight = layer.get_base_layer().get_parameter(key)
        parameters[id(weight)] = torch.nn.Parameter(read().to(weight.dtype), requires_grad=False)
    copy = deepcopy(layer, parameters)
    with _blame(adapter):
        copy.merge()  # `safe_merge` would need two more copies of the weight
        merged = copy.get_base_layer().get_parameter(name).data
        if not all(bound.isfinite() for bound in merged.aminmax()):
            raise ValueError("its merged weights contain NaN or infinity")
    return merged


def _attach(model: PreTrainedModel, adapter: Path) -> Any:
    attached = PeftModel.from_pretrained(model, str(match_adapter_keys(adapter, model)), torch_device="cpu")
    if attached.active_peft_config.is_prompt_learning:
        found = "cannot be merged: its virtual tokens are not weights of the model"
        raise ArtifactError(str(adapter), found, hint="`--format peft` exports it unmerged")
    return attached


@contextmanager
def _blame(adapter: Path) -> Iterator[None]:
    """Turns what PEFT raises within the block into an ArtifactError that names `adapter`."""
    try:
        yield
    except (SafetensorError, ValueError, TypeError, KeyError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        first = (str(error).strip().splitlines() or [type(error).__name__])[0]
        hint = "train it again, or serve another version"
        raise ArtifactError(str(adapter), f"cannot be merged: {first[:200]}", hint=hint) from None
