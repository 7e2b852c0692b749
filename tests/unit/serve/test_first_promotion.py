"""An endpoint that starts before any promotion fills its stages, once."""

from __future__ import annotations

from lmray.job import ServeJob
from lmray.serve.first_promotion import assume_first_versions, initialize_stages
from lmray.store.artifacts.artifact import Artifacts
from tests.unit.serve.stores import SmallStore


def make_job(small: SmallStore, *names: str, **fields) -> ServeJob:
    adapters = [{"artifact": name, "stage": "production"} for name in names]
    tree = {"name": "endpoint", "model": {"source": "tiny"}, "adapters": adapters, "storage": small.store.location}
    return ServeJob.model_validate(tree | fields)


def test_only_a_named_stage_that_never_held_a_version_is_filled(tmp_path):
    small = SmallStore(tmp_path)
    new = small.keep("new")
    promoted = small.keep("promoted", stage="production")
    small.keep("promoted", "2")
    small.keep("withdrawn", stage="production")
    small.artifacts.withdraw("withdrawn", "production")
    small.keep("matched")

    initialize_stages(make_job(small, "new", "promoted", "withdrawn", "*"))

    stages = {name: small.artifacts.stages(name).get("production") for name in small.artifacts.names()}
    assert stages == {"new": new.id, "promoted": promoted.id, "withdrawn": None, "matched": None}


def test_neither_a_check_nor_a_job_that_opts_out_promotes(tmp_path):
    small = SmallStore(tmp_path)
    version = small.keep("faq")

    checked = assume_first_versions(make_job(small, "faq"))
    initialize_stages(make_job(small, "faq", initialize_stages=False))

    assert checked.adapters[0].stage == version.id[:12] and small.artifacts.stages("faq") == {}


def test_promotion_during_the_start_is_kept(tmp_path, monkeypatch):
    small = SmallStore(tmp_path)
    chosen = small.keep("faq")
    small.keep("faq", "2")
    promote = Artifacts.promote

    def promote_second(registry, ref, stage, **options):
        promote(registry, chosen.ref, stage)
        return promote(registry, ref, stage, **options)

    monkeypatch.setattr(Artifacts, "promote", promote_second)
    initialize_stages(make_job(small, "faq"))

    assert small.artifacts.stages("faq") == {"production": chosen.id}
