"""LoRA on embedding and head, which are one weight in small models: what is kept is what was trained."""

from __future__ import annotations

import pytest

from lmray.errors import ConfigError
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.planning.plan import make_plan


@pytest.mark.parametrize(
    "adapter",
    [
        {"target_modules": ["q_proj", "embed_tokens", "lm_head"]},
        {"target_modules": ["q_proj", "lm_head"]},
        {"modules_to_save": ["lm_head"]},
    ],
    ids=str,
)
def test_what_is_kept_of_tied_ends_is_what_was_measured(tiny_model, tiny_data, tmp_path, adapter):
    told = {"adapter": {"name": "lora", "r": 4, **adapter}, "output": {"artifact": "ends"}}
    result = run_here(tiny_job(tiny_model, tiny_data, tmp_path / "store", **told), tmp_path)
    whole = tiny_job(tiny_model, tiny_data, tmp_path / "store", name="again", train__max_steps=1)
    measured = run_here(whole.changed({"model.source": "artifact:ends", "evaluate.tasks": ["loss"]}), tmp_path)
    assert measured.metrics["base.loss"] == pytest.approx(result.metrics["eval.loss"], abs=1e-4)


@pytest.mark.parametrize("start", ["pissa", "olora"])
def test_parts_of_a_tied_head_are_not_taken_out_of_the_embedding(tiny_model, tiny_data, tmp_path, start):
    adapter = {"name": "lora", "r": 4, "target_modules": ["lm_head"], "init_lora_weights": start}
    with pytest.raises(ConfigError, match="takes parts out of the embedding, which is the model's head too"):
        make_plan(tiny_job(tiny_model, tiny_data, tmp_path / "store", adapter=adapter))


def test_a_low_rank_update_and_new_rows_do_not_go_together(base_model, tiny_data, tmp_path):
    adapter = {"name": "lora", "r": 4, "target_modules": ["q_proj", "lm_head"]}
    job = tiny_job(base_model, tiny_data, tmp_path / "store", adapter=adapter, model__chat_template="chatml")
    with pytest.raises(ConfigError, match="`lm_head` gets a low-rank update"):
        make_plan(job)
    make_plan(job.changed({"adapter.target_modules": ["q_proj"], "adapter.modules_to_save": ["lm_head"]}))
