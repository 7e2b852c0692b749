"""The order of the rows that simulated sites get from a shared dataset."""

from __future__ import annotations

import json

import pytest

from lmray.data.batching.sampler import ShuffleSampler
from lmray.errors import RunConflictError
from lmray.federate.inputs import check_same_inputs
from lmray.federate.jobs import get_partition_file
from lmray.federate.partition import make_partitions, partition_dataset
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import write_atomic
from lmray.testing.jobs import write_jsonl

NUM_LABELS = 12
ROWS = [{"prompt": f"row {index}", "completion": f"label {index // 12}"} for index in range(12 * NUM_LABELS)]
"""Sorted by label, as many public datasets are."""


@pytest.fixture
def make_shared(make, tmp_path):
    def make_job(count):
        data = {
            "data__train": [{"source": str(write_jsonl(tmp_path / "shared.jsonl", ROWS))}],
            "data__eval": {"sources": [{"source": str(tmp_path / "site0.jsonl")}]},
        }
        return make(count, job=data, sites=[{"name": f"site{index}"} for index in range(count)])

    return make_job


def read_lines(job, site):
    return get_partition_file(job, site.name).read_text(encoding="utf-8").splitlines()


def test_sites_do_not_see_the_same_labels_in_each_step(make_shared):
    job = make_shared(4)
    partition_dataset(job)

    streams = []
    for site in job.sites:
        lines = read_lines(job, site)
        assert sorted(lines) == sorted(make_partitions(job)[site.name].splitlines())
        indices = ShuffleSampler(len(lines), job.job.train.seed).get_indices(0, len(lines))
        streams.append([json.loads(lines[index])["messages"][-1]["content"] for index in indices])
    # Four independent draws from twelve labels have 3.5 distinct labels on average.
    distinct = [len(set(labels)) for labels in zip(*streams, strict=True)]
    assert sum(distinct) / len(distinct) > 3


def test_a_single_site_keeps_the_order_of_plain_training(make_shared):
    job = make_shared(1)
    partition_dataset(job)
    prompts = [json.loads(line)["messages"][0]["content"] for line in read_lines(job, job.sites[0])]
    assert prompts == [row["prompt"] for row in ROWS]


def test_lost_partitions_come_back_in_the_same_order(make_shared):
    job = make_shared(2)
    partition_dataset(job)
    before = read_lines(job, job.sites[1])
    get_partition_file(job, "site1").unlink()
    partition_dataset(job)
    assert read_lines(job, job.sites[1]) == before


def test_a_federation_of_an_earlier_release_keeps_its_partitions(make_shared, tmp_path):
    job = make_shared(2)
    folder = open_run_storage(job).folder
    earlier = make_partitions(job)
    for name, text in earlier.items():
        write_atomic(get_partition_file(job, name), text)

    partition_dataset(job)
    check_same_inputs(job, folder)
    assert read_lines(job, job.sites[1]) == earlier["site1"].splitlines()

    write_jsonl(tmp_path / "shared.jsonl", ROWS[1:])
    with pytest.raises(RunConflictError, match="have changed"):
        check_same_inputs(job, folder)


def test_shuffled_partitions_are_no_change_of_data(make_shared):
    job = make_shared(2)
    partition_dataset(job)
    check_same_inputs(job, open_run_storage(job).folder)  # as after a user has removed `inputs.json`


@pytest.mark.parametrize("is_earlier_release", [True, False])
def test_a_lost_partition_comes_back_as_its_site_has_trained_on_it(make_shared, run, is_earlier_release):
    job = make_shared(2).model_copy(update={"rounds": 1})
    if is_earlier_release:
        for name, text in make_partitions(job).items():
            write_atomic(get_partition_file(job, name), text)
    run(job)

    before = read_lines(job, job.sites[1])
    get_partition_file(job, "site1").unlink()
    partition_dataset(job)
    assert read_lines(job, job.sites[1]) == before
