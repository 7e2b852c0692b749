"""The filters of an endpoint, applied to a request's prompts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from transformers import PreTrainedTokenizerBase

from lmray.inference.output.filters.base import TextFilter
from lmray.inference.protocol.completion import TokenizedPrompt
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.inference.protocol.filters import FilterChain, select_completion_filters, select_prompt_filters
from lmray.inference.protocol.formats import ApiFormat, ChatFormat
from lmray.serve.http.request_stats import RequestStats


class PromptFilters:
    """Applies the filters of an endpoint to prompts: some redact what they match, others reject the request."""

    def __init__(self, filters: Sequence[TextFilter], tokenizer: PreTrainedTokenizerBase):
        self._tokenizer = tokenizer
        self._filters_completions = bool(select_completion_filters(filters))
        on_prompts = select_prompt_filters(filters)
        self._redacting = [text_filter for text_filter in on_prompts if text_filter.match_action == "redact"]
        self._rejecting = [text_filter for text_filter in on_prompts if text_filter.match_action == "refuse"]

    def redact(self, formatted: ApiFormat, stats: RequestStats) -> bool:
        """Redacts the request's prompts, and returns whether they changed."""
        if not self._redacting:
            return False
        return formatted.rewrite(lambda text: self._redact(text, stats))

    def _redact(self, text: str, stats: RequestStats) -> str:
        passed, matches = FilterChain(self._redacting).push(text, last=True)
        stats.record_matches("prompts", matches)
        return passed

    def check(self, formatted: ApiFormat, prompts: Iterable[TokenizedPrompt], stats: RequestStats) -> None:
        """Raises HttpError (400) for a prompt that a filter rejects, and RequestError for log-probabilities of filtered
        completions, which would reveal the removed text."""
        if formatted.request.num_logprobs is not None and self._filters_completions:
            raise RequestError("logprobs", "are not available when completions are filtered")
        if not self._rejecting:
            return

        # An embedder's tokens do not give back the text: it may be lowercased, split at punctuation, and cut.
        if isinstance(formatted, ChatFormat) and formatted.embedded_text is not None:
            self._reject(formatted.embedded_text, stats, formatted.param)
            return

        # A match in the version's own system message would reject every request, and no client could avoid it.
        supplied = formatted.supplied_text.strip() if isinstance(formatted, ChatFormat) else ""
        for prompt in prompts:
            text = self._tokenizer.decode(
                list(prompt.ids), skip_special_tokens=False, clean_up_tokenization_spaces=False
            )
            self._reject(str(text).replace(supplied, "", 1), stats, formatted.param)

    def filter_text(self, text: str, stats: RequestStats, param: str) -> str:
        """Returns `text` after redaction. Raises HttpError (400) if a filter rejects what is left."""
        redacted = self._redact(text, stats)
        self._reject(redacted, stats, param)
        return redacted

    def _reject(self, text: str, stats: RequestStats, param: str) -> None:
        """Raises HttpError (400), naming the request field `param`, if a rejecting filter matches `text`."""
        _, matches = FilterChain(self._rejecting).push(text, last=True)
        if matches:
            stats.record_matches("prompts", matches[:1])
            message = f"filter `{matches[0].label}` rejected the prompt"
            raise HttpError(400, error_body(message, code="content_filter", param=param))
