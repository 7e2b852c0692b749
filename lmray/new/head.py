"""Generates the job in which an embedder learns to decide, and says when that is the default.

The job reads and splits the rows as a language model's job does, so that the scores of the two compare.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from lmray.config.writer import Scaffold
from lmray.data.guessing.language import is_english
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.task_choice import choose_embedder, sample_inputs
from lmray.models.default_models import MULTILINGUAL_EMBEDDER, SMALL_EMBEDDER
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.models.pooling.spec import read_pooling_spec, require_pooling_task
from lmray.new.model_choice import INDENT, NAME_A_MODEL, ModelChoice, describe_model, require_model
from lmray.new.train import GENERATE_NOTE, DataDraft, read_draft, render_train_job

MAX_UNKNOWN_SHARE = 0.1
"""The share of unknown tokens from which a job is warned of. Japanese has about twice as many for an English model."""
MAX_CUT_SHARE = 0.01
"""Texts count as short while the default embedder cuts at most this share of them."""
ANY_MODEL_FIELDS = (
    *("data.train", "data.train_fraction", "data.seed", "data.eval", "data.bad_rows"),
    *("evaluate.group_by", "evaluate.max_examples", "output.artifact", "resources"),
    *("train.max_steps", "train.num_train_epochs", "train.seed"),
)
"""The fields that mean the same for an embedder as for a language model."""


def choose_deciding_embedder(
    sources: Sequence[str], eval: Sequence[str], overrides: Sequence[str], options: Mapping[str, Any]
) -> ModelChoice | None:
    """The small embedder for a table of short texts with labels, which beats the small language model on them.

    Returns:
        None for other data, and if one of `overrides` may be meant for a language model.

    Raises:
        DataError: The data is unusable.
        ArtifactError: The embedder cannot be reached.
    """
    prefixes = tuple(name + mark for name in ANY_MODEL_FIELDS for mark in ".=")
    if not all(override.startswith(prefixes) for override in overrides):
        return None
    draft = read_draft(sources, decides=True, takes_images=False, eval=eval, overrides=overrides, **options)
    if not draft.decides:
        return None

    source = choose_embedder(draft.examples.train)
    folder = require_model(source, "is the default for labels").folder
    max_length = read_pooling_spec(folder, "embed").max_length
    encoded = load_tokenizer(folder, chat=False)(sample_inputs(draft.examples.train), verbose=False)["input_ids"]
    if sum(len(ids) > max_length for ids in encoded) > MAX_CUT_SHARE * len(encoded):
        return None

    language = "in English" if source == SMALL_EMBEDDER.source else "in many languages"
    findings = (
        f"model      {describe_model(source)}, the default on CPUs for labels of short texts {language}",
        f"{INDENT}it is an embedder with a linear head; {NAME_A_MODEL} names another model",
        f"{INDENT}with `--generate`, a language model writes the label as text instead, in a chat",
    )
    return ModelChoice(source, findings=findings)


def scaffold_head_job(
    sources: Sequence[str],
    *,
    model: str,
    name: str,
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
    **options: Any,
) -> Scaffold:
    """A job file that tunes the embedder `model` on the labels of `sources`, and fits its head. The arguments are those
    of `scaffold_train_job`.

    Raises:
        ArtifactError: The model is no embedder.
        ConfigError: The data is no table of labels.
    """
    found = find_model(model, weights=False)
    if require_pooling_task(found.folder, model) == "rerank":
        hint = f"add `--embed` to train it on queries and documents; for labels, use `--model {SMALL_EMBEDDER.source}`"
        raise ArtifactError(f"model `{model}`", "is a reranker, which neither writes nor decides", hint=hint)

    draft = read_draft(sources, decides=True, takes_images=False, eval=eval, overrides=overrides, **options)
    _check_labels(draft, model)

    notes = [note for note in draft.notes if note != GENERATE_NOTE]
    notes += _warn_of_language(found, sample_inputs(draft.examples.train))
    tree = {"name": name, "model": model, "data": draft.format_data()}
    return Scaffold(render_train_job(tree, overrides), tuple(notes))


def _check_labels(draft: DataDraft, model: str) -> None:
    if draft.decides:
        return

    hint = "name a language model with `--model OWNER/NAME`, or add `--embed` to train a search"
    if draft.examples.findings.get("generated"):
        reason = "a model has written some of the rows"
    else:
        reason = "no column has a few labels, one for each text"
        hint = f"if one has, name it: `mapping: {{name: decision, input: COLUMN, label: COLUMN}}`; else {hint}"
    found = f"is an embedder, which decides but cannot write, and {reason}"
    raise ConfigError(f"model `{model}`", found, allowed="a table of texts with 2 to 255 labels", hint=hint)


def _warn_of_language(model: ResolvedModel, texts: Sequence[str]) -> Iterator[str]:
    tokenizer = load_tokenizer(model.folder, chat=False)
    encoded = tokenizer(list(texts), add_special_tokens=False, verbose=False)["input_ids"]
    num_unknown = sum(ids.count(tokenizer.unk_token_id) for ids in encoded)
    share = num_unknown / max(1, sum(map(len, encoded)))

    hint = f"`--model {MULTILINGUAL_EMBEDDER}` reads many languages"
    if share > MAX_UNKNOWN_SHARE:
        found = f"{share:.0%} of the inputs' tokens are unknown to {model.source}, which cannot tell them apart"
        yield f"warning    {found}; {hint}"
    elif model.source == SMALL_EMBEDDER.source and not is_english(texts):
        yield f"warning    the inputs do not seem to be English, and {model.source} knows little else; {hint}"
