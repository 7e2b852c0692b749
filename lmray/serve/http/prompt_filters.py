"""Prompt filters. Redaction applies before the chat template; rejection searches the templated prompt."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from transformers import PreTrainedTokenizerBase

from lmray.data.filters.base import TextFilter
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.protocol.completion import TokenizedPrompt
from lmray.serve.protocol.failures import HttpError, RequestError, error_body
from lmray.serve.protocol.filters import FilterChain, select_completion_filters, select_prompt_filters
from lmray.serve.protocol.formats import ApiFormat


class PromptFilters:
    """The prompt filters of one endpoint."""

    def __init__(self, filters: Sequence[TextFilter], tokenizer: PreTrainedTokenizerBase):
        self._tokenizer = tokenizer
        self._filters_completions = bool(select_completion_filters(filters))
        on_prompts = select_prompt_filters(filters)
        self._redacting = [text_filter for text_filter in on_prompts if text_filter.match_action == "redact"]
        self._rejecting = [text_filter for text_filter in on_prompts if text_filter.match_action == "refuse"]

    def redact(self, api: ApiFormat, stats: RequestStats) -> bool:
        """Redacts the request's prompts, and returns whether they changed."""
        return bool(self._redacting) and api.rewrite(lambda text: self._redact(text, stats))

    def _redact(self, text: str, stats: RequestStats) -> str:
        passed, matches = FilterChain(self._redacting).push(text, last=True)
        stats.record_matches("prompts", matches)
        return passed

    def check(self, api: ApiFormat, prompts: Iterable[TokenizedPrompt], stats: RequestStats) -> None:
        """Raises HttpError (400) for a prompt that a filter rejects, and RequestError for log-probabilities of filtered
        completions, which would reveal the removed text."""
        if api.request.num_logprobs is not None and self._filters_completions:
            raise RequestError("logprobs", "are not available when completions are filtered")
        for prompt in prompts if self._rejecting else ():
            options = {"skip_special_tokens": False, "clean_up_tokenization_spaces": False}
            text = str(self._tokenizer.decode(list(prompt.ids), **options))
            _, matches = FilterChain(self._rejecting).push(text, last=True)
            if matches:
                stats.record_matches("prompts", matches[:1])
                message = f"filter `{matches[0].label}` rejected the prompt"
                raise HttpError(400, error_body(message, code="content_filter", param=api.param))
