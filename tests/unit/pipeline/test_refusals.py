"""A gate's refusal outlasts its pipeline's run, and holds for other pipelines."""

from __future__ import annotations

import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.verdicts import list_refusals
from lmray.store.storage.store import open_store
from tests.unit.pipeline.conftest import FORCE, PROMOTE, TRAIN

FAILING = "eval.loss <= 0.1"
BY_NAME = {"promote": {"promote": {"artifact": "colours", "stage": "production"}}}


def gated(*gates):
    return {"train": {"job": TRAIN, "gate": list(gates)}, "promote": PROMOTE}


def test_another_pipeline_refuses_the_version_until_a_person_promotes_it(fake, make, stages):
    job = make(gated(FAILING))
    assert fake(job).status == "failed"
    registry = Artifacts(open_store(job.storage))
    registry.store.remove("audit/", "runs/")

    for name in ("release", "other"):
        [why] = fake(make(BY_NAME, name=name)).details["failed"]
        assert (
            FAILING in why and f"promote {registry.find('colours').ref} production --force --store {job.storage}" in why
        )
    assert stages() == {}

    registry.promote("colours", "production")
    assert fake(make(BY_NAME, name="other")).status == "succeeded"


@pytest.mark.parametrize("remaining", [[], ["train.loss <= 2"]])
def test_removing_a_gate_overrules_nothing(fake, make, stages, remaining):
    fake(make(gated(FAILING, *remaining)))
    for _ in range(2):
        [why] = fake(make(gated(*remaining))).details["failed"]
        assert FAILING in why and "--force" in why and not stages()

    assert fake(make(gated(*remaining) | {"promote": FORCE})).status == "succeeded"
    assert "production" in stages()


def test_the_remaining_gates_lift_the_refusal(fake, make):
    fake(make(gated(FAILING, "eval.loss <= 1")))
    job = make(gated("eval.loss <= 1"))
    assert fake(job).status == "succeeded"
    store = open_store(job.storage)
    assert list_refusals(store, Artifacts(store).find("colours")) == []
