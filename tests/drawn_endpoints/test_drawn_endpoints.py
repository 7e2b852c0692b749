"""An app gets the answers that the report scored, from whichever version answers it."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from io import StringIO

import pytest

from lmray.models.call import ModelCall
from lmray.serve.models.tokenizers import AdapterTokenizers
from tests.drawn_endpoints.__main__ import parse_arguments, walk_all
from tests.drawn_endpoints.draw import Draw, make_draw, parse_options
from tests.drawn_endpoints.history import walk

PLAIN = (
    "pretraining=short family=llama template=chatml generation_config=penalty task=labels form=lora next_task=same "
    "next_form=lora scoring=whole engine=generated gateway=generated defaults=version canary=none neighbors=no "
    "embedder=none"
)
ON_EVERY_PUSH = {
    "decision-canary": "next_task=decision canary=promoted template=no_system",
    "decision-to-chat": "task=column_decision next_task=labels",
}
AIMED = {
    "dropped-role": "template=no_system defaults=job task=tools next_task=plain canary=promoted neighbors=yes",
    "tools-to-open-ended": "task=sorted_tools next_task=open_ended canary=withdrawn",
    "decision-to-embedder": "task=column_decision embedder=second",
    "embedder-to-chat": "task=decision embedder=first next_task=tools next_form=full defaults=job gateway=monitor",
    "two-embedders": "task=decision next_task=column_decision embedder=both engine=small_batch",
    "qlora-to-full": "form=qlora next_task=columns next_form=full scoring=cut",
}


def make_plain_draw(options: str, *overrides: str) -> Draw:
    return make_draw(0, 0, parse_options(f"{PLAIN} {options}".split()), overrides)


CASES = [pytest.param(make_plain_draw(options), id=name) for name, options in ON_EVERY_PUSH.items()]
CASES += [pytest.param(make_plain_draw(options), id=name, marks=pytest.mark.slow) for name, options in AIMED.items()]
CASES += [pytest.param(make_draw(0, number, {}), id=str(number), marks=pytest.mark.slow) for number in range(8)]


@pytest.mark.parametrize("draw", CASES)
def test_every_answer_is_right(draw, tmp_path):
    outcome = walk(draw, tmp_path)
    assert not outcome.problems, f"{outcome.problems}\nrepeat it with: {draw.command}"
    assert outcome.checked["prompt"] > 0


def test_the_command_of_a_draw_repeats_it():
    draw = make_draw(7, 12, {"task": "json"}, ["http.defaults.system_message=Be brief."])
    assert parse_arguments(shlex.split(draw.command)[3:]) == [draw]


@pytest.mark.slow
def test_an_endpoint_that_ignores_the_call_is_caught_and_the_command_is_printed(capsys):
    draw = make_plain_draw("task=turns", "http.defaults.from_version=false")
    lines = StringIO()

    assert walk_all([draw], lines) == 1
    assert json.loads(lines.getvalue())["problems"].keys() >= {"report", "prompt", "text"}
    assert capsys.readouterr().err.rstrip().endswith(draw.command)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "checks"),
    [({"system_message": None}, {"prompt"}), ({"decoding": "sampling"}, {"sampling"})],
    ids=["system-message", "decoding"],
)
def test_a_wrong_record_is_caught(changes, checks, tmp_path, monkeypatch):
    save = ModelCall.save
    monkeypatch.setattr(ModelCall, "save", lambda call, folder: save(replace(call, **changes), folder))
    outcome = walk(make_plain_draw("task=open_ended"), tmp_path)
    assert outcome.problems.keys() >= checks


@pytest.mark.slow
def test_a_canary_that_is_called_like_production_is_caught(tmp_path, monkeypatch):
    open_version = AdapterTokenizers.open_version
    first_refs = {}

    def open_first_version(tokenizers, name, ref, *arguments):
        return open_version(tokenizers, name, first_refs.setdefault(name, ref), *arguments)

    monkeypatch.setattr(AdapterTokenizers, "open_version", open_first_version)
    outcome = walk(make_plain_draw("next_task=turns canary=promoted"), tmp_path)
    assert outcome.problems["prompt"].startswith("canary")
