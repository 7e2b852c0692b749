"""Embedders that decide, beside language models: in `lmray evaluate`, and at a pipeline's gate."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from lmray.api.runner.checks import check_evaluate
from lmray.errors import LmrayError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.completions import read_completions
from lmray.evaluate.prepare import prepare_evaluation
from lmray.models.loading.source import find_model
from lmray.models.pooling.head import DecisionHead
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import write_jsonl
from tests.pooling_models import WORDS, add_head, load_theirs, save_model
from tests.support.in_process import run_in_process

TEAMS = ("billing", "cards", "other")
MAPPING = "{name: decision, input: text, label: team, instructions: 'Which team?', choices: [billing, cards, other]}"
HEAD_LENGTH = 12
ROWS = [{"text": " ".join(WORDS[index:] * 2), "team": TEAMS[index % 3]} for index in range(12)]
NUM_CUT = 7


@pytest.fixture
def evaluation(tiny_model, tmp_path):
    """Builds the job for some of the targets `router`, `frozen`, `chat` and `base`."""
    artifacts = Artifacts(open_store())
    frozen = save_model(tmp_path / "frozen", "encoder")
    router = add_head(save_model(tmp_path / "router", "encoder"), max_length=HEAD_LENGTH)
    artifacts.register("frozen", frozen, base={}, kind="model")
    artifacts.register("router", router, base={"source": str(frozen)}, kind="model")
    artifacts.register("chat", tiny_model, base={"source": str(tiny_model)}, kind="model")
    data = [str(write_jsonl(tmp_path / "rows.jsonl", ROWS))]

    def build(*targets, tasks="decision", **options):
        job = make_job(EvaluateCommand(targets, tasks, data, mapping=MAPPING, **options))
        return job.changed({"model.dtype": "float32"})

    return build


@pytest.mark.integration
def test_an_embedder_is_compared_with_a_language_model_on_the_same_rows(evaluation, tmp_path, caplog):
    result = run_in_process(evaluation("chat", "router", "base"))
    details = result.details
    assert details["score_digests"]["router"] == details["score_digests"]["chat"]
    assert details["deltas"]["router"]["eval.accuracy"]["num_examples"] == len(ROWS)
    assert "router" in details["error_sheets"] and "router" in Path(result.run, "comparison.html").read_text()
    assert f"{NUM_CUT} of {len(ROWS)} inputs are truncated" in caplog.text
    assert "`base` is the base model of chat" in caplog.text

    theirs = load_theirs(tmp_path / "router")
    theirs.max_seq_length = HEAD_LENGTH
    head = DecisionHead.from_folder(tmp_path / "router")
    odds_EC = np.exp((theirs.encode([row["text"] for row in ROWS]) @ head.weight_CD.T + head.bias_C) / 2)
    records = read_completions(Path(result.run))["router"]
    assert [record.confidence for record in records] == pytest.approx(odds_EC.max(1) / odds_EC.sum(1), abs=1e-5)

    alone = run_in_process(evaluation("router")).details
    assert alone["targets"]["router"] == details["targets"]["router"]
    assert alone["score_digests"]["router"] == details["score_digests"]["router"]


@pytest.mark.integration
def test_a_job_whose_model_is_an_embedder_can_be_checked_and_can_have_a_language_model(evaluation):
    assert check_evaluate(evaluation("router"), cluster=False, examples=0).value["memory_bytes"]["cache"] == 0
    prepared = prepare_evaluation(evaluation("router", "chat", model="artifact:frozen"))
    assert prepared.model.source.startswith("artifact:chat@") and set(prepared.models) == {"router", "chat"}


@pytest.mark.integration
def test_what_an_embedder_cannot_do_is_refused_with_a_hint(evaluation):
    for targets, options, found, hint in [
        (["base", "router"], {}, "has no head", "leave out `base`"),
        (["frozen", "chat"], {}, "has no head", "lmray new train FILE --model artifact:frozen"),
        (["router", "chat"], {"tasks": "loss,decision"}, "`loss` cannot score", "--tasks decision"),
        (["router"], {"tasks": "f1"}, "`f1` cannot score", "--tasks decision"),
        (["router"], {"engine": "native"}, "only language models", "--engine"),
    ]:
        with pytest.raises(LmrayError, match=found) as raised:
            prepare_evaluation(evaluation(*targets, **options))
        assert hint in raised.value.hint
    assert [task.name for task in evaluation("router", "chat", tasks="").evaluate.tasks] == ["decision"]


def test_each_head_on_the_same_embedder_has_a_digest_of_its_own(tmp_path):
    """Run keys have the digest, so a job with a new head must not pass for one that is done."""
    folder = save_model(tmp_path / "router", "encoder")
    digests = [find_model(str(folder)).digest]
    for choices, seed in ((TEAMS, 0), (TEAMS, 1), (("1", "2", "3"), 1)):
        digests.append(find_model(str(add_head(folder, choices, seed=seed))).digest)
    assert len(set(digests)) == 4

    Artifacts(open_store()).register("router", folder, base={}, kind="model")
    assert find_model("artifact:router").digest == digests[-1]
