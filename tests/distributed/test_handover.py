"""Shards score their tasks before they hand the ending over, so that its one worker need not load the model."""

import gc

import pytest

from lmray.context import LocalContext
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import tiny_job
from lmray.train.ending import sharded_evaluation
from lmray.train.program import train
from lmray.train.saving.trained import TrainedModel
from tests.support.ranks import run_ranks, train_ranks
from tests.support.torchrun import torchrun_context
from tests.unit.train.ending.test_handover import train_or_hand_over

pytestmark = pytest.mark.slow


def train_and_hand_over(rank, job):
    storage = open_run_storage(job)
    with torchrun_context(storage.folder, run_storage=storage) as ctx:
        return train_or_hand_over(job, ctx, may_hand_over=True)


def get_scores(result):
    return {name: value for name, value in result.metrics.items() if name.startswith(("eval.", "base.", "model."))}


@pytest.mark.parametrize("is_repeated", [False, True])
def test_one_worker_ends_with_the_scores_of_the_shards(tiny_model, tiny_data, tmp_path, monkeypatch, is_repeated):
    def make(store, *tasks):
        fields = {"sharding": "fsdp2", "resources": {"workers": 2}, "train__max_steps": 2}
        fields |= {"evaluate": {"tasks": tasks}, "output": {"artifact": "tuned"}}
        return tiny_job(tiny_model, tiny_data, tmp_path / store, **fields)

    tasks = ("loss", {"name": "retention", "max_length": 32, "max_sequences": 2})
    expected = train_ranks(make("undisturbed", *tasks))
    if is_repeated:
        train_ranks(make("store"))
    job = make("store", *tasks)
    handover, _ = run_ranks(2, train_and_hand_over, job, pool="pytorch")
    assert (handover.world_size, handover.loading) == (2, "by part")

    monkeypatch.setattr(TrainedModel, "load", lambda self: pytest.fail("the whole model was loaded"))
    found = train(job, LocalContext(open_run_storage(job).folder, scratch=tmp_path / "scratch"), handover=handover)
    assert found.artifact == expected.artifact
    assert get_scores(found) == pytest.approx(get_scores(expected), abs=1e-5)
    assert len(found.details["peak_memory_bytes_by_worker"]) == 2


def count_engines_at_the_ending(rank, job):
    """How many of DeepSpeed's engines are alive whenever the ending loads the saved model."""
    counts = []

    def counting(load):
        def count_and_load(*arguments, **options):
            gc.collect()
            counts.append(sum(type(one).__name__ == "DeepSpeedEngine" for one in gc.get_objects()))
            return load(*arguments, **options)

        return count_and_load

    storage = open_run_storage(job)
    with pytest.MonkeyPatch.context() as patch, torchrun_context(storage.folder, run_storage=storage) as ctx:
        patch.setattr(sharded_evaluation, "make_policy", counting(sharded_evaluation.make_policy))
        patch.setattr(TrainedModel, "load", counting(TrainedModel.load))
        train(job, ctx)
    return counts


@pytest.mark.parametrize(("stage", "adapter"), [(2, "lora"), (3, "full")])
def test_the_ending_has_no_engine_of_the_training_beside_it(tiny_model, tiny_data, tmp_path, stage, adapter):
    fields = {"sharding": {"name": "deepspeed", "stage": stage}, "resources": {"workers": 2}, "adapter": adapter}
    fields |= {"evaluate": {"tasks": ["loss", "exact_match"], "max_new_tokens": 2}, "train__max_steps": 1}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", **fields)
    counts, _ = run_ranks(2, count_engines_at_the_ending, job)
    assert set(counts) == {0}
