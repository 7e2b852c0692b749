"""What the plan chooses for described data and models, and the nodes of the shipped overlays.

A few real rows stand for the whole data, as the sample does that `lmray check` reads of a large dataset. A model has
its published dimensions, a byte tokenizer and no weights.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from transformers import LlamaConfig

from lmray.config import dump
from lmray.job import TrainJob
from lmray.models.shape import ModelShape
from lmray.scheduling.resources.hardware import Machine
from lmray.scheduling.resources.peak_flops import estimate_gpu_flops
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train import rule
from lmray.train.choices import choose_values
from lmray.train.planning import shape
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from tests.dry_run.gpus import GPUS
from tests.large_models import MODELS
from tests.unit.cluster.manifests import KUBERAY, bytes_of, clusters, composed

GIB = 2**30
LARGE_MODEL = "Qwen/Qwen3-8B"
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONFIGS = {
    LARGE_MODEL: MODELS[LARGE_MODEL],
    SMALL_MODEL: LlamaConfig(
        hidden_size=576, intermediate_size=1536, num_hidden_layers=30, num_attention_heads=9, num_key_value_heads=3,
        vocab_size=49152, max_position_embeddings=8192, tie_word_embeddings=True, dtype="bfloat16",
    ),
}  # fmt: skip
LENGTHS = {"short": (50, 100), "long": (1000, 2000)}
"""The fewest and the most tokens of a row."""
TEMPLATE_TOKENS = 24
NUM_SAMPLED = 20
LAPTOP = Machine("laptop", 8, 0, 16 * GIB, flops_per_s={"float32": 1e11})


def make_gpu_nodes(gpu: str, *, gpus: int, nodes: int = 1) -> list[Machine]:
    """Nodes as their probe describes them. `gpu` is a key of `GPUS`."""
    device = GPUS[gpu]
    node = Machine(
        "node",
        cpus=8 * gpus,
        gpus=gpus,
        memory_bytes=64 * GIB * gpus,
        gpu_memory_bytes=device.memory_bytes,
        gpu_bfloat16=device.is_ampere_or_newer,
        gpu_float16=True,
        gpu_name=device.device_name,
        flops_per_s=estimate_gpu_flops(device.device_name),
        libraries=("bitsandbytes", "liger_kernel"),
    )
    return [replace(node, name=f"node-{number}") for number in range(nodes)]


def read_overlay_nodes(overlay: str) -> list[Machine]:
    """All pods of the overlay's group of GPU workers; without that, of its CPU workers."""
    (cluster,) = clusters(composed(KUBERAY / overlay))
    groups = {group["groupName"]: group for group in cluster["workerGroupSpecs"]}
    group = groups.get("gpu", groups["cpu"])
    limits = group["template"]["spec"]["containers"][0]["resources"]["limits"]

    nodes = [LAPTOP] * group["maxReplicas"]
    if "gpu" in groups:
        gpu = group["labels"]["ray.io/accelerator-type"]
        nodes = make_gpu_nodes(gpu, gpus=int(limits["nvidia.com/gpu"]), nodes=group["maxReplicas"])
    has_rdma = any(name.startswith("rdma/") for name in limits)
    memory_bytes = bytes_of(limits["memory"])
    return [replace(node, cpus=int(limits["cpu"]), memory_bytes=memory_bytes, has_rdma=has_rdma) for node in nodes]


class Generator:
    """Generates jobs in `folder`. While `patch` lasts, it builds each model once, and not once for each schedule."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch):
        self._folder = folder
        self._patch = patch
        self._jobs: dict[tuple[str, int, str], tuple[TrainJob, PreparedTraining]] = {}
        shapes: dict[str, ModelShape] = {}
        read_job_shape = shape.read_job_shape

        def read_once(job, model, *, steps, check, **options) -> ModelShape:
            key = repr([dump(job.model), dump(job.adapter), job.method.name, options])
            if key not in shapes:
                shapes[key] = read_job_shape(job, model, steps=steps, check=check, **options)
            return shapes[key]

        patch.setattr(shape, "read_job_shape", read_once)
        patch.setattr("lmray.train.planning.job_memory.get_process_bytes", lambda: GIB)  # not that of pytest

    def generate(self, model: str, num_rows: int, length: str) -> tuple[TrainJob, PreparedTraining]:
        """The generated job for `num_rows` rows of `length`, a key of `LENGTHS`, and the data to plan it with."""
        key = (model, num_rows, length)
        if key not in self._jobs:
            self._jobs[key] = self._run_generator(*key)
        return self._jobs[key]

    def _run_generator(self, model: str, num_rows: int, length: str) -> tuple[TrainJob, PreparedTraining]:
        train = self._write_rows("train", length)
        validation = self._write_rows("valid", length)
        described: list[PreparedTraining] = []

        def prepare(job: TrainJob) -> PreparedTraining:
            prepared = prepare_training(job)
            files = prepared.train.examples.locations.names
            sample = {"source": train, "rows": num_rows, "sampled": NUM_SAMPLED, "files": files}
            described.append(replace(prepared, examples=replace(prepared.examples, samples=[sample])))
            return described[-1]

        with self._patch.context() as patch:
            patch.setattr(rule, "prepare_training", prepare)
            data = {"train": train, "eval": validation}
            job = choose_values(TrainJob(name="own", model=self._write_model(model), data=data))
        return job, prepare(job)

    def _write_rows(self, split: str, length: str) -> str:
        low, high = LENGTHS[length]
        rows = []
        for number in range(NUM_SAMPLED):
            size = low + (high - low) * number // (NUM_SAMPLED - 1) - TEMPLATE_TOKENS
            prompt = f"{split} {number} ".ljust(size - size // 5, "a")
            rows.append({"prompt": prompt, "completion": f"{number} ".ljust(size // 5, "b")})
        return str(write_jsonl(self._folder / f"{length}-{split}.jsonl", rows))

    def _write_model(self, model: str) -> str:
        folder = self._folder / model.partition("/")[2]
        if not folder.is_dir():
            tiny_model_folder(folder)
            config = CONFIGS[model]
            save_file({"model.norm.weight": torch.ones(config.hidden_size)}, folder / "model.safetensors")
            type(config).from_dict(config.to_dict() | {"eos_token_id": 2}).save_pretrained(folder)
        return str(folder)
