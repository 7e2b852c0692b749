"""Distillation and SFT's KL penalty on tiny models: losses, the cache, resuming, the plan and its errors."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import Gemma2Config, Gemma2ForCausalLM

import lmray
from lmray.config.places import cache_root
from lmray.context import LocalContext
from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError
from lmray.models.loading.load import load_model
from lmray.models.ops.distillation import DistillationLoss
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.storage.store import run_folder
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer
from lmray.train.model import make_policy
from lmray.train.planning.plan import make_plan
from lmray.train.planning.preflight import preflight
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.step.policy import MicroBatches
from lmray.train.step.teacher import Teacher
from tests.architecture.source import ROOT
from tests.unit.evaluate.plain_vision import write_image_rows
from tests.unit.models.ops.naive_distillation import naive_loss

NUM_TOKENS = 259
"""The tiny tokenizer's. The student's embedding has 264 rows."""
ON_POLICY = {"num_prompts": 8, "max_completion_length": 6}


@pytest.fixture(scope="module")
def teacher(tmp_path_factory) -> Path:
    """Wider than the student, with an embedding that is not padded."""
    return tiny_model_folder(
        tmp_path_factory.mktemp("teacher") / "model", seed=1, hidden_size=64, vocab_size=NUM_TOKENS
    )


@pytest.fixture
def job(tiny_model, teacher, tiny_data, tmp_path):
    def make(name: str = "tiny", **changes: Any):
        method = {"name": "distill", "teacher": {"source": str(teacher)}}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **{"method": method, **changes})

    return make


@pytest.fixture
def taught(monkeypatch) -> list[Any]:
    """The examples that a teacher has run on."""
    examples, forward = [], Teacher._forward
    monkeypatch.setattr(Teacher, "_forward", lambda self, given: examples.extend(given) or forward(self, given))
    return examples


def check_step(job, tmp_path, teacher: Path | None, loss: DistillationLoss, *, kernels: str, k: int | None = None):
    """Compares a step's loss and gradient with those of each example alone under stock models; `teacher` None is a
    second copy of the base model."""
    prepared, ctx = prepare_training(job), LocalContext(tmp_path / "run", scratch=tmp_path / "scratch")
    plan = make_plan(job, prepared)
    policy = make_policy(job, plan, prepared, ctx)
    trained = [parameter for parameter in policy.model.parameters() if parameter.requires_grad]
    for parameter in trained:
        parameter.data += 0.05 * torch.randn_like(parameter)
    batch = MicroBatchCollator(policy, ctx, pad_token_id=0, micro_batch=2).collate(prepared.sequences, [0, 1])
    found = policy.forward_backward(MicroBatches([batch]))
    policy.model.eval()
    other, total = load_model(teacher or prepared.model.folder, "float32"), 0
    for example in (*prepared.sequences[0], *prepared.sequences[1]):
        ids_1T, labels_T = torch.tensor(example.input_ids).long()[None], torch.tensor(example.labels[1:]).long()
        student_NV, teacher_NV = (
            model(input_ids=ids_1T).logits[0, -len(example) : -1][labels_T >= 0] for model in (policy.model, other)
        )
        teacher_NW = teacher_NV.detach()[:, : NUM_TOKENS if teacher else None]
        total = total + naive_loss(student_NV, teacher_NW, labels_T[labels_T >= 0], loss, k) / batch.num_supervised
    assert plan.kernels == kernels and found == pytest.approx(float(total.detach()), rel=1e-5)  # type: ignore[union-attr]
    for parameter, wanted in zip(trained, torch.autograd.grad(total, trained), strict=True):  # type: ignore[arg-type]
        assert (parameter.grad - wanted).norm() <= 1e-4 * wanted.norm()


@pytest.mark.parametrize(
    ("divergence", "k", "kernels", "changes"),
    [
        ("forward_kl", None, "fused", {"data__packing": True}),
        ("reverse_kl", 5, "plain", {"data__packing": True, "adapter": "full", "train__gradient_checkpointing": True}),
        ("jsd", 5, "plain", {"adapter": "prompt_tuning"}),
    ],
)
def test_a_step_equals_the_naive_loss(job, teacher, tmp_path, divergence, k, kernels, changes):
    beta = 0.2 if divergence == "jsd" else 0.5
    method = {"divergence": divergence, "top_k": k, "alpha": 0.7, "temperature": 2.0, "beta": beta}
    one = job(**{f"method__{name}": value for name, value in method.items()}, **changes)
    check_step(one, tmp_path, teacher, DistillationLoss(0.3, 0.7, divergence, 2.0, beta), kernels=kernels, k=k)


def test_soft_capped_logits_are_compared_after_the_cap(job, tmp_path):
    student, teacher = tmp_path / "student", tmp_path / "teacher"
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "head_dim": 8, "vocab_size": 264}
    for folder in (student, teacher):
        config = Gemma2Config(**sizes, initializer_range=0.3, final_logit_softcapping=2.0)  # type: ignore[arg-type]
        Gemma2ForCausalLM(config).save_pretrained(folder)
        tiny_tokenizer().save_pretrained(folder)
    one = job(model__source=str(student), method__teacher__source=str(teacher))
    assert not read_shape(teacher).has_linear_head
    check_step(one, tmp_path, teacher, DistillationLoss(0.5, 0.5), kernels="plain")


@pytest.mark.parametrize(
    ("kernels", "changes"),
    [
        ("fused", {"data__packing": True, "train__gradient_checkpointing": True}),
        ("plain", {"adapter__modules_to_save": ["lm_head"]}),
        ("fused", {"model__add_tokens": ["<|call|>"]}),
        ("plain", {"model__add_tokens": ["<|call|>", "<|result|>"]}),
    ],
)
def test_kl_to_base_equals_the_naive_loss(job, tmp_path, kernels, changes):
    one = job(method={"name": "sft", "kl_to_base": 0.4}, **changes)
    check_step(one, tmp_path, None, DistillationLoss(1.0, 0.4), kernels=kernels)


def test_the_cache_serves_later_epochs_and_resumed_runs_with_the_same_curve(job, taught, tmp_path):
    straight, resumed = (job(name, method__top_k=5, train__max_steps=7) for name in ("straight", "resumed"))
    run_here(resumed, tmp_path / "scratch", stop_at=3)
    assert 0 < len(curve(resumed)) < 5 and taught
    run_here(resumed, tmp_path / "scratch")
    entries = list((cache_root() / "teachers").rglob("*.safetensors"))
    assert len(taught) == len(entries) == len(prepare_training(resumed).sequences) < 7 * 4
    entries[0].write_bytes(entries[0].read_bytes()[:-5])
    run_here(straight, tmp_path / "scratch")
    assert len(taught) == len(entries) + 1, "only the truncated entry is computed again"
    assert curve(resumed) == pytest.approx(curve(straight), abs=1e-5) and curve(straight)[-1] < curve(straight)[0]


def test_cache_entries_are_separate_by_what_they_depend_on(job, tiny_model):
    def find_folder(dtype: str = "float32", **changes: Any):
        prepared: Any = prepare_training(job(**{"method__top_k": 5, **changes}))
        cache = Teacher.load(prepared.teacher, dtype=dtype, device="cpu").cache
        return cache and cache.folder

    changes = {"method__top_k": 6, "method__temperature": 2, "method__teacher__source": str(tiny_model)}
    folders = [find_folder(), find_folder("bfloat16"), *(find_folder(**{key: changes[key]}) for key in changes)]
    assert len(set(folders)) == 5 and find_folder(method__divergence="jsd", method__alpha=1) == folders[0]
    assert find_folder(method__on_policy={}) is None


def test_on_policy_needs_only_prompts_and_resumes(job, taught, tmp_path):
    rows = write_jsonl(
        tmp_path / "prompts.jsonl", [{"prompt": row["prompt"], "topic": row["topic"]} for row in tiny_rows()]
    )
    settings = {"method__on_policy": ON_POLICY, "data__train": [{"source": str(rows)}], "train__max_steps": 4}
    straight, resumed = job("straight", **settings), job("resumed", **settings, train__save_steps=1)
    metrics = run_here(straight, tmp_path / "scratch").metrics
    assert 0 < metrics["eval.rollout_loss"] != metrics["base.rollout_loss"] and not curve(straight, "train.reward")
    stored = load_file(run_folder(straight) / "rounds" / "0002.safetensors")
    samples = {tuple(ids[:length].tolist()) for ids, length in zip(stored["ids_AT"], stored["lengths_A"], strict=True)}
    assert len(samples) > 1 and samples <= {tuple(example.labels[example.labels >= 0].tolist()) for example in taught}
    assert "sampled completions" in (run_folder(straight) / "report.html").read_text(encoding="utf-8")
    ctx = LocalContext(run_folder(resumed), scratch=tmp_path / "scratch")
    assert train(resumed, ctx, until=1).status == "stopped"
    run_here(resumed, tmp_path / "scratch")
    assert curve(resumed) == pytest.approx(curve(straight), abs=1e-5)


def test_an_adapter_artifact_is_a_teacher(job, teacher, tmp_path):
    tuned = job("tuned", method="sft", model__source=str(teacher), output={"artifact": "tuned"}, train__max_steps=2)
    ref = run_here(tuned, tmp_path / "scratch").artifact
    one = job(method__teacher__source="artifact:tuned")
    assert make_plan(one).model.teacher["source"] == f"artifact:{ref}"
    prepared: Any = prepare_training(one)
    check_step(one, tmp_path, prepared.teacher.model.folder, DistillationLoss(0.5, 0.5), kernels="fused")


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{"method__teacher__quantization": "int8"}, {"method__teacher__quantization": "nf4"}, {"model__dtype": "bfloat16"}],
)
def test_lower_precision_gives_nearly_the_same_loss(job, tmp_path, changes):
    pytest.importorskip("bitsandbytes")
    exact, rounded = job("exact", train__max_steps=1), job("rounded", train__max_steps=1, **changes)
    for one in (exact, rounded):
        run_here(one, tmp_path / "scratch")
    assert curve(rounded) == pytest.approx(curve(exact), rel=0.1) and curve(rounded) != curve(exact)
    assert make_plan(rounded).memory_bytes["teacher"] < make_plan(exact).memory_bytes["teacher"]


def test_a_run_resumes_with_a_moved_teacher_and_refuses_a_changed_one(job, teacher, tmp_path):
    moved = Path(shutil.copytree(teacher, tmp_path / "moved"))
    run_here(job(), tmp_path / "scratch", stop_at=2)
    one = job(method__teacher__source=str(moved))
    assert run_here(one, tmp_path / "scratch", stop_at=2).status == "stopped"
    plan = make_plan(one)
    tiny_model_folder(moved, seed=2, hidden_size=64, vocab_size=NUM_TOKENS)
    assert make_plan(one).run_key != plan.run_key
    with pytest.raises(ConfigError, match=r"method\.teacher\.digest"):
        run_here(one, tmp_path / "scratch")
    with pytest.raises(DataError, match="worker 0 reads a teacher that differs"):
        train(one, LocalContext(tmp_path / "other", scratch=tmp_path / "scratch"), plan=plan)


def test_the_plan_counts_the_teacher(job, teacher):
    methods = {"method": "sft"}, {}, {"method__top_k": 5}, {"method": {"name": "sft", "kl_to_base": 1}}
    plain, full, cached, held = (make_plan(job(train__max_steps=40, **changes)) for changes in methods)
    assert held.run_key != plain.run_key and held.flops.total > 1.4 * plain.flops.total
    assert full.memory_bytes["teacher"] == read_shape(teacher).weights_bytes and "teacher" not in held.memory_bytes
    per_step, epoch = full.flops.step - plain.flops.step, plain.data.rows / 4
    assert full.flops.total - plain.flops.total == pytest.approx(40 * per_step) and per_step > 0
    assert cached.flops.total - plain.flops.total == pytest.approx(epoch * per_step)
    assert any(line.startswith(f"teacher    {teacher}") and "top 5" in line for line in cached.lines())
    sharded = make_plan(job(sharding="fsdp2", resources__workers=2))
    assert sharded.memory_bytes["teacher"] == full.memory_bytes["teacher"]
    small = replace(get_local_machine(), memory_bytes=full.memory_bytes["weights"] + full.memory_bytes["teacher"] // 2)
    with pytest.raises(CapacityError, match=r"method\.teacher: every worker holds"):
        preflight(job(), full, [small], flops_per_s=1e9, disk=False)


def test_another_vocabulary_is_an_error_in_the_plan(job, teacher, tmp_path):
    swapped = Path(shutil.copytree(teacher, tmp_path / "swapped"))
    tokenizer = json.loads((swapped / "tokenizer.json").read_text(encoding="utf-8"))
    ids = tokenizer["model"]["vocab"]
    ids["a"], ids["b"] = ids["b"], ids["a"]
    (swapped / "tokenizer.json").write_text(json.dumps(tokenizer), encoding="utf-8")
    with pytest.raises(ConfigError, match=rf"method\.teacher\.source: .*id {ids['b']} is 'b' against 'a'"):
        make_plan(job(method__teacher__source=str(swapped)))
    with pytest.raises(ConfigError, match=r"(?s)id 259 is missing against '<x>'.*model\.add_tokens"):
        make_plan(job(model__add_tokens=["<x>"]))


def test_a_teacher_with_more_tokens_more_padding_or_another_template_is_accepted(job, tmp_path):
    folder, tokenizer = tiny_model_folder(tmp_path / "padded", seed=3, vocab_size=320), tiny_tokenizer()
    tokenizer.chat_template = "{{ messages }}"
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.save_pretrained(folder)
    one = job(method__teacher__source=str(folder))
    assert any("another chat template" in line for line in make_plan(one).warnings)
    check_step(one, tmp_path, folder, DistillationLoss(0.5, 0.5), kernels="fused")


def test_teachers_that_cannot_read_the_data_are_refused(job, quantised_model, tmp_path):
    short = tiny_model_folder(tmp_path / "short", max_position_embeddings=128)
    narrow = tiny_model_folder(tmp_path / "narrow", vocab_size=200)
    for folder, message in (
        (short, "data.max_length=128"),
        (narrow, "only 200 of the student's 259"),
        (quantised_model, "method.teacher.quantization: nf4"),
    ):
        with pytest.raises(ConfigError, match=message):
            make_plan(job(method__teacher__source=str(folder)))
    with pytest.raises(ArtifactError, match=r"method\.teacher\.source: .*contains no model"):
        make_plan(job(method__teacher__source=str(tmp_path / "nowhere")))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"method__top_k": NUM_TOKENS}, "1 to 258"),
        ({"method__beta": 0.1}, "divergence: jsd"),
        ({"method__on_policy": {}, "method__alpha": 0.5}, "alpha: null"),
        ({"method__on_policy": {}, "sharding": "fsdp2", "resources__workers": 2}, "`fsdp2` shards the weights"),
        ({"method": {"name": "sft", "kl_to_base": 1}, "adapter": "full"}, "name: distill, teacher"),
    ],
)
def test_settings_that_would_be_ignored_or_wrong_are_refused(job, changes, message):
    with pytest.raises(ConfigError, match=message):
        make_plan(job(**changes))


@pytest.mark.parametrize("method", ["{name: distill, teacher: {source: any}}", "{name: sft, kl_to_base: 1}"])
def test_federations_refuse_both(method):
    with pytest.raises(ConfigError, match=r"job\.method: sft"):
        lmray.load(ROOT / "configs/federate/demo.yaml", f"job.method={method}")


def test_images_are_refused_with_a_teacher_and_work_with_kl_to_base(job, tmp_path):
    model = str(tiny_family_folder(tmp_path / "vision", "idefics3"))
    settings = {
        "model__source": model,
        "data__train": [{"source": str(write_image_rows(tmp_path))}],
        "data__eval": None,
    }
    with pytest.raises(DataError, match="has images"):
        make_plan(job(**settings, method__teacher__source=model))
    plain, held = (
        job(f"kl{kl}", **settings, method={"name": "sft", "kl_to_base": kl}, train__max_steps=2) for kl in (0, 5)
    )
    for one in (plain, held):
        run_here(one, tmp_path / "scratch")
    assert curve(held)[0] == pytest.approx(curve(plain)[0], abs=1e-5) and curve(held)[1] > curve(plain)[1] + 1e-3
