"""The names of the files that lmray writes into a run folder.

A run has no list of its files, and a killed one could not keep such a list complete. So a removal goes by these
patterns. A file that is missing here is taken for a user's, and stays.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from lmray.store.upgrade.scoring import SIDE_FILES

UPLOAD_FOLDER = r"uploads/[0-9a-f]{16}"
"""Where `lmray submit --upload` puts a source of data. A sweep keeps a copy beside its `best.yaml`."""


def _match_any(*patterns: str) -> str:
    return f"(?:{'|'.join(patterns)})"


_MODEL_FILE = _match_any(
    r"(adapter_model|model(-\d+(-of-\d+)?)?)\.safetensors(\.index\.json)?",
    r"((adapter|generation|tokenizer|processor|(video_)?preprocessor|sentence_[\w-]+)_)?config\.json",
    r"(added_tokens|call|chat_template|config_sentence_transformers|decision|lmray_chat|manifest|modules)\.json",
    r"(chat_settings|pruning|quantization|rope_scaling|rounding|special_tokens_map|tokenizer|vocab)\.json",
    r"(tokenizer|spiece|spm|sentencepiece\.bpe)\.model|(merges|vocab)\.txt|model\.gguf|recipe\.yaml|README\.md",
    r"(chat_template|additional_chat_templates/[^/]+)\.jinja",
    r"\d+_[A-Za-z]+/(config\.json|model\.safetensors)",  # the modules of an embedder
    r"(configuration|modeling|tokenization)_\w+\.py",  # remote code
)
_EXPORTED_FILE = re.compile(_match_any(_MODEL_FILE, r"Modelfile|base_source\.json|[^/]+\.gguf"))
_RECORD = _match_any(
    r"(attempts|call|curve|data|decision|diverged|error|example_metrics|exempt_from_removal|judge|losses|memory|plan)\.json",
    r"(owner|probe|progress|result|result_digests|review-key|scores|stopped|sweep|trial|validation|weights_removed)\.json",
    r"measured(-[^/]+)?\.json|(answers-[^/]+|judge-replies|masks)\.jsonl|events\.jsonl(\.\d+-\w+)?",
    r"fingerprints\.bin|(inputs|trained)\.json",
    r"(job|best)\.yaml|(report|comparison|sheet|summary)\.html|(loss|sweep|curve|federate)\.png|trials\.csv",
    r"earlier-((result|scores|judge)\.json|report\.html|answers-[^/]+\.jsonl)",
    r"(earlier-)?groups\.json|commits\.json",
    r"(earlier-)?errors-[^/]+\.(csv|json)",
    r"stop|(earlier-)?stacks-\d+\.txt|trace-\d+\.json\.gz",
    r"(earlier-)?suspect-labels\.csv",
    SIDE_FILES,
)
_IN_SUBFOLDER = _match_any(
    # The base model of an exported adapter has the files that its authors have named.
    rf"base-[0-9a-f]{{12}}/({_MODEL_FILE}|[^/]+\.(safetensors|json|jinja|model|txt|py))",
    rf"(adapter|model|pruned|quantized)/{_MODEL_FILE}",
    r"(answers|data)/(part-\d+\.(jsonl|parquet)|(manifest|run)\.json|(train|dropped)\.jsonl|report\.html)",
    r"(reviews|steps|trackers)/[^/]+\.json|shards/\d+\.[\w.]+|thumbnails/\w+\.(png|jpeg)|search/state\.safetensors",
    r"tensorboard/events\.out\.tfevents\.[^/]+",
    rf"{UPLOAD_FOLDER}/.+",
    # Plug-ins and libraries choose the names in these folders, and a run deletes most of them as it goes.
    r"((rejected-)?checkpoint-\d+|best-\d+|ray-train|wandb)/.+|(rounds|left)/\d+[./-].+",
)
_HIDDEN = r"(.+/)?\.(([^/]+\.)?lock|[^/]+-[0-9a-f]{8}\.tmp|copy\.json|driver-[^/]+|export-\w{8}|fetching)(/.+)?"
_INNER_RUN = r"trials/[^/]+/|sites/[^/]+/[^/]+/"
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
