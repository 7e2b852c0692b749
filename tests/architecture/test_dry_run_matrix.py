"""The dry run has every method, adapter, sharding and remedy, and chooses attention kernels as PyTorch does."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from lmray.component_types import ADAPTERS, METHODS, SHARDINGS
from lmray.testing.jobs import tiny_job
from lmray.train.planning.placement import _list_remedies
from tests.dry_run import matrix
from tests.dry_run.gpus import GPUS, SdpaCall, choose_sdpa_kernel
from tests.dry_run.matrix import CASES, list_missing_pairs, list_refusals


def test_every_method_adapter_and_sharding_has_a_case():
    assert {case.method for case in CASES} == set(METHODS.names())
    assert {case.settings["adapter"]["name"] for case in CASES} == set(ADAPTERS.names())
    assert {case.settings["sharding.name"] for case in CASES} == set(SHARDINGS.names()) - matrix.NOT_RUN.keys()


@pytest.mark.parametrize("sharding", ["auto", "fsdp2"])
def test_every_remedy_of_a_plan_has_a_case_on_every_gpu(sharding):
    job = tiny_job(Path("model"), Path("rows.jsonl"), "store", sharding=sharding, resources__gpus_per_worker=1)
    remedies = {frozenset(change) for alternatives in _list_remedies(job) for change in alternatives}
    covered = {(case.gpu, remedy) for case in CASES for remedy in remedies if remedy <= case.settings.keys()}
    assert covered == {(gpu, remedy) for gpu in matrix.GPUS for remedy in remedies}


def test_the_cases_have_every_pair_of_an_accepted_job():
    assert [case.name for case in CASES if list_refusals(case.words)] == []
    assert list_missing_pairs(CASES) == set()


def test_the_rule_sees_a_missing_pair():
    others = [case for case in CASES if (case.gpu, case.method) != ("T4", "dpo")]
    assert ("dpo", "T4") in list_missing_pairs(others)


def test_grouped_queries_get_the_math_kernel_where_there_is_no_flash_kernel():
    grouped = SdpaCall("float16", has_grouped_queries=True)
    expected = {
        ("T4", grouped): "math",
        ("A10G", grouped): "flash",
        ("H100", grouped): "cudnn",
        ("H100", replace(grouped, has_mask=True, allows_cudnn=False)): "math",
        ("H100", replace(grouped, dtype="float32")): "math",
        ("A10G", replace(grouped, has_mask=True)): "math",
        ("A10G", SdpaCall("bfloat16", has_mask=True)): "efficient",
        ("T4", SdpaCall("float16")): "efficient",
        ("T4", SdpaCall("bfloat16")): "math",
    }
    assert {(gpu, call): choose_sdpa_kernel(GPUS[gpu], call) for gpu, call in expected} == expected
