"""Each default model trains and serves on the smallest GPU for which it is chosen, by lmray's own estimates.

The Hub's stand-in has each model's published dimensions, a byte tokenizer, and only the headers of its weights.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

import lmray
from lmray.inference.engines._vllm.defaults import Gpu
from lmray.job import ServeJob
from lmray.models.default_models import FULL_STATE_FACTOR, GIB, TEXT_MODELS, VISION_MODELS
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.source import find_model
from lmray.scheduling.resources.hardware import Machine
from lmray.serve.gpu_memory import fit_to_gpu
from lmray.testing.families import make_image_bytes
from lmray.testing.jobs import write_jsonl
from lmray.train.planning.memory import USABLE_FRACTION
from lmray.train.planning.plan import make_plan
from tests.large_models import DEFAULT_MODELS
from tests.unit.models.hub import standing_in
from tests.unit.train.test_large_configs import publish

pytestmark = pytest.mark.slow

MAX_PLANNED_TOKENS = 4096
"""The length of the rows for which `lmray.models.default_models` promises that its models fit."""


@pytest.mark.parametrize("model", [*TEXT_MODELS, *VISION_MODELS], ids=lambda model: model.source)
def test_a_default_model_fits_its_smallest_gpus(model, tmp_path, monkeypatch):
    rows = [{"prompt": f"{index:04d}" + "x" * 3700, "completion": "y " * 180} for index in range(40)]
    if model in VISION_MODELS:  # a photo that is larger than the limit, and takes 1,024 tokens
        (tmp_path / "a.png").write_bytes(make_image_bytes(0, (1500, 1500)))
        rows = [row | {"prompt": row["prompt"][:-1030], "image": "a.png"} for row in rows]
    data = write_jsonl(tmp_path / "rows.jsonl", rows)

    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        publish(hub, model.source, DEFAULT_MODELS[model.source], tmp_path / "model")
        empty = load_empty_model(find_model(model.source, weights=False).folder)
        # A checkpoint may store tied embeddings twice.
        weights_bytes = 2 * empty.num_parameters()
        embedding_bytes = 2 * empty.get_input_embeddings().weight.numel()
        assert min(abs(model.download_bytes - weights_bytes - extra) for extra in (0, embedding_bytes)) < 2**20

        for gib, has_bfloat16 in ((model.min_gpu_gib, True), (model.min_gpu_gib_without_bfloat16, False)):
            facts = {"gpu_bfloat16": has_bfloat16, "gpu_float16": True}
            speeds = dict.fromkeys(("bfloat16", "float16", "float32"), 1e14)
            machine = Machine("node", 16, 1, 128 * GIB, int(gib * GIB), flops_per_s=speeds, **facts)
            monkeypatch.setattr("lmray.api.jobs.is_in_job", lambda variables: True)
            monkeypatch.setattr("lmray.on_ray.preflight.find_cluster_nodes", lambda: ())
            monkeypatch.setattr("lmray.on_ray.preflight.find_cluster_machines", lambda one=machine, **_: (one,))

            job = lmray.new_job(data, local=True)
            assert job.model.source == model.source
            plan = make_plan(job.changed({"resources.gpus_per_worker": 1}), machines=[machine])
            assert 0.98 * MAX_PLANNED_TOKENS < plan.data.tokens_max <= MAX_PLANNED_TOKENS
            assert plan.required_bytes <= USABLE_FRACTION * gib * GIB

            state_bytes = FULL_STATE_FACTOR * model.download_bytes
            larger = replace(machine, gpu_memory_bytes=int(gib * GIB) + state_bytes)
            full = job.changed({"resources.gpus_per_worker": 1, "adapter": "full"})
            assert make_plan(full, machines=[larger]).required_bytes <= USABLE_FRACTION * larger.gpu_memory_bytes

            for engine in ("native", "vllm"):
                fields = {"name": "e", "model": job.model, "resources": {"gpus_per_worker": 1}}
                served = ServeJob.model_validate(fields | {"engine": {"name": engine, "max_length": 4096}})
                fit_to_gpu(served, empty, Gpu("the GPU", int(gib * GIB), has_bfloat16))  # raises if it does not fit
