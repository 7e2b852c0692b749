"""The workers of a sweep and of a federation compare the registered version with production."""

import pytest

from lmray.config import Document, decode, dump
from lmray.job import FederateJob, SweepJob
from lmray.on_ray.programs.federate import federate
from lmray.on_ray.tune.driver import sweep
from tests.unit.evaluate.test_rivals import artifacts, make_job, production  # noqa: F401  fixtures

pytestmark = pytest.mark.slow
SWEEP = {"kind": "sweep", "space": {"adapter.r": {"choice": [2, 4]}}, "search": {"num_trials": 1}}
FEDERATION = {"kind": "federate", "sites": [{"name": "north", "cpus": 1}], "rounds": 1, "local_steps": 2, "plan": None}


@pytest.mark.parametrize(("kind", "fields", "run"), [(SweepJob, SWEEP, sweep), (FederateJob, FEDERATION, federate)])
def test_a_worker_scores_production(ray_cluster, make_job, production, kind, fields, run):  # noqa: F811
    training = make_job(range(30, 46), range(50, 58), train__learning_rate=1e-4)
    tree = {"name": "second", "storage": training.storage, "job": dump(training), **fields}
    comparison = run(decode(kind, Document("test", tree)), progress=False).details["production"]
    assert comparison["version"] == production.ref and "score" in comparison, comparison
    assert comparison["score"]["production"] < comparison["score"]["tuned"]
