"""LoRA on tied input and output embeddings, as small models have them."""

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
def test_saved_tied_embeddings_match_the_evaluated_model(tiny_model, tiny_data, tmp_path, adapter):
    told = {"adapter": {"name": "lora", "r": 4, **adapter}, "output": {"artifact": "ends"}}
    result = run_here(tiny_job(tiny_model, tiny_data, tmp_path / "store", **told), tmp_path)
    whole = tiny_job(tiny_model, tiny_data, tmp_path / "store", name="again", train__max_steps=1)
    measured = run_here(whole.changed({"model.source": "artifact:ends", "evaluate.tasks": ["loss"]}), tmp_path)
    assert measured.metrics["base.loss"] == pytest.approx(result.metrics["eval.loss"], abs=1e-4)


@pytest.mark.parametrize("start", ["pissa", "olora"])
def test_init_that_modifies_tied_embeddings_is_rejected(tiny_model, tiny_data, tmp_path, start):
    adapter = {"name": "lora", "r": 4, "target_modules": ["lm_head"], "init_lora_weights": start}
    with pytest.raises(ConfigError, match="embedding, which is tied"):
        make_plan(tiny_job(tiny_model, tiny_data, tmp_path / "store", adapter=adapter))


def test_lora_on_the_head_with_new_tokens_is_rejected(base_model, tiny_data, tmp_path):
    adapter = {"name": "lora", "r": 4, "target_modules": ["q_proj", "lm_head"]}
    job = tiny_job(base_model, tiny_data, tmp_path / "store", adapter=adapter, model__chat_template="chatml")
    with pytest.raises(ConfigError, match=r"`lm_head` .*LoRA update.*new tokens"):
        make_plan(job)
    make_plan(job.changed({"adapter.target_modules": ["q_proj"], "adapter.modules_to_save": ["lm_head"]}))
