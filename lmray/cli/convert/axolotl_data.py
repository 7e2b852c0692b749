"""The datasets of an axolotl config, with their types and chat templates."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Any

from lmray.cli.convert import training_args as args
from lmray.cli.convert.conversion import Conversion
from lmray.cli.convert.sources import locate_datasets
from lmray.data.chat.turns import REASONING_KEYS
from lmray.models.templates.alpaca import INPUT_SEPARATOR

FALLBACK = "tokenizer_default_fallback_"
PAIR_PROMPTS = {"intel": "question", "icr": "input", "prompt_pairs": "prompt", "ultra": "prompt"}
"""The prompt's column in the preference types `chatml.NAME` and `llama3.NAME`."""
CHAT_TYPES = {
    "sft": ("chat_template",),
    **dict.fromkeys(("dpo", "simpo"), ("chat_template.default", "chat_template.argilla_chat")),
    "orpo": ("chat_template.argilla",),
    "reward": ("bradley_terry.chat_template",),
}
"""Method -> its dataset types that apply a chat template."""
ALPACA_STYLES = {
    "alpaca:chat": ("SYSTEM: {}\n", "USER: {0}\nASSISTANT:", "USER: {0}\n{1}\nASSISTANT:"),
    "alpaca:phi": (
        "<|system|>\n{}<|end|>\n",
        "<|user|>\n{0}<|end|>\n<|assistant|>\n",
        "<|user|>\n{0}<|end|>{1}<|assistant|>",
    ),
}
"""The system turn, and the prompt without and with an input."""
_ALPACA_TASK = (
    "Below is an instruction that describes a task{}. Write a response that appropriately completes the request."
)
FAMILIES = {
    "qwen_25": r"qwen2\.5",
    "qwen2_vl": r"qwen2(\.5)?-vl",
    "qwen3": "qwen3-",
    "qwen3_5": r"qwen3\.5",
    "llama4": "llama-4",
    "llama3_2_vision": r"llama-3\.2.*vision",
    "falcon_h1": "falcon-h1",
    "phi_3": "phi-3-",
    "phi_35": r"phi-3\.5",
    "phi_4": "phi-4",
    **{f"gemma{version}": f"gemma-{version}-" for version in ("3", "3n", "4")},
}
"""axolotl's copy of a chat template -> the names of the models that it is from."""


def translate_data(c: Conversion) -> None:
    is_pretraining = c.is_on("pretraining_dataset")
    templates = dict[str, str | None]()
    trains_on_inputs = c.is_on("train_on_inputs") and c.fields["method.name"] == "sft"
    train = "pretraining_dataset" if is_pretraining else "datasets"
    if not isinstance(c.require(train), list):
        c.config.values[train] = [{"path": c.get(train)}]
    for key, field in ((train, "data.train"), ("test_datasets", "data.eval.sources")):
        sources = list[dict[str, Any]]()
        keys = ["train_on_inputs"]
        role = "train" if key == train else "validation"
        for item in c.open(key):
            c.open(item)
            location = [f"{item}.{name}" for name in ("path", "name", "split", "data_files")]
            mapping, used = _translate_type(c, item, templates)
            options = {"mapping": mapping} if mapping else {}
            options |= {"assistant_only_loss": False} if trains_on_inputs else {}
            sources += [{"source": source, **options} for source in locate_datasets(c, *location, role=role)]
            keys += [*location, *(f"{item}.{name}" for name in ("revision", "type", *used))]
        if sources:
            c.put(field, sources, *keys)
    if len(set(templates.values())) > 1:
        c.refuse(list(templates)[-1], "one chat template for all sources")
    if template := next(iter(templates.values()), None):
        c.put("model.chat_template", template, *templates)
    c.copy({"sequence_len": "data.max_length", "chat_template_kwargs": "model.chat_template_kwargs"})
    args.translate_split(c, "val_set_size")
    if is_pretraining:
        is_apart = c.is_on("sample_packing") and c.get("pretrain_multipack_attn") is not False
        c.put("method.cross_document_attention", not is_apart, "sample_packing", "pretrain_multipack_attn")
        c.note("documents are cut at the end of each row; axolotl fills rows with whole documents or windows of them")
        c.note("the whole dataset is downloaded, not streamed: name a part of a large one, such as a glob of its files")
        return
    over_long = c.choose("excess_length_strategy", {"drop": "drop", "truncate": "truncate", "raise": "error"})
    c.put("data.over_long", over_long or "drop", "excess_length_strategy")
    if c.fields["method.name"] == "reward":
        c.put("data.over_long", "truncate")
    elif c.fields["method.name"] == "sft":
        c.copy_flags({"sample_packing": "data.packing"})


def _translate_type(c: Conversion, item: str, templates: dict[str, str | None]) -> tuple[Any, list[str]]:
    """The mapping of the dataset `item`, and the names of the keys that it used. Adds its chat template, by key."""
    key = f"{item}.type"
    method = c.fields["method.name"]
    kind = c.get(key, "pretrain" if method == "pretrain" else None)
    family, _, variant = str(kind).partition(".")
    if kind in ("completion", "pretrain") and method in ("sft", "pretrain"):
        column = c.get(f"{item}.text_column") or c.get(f"{item}.field", "text")
        return {"name": "text", "column": column}, ["text_column", "field"]
    if str(kind) in ("alpaca", "alpaca:instruct", *ALPACA_STYLES) and method == "sft":
        templates[key] = _make_alpaca_template(c, kind) if kind in ALPACA_STYLES else "alpaca"
        return {"name": "alpaca", "separator": INPUT_SEPARATOR, "system": None, "history": None, "tools": None}, []
    if (
        family in ("chatml", "llama3")
        and variant in PAIR_PROMPTS
        and (method in ("dpo", "simpo") or (method, variant) == ("kto", "ultra"))
    ):
        templates[key] = family
        return {"name": "preference", "prompt": PAIR_PROMPTS[variant], "system": "system"}, []
    if kind not in CHAT_TYPES.get(method, ()):
        c.refuse(key, "a `mapping` of the columns, and a `.jinja` file as `model.chat_template`")
        return None, []
    _translate_template(c, item, templates)
    if method == "reward":
        return {"name": "preference", "prompt": "input", "system": "system"}, []
    if method == "orpo":
        return {"name": "preference", "system": "system"}, []
    return _translate_turns(c, item, is_pair=method != "sft")


def _make_alpaca_template(c: Conversion, kind: str) -> str:
    """Jinja for one instruction, in which the mapping has put `INPUT_SEPARATOR` before the input."""
    system, *turns = ALPACA_STYLES[kind]
    plain, with_input = (
        " + ".join(
            f"parts[{text}]" if index % 2 else repr(text)
            for index, text in enumerate(re.split(r"\{(\d)\}", system.format(_ALPACA_TASK.format(paired)) + turn))
        )
        for paired, turn in zip(("", ", paired with an input that provides further context"), turns, strict=True)
    )
    c.note("the prompt has no BOS token; if the tokenizer adds one, start `model.chat_template` with `{{ bos_token }}`")
    return (
        f"{{%- set parts = messages[0]['content'].split({INPUT_SEPARATOR!r}, 1) %}}\n"
        f"{{{{- ({with_input}) if parts[1:] else ({plain}) }}}}\n"
        "{{- messages[1]['content'] + eos_token if messages[1:] else '' }}"
    )


def _translate_turns(c: Conversion, item: str, *, is_pair: bool) -> tuple[Any, list[str]]:
    used = ["field_messages", "message_property_mappings", "message_field_role", "message_field_content", "roles"]
    column = c.get(f"{item}.field_messages", "messages")
    names = c.get(f"{item}.message_property_mappings", {})
    names = names if isinstance(names, dict) else {"": ""}
    roles = c.get(f"{item}.roles", {})
    tags = tuple(c.get(f"{item}.message_field_{name}") or names.get(name, name) for name in ("role", "content"))
    if names.keys() - {"role", "content"} or (is_pair and tags not in (("role", "content"), ("from", "value"))):
        c.refuse(f"{item}.message_property_mappings", "turns with `role` and `content`, or `from` and `value`")
    standard = {"user": ("user", "human"), "assistant": ("assistant", "gpt"), "system": ("system",), "tool": ("tool",)}
    if not isinstance(roles, dict) or any(
        name not in standard.get(role, ()) for role in roles for name in roles[role] or ()
    ):
        c.refuse(f"{item}.roles", "`user_tag` and `assistant_tag` of the mapping `sharegpt`")
    if is_pair:
        c.put("data.mask_history", True, comment="only the last turn is the completion")
        sides = {side: c.get(f"{item}.field_{side}", side) for side in ("chosen", "rejected")}
        return {"name": "preference", "prompt": column, **sides}, [*used, "field_chosen", "field_rejected"]
    if c.get_names(f"{item}.roles_to_train") not in ([], ["assistant"], ["gpt"]):
        c.refuse(f"{item}.roles_to_train", "`assistant_only_loss: false` beside the source")
    tools = {"tools": c.get(f"{item}.field_tools")} if c.has(f"{item}.field_tools") else {}
    mapping = {"name": "messages", "column": column}
    if tags != ("role", "content"):
        mapping = {"name": "sharegpt", "conversations": column, "role_tag": tags[0], "content_tag": tags[1]}
    if c.get(f"{item}.field_thinking") in REASONING_KEYS:
        c.ignore(
            f"{item}.field_thinking {item}.template_thinking_key", "lmray finds a turn's reasoning, and renders it"
        )
    return mapping | tools, [*used, "roles_to_train", "field_tools"]


def _translate_template(c: Conversion, item: str, templates: dict[str, str | None]) -> None:
    keys = (f"{item}.chat_template_jinja", f"{item}.chat_template", "chat_template_jinja", "chat_template")
    key = next(filter(c.has, keys), f"{item}.type")
    name = str(c.get(key)) if key in keys else "tokenizer_default"
    c.ignore(" ".join(other for other in keys[:2] if other != key), "overridden by another key")
    if key.endswith("_jinja"):
        templates[key] = (None if "{" in name else c.config.find_path(name)) or name
    elif name == "tokenizer_default" or name.startswith(FALLBACK):
        if name.startswith(FALLBACK):
            fallback = _find_template_file(c, name.removeprefix(FALLBACK)) if name != f"{FALLBACK}chatml" else "chatml"
            c.note(f"if the model has no chat template, set `model.chat_template` to {fallback or 'a `.jinja` file'}")
        templates[key] = None
        c.ignore(" ".join(keys), "the model's own template is lmray's default")
    elif name in ("chatml", "llama3", "gemma"):
        templates[key] = name
    elif path := _find_template_file(c, name):
        templates[key] = path
    elif name in FAMILIES and re.search(FAMILIES[name], str(c.get("base_model")).lower()):
        templates[key] = None
        c.ignore(key, "the model's own template is lmray's default")
        c.note(f"the chat template is the model's own; axolotl's copy, `{name}.jinja`, was not found, and may differ")
    else:
        c.refuse(key, f"axolotl's `utils/chat_templates/templates/{name}.jinja` as `model.chat_template`")


def _find_template_file(c: Conversion, name: str) -> str | None:
    """axolotl's template in its repository or its installed package, which is not imported."""
    installed = spec.submodule_search_locations or () if (spec := find_spec("axolotl")) else ()
    paths = (f"{folder}/utils/chat_templates/templates/{name}.jinja" for folder in ("src/axolotl", *installed))
    return next(filter(None, map(c.config.find_path, paths)), None)
