"""Runs `lmray.train.program.train` under the meter. Of lmray only the engine's `step` and the check of the saved model
are wrapped, to tell their counts from the others. The other ranks are a fake process group."""

from __future__ import annotations

import json
import os
import random
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import lmray
from lmray.context import LocalContext
from lmray.inference.engines._native.paged_core import PagedCore
from lmray.inference.engines._native.slot_core import SlotCore
from lmray.inference.engines.base import SampledCompletion, TokenLogprob
from lmray.inference.episodes.episode import Episode
from lmray.inference.episodes.loop import EpisodeRequest
from lmray.models import probe_comparison
from lmray.scheduling.resources.hardware import Machine
from lmray.testing.families import make_image_bytes
from lmray.testing.jobs import write_jsonl
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.ending import final_evaluation
from lmray.train.planning.evaluation import merges_on_disk
from lmray.train.planning.memory import CUDA_OVERHEAD
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from tests.dry_run.fake_gpu import DEVICE, select_gpu
from tests.dry_run.fake_ranks import join_fake_group
from tests.dry_run.gpus import GPUS, Gpu
from tests.dry_run.hub import publish
from tests.dry_run.meter import Counts, Meter
from tests.dry_run.peer import run_peer

LIBRARIES = ("bitsandbytes", "fla", "liger_kernel")
PLAN_FIELDS = ("dtype", "attention", "kernels", "sharding", "memory_bytes", "reasons", "warnings")
TEMPLATE_TOKENS = 24
EOS_ID = 2


class _StoppedError(Exception):
    """Ends a large sharded run before its checkpoint, whose gigabytes would be written to disk."""


class Phases(TrainerCallback):
    """Counts from the end of one step to the end of the next, and everything after the last."""

    def __init__(self, meter: Meter, *, last_step: int, stops: bool):
        self.meter, self.last_step, self.stops = meter, last_step, stops
        self.counts = {"loading": meter.begin()}
        self.supervised_tokens = 0
        """Of the last step, on this rank; divided by the ranks of a context-parallel group."""

    def switch(self, name: str) -> None:
        self.meter.end(list(self.counts.values())[-1])
        self.counts[name] = self.meter.begin()

    def on_train_begin(self, state, control):
        self.switch("step 1")

    def on_step_end(self, state, metrics, control):
        self.supervised_tokens = metrics["train.supervised_tokens"]
        self.switch("validation" if state.step == self.last_step else f"step {state.step + 1}")

    def on_log(self, state, metrics):
        if state.step == self.last_step:
            if self.stops:
                raise _StoppedError
            self.switch("result and evaluation")


def run_scenario(args, meter: Meter, folder: Path) -> dict[str, Any]:
    shipped = _load_job(args, folder)
    job = shipped.changed({key: json.loads(value) for key, _, value in (one.partition("=") for one in args.overrides)})
    cache = Path(os.environ["HF_HUB_CACHE"])
    publish(cache, job.model.source)  # for the plan of the shipped config, whatever runs
    if args.layers:
        job = job.changed({"model.source": publish(cache, job.model.source, num_layers=args.layers)})
    prepared = prepare_training(job)
    gpu = GPUS[job.resources.accelerator_type or "H100"]
    select_gpu(gpu)
    nodes = make_nodes(gpu)
    plan = make_plan(job, prepared, machines=nodes)
    if args.peer:
        with meter:
            return {"phases": {"peer": _describe(run_peer(job, prepared, meter))}}

    # A merge on disk uses no GPU, and would write the whole model. The matrix runs it on a small one.
    stops = plan.sharding["name"] == "fsdp2" or merges_on_disk(job)
    shipped_nodes = make_nodes(GPUS[shipped.resources.accelerator_type or "H100"])
    shipped_plan = make_plan(shipped.changed({"train.max_steps": 100}), machines=shipped_nodes)

    # A QLoRA model that is cut to a few layers is scored unquantized only if the whole model would be.
    fraction = final_evaluation.MAX_WEIGHTS_FRACTION * plan.model.parameters / shipped_plan.model.parameters
    with mock.patch.object(final_evaluation, "MAX_WEIGHTS_FRACTION", fraction):
        report = run_job(job, plan, prepared, meter, folder, stops=stops)
    return report | {
        "shipped_bytes": shipped_plan.memory_bytes["total"],
        "shipped_sharding": shipped_plan.sharding["name"],
    }


def count_planned_tensor_bytes(parts: dict[str, int]) -> int:
    """The plan's memory without its reserve: the CUDA context, and the allocator's fragmentation."""
    saved = parts["activations"] + parts.get("attention", 0)
    fragmentation = saved * CUDA_OVERHEAD / (1 + CUDA_OVERHEAD)
    return round(parts["total"] - parts["process"] - fragmentation)


def make_nodes(gpu: Gpu) -> list[Machine]:
    return [
        Machine(
            f"node-{number}",
            cpus=96,
            gpus=8,
            memory_bytes=10**12,
            gpu_memory_bytes=gpu.memory_bytes,
            gpu_bfloat16=gpu.is_ampere_or_newer,
            gpu_float16=True,
            libraries=LIBRARIES,
        )
        for number in range(4)
    ]


def run_job(
    job, plan, prepared, meter: Meter, folder: Path, *, stops: bool, num_decode_steps: int = 3
) -> dict[str, Any]:
    """Trains as rank 0 in `folder / "run"`. `stops`: after the last step's validation."""
    world_size = job.resources.workers.max
    join_fake_group(world_size)
    ctx = LocalContext(folder / "run", scratch=folder / "scratch", device=DEVICE, has_report=False)
    ctx.world_size = world_size
    ctx.remote_sampler = _invent_rollouts if job.resources.rollout_workers else None
    decodes = _observe_engine(meter, num_decode_steps)
    verification_bytes = _observe_verification(meter)
    phases = Phases(meter, last_step=plan.steps, stops=stops)
    with meter, suppress(_StoppedError):
        assert train(job, ctx, plan=plan, prepared=prepared, callbacks=[phases]).status == "succeeded"
    ran = json.loads((ctx.folder / "plan.json").read_text())
    return {
        "plan": {name: ran[name] for name in PLAN_FIELDS},
        "supervised_tokens": phases.supervised_tokens,
        "shares_prefixes": plan.prefix_sharing is not None,
        "decodes": decodes,
        "verification_bytes": verification_bytes,
        "phases": {name: _describe(counts) for name, counts in phases.counts.items()},
    }


def _describe(counts: Counts) -> dict[str, Any]:
    facts = vars(counts) | {"num_launches": counts.launches.total(), "num_syncs": counts.syncs.total()}
    facts |= {"attention_kernels": sorted(counts.attention_kernels), "quadratic": sorted(counts.quadratic)}
    return facts | {"launches": dict(counts.launches.most_common(12))}


def _observe_verification(meter: Meter) -> list[int]:
    """The GPU memory that each check of a saved model adds. A fake GPU gives no outputs, so none are compared."""
    added_bytes: list[int] = []

    def run_without_comparing(model, run, *_) -> tuple[float, float]:
        before = meter.live_bytes
        counts = meter.begin()
        run()
        meter.end(counts)
        added_bytes.append(counts.peak_bytes - before)
        return 0.0, 0.0

    probe_comparison._measure = run_without_comparing
    probe_comparison._check_effect = lambda *_: None
    probe_comparison.compare_weights = lambda *_, **__: None
    return added_bytes


def _observe_engine(meter: Meter, num_decode_steps: int) -> list[dict[str, Any]]:
    """The counts of every step that only decodes. Completions are random bytes, and end after a few tokens."""
    decodes: list[dict[str, Any]] = []
    generator = torch.Generator().manual_seed(0)
    num_decoded = 0

    def invent(table: torch.Tensor, caller: str) -> None:
        if caller == "sampling.py:sample_batch":
            table[:, 1] = torch.randint(60, 100, (len(table),), generator=generator)
            table[:, 2:] = -1.0
            if num_decoded >= num_decode_steps:
                table[:, 1] = EOS_ID

    def observe(stock):
        def step(core):
            nonlocal num_decoded
            before = core.stats()
            has_free_rows = before["waiting"] and before["running"] < core.capabilities.max_batch_size
            only_decodes = not has_free_rows and not _is_prefilling(core)
            num_decoded = num_decoded + 1 if only_decodes else 0
            counts = meter.begin()
            outputs = stock(core)
            meter.end(counts)
            for outer in meter.open_counts:
                outer.engine_flops += counts.matmul_flops
            if only_decodes:
                decodes.append({"core": before["forward"], "num_sequences": len(outputs), **_describe(counts)})
            return outputs

        return step

    meter.invent = invent
    for core in (PagedCore, SlotCore):
        core.step = observe(core.step)
    return decodes


def _invent_rollouts(adapter: Path, requests, progress) -> list[SampledCompletion]:
    """Stands in for the rollout workers, whose GPUs are not metered. Completions are random, of full length."""
    if isinstance(requests[0], EpisodeRequest):
        return [_invent_episode(request) for request in requests]
    completions = []
    for _, sampling, _ in requests:
        ids = random.Random(sampling.seed).choices(range(60, 100), k=sampling.max_tokens)
        completions.append(SampledCompletion(tuple(ids), tuple(TokenLogprob(token_id, -1.0) for token_id in ids)))
    return completions


def _invent_episode(request: EpisodeRequest) -> Episode:
    """A long prompt and three turns that use up the limit, of which the last forks."""
    generator = random.Random(request.sampling.seed)
    size = request.sampling.max_tokens // 4
    episode = Episode(reward=generator.random(), messages=[{"role": "assistant", "content": ""}])
    episode.logprobs = [-1.0] * 3 * size
    prompt = [60] * request.sampling.max_tokens
    for number in range(3):
        sampled = generator.choices(range(60, 100), k=size)
        episode.add_turn(prompt, sampled)
        prompt = [*prompt, *(sampled[::-1] if number else sampled), *[61] * (size // 2)]
    return episode


def _is_prefilling(core) -> bool:
    return isinstance(core, PagedCore) and any(not sequence.num_generated for sequence in core.scheduler.running)


def _load_job(args, folder: Path):
    """The training job of the config, which may be a sweep or a federation, on rows of its own."""
    outer = lmray.load(args.config)
    job = getattr(outer, "job", outer)
    rows = _write_rows(folder, job, *args.lengths)
    changes = {"storage": str(folder / "store"), "output": None, "report_to": [], "train.max_steps": 2}
    changes |= {"data.train": [{"source": str(rows)}], "data.eval.split": 0.05, "data.eval.by": None}
    changes |= {"resources.gpus_per_worker": 1}
    return job.changed(changes)


def _write_rows(folder: Path, job, low: int, high: int) -> Path:
    """Rows of `low` to `high` tokens, of which 40 % are the completion. Enough for two steps."""
    rng, rows = random.Random(0), []
    per_step = job.train.per_device_train_batch_size * job.train.gradient_accumulation_steps * job.resources.workers.max
    per_row = job.data.max_length // low if job.data.packing else 1
    for number in range(max(20 if low > 10_000 else 160, min(2 * per_step * per_row, 800))):
        length = rng.randint(low, high) - TEMPLATE_TOKENS
        prompt, good, bad = ("".join(rng.choices("abcdefgh", k=int(length * part))) for part in (0.6, 0.4, 0.4))
        row = {"chosen": good, "rejected": bad} if job.method.data_kind == "pairs" else {"completion": good}
        if job.model.vision.processor_kwargs:
            (image := folder / f"{number}.png").write_bytes(make_image_bytes(number, (256, 256)))
            row["images"] = [str(image)]
        if job.has_episodes:
            row["order"] = number
        rows.append({"prompt": prompt, **row})
    return write_jsonl(folder / "rows.jsonl", rows)
