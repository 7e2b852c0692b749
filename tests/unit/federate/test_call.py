"""A federation's version records the system message that the coordinator knows, and none of a single site."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lmray.config import Document, decode
from lmray.federate.call import describe_federation_call
from lmray.federate.flower.error_codes import PolicyError, decode_error, encode_error
from lmray.federate.flower.policy import read_policy
from lmray.federate.flower.site import SiteHandler
from lmray.job import FederateJob
from lmray.models.call import ModelCall
from lmray.testing.jobs import write_jsonl
from tests.unit.federate.marked import MARKER, make_tree, write_site

pytestmark = pytest.mark.integration


def write_chats(path, system, answer="yes"):
    rows = []
    for number in range(8):
        turns = {"system": system, "user": f"{path.stem} {number}", "assistant": answer}
        messages = [{"role": role, "content": text} for role, text in turns.items()]
        rows.append({"messages": messages, "topic": f"t{number}"})
    return {"source": str(write_jsonl(path, rows))}


def make_sites(folder, *messages):
    return [
        {"name": f"site{at}", "data": [write_chats(folder / f"chats{at}.jsonl", message, MARKER)]}
        for at, message in enumerate(messages)
    ]


def test_the_version_records_the_message_that_all_sites_share(make, run, tmp_path):
    sites = make_sites(tmp_path, "Route it.", "Route it.")
    result, _ = run(make(sites=sites, rounds=1, local_steps=1, protect={"tolerance": None}))

    call = ModelCall.from_folder(Path(result.details["adapter"]))
    assert (call.system_message, call.decoding) == ("Route it.", "greedy")


def test_no_text_of_a_single_site_is_recorded(make, tmp_path):
    job = make(job={"evaluate__tasks": ["accuracy"]}, sites=make_sites(tmp_path, MARKER, "Other"))
    call = describe_federation_call(job)
    assert call.row_parts == ("system",) and MARKER not in repr(call)


def test_across_organizations_the_coordinators_validation_rows_tell_the_message(tiny_model, tmp_path):
    tree = make_tree(tiny_model)
    assert describe_federation_call(decode(FederateJob, Document("job", tree))).system_message is None

    tree["job"]["data"]["eval"] = {"sources": [write_chats(tmp_path / "shared.jsonl", "Route it.")]}
    tree["job"]["evaluate"]["tasks"] = ["accuracy"]
    assert describe_federation_call(decode(FederateJob, Document("job", tree))).system_message == "Route it."


def test_a_site_stops_a_federation_that_it_would_score_with_a_private_message(tiny_model, tmp_path):
    policy = read_policy(write_site(tmp_path, tiny_model))
    write_chats(Path(policy.site.data[0].source), MARKER)
    tree = make_tree(tiny_model)
    with pytest.raises(PolicyError) as raised:
        SiteHandler(policy, policy.decode_job(tree)).describe({}, b"")

    reply = encode_error(raised.value)
    assert MARKER not in json.dumps(reply)
    received = decode_error("site `north`", reply)
    assert received.final and "system message" in received.found and "job.data.eval.sources" in received.hint

    tree["job"]["data"]["eval"] = {"sources": [{"source": "shared.jsonl"}]}
    assert MARKER not in json.dumps(SiteHandler(policy, policy.decode_job(tree)).describe({}, b"")[0])
