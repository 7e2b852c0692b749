"""A site's policy."""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime

import pytest
import yaml

from lmray.data.examples import read_examples
from lmray.data.spec import DataSpec
from lmray.errors import ConfigError
from lmray.federate.flower.error_codes import decode_error, encode_error
from lmray.federate.flower.policy import read_policy
from lmray.federate.flower.site import SiteHandler
from lmray.federate.jobs import make_site_job
from lmray.federate.messages import EvalRequest
from lmray.federate.plan import SitePlan
from lmray.federate.prepare import _list_memory_savings
from lmray.federate.program import make_train_request
from lmray.federate.record import SiteState
from lmray.job.stored import write_stored_job
from lmray.scheduling.resources.hardware import Machine
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.store import open_store
from lmray.testing.jobs import write_jsonl


@pytest.fixture
def policy(make, tmp_path):
    """Builds a site's policy with the given limits, and a federation job."""

    def build(**agrees):
        job = make(rounds=3)
        link = {"address": "127.0.0.1:9092"}
        site = {"name": "north", "data": [{"source": "site0.jsonl"}]}
        fields = {"site": site, "superlink": link, "agrees": {"models": [job.job.model.source], **agrees}}
        (tmp_path / "north.yaml").write_text(yaml.safe_dump(fields))
        return read_policy(tmp_path / "north.yaml"), job

    return build


@pytest.mark.parametrize(
    ("agrees", "message"),
    [
        ({"max_rounds": 2}, "has 3 rounds"),
        ({"max_local_steps": 1}, "has 2 steps per round"),
        ({"require_secure_aggregation": True}, "require_secure_aggregation"),
        ({"require_secure_aggregation": True}, "require_secure_aggregation"),
        ({"hours": [20, 6]}, "outside the site's hours"),
    ],
)
def test_federation_beyond_policy_is_rejected(policy, agrees, message):
    site_policy, job = policy(**agrees)
    with pytest.raises(ConfigError, match=f"site `north`: the federation .*{message}"):
        site_policy.check(job, now=datetime(2026, 5, 1, 12))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"changes": {"adapter.r": 2, "data.train": [{"source": "other.jsonl"}]}}, "sets `data.train`"),
        ({"changes": {"model": {"source": "another"}}}, "sets `model`"),
        ({"changes": {"model.dtype": {"source": "another"}}}, "job.model.dtype: holds a section"),
        ({"changes": ["adapter.r"]}, "not a mapping"),
        ({"weights": {"north": {"model.trust_remote_code": True}}}, "sets `model.trust_remote_code`"),
        ({"round": 1, "begins": 5000, "ends": 5001}, "has 5001 steps per round"),
        ({"since": "../other"}, "`since` is no count"),
        ({"theirs": 1}, "other fields"),
        ({"round": 2, "begins": 2, "ends": 5002}, "has 5000 steps per round"),
        ({"round": 101}, "has 101 rounds"),
        ({"own": "../../../other/sites/north/from-0001/left/00000002"}, "requests an adapter that is not its own"),
    ],
)
def test_request_beyond_policy_is_rejected(policy, fields, message):
    site_policy, job = policy()
    with pytest.raises(ConfigError, match=f"site `north`: .*{message}"):
        site_policy.check(job, fields)


def test_policy_accepts_every_planned_key(policy):
    site_policy, job = policy()
    for weights in _list_memory_savings(site_policy.site, [Machine("there", 1, 0, 1, cpu_bfloat16="AMX")]):
        plan = SitePlan("north", 2, 4, 2, 4, 0, 1.0, 0, ranks={"one": 8, "other": 0}, weights=weights)
        request = make_train_request(
            job, SiteState(own="from-0001/left/00000002", changes=plan.to_overrides()), plan, 2, b""
        )
        assert request.own and weights.items() <= request.changes.items()
        fields = asdict(request)
        del fields["together"]  # it is the message's body
        site_policy.check(job, fields)


def test_policy_accepts_an_evaluation_request(policy):
    site_policy, job = policy()
    fields = asdict(EvalRequest(b"", {}, weights={"north": {"model.dtype": "bfloat16"}}))
    del fields["adapter"]
    site_policy.check(job, fields)


def test_site_ignores_paths_from_federation(policy, tmp_path):
    site_policy, job = policy()
    held = {"split": None, "sources": [{"source": "other.jsonl"}]}
    theirs = {"storage": str(tmp_path / "theirs"), "data.eval": held}
    handler = SiteHandler(site_policy, job.model_copy(update={"job": job.job.changed(theirs)}))
    trained = make_site_job(handler.job, handler.site)
    assert trained.storage == str(tmp_path / "store") and trained.data.eval is None
    with pytest.raises(ConfigError, match=r"site `north`: .*data that the federation specifies"):
        handler.evaluate({"config": {}}, b"")


@pytest.mark.parametrize("weight", [0, 1.5, 2**40])
def test_site_refuses_an_invalid_secure_weight(policy, weight):
    with pytest.raises(ConfigError, match=r"site `north`: .*weight from 1 to"):
        SiteHandler(*policy()).get_update({}, weight)


def test_site_refuses_a_new_federation_under_a_name_that_it_has_trained_for(policy):
    site_policy, job = policy()
    SiteHandler(site_policy, job).check_name_is_unused()
    open_store(site_policy.storage).put("runs/together/sites/north/from-0001/left/00000002.json", b"{}")
    with pytest.raises(ConfigError) as caught:
        SiteHandler(site_policy, job).check_name_is_unused()
    assert "new `name`" in decode_error("site `north`", encode_error(caught.value)).hint


def test_working_hours_span_midnight(policy):
    site_policy, job = policy(hours=[20, 6])
    for hour in (20, 23, 0, 5):
        site_policy.check(job, now=datetime(2026, 5, 1, hour))


def test_policy_without_data_is_rejected(policy, tmp_path):
    policy()
    tree = yaml.safe_load((tmp_path / "north.yaml").read_text())
    del tree["site"]["data"]
    (tmp_path / "north.yaml").write_text(yaml.safe_dump(tree))
    with pytest.raises(ConfigError, match="no data"):
        read_policy(tmp_path / "north.yaml")


def test_policy_with_decisions_is_rejected(policy, tmp_path):
    policy()
    tree = yaml.safe_load((tmp_path / "north.yaml").read_text())
    tree["site"]["data"][0]["mapping"] = "decision"
    (tmp_path / "north.yaml").write_text(yaml.safe_dump(tree))
    with pytest.raises(ConfigError, match="mapping `decision`"):
        read_policy(tmp_path / "north.yaml")


@pytest.mark.parametrize("has_begun", [False, True])
def test_site_leaves_out_marked_rows_unless_it_began_with_them(policy, tmp_path, has_begun):
    site_policy, job = policy()
    rows = [{"prompt": f"{n} + 1?", "completion": str(n + 1), "split": "train" if n % 4 else "test"} for n in range(40)]
    write_jsonl(tmp_path / "site0.jsonl", rows)
    if has_begun:
        folder = open_run_storage(job, "runs/together/sites/north/from-0001").folder
        folder.mkdir(parents=True, exist_ok=True)
        write_stored_job(folder, make_site_job(job, site_policy.site))

    handler = SiteHandler(site_policy, job)
    examples = read_examples(DataSpec(train=make_site_job(handler.job, handler.site).data.train))
    assert len(examples.train) == (40 if has_begun else 30)
