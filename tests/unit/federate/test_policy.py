"""What a site agrees to."""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime

import pytest
import yaml

from lmray.errors import ConfigError
from lmray.federate.flower.policy import read_policy
from lmray.federate.flower.site import Here
from lmray.federate.jobs import site_job
from lmray.federate.plan import SitePlan
from lmray.federate.prepare import _savings
from lmray.federate.record import Standing
from lmray.federate.site_state import asked
from lmray.resources.hardware import Machine


@pytest.fixture
def policy(make, tmp_path):
    """The site's policy with what it agrees to, and a federation."""

    def agreeing(**agrees):
        job = make(rounds=3)
        link = {"address": "127.0.0.1:9092"}
        site = {"name": "north", "data": [{"source": "site0.jsonl"}]}
        fields = {"site": site, "superlink": link, "agrees": {"models": [job.job.model.source], **agrees}}
        (tmp_path / "north.yaml").write_text(yaml.safe_dump(fields))
        return read_policy(tmp_path / "north.yaml"), job

    return agreeing


@pytest.mark.parametrize(
    ("agrees", "words"),
    [
        ({"models": ["another"]}, "trains model"),
        ({"max_rounds": 2}, "has 3 rounds"),
        ({"max_local_steps": 1}, "has 2 steps a round"),
        ({"only_in_sums": True}, "would see what the site learned"),
        ({"hours": [20, 6]}, "outside the site's hours"),
    ],
)
def test_what_a_site_does_not_agree_to_is_refused(policy, agrees, words):
    found, job = policy(**agrees)
    with pytest.raises(ConfigError, match=f"site `north`: the federation .*{words}"):
        found.check(job, now=datetime(2026, 5, 1, 12))


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"changes": {"adapter.r": 2, "data.train": [{"source": "other.jsonl"}]}}, "sets `data.train` in its plan"),
        ({"changes": {"model": {"source": "another"}}}, "sets `model` in its plan"),
        ({"weights": {"north": {"model.trust_remote_code": True}}}, "sets `model.trust_remote_code`"),
        ({"begins": 2, "ends": 5002}, "has 5000 steps a round"),
        ({"round": 101}, "has 101 rounds"),
        ({"own": "../../../other/sites/north/from-0001/left/00000002"}, "asks for an adapter that is not its own"),
    ],
)
def test_a_round_cannot_ask_for_more_than_its_federation(policy, fields, words):
    found, job = policy()
    with pytest.raises(ConfigError, match=f"site `north`: the federation {words}"):
        found.check(job, fields)


def test_a_site_agrees_to_all_that_is_planned(policy):
    found, job = policy()
    for weights in _savings(found.site, [Machine("there", 1, 0, 1, cpu_bfloat16="AMX")]):
        plan = SitePlan("north", 2, 4, 2, 4, 0, 1.0, 0, ranks={"one": 8, "other": 0}, weights=weights)
        ask = asked(job, Standing(own="from-0001/left/00000002", changes=plan.changes()), plan, 2, b"")
        assert ask.own and weights.items() <= ask.changes.items()
        found.check(job, asdict(ask))


def test_a_site_reads_and_writes_nothing_that_the_federation_names(policy, tmp_path):
    found, job = policy()
    held = {"split": None, "sources": [{"source": "other.jsonl"}]}
    theirs = {"storage": str(tmp_path / "theirs"), "data.eval": held}
    here = Here(found, job.model_copy(update={"job": job.job.changed(theirs)}))
    trained = site_job(here.job, here.site)
    assert trained.storage == str(tmp_path / "store") and trained.data.eval is None
    with pytest.raises(ConfigError, match="site `north`: is asked to measure on data that the federation names"):
        here.measure({"config": {}}, b"")


def test_a_site_works_by_night(policy):
    found, job = policy(hours=[20, 6])
    for hour in (20, 23, 0, 5):
        found.check(job, now=datetime(2026, 5, 1, hour))


def test_a_site_without_data_is_no_site(policy, tmp_path):
    policy()
    tree = yaml.safe_load((tmp_path / "north.yaml").read_text())
    del tree["site"]["data"]
    (tmp_path / "north.yaml").write_text(yaml.safe_dump(tree))
    with pytest.raises(ConfigError, match="names no data"):
        read_policy(tmp_path / "north.yaml")
