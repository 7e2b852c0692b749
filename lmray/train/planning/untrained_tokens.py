"""Finds the tokens that an answer needs and the base model never learned, and the job settings that make up for them.

An adapter cannot teach a model such a token. If the token ends the turn, the tuned model runs on after its answer. The
best remedy ends turns with the model's own EOS, because the result stays a plain adapter that every engine serves
unmerged. Other tokens get trained embeddings, with which an adapter is served merged.
"""

from __future__ import annotations

import json
import math
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.chat.template import REASONING, TOOL_CALLS, add_template_shims, render
from lmray.data.examples import DatasetSplits
from lmray.data.reasoning import MARKER_TOKENS
from lmray.errors import ArtifactError, RemoteError
from lmray.job import TrainJob
from lmray.models.chat import ChatSettings
from lmray.models.loading.load import has_template, load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import ResolvedModel
from lmray.models.templates.chatml import Chatml
from lmray.models.templates.chatml_eos import NAME as EOS_TEMPLATE
from lmray.models.token_separation import measure_separations
from lmray.train.planning.prepare import PreparedTraining

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


MIN_SEPARATION = 0.1
"""A token with less is untrained. `<|im_end|>` has 0.02 in SmolLM2-135M and 0.05 in SmolLM2-360M; an EOS has 0.6+."""
MIN_CHAT_MODEL_SEPARATION = 0.025
"""The same for a model whose own template and stop tokens say that it chats. Instruction tuning moves a row only a
little, to 0.14 in SmolLM2-135M-Instruct, and a wider model needs less for the same difference in logits."""
NUM_SAMPLED = 200
"""Examples that are searched for reasoning markers."""
_ANSWER = "wordanswered"
_BRACKETED = re.compile(r"<.+>|\[.+\]")


@dataclass(frozen=True)
class TokenCheck:
    """The tokens of one chat format, held against the base model's weights."""

    model: ResolvedModel
    tokenizer: PreTrainedTokenizerBase
    """The tokenizer of `model`, with the shims that `examples` need."""
    examples: DatasetSplits
    trust_remote_code: bool = False

    @classmethod
    def load(cls, model: ResolvedModel, examples: DatasetSplits, *, trust_remote_code: bool = False) -> TokenCheck:
        tokenizer = load_tokenizer(model.folder, trust_remote_code=trust_remote_code)
        add_template_shims(tokenizer, examples.features)
        return cls(model, tokenizer, examples, trust_remote_code)

    @cached_property
    def end_of_turn(self) -> str | None:
        return _find_end_of_turn(self.tokenizer)

    @cached_property
    def untrained(self) -> list[str]:
        """The untrained tokens of answers, but for those whose embeddings the job trains. Raises ArtifactError or
        RemoteError if the weights cannot be read."""
        tokens = [self.end_of_turn, *_list_markers(self.tokenizer, self.examples)]
        return self._select_untrained([token for token in tokens if token and token not in self.model.chat.tokens])

    @cached_property
    def is_chat_model(self) -> bool:
        """Whether the model stops at the end-of-turn token of a template of its own. Qwen's base models do not."""
        tokenizer = self._base_tokenizer
        end = _find_end_of_turn(tokenizer)
        if end is None:
            return bool(tokenizer.chat_template)
        stop_ids = (tokenizer.eos_token_id, *read_stop_token_ids(self._base.folder))
        return tokenizer.convert_tokens_to_ids(end) in stop_ids

    def choose_remedy(self) -> ChatSettings:
        """The model's chat settings, changed so that an adapter can write every token. Raises like `untrained`."""
        chat = self.model.chat
        if self.end_of_turn in self.untrained:
            eos = self._base_tokenizer.eos_token
            if eos and not self._select_untrained([eos]):
                with_eos = chat.with_eos_template()
                model = self._base.with_chat(with_eos, trust_remote_code=self.trust_remote_code)
                check = TokenCheck.load(model, self.examples, trust_remote_code=self.trust_remote_code)
                return replace(with_eos, tokens=(*chat.tokens, *check.untrained))
        return replace(chat, tokens=(*chat.tokens, *self.untrained))

    def describe(self) -> str:
        names = ", ".join(f"`{token}`" for token in self.untrained)
        effect = "to end its turn" if self.end_of_turn in self.untrained else "to write that"
        return f"the base model never learned {names}, so an adapter alone cannot teach it {effect}"

    @property
    def _base(self) -> ResolvedModel:
        return self.model.without_chat()

    @cached_property
    def _base_tokenizer(self) -> PreTrainedTokenizerBase:
        if self.model.origin is None:
            return self.tokenizer
        return load_tokenizer(self.model.origin, chat=False, trust_remote_code=self.trust_remote_code)

    def _select_untrained(self, tokens: list[str]) -> list[str]:
        if not tokens:
            return []
        ids = {token: self.tokenizer.convert_tokens_to_ids(token) for token in tokens}
        separations = measure_separations(self._base.folder, set(ids.values()), digest=self.model.digest)
        suspects = [token for token in ids if separations[ids[token]] < MIN_SEPARATION]
        if suspects and self.is_chat_model:
            return [token for token in suspects if separations[ids[token]] < MIN_CHAT_MODEL_SEPARATION]
        return suspects


def choose_chat(model: ResolvedModel, examples: DatasetSplits, *, trust_remote_code: bool = False) -> ChatSettings:
    """The chat settings with which a generated job teaches `model` the answers of `examples`, with an adapter."""
    if not has_template(model.folder, trust_remote_code=trust_remote_code):
        vocabulary = load_tokenizer(model.folder, chat=False, trust_remote_code=trust_remote_code).get_vocab()
        # A token that ChatML would add is untrained too, and with its embedding the adapter must be merged.
        template = "chatml" if vocabulary.keys() >= set(Chatml.tokens) else EOS_TEMPLATE
        chat = replace(model.chat, template=template)
        model = model.without_chat().with_chat(chat, trust_remote_code=trust_remote_code)
    try:
        return TokenCheck.load(model, examples, trust_remote_code=trust_remote_code).choose_remedy()
    except (ArtifactError, RemoteError):  # the job's plan reports it
        return model.chat


def describe_remedy(section: Mapping[str, Any]) -> list[str]:
    """Why the `model` section of a generated job has the settings of `choose_chat`."""
    reasons = []
    if section.get("chat_template") == EOS_TEMPLATE:
        reasons.append(f"`{EOS_TEMPLATE}` ends answers with EOS: the base model never learned an end-of-turn token")
    if tokens := section.get("add_tokens"):
        reasons.append(f"`add_tokens` trains {', '.join(tokens)}, which the base model never learned")
    return reasons


def find_untrained_token_warnings(job: TrainJob, prepared: PreparedTraining) -> Iterator[str]:
    if not teaches_answers(job, prepared.examples) or _trains_head(job):
        return
    check = TokenCheck(prepared.model, prepared.tokenizer, prepared.examples, job.model.trust_remote_code)
    try:
        remedy = check.choose_remedy()
    except (ArtifactError, RemoteError) as error:
        if not check.is_chat_model:
            found = f"cannot tell whether the base model has learned `{check.end_of_turn}`"
            yield f"{found} ({error.where} {error.found}): look at `eval.eos_probability` after the run"
        return

    if check.untrained:
        yield f"{check.describe()}: {_format_hint(prepared.model.chat, remedy)}"


def teaches_answers(job: TrainJob, examples: DatasetSplits) -> bool:
    """Whether the tuned model will write turns of a chat, unlike a reward model, an embedder or a decision model."""
    return job.method.is_generative and not job.method.pooling and job.data.question is None and examples.has_chats


def _trains_head(job: TrainJob) -> bool:
    if job.adapter.artifact_kind == "model":
        return True
    modules = str([getattr(job.adapter, field, ()) for field in ("modules_to_save", "target_modules")])
    return "lm_head" in modules or "embed_out" in modules


def _format_hint(chat: ChatSettings, remedy: ChatSettings) -> str:
    overrides = []
    if remedy.template != chat.template:
        overrides.append(f"model.chat_template={remedy.template}")
    if remedy.tokens != chat.tokens:
        overrides.append(f"model.add_tokens={json.dumps(remedy.tokens, ensure_ascii=False)}")
    hint = f"set `{shlex.join(overrides)}`"
    return hint if remedy.kwargs == chat.kwargs else f"remove `model.chat_template_kwargs`, and {hint}"


def _find_end_of_turn(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """The first added token after an answer; None for a template that ends a turn only by opening the next."""
    ending = _render_answer(tokenizer, {}).partition(_ANSWER)[2]
    return next(iter(_list_added_tokens(tokenizer, ending)), None)


def _list_markers(tokenizer: PreTrainedTokenizerBase, examples: DatasetSplits) -> list[str]:
    """The added tokens that enclose the reasoning and the tool calls in the answers of `examples`."""
    text = _render_answer(tokenizer, {})
    if REASONING in examples.features:
        text += _render_answer(tokenizer, {REASONING: "wordthought"})
    if TOOL_CALLS in examples.features:
        call = {"id": "a1b2c3d4e", "type": "function", "function": {"name": "wordcalled", "arguments": {}}}
        text += _render_answer(tokenizer, {TOOL_CALLS: [call]})

    stride = max(1, math.ceil(len(examples.train) / NUM_SAMPLED))
    sample = (examples.train[index] for index in range(0, len(examples.train), stride))
    answers = "".join(turn["content"] or "" for one in sample for turn in one.messages if turn["role"] == "assistant")
    text += "".join(marker for marker in sorted(MARKER_TOKENS) if marker in answers)

    # `model.add_tokens` would turn a control token into text that any message may contain.
    hidden = get_control_tokens(tokenizer).hidden_ids
    tokens = _list_added_tokens(tokenizer, text)
    return [token for token in tokens if tokenizer.convert_tokens_to_ids(token) not in hidden]


def _render_answer(tokenizer: PreTrainedTokenizerBase, fields: dict[str, Any]) -> str:
    """What the model must write for an assistant message with `fields`."""
    messages = [{"role": "user", "content": "wordasked"}, {"role": "assistant", "content": _ANSWER, **fields}]
    try:
        prompt = render(tokenizer, messages[:1], as_prompt=True)
        completed = render(tokenizer, messages, as_prompt=False)
    except Exception:  # a template can raise anything; tokenizing the data reports it
        return ""
    if completed.startswith(prompt):
        return completed.removeprefix(prompt)
    return "".join(completed.partition(_ANSWER)[1:])


def _list_added_tokens(tokenizer: PreTrainedTokenizerBase, text: str) -> list[str]:
    tokens = (token for token in tokenizer.get_added_vocab() if token in text and _BRACKETED.fullmatch(token))
    return sorted(tokens, key=text.index)
