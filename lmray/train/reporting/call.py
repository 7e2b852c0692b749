"""The section of a report that shows the request with which an app gets the reported score."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from pathlib import Path

from lmray.data.question import PosedQuestion
from lmray.models.call import CHAT_ROUTE, DECISION_ROUTE, TEXT_ROUTE, ModelCall
from lmray.store.metrics.page import render_heading, render_paragraph, render_preformatted

LIKELIHOOD_NOTE = (
    "This request does not repeat the multiple_choice scores, which compare the likelihoods of the choices. "
    "A generated answer need not be a choice, and may be right far less often; the task exact_match scores that."
)


def render_call_section(folder: Path, artifact: str | None, metrics: Collection[str] = ()) -> Iterator[str]:
    """Nothing unless `folder` records a call. `artifact` is the model's name or version, if it is registered, and
    `metrics` are the names of its reported metrics."""
    call = ModelCall.from_folder(folder)
    if call is None:
        return

    question = PosedQuestion.from_folder(folder)
    name = artifact.partition("@")[0] if artifact else "<MODEL>"
    body = call.make_request(name, question and question.to_request())
    yield render_heading("How to call it")
    yield render_preformatted(f"POST {call.route}\n{json.dumps(body, indent=2, ensure_ascii=False)}")

    notes = ["Replace what stands in angle brackets."]
    if call.route == DECISION_ROUTE:
        notes.append(f"At {CHAT_ROUTE}, the input as a user's message gets the label.")
    elif call.decoding == "greedy":
        notes.append("Scored answers are greedy, and so is an endpoint's answer to a request without a temperature.")
    elif call.temperature is not None:
        notes.append("Scored answers are sampled at this temperature, and so is the answer to a request without one.")
    elif call.route == TEXT_ROUTE:
        notes.append("An endpoint samples a request without a temperature as the base model does.")
    if "eval.multiple_choice" in metrics:
        notes.append(LIKELIHOOD_NOTE)
    if call.system_message is not None:
        notes.append("An endpoint supplies this system message to a request that has none.")
    yield render_paragraph(" ".join(notes), "quiet")
