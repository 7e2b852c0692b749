"""Every component that a training job can name is in one of the fixed draws of `tests/drawn`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import pytest
from pydantic import BaseModel

from lmray.component_types import COMPONENT_TYPES, TEMPLATES
from tests.architecture.source import assert_none
from tests.drawn.draw import Draw, draw_jobs, read_fixed_draws
from tests.drawn.files import write_job
from tests.drawn.options import AXES

TYPES_NOT_DRAWN = {
    "aggregators": "only federations have them",
    "recipes": "they write data, and train nothing",
    "speculation": "it is a setting of an endpoint",
    "filters": "they change rows or requests, whatever the model",
    "trackers": "they only read the run's events",
}
NOT_DRAWN = {
    "needs another program or a server": "engines.llama_cpp engines.openai engines.vllm rewards.endpoint",
    "needs a judge that can answer": "rewards.judge tasks.judge",
    "needs the user's own code": "rewards.python tasks.episodes",
    "has more rows of its own than a draw has time for": "tasks.lm_eval tasks.refusals",
    "needs a GPU": "optim.paged_adamw_32bit optim.paged_adamw_8bit",
    "needs the extra `optimizers`": "optim.apollo_adamw optim.galore_adamw",
    "reads the files of one other program": "mappings.beir mappings.bfcl mappings.gateway_log mappings.lmflow",
    "is chosen by a stage after training": "engines.auto engines.best_available engines.pooling rewards.model",
}
"""Reason -> components."""


def list_modules(value: object) -> Iterator[str]:
    """The modules of all configs within `value`. A component's module is named after it."""
    if isinstance(value, BaseModel):
        yield type(value).__module__
        for _, child in value:
            yield from list_modules(child)
    elif isinstance(value, tuple | list):
        for child in value:
            yield from list_modules(child)


def test_every_component_is_in_a_fixed_draw(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    drawn = set()
    for draw in read_fixed_draws():
        job = write_job("drawn", draw)
        drawn.update(list_modules(job))
        drawn.add(f"{TEMPLATES.package}.{job.model.chat_template}")

    missing = set()
    for key, kind in COMPONENT_TYPES.items():
        if key not in TYPES_NOT_DRAWN:
            missing.update(f"{key}.{name}" for name in kind.names() if f"{kind.package}.{name}" not in drawn)
    excused = {name for names in NOT_DRAWN.values() for name in names.split()}
    assert_none(missing - excused, "hint: add an option to tests/drawn/options.py, and use it in tests/drawn/fixed.txt")
    assert_none(excused - missing, "hint: remove them from NOT_DRAWN")


def test_every_option_is_in_a_fixed_draw_that_a_seed_could_give():
    draws = read_fixed_draws()
    options = {f"{axis}={name}" for axis in AXES for name in AXES[axis].options}
    assert_none(options.difference(*(str(draw).split() for draw in draws)), "hint: use them in tests/drawn/fixed.txt")
    assert_none(str(draw) for draw in draws if not draw.is_consistent)


def test_options_need_and_avoid_only_traits_that_exist():
    draws = [Draw({axis: name}) for axis in AXES for name in AXES[axis].options]
    named = {trait for draw in draws for option in draw.options for trait in option.needs | option.avoids}
    assert_none(named.difference(*(draw.traits for draw in draws)))


def test_a_seed_and_a_printed_draw_repeat_their_jobs():
    draws = list(islice(draw_jobs(1), 3))
    assert draws == list(islice(draw_jobs(1), 3)) != list(islice(draw_jobs(2), 3))
    assert [Draw.parse(str(draw)).overrides for draw in draws] == [draw.overrides for draw in draws]
    with pytest.raises(ValueError, match=r"method=stf.*sft"):
        Draw.parse("method=stf")
