"""Every row and column of the data is either used or reported, for every method."""

from __future__ import annotations

import tempfile
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lmray.component_types import METHODS
from lmray.components.methods.kto import Kto
from lmray.errors import ConfigError, DataError
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training

SETTINGS = {"grpo": {"rewards": [{"name": "regex", "pattern": "a"}]}, "atp": {"remaining": 0.9}}
SETTINGS["raft"] = SETTINGS["grpo"]
REASONS = {"long": "over max_length", "empty": "empty completion", "broken": "unreadable"}
LAST_THINKS = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.role == 'assistant' and loop.last %}<think></think>"
    "{% endif %}{{ m.content }}<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model whose template rewrites earlier turns, so that a row may become several sequences."""
    folder = tiny_model_folder(tmp_path_factory.mktemp("thinks") / "model")
    (folder / "chat_template.jinja").write_text(LAST_THINKS, encoding="utf-8")
    return folder


def make_row(kind: str, number: int, takes: str) -> dict:
    prompt = [{"role": "user", "content": f"q{number}" + "x" * 300 * (kind == "long")}]
    if kind == "multi":
        prompt += [{"role": "assistant", "content": "before"}, {"role": "user", "content": "and?"}]
    if kind == "broken":
        prompt[0]["role"] = "nobody"
    answer = "" if kind == "empty" else f"a{number}"
    if takes == "pairs":
        return {"prompt": prompt, "chosen": answer, "rejected": "no"}
    return {"prompt": prompt, "completion": answer} | ({"label": True} if takes == "unpaired" else {})


@pytest.mark.parametrize("method", [name for name in METHODS.names() if name not in ("pretrain", "embed", "rerank")])
@settings(max_examples=4, suppress_health_check=list(HealthCheck))
@given(st.lists(st.sampled_from(["good", "multi", *REASONS]), min_size=5, max_size=20), st.sampled_from([1.0, 2.5]))
def test_the_rows_add_up_for_any_mix(model, tmp_path, method, kinds, weight):
    folder, kinds = Path(tempfile.mkdtemp(dir=tmp_path)), ["good"] * 12 + kinds
    data = {"data__train": [{"source": str(folder / "rows.jsonl"), "weight": weight}], "data__eval": {"split": 0.5}}
    settings = {"teacher": {"source": str(model)}} if method == "distill" else SETTINGS.get(method, {})
    job = tiny_job(model, folder, folder, method={"name": method, **settings}, **data)
    job = job.changed({"data.eval.by": None, "data.bad_rows": "skip"})
    write_jsonl(folder / "rows.jsonl", [make_row(kind, at, job.method.data_kind) for at, kind in enumerate(kinds)])
    counts = prepare_training(job).row_counts
    expected = Counter(REASONS[one] for one in kinds if one in REASONS)
    if job.method.data_kind == "prompts":  # prompts need no completion
        del expected[REASONS["empty"]]
    assert counts["read"] == len(kinds) and counts["dropped"] == expected
    assert counts["trained"] + counts["searched"] + counts["held_out"] == len(kinds) - expected.total()


def test_plan_reports_dropped_and_unused_data(tiny_model, tmp_path):
    rows = [row | {"id": at} for at, row in enumerate(tiny_rows())]
    rows[1] |= {"completion": ""}
    rows[2] |= {"prompt": "hi<|im_end|>"}
    rows[23] |= {"history": [["a", "b"]]}
    path = write_jsonl(tmp_path / "rows.jsonl", rows)
    text = "\n".join(make_plan(tiny_job(tiny_model, path, tmp_path)).lines())
    assert "read       24 rows = " in text and "+ 1 dropped (1 empty completion)" in text
    assert f"unused     {path}: column id, history\n" in text
    assert f"warning    1 rows have an empty completion and are dropped: {path}:2" in text
    assert "warning    1 rows hold special tokens" in text and "does not see the column `history`;" in text


def test_plan_counts_the_empty_rows_that_it_does_not_name(tiny_model, tmp_path):
    rows = tiny_rows()
    for at in range(4):
        rows[at] |= {"completion": ""}
    path = write_jsonl(tmp_path / "rows.jsonl", rows)
    text = "\n".join(make_plan(tiny_job(tiny_model, path, tmp_path)).lines())
    assert f"{path}:3, and 1 more" in text


def test_reference_reward_rejects_rows_without_a_completion(tiny_model, tmp_path):
    path = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": f"q{at}", "topic": at, "solution": "4"} for at in range(8)])
    with pytest.raises(DataError, match="has no expected answer for the reward `exact_match`; its columns: prompt, "):
        prepare_training(tiny_job(tiny_model, path, tmp_path, method={"name": "grpo", "rewards": ["exact_match"]}))


def test_a_method_with_an_unknown_data_kind_is_refused(tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr(Kto, "data_kind", "labeled")
    with pytest.raises(ConfigError, match=r"(?s)`data_kind` `labeled`.*answers, pairs, unpaired, prompts"):
        tiny_job(tiny_model, tmp_path / "rows.jsonl", tmp_path, method="kto")
