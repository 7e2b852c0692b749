"""The plan's data statistics and warnings, and a preview of examples as the model sees them."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.common.redaction import redact_urls
from lmray.common.units import human_count
from lmray.components.rewards._grader import Grader
from lmray.config import dump
from lmray.config.plugins import get_plugin
from lmray.data.bad_rows import SkippedRows, describe_first_rows
from lmray.data.chat.template import TOOL_CALLS, drops_speaker_names
from lmray.data.examples import DatasetSplits
from lmray.data.readers.unused_columns import LIKELY_INPUT
from lmray.data.replay import ReplaySample, describe_replay
from lmray.data.sources.sampling import SAMPLE_HINT
from lmray.data.tokenization.image_spans import ImageSpan, find_image_spans
from lmray.data.tokenization.table import IGNORED, TokenizedExample, TokenTable
from lmray.evaluate.metric_table import describe_left_out
from lmray.inference.output.responses import HINT as RESPONSE_HINT
from lmray.inference.output.responses import find_response_problem, find_response_warning
from lmray.inference.protocol.tool_formats import get_tool_format
from lmray.job import TrainJob
from lmray.job.groups import list_group_columns
from lmray.models.loading.load import read_stop_token_ids
from lmray.train.planning.facts import DataFacts
from lmray.train.planning.prepare import PreparedTraining

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


PERCENTILES = {"tokens_median": 50, "tokens_p90": 90, "tokens_p95": 95, "tokens_p99": 99, "tokens_max": 100}
MAX_DROPPED_FRACTION = 0.05
"""Fraction of dropped or truncated examples above which the plan warns."""
MIN_SUPERVISED_FRACTION = 0.01
_TRAIN_COUNTS = ("train_examples", "train_tokens", "supervised_tokens", "rows", "dropped", "truncated")

MAX_EXAMPLES = 5000
"""Of more examples, an even sample is read: the tokens of a large dataset are on disk, or in a bucket."""
NUM_CONTEXT_TOKENS = 6
_RARE_TEXT = "a\n\t\U00020bb7 \U00013000 \U0001fae8"


def summarize_data(prepared: PreparedTraining, *, max_length: int) -> DataFacts:
    examples = prepared.train.examples
    lengths = np.sort(examples.lengths)
    tokens = int(lengths.sum())
    supervised = int(examples.supervised.sum())
    percentiles = {name: int(lengths[-(-len(lengths) * share // 100) - 1]) for name, share in PERCENTILES.items()}
    facts: dict[str, Any] = {
        "digest": prepared.digest,
        "formats": [*prepared.examples.formats, *([describe_replay(prepared.replay.facts)] if prepared.replay else [])],
        **({"replay": _summarize_replay(prepared, prepared.replay)} if prepared.replay else {}),
        "source_rows": redact_urls(prepared.examples.source_rows),
        "train_examples": len(examples),
        "eval_examples": len(prepared.eval.examples),
        **({"search_examples": len(prepared.search.examples)} if len(prepared.search.examples) else {}),
        **({"held_out_too": prepared.num_duplicates} if prepared.num_duplicates else {}),
        **({"names_left_out": True} if drops_speaker_names(prepared.tokenizer, prepared.examples.features) else {}),
        "dropped": prepared.train.num_dropped + prepared.eval.num_dropped,
        "truncated": prepared.train.num_truncated + prepared.eval.num_truncated,
        **({"bad_rows": asdict(prepared.examples.skipped_rows)} if prepared.examples.skipped_rows else {}),
        "empty": prepared.train.num_empty + prepared.eval.num_empty,
        "empty_rows": [*prepared.train.empty_rows, *prepared.eval.empty_rows],
        "row_counts": dict(prepared.row_counts),
        "findings": dict(prepared.examples.findings),
        "max_length": max_length,
        "train_tokens": tokens,
        "mixture": _count_mixture(prepared),
        "eval_tokens": int(prepared.eval.examples.lengths.sum()),
        **({"images": _summarize_images(prepared)} if prepared.has_images else {}),
        "supervised_tokens": supervised,
        "supervised_share": round(supervised / tokens, 4),
        **percentiles,
        "rows": len(prepared.sequences),
        "joined": None,
        "stop": _count_eos(prepared, examples),
        "bos": _count_bos(prepared.tokenizer, examples),
    }
    if prepared.question is not None:
        facts["num_choices"] = len(prepared.question.choices)
    if prepared.encoder is None and (problem := find_response_problem(prepared.tokenizer)):
        facts["response_problem"] = problem
    if prepared.encoder is None and (warning := find_response_warning(prepared.tokenizer)):
        facts["response_warning"] = warning
    if unknown := describe_unknown_tokens(prepared.tokenizer, examples):
        facts["unknown_tokens"] = unknown
    if (
        prepared.encoder is None
        and TOOL_CALLS in prepared.examples.features
        and not get_tool_format(prepared.tokenizer)
    ):
        facts["unparsed_tool_calls"] = True
    if (encoder := prepared.encoder) is not None:
        tokens = int(prepared.sequences.lengths.sum())
        facts |= {"pooling": encoder.spec.task, "max_length": min(max_length, encoder.spec.max_length)}
        facts |= {"train_examples": len(prepared.sequences), "eval_examples": len(prepared.eval_sequences)}
        facts |= {"train_tokens": tokens, "supervised_tokens": tokens, "supervised_share": 1.0}
    if prepared.examples.samples:
        facts = _extrapolate(facts, prepared)
    return DataFacts(**facts)


def count_sequences(prepared: PreparedTraining) -> int:
    """Sequences per epoch; an estimate if the data is a sample."""
    return round(len(prepared.sequences) * _find_scale(prepared, prepared.train.examples))


def count_held_out(prepared: PreparedTraining) -> int:
    """Validation rows, with those that are too long for the loss; an estimate if the data is a sample."""
    return round(len(prepared.examples.eval) * _find_scale(prepared, prepared.eval.examples))


def _weigh_examples(prepared: PreparedTraining, table: TokenTable) -> np.ndarray:
    """For each example of `table`, the number of examples that it stands for."""
    by_file = {file: item["rows"] / item["sampled"] for item in prepared.examples.samples for file in item["files"]}
    weights = np.array([by_file.get(name, 1.0) for name in table.locations.names])
    return weights[table.locations.files_M[table.sources]]


def _find_scale(prepared: PreparedTraining, table: TokenTable) -> float:
    """The tokens of the whole data for each token of `table`. Replay keeps its fraction, so it does not count."""
    if not prepared.examples.samples or not len(table):
        return 1.0
    own = slice(
        len(table) - len(prepared.replay.table) if prepared.replay and table is prepared.train.examples else None
    )
    return float(np.average(_weigh_examples(prepared, table)[own], weights=table.lengths[own]))


def _extrapolate(facts: dict[str, Any], prepared: PreparedTraining) -> dict[str, Any]:
    """The `facts` of a sample, with its counts scaled to the whole data."""
    train, validation = (_find_scale(prepared, part.examples) for part in (prepared.train, prepared.eval))
    scaled = {key: round(facts[key] * train) for key in _TRAIN_COUNTS}
    scaled |= {key: round(facts[key] * validation) for key in ("eval_examples", "eval_tokens")}
    sources = [{key: item[key] for key in ("source", "rows", "sampled")} for item in prepared.examples.samples]
    warnings = [f"in the sample, {warning}" for warning in find_data_warnings(DataFacts(**facts))]
    return facts | scaled | {"mixture": {}, "sample": {"sources": sources, "warnings": warnings}}


def describe_sample(facts: DataFacts) -> list[str]:
    """The plan's lines about sampling, if the data is a sample."""
    if not facts.sample:
        return []
    sources = (f"{item['source']}: {item['sampled']} of {item['rows']} rows" for item in facts.sample["sources"])
    return [
        *(f"sampled    {source}" for source in sources),
        "           steps, examples to train on, tokens and time are extrapolated; other figures are the sample's,",
        f"           so bad rows and longer examples may be missed; {SAMPLE_HINT}",
    ]


def _summarize_replay(prepared: PreparedTraining, replay: ReplaySample) -> dict[str, Any]:
    """Pieces of a long text rightly end without the EOS token."""
    return replay.facts | {"without_eos": len(replay.table) - _count_eos(prepared, replay.table)["examples"]}


def _summarize_images(prepared: PreparedTraining) -> dict[str, int]:
    train = prepared.train.examples.image_counts
    validation = prepared.eval.examples.image_counts
    counts = {"train": train.num_images, "eval": validation.num_images, "distinct": prepared.image_counts.num_distinct}
    return counts | {"train_tokens": train.num_tokens, "eval_tokens": validation.num_tokens}


def describe_images(facts: DataFacts) -> list[str]:
    """The plan's line about images, if there are any."""
    if not (images := facts.images):
        return []
    counts = f"{images['train']} per epoch, {images['eval']} held out, {images['distinct']} distinct"
    tokens = f"{human_count(images['train_tokens'])} image tokens per epoch"
    each = images["train_tokens"] / max(1, images["train"])
    share = images["train_tokens"] / facts.train_tokens
    if facts.sample:
        return [f"images     in the sample, {counts}; {each:.0f} tokens per image"]
    return [f"images     {counts}; {tokens} ({each:.0f} per image, {share:.0%} of all tokens)"]


def _count_mixture(prepared: PreparedTraining) -> dict[str, int]:
    """Tokens per epoch by source; empty for a single source."""
    table = prepared.train.examples
    sources = prepared.examples.mixture
    if prepared.replay is not None:
        sources = (*sources, (prepared.replay.facts["source"], len(prepared.replay.table)))
    if len(sources) < 2:
        return {}
    ends = np.cumsum([count for _, count in sources])
    rows = table.sources // 2 if prepared.is_paired else table.sources
    tokens = np.bincount(np.searchsorted(ends, rows, side="right"), table.lengths, minlength=len(ends))
    by_source: dict[str, int] = {}
    for (source, _), count in zip(sources, tokens, strict=True):
        by_source[source] = by_source.get(source, 0) + int(count)
    return by_source


def _count_eos(prepared: PreparedTraining, examples: TokenTable) -> dict[str, Any]:
    """The most common of the model's EOS tokens, and the number of examples that end with any of them, or with one and
    the template's line break."""

    def count(ids: Sequence[Any]) -> int:
        matches = examples.column(lambda part: np.isin(part.borders_M4[:, 2:], ids).sum(axis=1))
        return int(np.count_nonzero(matches))

    tokenizer = prepared.tokenizer
    stops = [tokenizer.eos_token_id, *read_stop_token_ids(prepared.model.folder)]
    stop = max(stops, key=lambda token_id: count([token_id]))
    token = None if stop is None else tokenizer.convert_ids_to_tokens(stop)
    ending = count(stops)
    return {"token": token, "id": stop, "examples": ending, "share": round(ending / len(examples), 4)}


def _count_bos(tokenizer: PreTrainedTokenizerBase, examples: TokenTable) -> dict[str, Any]:
    """The BOS token, and the number of examples that start with one or two of them."""
    bos = tokenizer.bos_token_id
    counts = (0, 0)
    if bos is not None:
        first, second = (examples.column(lambda shard, i=i: shard.borders_M4[:, i]) == bos for i in (0, 1))
        counts = int(first.sum()), int((first & second).sum())
    return {"token": tokenizer.bos_token, "id": bos, "examples": counts[0], "doubled": counts[1]}


def find_data_warnings(facts: DataFacts) -> list[str]:
    """Warnings about data that would train a bad model while the loss looks fine."""
    if facts.sample:
        return facts.sample["warnings"]
    count = facts.train_examples
    warnings = []
    if facts.held_out_too:
        warnings.append(f"{facts.held_out_too} training rows are also in the validation set and are not trained on")
    if facts.names_left_out:
        warnings.append("the chat template ignores the `name` of a speaker: put it in the turn's text")
    if facts.response_problem:
        warnings.append(f"lmray cannot score this model or serve its chat: {facts.response_problem}; {RESPONSE_HINT}")
    if facts.response_warning:
        warnings.append(f"the model's answers will include other text: {facts.response_warning}")
    if facts.unknown_tokens:
        warnings.append(facts.unknown_tokens)
    if facts.unparsed_tool_calls:
        found = "the chat template writes tool calls in a format that lmray's endpoints cannot parse"
        hint = "`model.chat_template=chatml` trains a format that they parse"
        warnings.append(f"{found}, so they will refuse requests with `tool_choice: auto`; {hint}")
    if facts.bad_rows:
        warnings.append(str(SkippedRows.from_dict(facts.bad_rows)))
    if facts.findings is not None and facts.row_counts is not None:
        warnings += _describe_findings(facts.findings, facts.row_counts)
    if facts.pooling:
        if facts.dropped:
            dropped = f"{facts.dropped} rows have a text of over {facts.max_length} tokens, and are dropped"
            warnings.append(f"{dropped}: `data.over_long: truncate` keeps them")
        return warnings

    num_without_eos = count - facts.stop["examples"] - (facts.replay or {}).get("without_eos", 0)
    if num_without_eos and not facts.num_choices:
        warnings.append(f"{num_without_eos} of {count} examples do not end with the EOS token: raise `data.max_length`")
    if facts.bos["doubled"]:
        warnings.append(f"{facts.bos['doubled']} of {count} examples begin with two {facts.bos['token']} tokens")
    lost = facts.dropped + facts.truncated
    seen = count + facts.eval_examples + facts.dropped + facts.empty
    if lost > MAX_DROPPED_FRACTION * seen:
        warnings.append(f"{lost} of {seen} examples are over {facts.max_length} tokens: raise `data.max_length`")
    if facts.supervised_share < MIN_SUPERVISED_FRACTION and not facts.num_choices:
        warnings.append(f"only {facts.supervised_share:.2%} of the tokens are supervised")
    return warnings


def describe_skipped(examples: DatasetSplits) -> list[str]:
    """The lines about rows that were read and are not used, for a job that has no plan yet."""
    warnings = [str(examples.skipped_rows)] if examples.skipped_rows else []
    warnings += _describe_empty_rows(examples.findings, examples.dropped)
    return [f"warning    {warning}" for warning in warnings]


def _describe_empty_rows(findings: Mapping[str, Any], dropped: Mapping[str, int]) -> Iterator[str]:
    if empty := dropped.get("empty completion"):
        named = describe_first_rows(findings["empty_rows"], empty)
        yield f"{empty} rows have an empty completion and are dropped: {named}"
    if empty := dropped.get("empty prompt"):
        named = describe_first_rows(findings["without_input"], empty)
        yield f"{empty} rows have an empty prompt and are dropped: {named}"


def describe_overlap(findings: Mapping[str, Any] | None) -> Iterator[str]:
    if findings is None:
        return
    split_hint = "`data.eval.by_content=true` keeps such rows on one side"
    if left_out := findings.get("seen"):
        found = describe_left_out(left_out["rows"], left_out["scored"], left_out["by"])
        yield f"{found}; {split_hint}" if findings.get("is_split_by_position") else found
    if findings["overlap"]:
        hint = split_hint if findings.get("is_split_by_position") else "their scores will be too good, and gate nothing"
        yield f"{findings['overlap']} validation rows have a prompt that also occurs in training; {hint}"


def _describe_findings(findings: dict[str, Any], counts: dict[str, Any]) -> Iterator[str]:
    yield from _describe_empty_rows(findings, counts["dropped"])
    for source in findings.get("promptless", ()):
        yield f"{source}: every prompt is empty; if the model should see an input, name its column in `mapping`"
    yield from describe_overlap(findings)
    if counts["escaped"]:
        hint = "`model.split_special_tokens: false` encodes them as tokens"
        yield f"{counts['escaped']} rows hold special tokens in a message, which are encoded as text; {hint}"
    yield from findings.get("unseen_images", ())
    yield from findings.get("marked", ())
    for source, names in findings["unused_columns"].items():
        if likely := [f"`{name}`" for name in names if name.casefold() in LIKELY_INPUT]:
            hint = " (images are read in conversations, by a vision-language model)" * any(
                "image" in name.casefold() for name in likely
            )
            yield f"{source}: the model does not see the column {', '.join(likely)}{hint}; see `lmray show mappings`"


def describe_unread(findings: dict[str, Any] | None) -> list[str]:
    """Plan lines for the columns, files and sheets that are not read."""
    if findings is None:
        return []
    unused = findings["unused_columns"]
    columns = (f"{source}: column {', '.join(map(make_visible, names))}" for source, names in unused.items())
    return [f"unused     {line}" for line in (*columns, *findings["notes"])]


def find_unused_columns(job: TrainJob, findings: dict[str, Any]) -> dict[str, list[str]]:
    """The columns that no mapping, task or reward of `job` reads, by source."""
    rewards = job.method.rollout_config.rewards if job.method.rollout_config else ()
    has_environment = any(getattr(part, "environment", None) for part in (job.method, *job.evaluate.tasks))
    if has_environment or any(reward.name == "python" for reward in rewards):  # they receive all columns
        return {}
    readers = (*job.evaluate.tasks, *(reward for reward in rewards if get_plugin(type(reward))))
    read = {value for reader in readers for value in dump(reader).values() if isinstance(value, str)}
    read |= {column for reward in rewards if isinstance(reward, Grader) for column in reward.columns}
    read |= list_group_columns(job)
    columns = findings["unused_columns"]
    unused = {source: [name for name in names if name not in read] for source, names in columns.items()}
    return {source: names for source, names in unused.items() if names}


@dataclass(frozen=True)
class PreviewSpan:
    """A span of an example's text that is either fully supervised or fully masked."""

    text: str
    """Control characters are escaped, and the middle of a long text is omitted."""
    supervised: bool


def preview(prepared: PreparedTraining, count: int = 2, *, max_chars: int = 400) -> list[list[PreviewSpan]]:
    """`count` training examples as the model sees them: the first, then some of evenly spread lengths. Each span is
    shortened to about `max_chars`."""
    if prepared.encoder is not None:
        decode = prepared.tokenizer.decode
        rows = (
            [make_visible(str(decode(text.input_ids.tolist()))) for text in row] for row in prepared.sequences[:count]
        )
        return [[PreviewSpan(f"{_shorten(text, max_chars)}\n", True) for text in row] for row in rows]
    examples = prepared.train.examples
    by_length = np.argsort(examples.lengths, kind="stable").tolist()
    spread = [by_length[(index * len(by_length)) // max(count, 1)] for index in range(1, count)]
    chosen = list(dict.fromkeys([0, *spread]))[:count]
    return [_split_spans(prepared.tokenizer, examples[index], max_chars) for index in chosen]


def _split_spans(tokenizer: PreTrainedTokenizerBase, example: TokenizedExample, max_chars: int) -> list[PreviewSpan]:
    images = find_image_spans(tokenizer, example)
    spans = []
    for supervised, run in groupby(range(len(example)), key=lambda position: example.labels[position] != IGNORED):
        positions = list(run)
        text = _decode(tokenizer, example, positions[0], positions[-1] + 1, images)
        spans.append(PreviewSpan(_shorten(make_visible(text), max_chars), bool(supervised)))
    return spans


def _decode(
    tokenizer: PreTrainedTokenizerBase, example: TokenizedExample, start: int, stop: int, images: Sequence[ImageSpan]
) -> str:
    """The text of the tokens from `start` to `stop`, with a short note for each image."""
    decode = partial(tokenizer.decode, skip_special_tokens=False, clean_up_tokenization_spaces=False)
    text = ""
    for span in images:
        if start <= span.start < stop:
            note = f"[image {span.image.width}x{span.image.height}: {span.stop - span.start} tokens]"
            text = text + decode(example.input_ids[start : span.start].tolist()) + note
            start = span.stop
    return text + decode(example.input_ids[start:stop].tolist())


def make_visible(text: str) -> str:
    """Shows hidden characters: `↵` before a line break, escapes like `\\u3000` for control characters and spaces."""
    return "".join("↵\n" if char == "\n" else _escape(char) for char in text)


def _escape(char: str) -> str:
    hidden = unicodedata.category(char) in ("Cc", "Cf", "Co", "Zs", "Zl", "Zp") and char != " "
    return char.encode("unicode_escape").decode("ascii") if hidden else char


def _shorten(text: str, max_chars: int) -> str:
    if len(text) <= max_chars + 40:  # the omission note takes about 40 characters
        return text
    head = text[: max_chars * 2 // 3]
    tail = text[-(max_chars // 3) :]
    return f"{head} … {len(text) - len(head) - len(tail)} characters … {tail}"


# Finds text that the tokenizer has no tokens for. Without byte fallback, such text becomes the unknown token.


def describe_unknown_tokens(tokenizer: PreTrainedTokenizerBase, examples: Sequence[TokenizedExample]) -> str | None:
    """A warning if `examples` have unknown tokens."""
    unknown_id = tokenizer.unk_token_id
    # A byte-level tokenizer knows all text, and often gives its EOS token as the unknown one.
    if unknown_id not in tokenizer.encode(_RARE_TEXT, add_special_tokens=False):
        return None

    indices = np.linspace(0, len(examples) - 1, min(len(examples), MAX_EXAMPLES), dtype=int).tolist()
    sample = (examples[index] for index in indices)
    affected = [example for example in sample if unknown_id in example.input_ids]
    if not affected:
        return None

    ids = affected[0].input_ids.tolist()
    position = ids.index(unknown_id)
    context = tokenizer.decode(ids[max(0, position - NUM_CONTEXT_TOKENS) : position + NUM_CONTEXT_TOKENS])
    noun = "examples" if len(indices) == len(examples) else "sampled examples"
    found = f"{len(affected)} of {len(indices)} {noun} have text that becomes the unknown token {tokenizer.unk_token}"
    hint = "replace those characters, or use a model whose tokenizer has them"
    return f"{found}, as in {affected[0].where}: {context!r}. The model can neither read nor write that text; {hint}"
