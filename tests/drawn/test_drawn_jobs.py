"""What `lmray check` accepts holds for a model's whole life."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from safetensors.torch import load_file, save_file

from tests.drawn import stages
from tests.drawn.__main__ import walk_all
from tests.drawn.draw import Draw, read_fixed_draws
from tests.drawn.stages import PREREQUISITES, walk

ON_EVERY_PUSH = {
    "images": "method=sft images=trained model=llava adapter=dropout result=averaged",
    "decisions": "method=decide model=llama_tied tokens=added tasks=decision output=merged",
    "reward": "method=reward_nf4 model=llama rope=yarn result=best",
}
"""None has two ranks, whose start takes as long as these together."""
CASES = [pytest.param(Draw.parse(text), id=name) for name, text in ON_EVERY_PUSH.items()]
CASES += [
    pytest.param(draw, id=f"{number}-{draw.names['method']}", marks=pytest.mark.slow)
    for number, draw in enumerate(read_fixed_draws())
]
REGRESSIONS = {
    "int8-float16": "method=reward model=llama adapter=head quantization=int8 dtype=float16",
    "stopped-at-the-end": "method=distill model=gpt2 result=early tasks=retention",
    "bias-zero2": "method=embed adapter=bias ranks=zero2 dtype=bfloat16",
    "reloaded-images": "method=simpo images=trained model=idefics3 adapter=full tasks=matches",
    "text-in-parts": "method=kto model=llava adapter=dora start=on_adapter tokens=added output=merged",
    "reward-images": "method=reward images=frozen model=gemma3",
    "latent-int8": "method=decide model=glm4_moe_lite quantization=int8 checkpointing=on tasks=decision",
    "embedder-zero2": "method=embed ranks=zero2",
    "embedder-zero3": "method=embed ranks=zero3",
    "averaged-ranks": "method=sft model=llama adapter=adalora optimizer=schedule_free_adamw",
    "unequal-passes": "method=embed_decoder adapter=dora ranks=auto optimizer=muon result=best",
}
CASES += [pytest.param(Draw.parse(text), id=name, marks=pytest.mark.slow) for name, text in REGRESSIONS.items()]


@pytest.mark.parametrize("draw", CASES)
def test_every_stage_holds(draw, tmp_path):
    """These jobs are known to work, so a refusal fails too."""
    outcome = walk(draw, tmp_path)
    assert outcome.verdict == "passed", f"{outcome.problems}\nrepeat it with: {draw.command}"


def test_a_refusal_by_the_check_is_no_failure(tmp_path):
    outcome = walk(Draw.parse("method=reward output=merged"), tmp_path)
    assert (outcome.verdict, list(outcome.problems)) == ("refused", ["check"])


@pytest.mark.slow
def test_an_export_that_weakens_the_adapter_by_a_hundredth_is_caught(tmp_path, monkeypatch):
    export = stages.export

    def export_weakened(artifacts, artifact, target, format="hf"):
        export(artifacts, artifact, target, format)
        for path in target.glob("adapter_model.safetensors"):
            weights = load_file(path)
            save_file({name: weight * (0.99 if "lora_B" in name else 1) for name, weight in weights.items()}, path)

    monkeypatch.setattr(stages, "export", export_weakened)
    outcome = walk(Draw.parse("method=sft"), tmp_path, PREREQUISITES)
    assert list(outcome.problems) == ["export"]
    assert outcome.differences["adapter"] > stages.EXACT


@pytest.mark.slow
def test_an_exported_adapter_that_names_a_base_without_its_added_tokens_is_caught(tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.models.exporting.adapter_base._find_obstacle", lambda source, model: None)
    outcome = walk(Draw.parse("method=sft model=gemma4 tokens=added"), tmp_path, PREREQUISITES)
    assert list(outcome.problems) == ["export"]
    assert outcome.differences["adapter"] > stages.EXACT


@pytest.mark.slow
def test_a_lost_random_state_is_caught_and_the_command_that_repeats_it_is_printed(monkeypatch, capsys):
    monkeypatch.setattr("lmray.train.saving.checkpoint.set_rng_state", lambda state, step: None)
    draw = Draw.parse("method=sft adapter=dropout")
    lines = StringIO()

    assert walk_all([draw], lines) == 1
    line = json.loads(lines.getvalue())
    assert (line["verdict"], list(line["problems"])) == ("failed", ["resume"])
    assert line["differences"]["resumed"] > stages.EXACT
    assert capsys.readouterr().err.rstrip().endswith(draw.command)
