"""The names of the files that lmray writes into a run folder.

Only a finished run has a list of its files, since a killed one could not keep such a list complete. So a removal asks
these patterns too; see `lmray.store.runs.written`. A file that is missing here is taken for a user's, and stays.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from lmray.store.upgrade.scoring import SIDE_FILES

UPLOAD_FOLDER = r"uploads/[0-9a-f]{16}"
"""Where `lmray submit --upload` puts a source of data. A sweep keeps a copy beside its `best.yaml`."""
CHECKPOINT = r"(rejected-)?checkpoint-\d+"
REMOVAL_MARK = "being-removed"
"""An empty file in a run from the start of its removal to the end. No job starts on such a run, or reads from it."""
TOMBSTONE = "removed-by-lmray"
"""An empty file in a folder whose remaining files are all the user's, although some have lmray's names."""


def _match_any(*patterns: str) -> str:
    return f"(?:{'|'.join(patterns)})"


_MODEL_FILE = _match_any(
    r"(adapter_model|model(-\d+(-of-\d+)?)?)\.safetensors(\.index\.json)?",
    r"((adapter|generation|tokenizer|processor|(video_)?preprocessor|sentence_[\w-]+)_)?config\.json",
    r"(added_tokens|call|chat_template|config_sentence_transformers|decision|lmray_chat|manifest|modules)\.json",
    r"(chat_settings|pruning|quantization|rope_scaling|rounding|special_tokens_map|tokenizer|vocab)\.json",
    r"(tokenizer|spiece|spm|sentencepiece\.bpe)\.model|(merges|vocab)\.txt|model\.gguf|recipe\.yaml",
    r"(chat_template|additional_chat_templates/[^/]+)\.jinja",
    r"\d+_[A-Za-z]+/(config\.json|model\.safetensors)",  # the modules of an embedder
    r"(configuration|modeling|tokenization)_\w+\.py",  # remote code
)
_EXPORTED_FILE = re.compile(_match_any(_MODEL_FILE, r"README\.md|Modelfile|base_source\.json|[^/]+\.gguf"))
_RECORD = _match_any(
    r"(attempts|call|curve|data|decision|diverged|error|example_metrics|exempt_from_removal|judge|losses|memory|plan)\.json",
    r"(owner|probe|progress|result|result_digests|review-key|scores|stopped|sweep|trial|validation|weights_removed)\.json",
    r"measured(-[^/]+)?\.json|(answers-[^/]+|judge-replies|masks)\.jsonl|events\.jsonl(\.\d+-\w+)?",
    r"fingerprints\.bin|(inputs|recipe|trained|written)\.json",
    r"(job|best)\.yaml|(report|comparison|sheet|summary)\.html|(loss|sweep|curve|federate)\.png|trials\.csv",
    r"earlier-((result|scores|judge)\.json|report\.html|answers-[^/]+\.jsonl)",
    r"(earlier-)?groups\.json|commits\.json",
    r"(earlier-)?errors-[^/]+\.(csv|json)",
    rf"stop|{REMOVAL_MARK}|(earlier-)?stacks-\d+\.txt|trace-\d+\.json\.gz",
    r"(earlier-)?suspect-labels\.csv",
    SIDE_FILES,
)
_WEIGHTS = r"[^/]+\.(safetensors|distcp|pt|bin)|\.metadata"
_OF_LIBRARIES = r"ray-train/.+|wandb/((offline-)?run-\d+_[^/]+/.+|latest-run|debug[^/]*\.log|settings)"
_IN_SUBFOLDER = _match_any(
    # The base model of an exported adapter has the files that its authors have named.
    rf"base-[0-9a-f]{{12}}/({_MODEL_FILE}|README\.md|[^/]+\.(safetensors|json|jinja|model|txt|py))",
    rf"(adapter|model|pruned|quantized|frozen)/{_MODEL_FILE}",
    r"(answers|data)/(part-\d+\.(jsonl|parquet)|(manifest|run)\.json|(train|dropped)\.jsonl|report\.html)",
    r"(reviews|steps|trackers)/[^/]+\.json|shards/\d+\.[\w.]+|thumbnails/\w+\.(png|jpeg)|search/state\.safetensors",
    r"tensorboard/events\.out\.tfevents\.[^/]+",
    rf"{UPLOAD_FOLDER}/.+",
    # Plug-ins and libraries choose the names in these folders, and a run deletes most of them as it goes.
    rf"({CHECKPOINT}|(rounds|left)/\d+[^/]*)/(.+/)?({_MODEL_FILE}|{_WEIGHTS}|[^/]+\.json|together)|left/\d+[^/]*\.json",
    rf"best-\d+/(.+/)?({_MODEL_FILE}|{_WEIGHTS})",
    _OF_LIBRARIES,
)
_HIDDEN = (
    r"(.+/)?\.(([^/]+\.)?lock|[^/]+(-[0-9a-f]{8}|\.removed)\.tmp|copy\.json|driver-[^/]+|export-\w{8}|fetching)(/.+)?"
)
_INNER_RUN = r"trials/[^/]+/(measured/)?|sites/[^/]+/[^/]+/"
_STATE = _match_any(
    r"(attempts|error|example_metrics|inputs|owner|progress|review-key|stopped|trial|weights_removed)\.json",
    r"measured(-[^/]+)?\.json|judge-replies\.jsonl|events\.jsonl(\.\d+-\w+)?|(sheet|summary)\.html",
    r"stop|(earlier-)?stacks-\d+\.txt|(reviews|trackers|tensorboard|left)/.+",
    _OF_LIBRARIES,
    _HIDDEN,
)
_STATE_FILE = re.compile(f"({_INNER_RUN})?{_STATE}")
_IN_CHECKPOINT = re.compile(f"({_INNER_RUN})?{CHECKPOINT}/")
_IN_OWN_FOLDER = re.compile(rf"({_INNER_RUN}|({CHECKPOINT}|best-\d+|adapter|model|pruned|quantized|frozen|rounds)/).+")
_RUN_FILE = re.compile(f"({_INNER_RUN})?{_match_any(_RECORD, _IN_SUBFOLDER, _HIDDEN)}")


def list_foreign_files(paths: Collection[str]) -> list[str]:
    """Of the `paths` of all files in a run folder, relative to it, those that lmray did not write."""
    steps = {path.removeprefix("steps/").removesuffix(".json") for path in paths if path.startswith("steps/")}
    sites = {path.split("/")[1] for path in paths if path.startswith("sites/")}
    partitions = {f"data/{site}.jsonl" for site in sites}

    def is_exported(path: str) -> bool:
        """A pipeline exports to a folder with the step's name, and archives that as `STEP.1`."""
        folder, _, name = path.partition("/")
        return re.sub(r"\.\d+$", "", folder) in steps and bool(_EXPORTED_FILE.fullmatch(name))

    return sorted(path for path in paths if not (_RUN_FILE.fullmatch(path) or path in partitions or is_exported(path)))


def is_for_editing(path: str) -> bool:
    """Whether people are invited to edit the file, so that its name alone does not show that it may be removed."""
    return path.endswith((".csv", "README.md")) and not re.search(f"(^|/){UPLOAD_FOLDER}/", path)


def has_its_table(path: str, paths: Collection[str]) -> bool:
    """False for a sheet like `errors-tuned-corrected.csv`: lmray writes a JSON file beside each sheet of errors."""
    return not re.fullmatch(r"(earlier-)?errors-.+\.csv", path) or f"{path.removesuffix('.csv')}.json" in paths


def is_state(path: str) -> bool:
    """Whether lmray may still write the file once its run has finished, so that no list can vouch for the file."""
    return _STATE_FILE.fullmatch(path) is not None


def is_in_the_way(path: str) -> bool:
    """Whether a new run could replace the file, or take it for its own, if a removal had left it at `path`."""
    return path in (TOMBSTONE, "suspect-labels.csv", "trials.csv") or _IN_OWN_FOLDER.fullmatch(path) is not None


def names_other_files(path: str) -> bool:
    """Whether `list_foreign_files` or `has_its_table` needs the file to recognize other files."""
    return path.startswith(("steps/", "sites/")) or re.fullmatch(r"(earlier-)?errors-.+\.json", path) is not None


def find_inner_run(path: str) -> str:
    """The folder, with its final `/`, of the trial or the site's run that holds `path`. Empty if there is none."""
    match = re.match(_INNER_RUN, path)
    return match[0] if match else ""


def find_checkpoint(path: str) -> str:
    """Like `find_inner_run`, for a checkpoint."""
    match = _IN_CHECKPOINT.match(path)
    return match[0] if match else ""
