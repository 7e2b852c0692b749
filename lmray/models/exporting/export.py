"""Exports an artifact for other tools: as a full model (`hf`, `gguf`) or as an adapter (`peft`, `gguf-lora`)."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError
from lmray.models.call import ModelCall
from lmray.models.chat import CALL_FILE, DECISION_FILE
from lmray.models.exporting.adapter_base import find_base_config, name_base
from lmray.models.exporting.base_files import restore_base_files
from lmray.models.exporting.base_tokenizer import SETTINGS_FILE
from lmray.models.exporting.call_defaults import (
    needs_call_line,
    write_call_into_gguf,
    write_call_into_templates,
    write_decoding,
)
from lmray.models.exporting.card import ADAPTER_FORMATS, ModelCard
from lmray.models.exporting.compressed_tensors import copy_metadata
from lmray.models.exporting.fidelity import Fidelity, Sequences, check_fidelity
from lmray.models.exporting.gguf_adapter import ADAPTER_TYPES, write_gguf_adapter
from lmray.models.exporting.gguf_writer import K_QUANT_TYPES, TENSOR_TYPES, check_architecture, write_gguf
from lmray.models.exporting.llama_cpp import QUANTIZE, find_program
from lmray.models.exporting.modelfile import MODELFILE, render_modelfile
from lmray.models.loading.adapter_keys import match_adapter_to_base
from lmray.models.loading.load import load_empty_model, load_tokenizer
from lmray.models.loading.opened import OpenedModel
from lmray.models.loading.progress import track_writing
from lmray.models.loading.source import ARTIFACT_PREFIX, find_base, find_model, open_saved_model
from lmray.models.pooling.spec import save_prompts
from lmray.models.saved import CHAT_SETTINGS_FILE, SavedBase, SavedModel, copy_call_files
from lmray.store.artifacts.artifact import Artifact, Artifacts, name_unquantized
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.storage.files import write_atomic, write_json
from lmray.store.storage.scratch import check_new_folder, open_scratch

FORMATS = ("hf", "peft", "gguf", "gguf-lora")
DTYPES = ("auto", "float32", "bfloat16")
GGUF_TYPES = ("auto", *TENSOR_TYPES, *K_QUANT_TYPES)
QUANTIZED_TYPES = ("q8_0", *K_QUANT_TYPES)
FIDELITY_FILE = "quantization.json"
REFUSED_HINT = "choose another scheme; `--no-compare` writes this one as it is"
logger = get_logger(__name__)

PROMPT_FILES = (
    "**/*.jinja", "chat_template.json", "tokenizer_config.json", CHAT_SETTINGS_FILE, DECISION_FILE, MODELFILE,
)  # fmt: skip
"""The other files that hold parts of prompts. The chat template in a GGUF file also lies beside it."""
FLAG = "--with-system-message"


def export(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    format: str = "hf",
    *,
    dtype: str = "auto",
    gguf_type: str = "auto",
    compare: bool = True,
    sequences: Sequences = (),
    progress: ProgressCallback = ignore_progress,
    trust_remote_code: bool = False,
    copy_base: bool = True,
    with_system_message: bool = True,
    may_widen: bool = True,
    on_written: Callable[[], object] = lambda: None,
) -> Fidelity | None:
    """Writes `artifact` to the folder `target`, atomically, and calls `on_written`. Until that has returned, the same
    call finishes an interrupted export.

    `hf`: model, tokenizer and chat template for `from_pretrained`; an adapter is merged into its base model in float32,
    and weights are cast once to `dtype` (`auto`: their own, or the base model's). `peft`: the adapter's files. `gguf`:
    a single file with matrices of `gguf_type`, a Modelfile for Ollama, and the model's files that are no weights.
    `gguf-lora`: the adapter as a GGUF file. With `compare`, a quantized file is compared with the original on the token
    ids `sequences`, or else on general texts; the result is returned and written beside it.
    `trust_remote_code` lets the Python code of the model, or of its base, run for a merge. With `copy_base`, `peft`
    puts the base model beside `target` if transformers cannot load it by name; see `name_base`. The config and the
    tokenizer are the base model's own files, with the changes of the job; see `restore_base_files`. Without
    `with_system_message`, no file holds the system message that the version records; see `remove_system_message`.
    With `may_widen`, a merge whose update the base model's dtype would round away is written in float32, unless `dtype`
    or `gguf_type` names a type. Every export has a README with the lines that call it.

    Raises ArtifactError for an unknown or unsuitable format or dtype, a non-empty folder, a base model that is missing
    or has changed since training, or a quantized file that is far from the original; CapacityError if `gguf_type` needs
    `llama-quantize` and there is none.
    """
    check_export_options(artifact, format, dtype, gguf_type)
    saved = SavedModel.from_artifact(artifacts, artifact, trust_remote_code=trust_remote_code)
    if not saved.is_language_model and (format, dtype) != ("hf", "auto"):
        hint = "export it as it is, without `--format` and `--dtype`"
        raise ArtifactError(f"artifact `{artifact.ref}`", "generates no text, and is not converted", hint=hint)
    check_new_folder(target)
    with open_scratch(target) as scratch:
        written = scratch.folder / format
        fidelity = None
        if saved.weights == "gguf":
            _copy_files(artifacts.checkout(artifact), written, artifact, progress)
        elif format == "gguf":
            opened = open_saved_model(saved, for_merge=True)
            fidelity = _write_gguf(
                opened, artifact, written, type=gguf_type, compare=compare, sequences=sequences, progress=progress
            )
        elif format == "gguf-lora":
            _write_gguf_adapter(open_saved_model(saved), artifact, written, gguf_type)
        elif format == "peft":
            copy_into = target.resolve().parent if copy_base else None
            _write_adapter(artifacts, artifact, written, copy_into, progress, trust_remote_code=trust_remote_code)
        elif saved.is_adapter or dtype != "auto":
            opened = open_saved_model(saved, for_merge=True)
            _write_full_model(opened, artifact, written, dtype, progress, may_widen=may_widen)
        else:
            _copy_files(artifacts.checkout(artifact), written, artifact, progress)
            save_prompts(written, {})  # an embedder, such as an imported one, may lack `document`

        is_merged = format not in ADAPTER_FORMATS
        restore_base_files(artifacts, artifact, written, for_merge=is_merged, trust_remote_code=trust_remote_code)
        if not with_system_message:
            remove_system_message(written, saved)
        _write_call(written, saved, format)  # only now, because it repeats the system message
        report_system_message(written)
        card = ModelCard(artifacts, artifact, "", format, written, trust_remote_code)
        write_atomic(written / "README.md", card.render().encode())
        scratch.move_to(written, target)
        on_written()
    return fidelity


def _write_call(folder: Path, saved: SavedModel, format: str) -> None:
    """Makes the call in `folder` the default of the tools that load a full model. PEFT takes such defaults from the
    base model, so only the README has an adapter's call."""
    call = ModelCall.from_folder(folder)
    if format == "peft" or not saved.is_language_model:
        return
    if format == "gguf-lora":  # the README passes this template to llama.cpp
        write_call_into_templates(folder, load_tokenizer(folder, chat=False))
        return

    write_decoding(folder, trust_remote_code=saved.trust_remote_code)
    if format == "gguf":
        (file,) = folder.glob("*.gguf")
        if call is not None:
            write_call_into_gguf(file, call, write_call_into_templates(folder, load_tokenizer(folder, chat=False)))
        (folder / MODELFILE).write_text(render_modelfile(folder, file.name), encoding="utf-8")
    elif needs_call_line(folder):
        tokenizer = load_tokenizer(folder, chat=False, trust_remote_code=saved.trust_remote_code)
        write_call_into_templates(folder, tokenizer)


def _copy_files(folder: Path, target: Path, artifact: Artifact, progress: ProgressCallback) -> None:
    with track_writing(target, artifact.num_bytes, progress):
        shutil.copytree(folder, target)


def _write_adapter(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    copy_into: Path | None,
    progress: ProgressCallback,
    *,
    trust_remote_code: bool,
) -> None:
    """Writes the adapter for PEFT to `target`, which lies in a temporary folder. `copy_into`: see `name_base`."""
    base = SavedBase.from_artifact(artifact)
    model = None
    folder = None
    with suppress(LmrayError):  # an adapter can be exported without its base model, unless its weights need other names
        if copy_into is None and str(base.source).startswith(ARTIFACT_PREFIX):
            scratch = target.with_name("base")
            folder = find_base_config(artifacts, base, scratch, for_merge=False, trust_remote_code=trust_remote_code)
        else:
            model = find_base(artifacts, artifact, trust_remote_code=trust_remote_code)
            folder = model.folder

    adapter = artifacts.checkout(artifact)
    if folder is not None:
        adapter = match_adapter_to_base(adapter, folder)
    _copy_files(adapter, target, artifact, progress)
    restore = partial(restore_base_files, artifacts, artifact, for_merge=False, trust_remote_code=trust_remote_code)
    name_base(target, base, model, copy_into=copy_into, restore=restore)
    if base.rope_scaling is not None:
        hint = f"load the base model with {{{base.rope_scaling}}}, as README.md does, or use `--format hf`"
        logger.warning("%s was trained with RoPE scaling, which PEFT does not apply; hint: %s", artifact.ref, hint)


def check_export_options(artifact: Artifact, format: str, dtype: str, gguf_type: str) -> None:
    """Raises ArtifactError if `artifact` cannot be exported with these options."""
    options = (("format", format, FORMATS), ("dtype", dtype, DTYPES), ("type", gguf_type, GGUF_TYPES))
    for option, value, allowed in options:
        if value not in allowed:
            raise ArtifactError(f"{option} `{value}`", "unknown", allowed=", ".join(allowed))
    if DECISION_FILE in artifact.files and (format.startswith("gguf") or artifact.gguf_file is not None):
        source = artifact.ref if artifact.gguf_file is None else name_unquantized(artifact.name)
        found = "is a decision model, and as GGUF it would answer without its question and its labels"
        hint = (
            f"`lmray artifacts export {source} exported` writes a model with the lines that call it. For Ollama or "
            "llama.cpp, train a model that writes its labels: `lmray new train FILE --generate`"
        )
        raise ArtifactError(f"artifact `{artifact.ref}`", found, hint=hint)
    if artifact.gguf_file is not None and (format, gguf_type) != ("gguf", "auto"):
        hint = f"other formats come from `{name_unquantized(artifact.name)}`"
        raise ArtifactError(f"artifact `{artifact.ref}`", "is a GGUF file", allowed="--format gguf", hint=hint)
    if format.startswith("gguf") and dtype != "auto":
        hint = f"use `--gguf-type`: {', '.join(GGUF_TYPES)}"
        raise ArtifactError(f"dtype `{dtype}`", "applies only to `hf`", hint=hint)
    if not format.startswith("gguf") and gguf_type != "auto":
        raise ArtifactError(f"type `{gguf_type}`", f"applies only to `gguf`, but the format is `{format}`")
    if format == "gguf-lora" and gguf_type not in ("auto", *ADAPTER_TYPES):
        hint = "quantize the merged model: `--format gguf`"
        raise ArtifactError(f"type `{gguf_type}`", "is not for adapters", allowed=", ".join(ADAPTER_TYPES), hint=hint)
    if gguf_type in K_QUANT_TYPES:
        find_program(QUANTIZE, where=f"type `{gguf_type}`")
    if format in ADAPTER_FORMATS and SavedBase.needed_by(artifact) is None:
        found = "is a full model, not a PEFT adapter"
        hint = f"lmray artifacts export {artifact.ref} ..."
        raise ArtifactError(f"artifact `{artifact.ref}`", found, allowed="--format hf or gguf", hint=hint)


def _write_full_model(
    opened: OpenedModel,
    artifact: Artifact,
    target: Path,
    dtype: str,
    progress: ProgressCallback,
    *,
    may_widen: bool,
    final_dtype: str | None = None,
) -> None:
    """Writes a full model in `dtype`; an adapter is merged into its base model. With `may_widen`, the dtype `auto`
    becomes float32 if rounding would lose the update. For `final_dtype`, see `write_merged`."""
    rounding = opened.write_merged(target, dtype=dtype, final_dtype=final_dtype, progress=progress)
    if rounding.is_lossy and may_widen and dtype == "auto":
        logger.info("note: %s is written in float32, since %s; load it in float32 too", artifact.ref, rounding)
        shutil.rmtree(target)
        opened.write_merged(target, is_widened=True, progress=progress)
    else:
        hint = f"`lmray artifacts export {artifact.ref} merged-float32` takes a type that keeps it"
        rounding.warn_if_lossy(f"artifact `{artifact.ref}`", hint=hint)


def _write_gguf_adapter(opened: OpenedModel, artifact: Artifact, target: Path, type: str) -> None:
    assert opened.adapter is not None
    check_architecture(opened.folder)
    if opened.rope_scaling is not None:
        found = "was trained with RoPE scaling, which a GGUF adapter cannot hold"
        hint = "merge it: `--format gguf`"
        raise ArtifactError(f"artifact `{artifact.ref}`", found, hint=hint)
    target.mkdir()
    copy_call_files(opened.adapter, target)
    # For the chat template, to which training may have added a system role. An imported adapter may have no tokenizer.
    has_tokenizer = (opened.adapter / SETTINGS_FILE).is_file()
    load_tokenizer(opened.adapter if has_tokenizer else opened.folder, chat=False).save_pretrained(target)
    write_gguf_adapter(
        opened.adapter,
        load_empty_model(opened.folder),
        target / f"{artifact.name}.gguf",
        name=artifact.name,
        type="f32" if type == "auto" else type,
    )


def _write_gguf(
    opened: OpenedModel,
    artifact: Artifact,
    target: Path,
    *,
    type: str,
    compare: bool,
    sequences: Sequences,
    progress: ProgressCallback,
) -> Fidelity | None:
    """Writes a folder with the GGUF file, its fidelity if measured, and the model's other files."""
    model = opened.folder
    check_architecture(model)
    if opened.adapter is not None:
        model = target.with_name("model")
        dtype = {"auto": "auto", "bf16": "bfloat16"}.get(type, "float32")
        final_dtype = "float16" if type == "f16" else None
        _write_full_model(opened, artifact, model, dtype, progress, may_widen=True, final_dtype=final_dtype)
    target.mkdir()
    file = target / f"{artifact.name}.gguf"
    write_gguf(model, file, type=type, name=artifact.name, progress=progress)
    copy_metadata(model, target)
    if not compare or type not in QUANTIZED_TYPES:
        return None
    fidelity = check_fidelity(
        model, file, type, sequences, where=f"artifact `{artifact.ref}`", hint=REFUSED_HINT, progress=progress
    )
    write_json(target / FIDELITY_FILE, {"type": type, **asdict(fidelity)})
    return fidelity


# The recorded system message in an export. It may be confidential, so it is either pointed out or left out.


def report_system_message(folder: Path) -> None:
    """Names the files of the export in `folder` that hold its system message, if it has one."""
    call = ModelCall.from_folder(folder)
    if call is not None and call.system_message:
        names = [CALL_FILE, *_list_files_with(call.system_message, folder)]
        if (folder / MODELFILE).is_file():  # a merged GGUF export, whose files may spell the message otherwise
            names += [MODELFILE, *(path.name for path in folder.glob("*.gguf"))]
        logger.info("note: the export holds the model's system message, in %s", ", ".join(dict.fromkeys(names)))


def remove_system_message(folder: Path, saved: SavedModel) -> None:
    """Takes the system message out of the call in `folder`, which then says that requests bring their own.

    Raises:
        ArtifactError: The message was also put into a file that the model needs, such as its chat template.
    """
    call = ModelCall.from_folder(folder)
    if call is None or not call.system_message:
        return
    names = _list_files_with(call.system_message, folder)
    if names and _is_in_base_model(call.system_message, saved):
        logger.warning("the system message stays in %s, as the base model's own template has it", ", ".join(names))
    elif names:
        found = f"its system message cannot be left out, because it is also in {', '.join(names)}"
        raise ArtifactError(str(saved), found, hint=f"add `{FLAG}` if it may be published")

    replace(call, system_message=None, row_parts=("system", *call.row_parts)).save(folder)
    logger.info("note: the model's system message is left out, so its users must send it; `%s` includes it", FLAG)


def _is_in_base_model(message: str, saved: SavedModel) -> bool:
    """Whether the base model came with `message`, as many do with "You are a helpful assistant." An artifact does not
    count, since an earlier job may have put the message there."""
    source = saved.base.source
    if source is None or source.startswith(ARTIFACT_PREFIX):
        return False
    try:
        base = find_model(source, saved.base.revision, storage=saved.storage, weights=False)
    except LmrayError:  # the push is then refused, which is the safe side
        return False
    return bool(_list_files_with(message, base.folder))


def _list_files_with(message: str, folder: Path) -> list[str]:
    # A template may have the message as a string literal, and a JSON file escapes that template once more.
    spellings = {message, repr(message)[1:-1], message.replace("'", "\\'")}
    for _ in range(2):
        for text in list(spellings):
            spellings.add(json.dumps(text)[1:-1])
            spellings.add(json.dumps(text, ensure_ascii=False)[1:-1])

    names = []
    for pattern in PROMPT_FILES:
        for path in sorted(folder.glob(pattern)):
            content = path.read_bytes()
            if any(text.encode() in content for text in spellings):
                names.append(str(path.relative_to(folder)))
    return names
