"""Recognizes the configs and scripts of other fine-tuning tools, which `lmray new from` converts."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from lmray.errors import ConfigError

LLAMA_FACTORY = "LLaMA-Factory"
AXOLOTL = "axolotl"
TRL = "TRL"
LMFLOW = "LMFlow"
TOOLS = (LLAMA_FACTORY, AXOLOTL, TRL, LMFLOW)
COMMANDS = {
    LLAMA_FACTORY: r"(?:llamafactory[-.]cli|lmf)(?:\.exe)? train|src/train(?:_bash)?\.py|llamafactory/launcher\.py",
    AXOLOTL: r"axolotl train|axolotl\.cli\.train",
    TRL: r"trl (?P<method>sft|dpo|kto|reward|grpo|rloo)",
    LMFLOW: r"(?P<method>\w*finetune\w*|reward_modeling|dpo_train|dpov2_train|iterative_dpo_train|raft_align)\.py",
}
"""The words that start each tool's training."""
_KEYS = (
    (AXOLOTL, "base_model", "base_model"),
    (LMFLOW, "model_name_or_path", "dataset_path dataset_path_list conversation_template"),
    (LLAMA_FACTORY, "model_name_or_path", "stage finetuning_type template cutoff_len dataset dataset_dir"),
    (LLAMA_FACTORY, "model", "train_dataset"),
    (TRL, "model_name_or_path", "dataset_name datasets use_peft reward_funcs"),
)
"""A tool, a key that its configs have, and keys of which they have one."""
_KEY = re.compile(r"""^["']?(\w+)["']?[ \t]*:(?:\s|$)|[{,]\s*"(\w+)"\s*:""", re.MULTILINE)


def detect_config_tool(text: str) -> str | None:
    """The tool whose YAML or JSON config `text` is. It need not be well-formed."""
    is_json = text.lstrip().startswith("{")
    keys = {in_json if is_json else in_yaml for in_yaml, in_json in _KEY.findall(text.removeprefix("\ufeff"))}
    if keys & {"kind", "extends"}:
        return None
    return next((tool for tool, key, others in _KEYS if key in keys and keys & set(others.split())), None)


def detect_script_tool(text: str) -> str | None:
    """The tool that the shell script `text` starts."""
    if re.search(r"""^["']?(kind|extends)["']?[ \t]*:|^\s*\{\s*["']?\w+["']?\s*:""", text, re.MULTILINE):
        return None
    code = " ".join(re.sub(r"(?m)(^|\s)#.*|\\$", " ", text).split())
    return next((tool for tool, words in COMMANDS.items() if re.search(rf"""(^|[ /"'])({words})["']? """, code)), None)


def check_not_other_tool(text: str, path: Path) -> None:
    """Raises ConfigError with the command that converts `text`, if it is another tool's config or script."""
    if tool := detect_config_tool(text) or detect_script_tool(text):
        hint = f"convert it: `lmray new from {shlex.quote(str(path))} > job.yaml`"
        raise ConfigError(str(path), f"is written for {tool}, and is not an lmray job", hint=hint)
