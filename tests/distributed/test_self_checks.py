"""What a sharded run does about faults that only GPUs, or only its end, would show. Each test is one launch."""

from __future__ import annotations

import json
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch.distributed.checkpoint import filesystem
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather

from lmray.components.adapters.full import Full
from lmray.components.adapters.lora import Lora
from lmray.components.sharding.deepspeed import Deepspeed
from lmray.components.sharding.fsdp2 import Fsdp2, _make_mesh
from lmray.errors import CapacityError, CheckpointError
from lmray.models.loading.load import load_model
from lmray.models.loading.sharded_load import DeferredModel
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_job
from lmray.train.callbacks.base import TrainerState
from lmray.train.program import train
from lmray.train.saving.checkpoint import load_checkpoint, save_checkpoint, save_weights
from lmray.train.startup_checks import save_check
from lmray.train.startup_checks.save_check import check_save
from tests.support.ranks import run_ranks
from tests.support.torchrun import torchrun_context

IDS = torch.randint(3, 250, (1, 12), generator=torch.Generator().manual_seed(0))
TIED = Lora(r=4, modules_to_save=("embed_tokens", "lm_head"))


def _shard(folder: Path, adapter, dtype: str = "float32", *, is_nf4: bool = False, sharding=None) -> Any:
    def make_optimizer(model: torch.nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(adapter.parameter_groups(model))

    sharding = sharding or Fsdp2()
    if adapter.init_reads_base:
        return sharding.parallelize(adapter.attach(load_model(folder, dtype), seed=0), make_optimizer, "cpu")
    deferred = DeferredModel(folder, dtype)
    with deferred.use_placeholders() if adapter.artifact_kind == "adapter" else nullcontext():
        model = adapter.attach(deferred.model, seed=0)
    if is_nf4:
        deferred.quantize_to_nf4("cpu")
    return sharding.parallelize(model, make_optimizer, "cpu", dtype=dtype, fill=deferred.materialize)


def _write(action) -> None:
    action()


def test_packed_weights_travel_as_bytes_and_an_altered_one_is_noticed(wide_model, tmp_path):
    pytest.importorskip("bitsandbytes")
    run_ranks(2, _gather_packed, wide_model, tmp_path, pool="pytorch")


def _gather_packed(rank: int, model: Path, folder: Path) -> None:
    copy = torch._foreach_copy_
    all_gather = DefaultAllGather.__call__

    def copy_as_cuda_does(targets, sources):
        copy(targets, sources)
        for target in targets:
            if target.dtype in (torch.bfloat16, torch.float16):
                target.view(torch.int16).masked_fill_(target.isnan(), 0x7FFF)

    def flip_before_sending(targets, sources):
        copy(targets, sources)
        if rank == 1 and targets[0].dtype == torch.uint8:
            targets[0][-1] ^= 1

    def flip_on_the_way(self, output_tensor, *args, **kwargs):
        all_gather(self, output_tensor, *args, **kwargs)
        if rank == 1:
            output_tensor[0] ^= 1  # a byte of rank 0

    with torchrun_context(folder) as ctx:
        parallel = _shard(model, Lora(r=4), "float16", is_nf4=True)
        with torch.no_grad():
            expected = parallel.model(IDS).logits
            unsharded = load_model(model, "float16", quantization="nf4")(IDS).logits
            torch.testing.assert_close(expected, unsharded, rtol=1e-2, atol=1e-2)
            with patch.object(torch, "_foreach_copy_", copy_as_cuda_does):
                assert torch.equal(parallel.model(IDS).logits, expected)

        for fault in (
            patch.object(torch, "_foreach_copy_", flip_before_sending),
            patch.object(DefaultAllGather, "__call__", flip_on_the_way),
        ):
            with fault, pytest.raises(CapacityError, match=r"q_proj.base_layer.weight.* on worker\(s\) 1\n"):
                _shard(model, Lora(r=4), "float16", is_nf4=True)

        _resume_earlier_checkpoint(parallel, ctx, folder / "checkpoint")


def _resume_earlier_checkpoint(parallel, ctx, folder: Path) -> None:
    """Only a checkpoint that an earlier release wrote on GPUs gets a warning; all of them load."""
    own = ctx.scratch / "part"
    save_checkpoint(own, TrainerState("key", 7, 0, 0.0), parallel, Lora(r=4), ctx, write=_write)
    with ctx.sync_errors():
        for path in (path for path in own.rglob("*") if path.is_file()):
            target = folder / path.relative_to(own)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(path.read_bytes())
    progress = json.loads((folder / "progress.json").read_text())
    earlier = {key: value for key, value in progress.items() if key not in ("format", "warnings")}

    def count_warnings(progress: dict, *, was_on_gpu: bool) -> int:
        def rewrite() -> None:
            files = [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()]
            (folder / "manifest.json").write_text(json.dumps({"run_key": "key", "files": files}))
            (folder / "progress.json").write_text(json.dumps(progress))
            rng = {"cpu": torch.get_rng_state()}
            if was_on_gpu:
                rng["cuda"] = torch.zeros(16, dtype=torch.uint8)
            save_file(rng, folder / "rng.safetensors")

        with ctx.sync_errors():
            pass  # no rank reads any more
        ctx.broadcast_from_rank0(rewrite)
        messages: list[str] = []
        with patch.object(ctx, "retry", type(ctx.retry)(log=messages.append)):
            assert load_checkpoint(folder, "key", parallel, Lora(r=4), ctx).step == 7
        assert all("7 steps" in message and "--restart" in message for message in messages)
        return len(messages)

    assert count_warnings(earlier, was_on_gpu=True) == (ctx.rank == 0)
    assert count_warnings(earlier, was_on_gpu=False) == 0
    assert count_warnings(earlier | {"packed_dtype": "uint8"}, was_on_gpu=True) == 0
    assert count_warnings(progress, was_on_gpu=True) == 0


def test_a_result_is_saved_whole_or_fails_before_the_first_step(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", sharding="fsdp2", resources__workers=2)
    run_folder(job).mkdir(parents=True, exist_ok=True)
    run_ranks(2, _save_results, tiny_model, job, pool="pytorch")
    assert not list_committed(run_folder(job))


def _save_results(rank: int, model: Path, job) -> None:
    with torchrun_context(run_folder(job)) as ctx:
        for adapter in (TIED, Lora(r=4, freeze_a=True)):
            _compare_with_unsharded(_shard(model, adapter), adapter, model, ctx)

        with patch.object(save_check, "MAX_WHOLE_BYTES", 0):  # as for a large adapter
            parallel = _shard(model, TIED)
            with patch.object(parallel, "full_state_dict", side_effect=AssertionError("gathers everything")):
                check_save(parallel, TIED, ctx)
            pissa = Lora(r=4, init_lora_weights="pissa")  # which cannot be saved from stand-ins
            check_save(_shard(model, pissa), pissa, ctx)

        parallel = _shard(model, Full())
        with patch.object(parallel, "gather_weight", wraps=parallel.gather_weight) as gather:
            check_save(parallel, Full(), ctx)
        assert [call.args[0].dim() for call in gather.call_args_list] in ([1], [1, 1]), "only norms"
        assert not list(ctx.scratch.glob("trial*"))
        parallel.model.generation_config.temperature = 0.5  # which `transformers` refuses to save without sampling
        with pytest.raises(CheckpointError, match="temperature"):
            check_save(parallel, Full(), ctx)

        _write_without_a_gpu(parallel, ctx.scratch / "staged")
        with (
            patch.object(Lora, "save", side_effect=KeyError("lm_head")),
            pytest.raises(CheckpointError, match="lm_head"),
        ):
            train(job, ctx)


def _compare_with_unsharded(parallel, adapter, model: Path, ctx) -> None:
    check_save(parallel, adapter, ctx)
    save_weights(ctx.scratch / "sharded", parallel, adapter, ctx, write=_write)
    if ctx.rank == 0:
        adapter.save(adapter.attach(load_model(model, "float32"), seed=0), ctx.scratch / "whole")
        found, expected = (load_file(ctx.scratch / name / "adapter_model.safetensors") for name in ("sharded", "whole"))
        assert {name: one.shape for name, one in found.items()} == {name: one.shape for name, one in expected.items()}
        assert all(torch.equal(found[name], expected[name]) for name in expected if "lora_" in name)


def _write_without_a_gpu(parallel, folder: Path) -> None:
    """The thread that writes a staged checkpoint would find GPU 0 as its current device."""
    write = filesystem._write_files_from_queue
    copies_ahead = []

    def record(**arguments):
        copies_ahead.append(arguments["inflight_threshhold"])
        write(**arguments)

    with patch.object(filesystem, "_write_files_from_queue", record):
        parallel.save_async(folder, _write)()
    assert copies_ahead == [0]


@pytest.mark.slow
def test_the_groups_of_a_mesh_have_the_timeout_of_the_run(tiny_model, tmp_path):
    found = run_ranks(4, _describe_mesh, tiny_model, tmp_path, pool="pytorch")
    assert found == [[[0, 2], [0, 1]], [[1, 3], [0, 1]], [[0, 2], [2, 3]], [[1, 3], [2, 3]]]


def _describe_mesh(rank: int, model: Path, folder: Path) -> list[list[int]]:
    with torchrun_context(folder, step_timeout_s=7140.0):
        groups: list[Any] = _make_mesh("cpu", 2).get_all_groups()
        for group in groups:
            assert group._get_backend(torch.device("cpu")).options._timeout == timedelta(hours=2)

        parallel = _shard(model, Full(), sharding=Fsdp2(dp_shard_size=2))
        parallel.backward(parallel.model(IDS).logits.mean(), last=True)
        alone = load_model(model, "float32").requires_grad_(True)
        alone(IDS).logits.mean().backward()
        expected = 4 * torch.nn.utils.clip_grad_norm_(alone.parameters(), 1.0)
        assert float(parallel.clip_grad_norm(1.0)) == pytest.approx(float(expected), rel=1e-5)
        return [dist.get_process_group_ranks(group) for group in groups]


@pytest.mark.slow
def test_zero_3_checks_itself_and_saves_a_tied_adapter(tiny_model, tmp_path):
    pytest.importorskip("deepspeed")
    run_ranks(2, _check_zero_3, tiny_model, tmp_path)


def _check_zero_3(rank: int, model: Path, folder: Path) -> None:
    with torchrun_context(folder) as ctx:
        parallel = _shard(model, TIED, sharding=Deepspeed(stage=3))
        _compare_with_unsharded(parallel, TIED, model, ctx)
        with patch.object(save_check, "MAX_WHOLE_BYTES", 0):
            check_save(parallel, TIED, ctx)
        parallel.backward(parallel.model(input_ids=IDS).logits.mean(), last=True)
        assert float(parallel.clip_grad_norm(1.0)) > 0

        check_save(_shard(model, Full(), sharding=Deepspeed(stage=3)), Full(), ctx)
