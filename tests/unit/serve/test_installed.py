"""When an endpoint asks a cluster's nodes for their engine, and when it has one started for that."""

from __future__ import annotations

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError
from lmray.job import ServeJob
from lmray.on_ray.serve import installed
from lmray.serve.engine_choice import Availability
from lmray.serve.plan import ReplicaNodes

JOB = ServeJob.model_validate(
    {"name": "e", "model": {"source": "unread"}, "engine": "best_available", "resources": {"gpus_per_worker": 1}}
)
MISSING = Availability("vLLM is not installed")


@pytest.fixture
def events(monkeypatch):
    """What happens on a cluster that is scaled to zero, and whose nodes lack vLLM."""
    events = []

    @contextmanager
    def reserve(request, **options):
        events.append("node starts")
        yield

    monkeypatch.setattr(installed, "ray", SimpleNamespace(is_initialized=lambda: True))
    monkeypatch.setattr(installed, "is_local_ray", lambda: False)
    monkeypatch.setattr(installed, "read_cluster", lambda: None)
    monkeypatch.setattr(installed, "list_live_nodes", list)
    monkeypatch.setattr(installed, "reserve", reserve)
    monkeypatch.setattr(installed, "_ask_nodes", lambda *_: MISSING)
    return events


def test_node_starts_after_the_check_and_has_the_last_word(events):
    assert installed.survey_engines(JOB, check=events.append) == {"": MISSING}
    assert events == [{"": Availability()}, "node starts"]


def test_no_node_starts_for_a_refused_job_or_a_named_engine(events):
    def refuse(assumed):
        raise CapacityError("model", "does not fit")

    with pytest.raises(CapacityError):
        installed.survey_engines(JOB, check=refuse)
    assert installed.survey_engines(JOB.changed({"engine": "vllm"}), check=refuse) == {}
    assert not events


def test_update_starts_a_node_only_for_other_resources(events):
    previous = (JOB, {"": SimpleNamespace(nodes=ReplicaNodes())})
    scaled = JOB.changed({"autoscaling.max_replicas": 4})
    assert installed.survey_engines(scaled, check=events.append, previous=previous) == {"": Availability()}
    assert not events

    moved = JOB.changed({"resources.accelerator_type": "L4"})
    assert installed.survey_engines(moved, check=events.append, previous=previous) == {"": MISSING}
