"""Device placement: jobs and engines give the same results on a simulated GPU as on the CPU."""

from __future__ import annotations

import traceback
from pathlib import Path
from typing import Any

import pytest

from lmray.context import LocalContext
from lmray.inference.engines.native import generate
from lmray.models.exporting.fidelity import Comparison
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading.load import load_model
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, tiny_job, tiny_rows, write_jsonl
from lmray.train.program import train
from tests.pooling_models import make_rows, save_model
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.integration

ASKS = {"tasks": ["loss", "exact_match"], "max_new_tokens": 4}
TRAINED: dict[str, dict[str, Any]] = {
    "lora": {"evaluate": ASKS, "train__eval_steps": 2, "train__load_best_model_at_end": True},
    "dora, packed": {"adapter__use_dora": True, "data__packing": True, "sharding": "ddp"},
    "adalora": {"adapter": "adalora", "train__gradient_checkpointing": True},
    "atp": {"method": {"name": "atp", "multiple_of": 8, "freeze_after": 0.75}, "evaluate": {"tasks": ["loss"]}},
    "prefix": {"adapter": "prefix_tuning"},
    "whole": {"adapter": "full", "train__learning_rate": 1e-3, "train__optim": "adafactor", "evaluate": ASKS},
}
PROMPTS = [(5, 6, 7), (8, 9), (5, 6, 7, 30, 31)]


def curves(rank: int, model: Path, data: Path, folder: Path, changes: dict[str, Any]) -> list[list[float]]:
    from tests.pretended_gpu import DEVICE  # noqa: PLC0415  # for this process alone

    found = []
    for device, gpus in (("cpu", 0), (DEVICE, 1)):
        small = {"train__max_steps": 4, "resources": {"gpus_per_worker": gpus}, **changes}
        job = tiny_job(model, data, folder / device, **small)
        result = train(job, LocalContext(run_folder(job), scratch=folder / f"{device}-scratch", device=device))
        measured = [value for name, value in sorted(result.metrics.items()) if name.startswith(("eval.", "base."))]
        found.append([*curve(job), *curve(job, "train.grad_norm"), *measured])
    return found


def curves_of_all(rank: int, model: Path, data: Path, folder: Path) -> dict[str, Any]:
    """`curves` of each case, or its error."""
    found: dict[str, Any] = {}
    for number, (case, changes) in enumerate(TRAINED.items()):
        try:
            found[case] = curves(rank, model, data, folder / str(number), changes)
        except Exception:
            found[case] = traceback.format_exc()
    return found


@pytest.fixture(scope="module")
def trained(tiny_model, tmp_path_factory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("pretended")
    return run_ranks(1, curves_of_all, tiny_model, write_jsonl(folder / "rows.jsonl", tiny_rows()), folder)[0]


@pytest.mark.parametrize("case", TRAINED)
def test_training_on_simulated_gpu_matches_cpu(case, trained):
    assert isinstance(trained[case], list), trained[case]
    expected, found = trained[case]
    assert len(expected) > 8 and found == pytest.approx(expected, rel=1e-4)


def pooling_curves(rank: int, kind: str, folder: Path) -> list[list[float]]:
    changes = {"method": "embed" if kind == "encoder" else "rerank", "evaluate": {"tasks": ["retrieval"]}}
    changes |= {"train__gradient_accumulation_steps": 2, "data__eval": {"split": 0.25, "by": None}}
    model, data = save_model(folder / "model", kind), write_jsonl(folder / "rows.jsonl", make_rows())
    return curves(rank, model, data, folder, changes)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["encoder", "reranker"])
def test_pooling_model_on_simulated_gpu_matches_cpu(kind, tmp_path):
    ((expected, found),) = run_ranks(1, pooling_curves, kind, tmp_path)
    assert len(expected) > 8 and found == pytest.approx(expected, rel=1e-4)


def answers(rank: int, folder: Path) -> list[list[list[int]]]:
    from tests.pretended_gpu import DEVICE  # noqa: PLC0415

    how: dict[str, Any] = {"stop_token_ids": (), "max_new_tokens": 5, "batch_size": 2, "threads": 1}
    return [generate(load_model(folder, "float32", device=device), PROMPTS, **how) for device in ("cpu", DEVICE)]


def test_generation_on_simulated_gpu_matches_cpu(tiny_model):
    ((expected, found),) = run_ranks(1, answers, tiny_model)
    assert [len(one) for one in expected] == [5, 5, 5] and found == expected


def divergences(rank: int, folder: Path, file: Path) -> list[float]:
    from tests.pretended_gpu import DEVICE  # noqa: PLC0415

    return [Comparison(folder, PROMPTS, device=device).measure(file).kl for device in ("cpu", DEVICE)]


@pytest.mark.slow
def test_comparison_of_a_quantized_model_on_simulated_gpu_matches_cpu(tiny_model, tmp_path):
    write_gguf(tiny_model, tmp_path / "model.gguf", type="q8_0", name="model")
    ((expected, found),) = run_ranks(1, divergences, tiny_model, tmp_path / "model.gguf")
    assert expected > 0 and found == pytest.approx(expected, rel=1e-4)


def mixed(rank: int) -> str:
    import torch  # noqa: PLC0415

    from tests.pretended_gpu import DEVICE  # noqa: PLC0415

    there = torch.ones(2, 2, device=DEVICE)
    assert (there @ there).device == there.device
    try:
        return str(there @ torch.ones(2, 2))
    except RuntimeError as error:
        return str(error)


def test_tensor_left_on_cpu_is_detected():
    """Otherwise the tests above would prove nothing."""
    assert "are on the CPU, others on the GPU" in run_ranks(1, mixed)[0]
