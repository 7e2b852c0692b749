"""`lmray new train` writes a job that passes the check, for every family."""

from __future__ import annotations

import pytest

from lmray import load
from lmray.new.train import scaffold_train_job
from lmray.testing.families import CONFIGS, tiny_family_folder
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan
from lmray.train.rule import MIN_PACKED_EXAMPLES

pytestmark = pytest.mark.slow
TABLES = {
    "packed": [{"prompt": f"Double {n}.", "completion": f"It is {2 * n}."} for n in range(MIN_PACKED_EXAMPLES)],
    "labels": [{"text": f"Ticket {n} is still open.", "label": ("billing", "access")[n % 2]} for n in range(60)],
}


@pytest.mark.parametrize("family", CONFIGS)
def test_the_draft_is_not_refused(family, tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    model = str(tiny_family_folder(tmp_path / "model", family))
    for name, rows in TABLES.items():
        source = str(write_jsonl(tmp_path / f"{name}.jsonl", rows))
        path = tmp_path / f"{name}.yaml"
        path.write_text(scaffold_train_job([source], model=model, name=name, generate=False).text)
        assert make_plan(choose_values(load(path))).steps > 0
