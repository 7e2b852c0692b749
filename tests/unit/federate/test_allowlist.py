"""What a server may set at a site."""

from __future__ import annotations

import io
import json
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from lmray.config import HoldsPath, dump, read_document
from lmray.config.tree import merge
from lmray.errors import ConfigError
from lmray.federate.flower import allowlist
from lmray.federate.flower.allowlist import Implementations, OnlyIfListed, Simple
from lmray.federate.flower.error_codes import PolicyError, encode_error
from lmray.federate.flower.inbound import redact_for_sites
from lmray.federate.flower.policy import read_policy
from lmray.job import FederateJob, decode_job
from tests.unit.federate.marked import (
    RAISING_TEMPLATE,
    find_component,
    find_section,
    list_field_parts,
    list_text_fields,
    make_tree,
    takes_text,
    write_site,
)

MODEL = Path("/models/base")
CONFIGS = Path(__file__).parents[3] / "configs" / "federate"


@pytest.fixture
def policy(tmp_path):
    return lambda **agrees: read_policy(write_site(tmp_path, MODEL, **agrees))


def with_training(**fields):
    return merge(make_tree(MODEL), {"job": fields})


def test_sites_get_only_the_credentials_of_sources_that_they_read(policy):
    shared = "http://127.0.0.1/replay.jsonl?sig=for-all-sites"
    own = {"source": "http://127.0.0.1/own.jsonl?sig=hunter2"}
    tree = with_training(evaluate={"tasks": [{"name": "retention", **own}]})
    tree["job"]["data"] = {"train": [own], "eval": {"sources": [own]}, "replay": {"source": shared}}
    tree["sites"][0]["data"] = [own]
    site = policy(sources=[shared]).inbound_filter

    sent = redact_for_sites(tree)

    assert "hunter2" not in json.dumps(sent)
    assert site.filter_job(sent) == site.filter_job(tree)


def list_gaps(cls, rules, place=""):
    """Where the allowlist `rules` and the fields of `cls` disagree."""
    for name in cls.model_fields.keys() ^ rules.keys():
        yield f"{place}{name} is not both a field and in the allowlist"

    for name in cls.model_fields.keys() & rules.keys():
        field = f"{place}{name}"
        parts = list_field_parts(cls, name)
        rule = rules[name].rule if isinstance(rules[name], OnlyIfListed) else rules[name]
        if isinstance(rule, Implementations):
            kind = find_component(parts).component_type
            for missing in set(kind.names()) ^ rule.rules.keys():
                yield f"{field}: `{missing}` is not both built in and in the allowlist"
            for known in set(kind.names()) & rule.rules.keys():
                if rule.rules[known] is not Simple.REFUSED:
                    yield from list_gaps(kind.load(known), rule.rules[known], f"{field}[{known}].")
        elif isinstance(rule, dict):
            yield from list_gaps(find_section(parts), rule, f"{field}.")
        elif rule in (Simple.PLAIN, Simple.TEXT, Simple.OPTIONS, Simple.VARIABLES):
            if find_section(parts) or any(isinstance(part, HoldsPath) for part in parts):
                yield f"{field} is a section or a path"
            elif rule is Simple.PLAIN and takes_text(parts):
                yield f"{field} takes text"


def test_every_job_field_has_a_rule():
    """If this fails for a new field, decide in `lmray/federate/flower/allowlist.py` whether a server may set it."""
    assert sorted(list_gaps(FederateJob, allowlist.FEDERATION)) == []


def test_the_check_sees_a_new_field_and_text_that_passes_as_a_number():
    rules = {**allowlist.FEDERATION, "name": Simple.PLAIN, "storage": Simple.TEXT}
    del rules["rounds"]
    assert {gap.split()[0] for gap in list_gaps(FederateJob, rules)} >= {"name", "rounds", "storage"}


def test_no_text_field_reads_a_file_or_imports_a_module(policy, tmp_path, monkeypatch):
    site_policy = policy()
    secret = tmp_path / "secret.j2"
    secret.write_text("{{ 1 }}")
    (tmp_path / "theirs.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    opened = []
    real_open = io.open
    monkeypatch.setattr(io, "open", lambda file, *args, **kw: opened.append(str(file)) or real_open(file, *args, **kw))

    ordinary = make_tree(MODEL)
    kept = set()
    for field, make in list_text_fields():
        for text in (str(secret), "theirs:Class"):
            with suppress(PolicyError):
                tree = merge(ordinary, make(text))
                if text in json.dumps(site_policy.inbound_filter.filter_job(tree)):
                    kept.add(field)
                    with suppress(ConfigError):
                        site_policy.decode_job(tree)

    assert str(secret) not in opened and "theirs" not in sys.modules
    # Mappings, encodings and sheets describe a source, which needs consent.
    assert {field for field in kept if not any(part in field for part in (".mapping", ".replay."))} == {
        "name",
        "sites.name",
        "job.name",
        "job.data.eval.by",
        "job.model.chat_template_kwargs.KEY",
        "job.model.vision.processor_kwargs.KEY",
        *(f"job.adapter[lora].{name}" for name in ("target_modules", "target_parameters", "init_lora_weights")),
        *(f"job.adapter[lora].{name}.KEY" for name in ("rank_pattern", "alpha_pattern")),
        *(f"job.evaluate.tasks[{name}].labels" for name in ("accuracy", "macro_f1")),
        "job.evaluate.tasks[multiple_choice].column",
    }


@pytest.mark.parametrize(
    ("fields", "field", "agrees"),
    [
        ({"model": {"source": "other"}}, "model.source", {"models": ["other"]}),
        ({"model": {"revision": "refs/pr/1"}}, "model.revision", {"revisions": ["refs/pr/1"]}),
        ({"model": {"chat_template": RAISING_TEMPLATE}}, "model.chat_template", {"templates": ["own.jinja"]}),
        (
            {"model": {"chat_template_kwargs": {"style": ["two words"]}}},
            "model.chat_template_kwargs",
            {"fields": ["job.model.chat_template_kwargs"]},
        ),
        ({"model": {"vocabulary": {"eos_token": "x"}}}, "model.vocabulary", {"fields": ["job.model.vocabulary"]}),
        ({"data": {"replay": {"source": "hf:owner/name"}}}, "data.replay.source", {"sources": ["hf:owner/name"]}),
        ({"adapter": {"init_from": "private@1"}}, "adapter.init_from", {"sources": ["private@1"]}),
        (
            {"evaluate": {"tasks": [{"name": "lm_eval", "tasks": ["arc_easy"]}]}},
            "evaluate.tasks.tasks",
            {"sources": ["arc_easy"]},
        ),
        (
            {"evaluate": {"tasks": [{"name": "lm_eval", "include_path": "/theirs", "tasks": "own"}]}},
            "evaluate.tasks.include_path",
            {"sources": ["own", "/theirs"]},
        ),
    ],
)
def test_field_needs_consent(policy, tmp_path, fields, field, agrees):
    (tmp_path / "own.jinja").write_text(RAISING_TEMPLATE)
    tree = with_training(**fields)
    with pytest.raises(PolicyError) as caught:
        policy().decode_job(tree)
    (setting,) = agrees
    assert encode_error(caught.value) == {
        "error": "refused",
        "final": True,
        "field": f"job.{field}",
        "setting": setting,
    }
    policy(**agrees).decode_job(tree)


def test_server_cannot_name_the_file_of_an_agreed_template(policy, tmp_path):
    (tmp_path / "own.jinja").write_text(RAISING_TEMPLATE)
    site_policy = policy(templates=["own.jinja"])
    for template in (str(tmp_path / "own.jinja"), RAISING_TEMPLATE + " "):
        with pytest.raises(PolicyError, match=r"agrees\.templates"):
            site_policy.decode_job(with_training(model={"chat_template": template}))


DRAFTING = {"name": "native", "speculation": {"name": "draft_model", "model": "/theirs"}}


@pytest.mark.parametrize(
    ("tree", "code", "field"),
    [
        ({"extends": "/theirs.yaml"}, "unknown_field", ""),
        ({"job": {"extends": "/theirs.yaml"}}, "unknown_field", "job"),
        ({"job": {"model.chat_template": "/theirs.j2"}}, "unknown_field", "job"),
        ({"job": {"adapter": {"theirs": 1}}}, "unknown_field", "job.adapter"),
        ({"job": "/theirs.yaml"}, "refused", "job"),
        ({"job": {"model": "/theirs"}}, "refused", "job.model"),
        ({"job": {"model": {"dtype": {"theirs": 1}}}}, "refused", "job.model.dtype"),
        ({"job": {"model": {"trust_remote_code": "yes"}}}, "refused", "job.model.trust_remote_code"),
        ({"job": {"method": "distill"}}, "refused", "job.method"),
        ({"job": {"callbacks": ["theirs:Class"]}}, "refused", "job.callbacks"),
        ({"job": {"evaluate": {"engine": "vllm"}}}, "refused", "job.evaluate.engine"),
        ({"job": {"evaluate": {"engine": DRAFTING}}}, "refused", "job.evaluate.engine.speculation"),
        ({"aggregator": "theirs:Class"}, "refused", "aggregator"),
    ],
)
def test_refusal_names_only_known_fields(policy, tree, code, field):
    with pytest.raises(PolicyError) as caught:
        policy().decode_job(merge(make_tree(MODEL), tree))
    reply = encode_error(caught.value)
    assert (reply["error"], reply["field"]) == (code, field) and "theirs" not in json.dumps(reply)


def test_ordinary_settings_need_no_consent_and_arrive_unchanged(policy):
    model = {"chat_template": "chatml", "chat_template_kwargs": {"enable_thinking": False, "reasoning_effort": "low"}}
    tasks = ["loss", {"name": "accuracy", "labels": ["a", "b"]}]
    tree = with_training(model=model, train={"optim": "sgd"}, evaluate={"tasks": tasks})
    tree["protect"] = {"max_loss_increase": 0.5}  # a dump has this field's stored key
    sent = FederateJob.model_validate(tree)
    for written in (tree, dump(sent)):
        received = policy().decode_job(written)
        assert received.job == sent.job and received.protect == sent.protect


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("*.yaml")), ids=lambda path: path.stem)
def test_shipped_federations_need_no_consent(policy, path):
    job = decode_job(read_document(path))
    assert policy(models=[job.job.model.source]).decode_job(dump(job)).job.train == job.job.train


def test_what_only_the_coordinator_reads_is_removed(policy):
    tree = with_training(
        data={"eval": {"split": None, "sources": [{"source": "/theirs", "mapping": "theirs:Class"}]}},
        evaluate={"tasks": [{"name": "lm_eval", "tasks": ["own"], "include_path": "/theirs"}], "engine": "vllm"},
        report_to=[{"name": "tensorboard", "logdir": "/theirs"}],
        storage="/theirs",
    )
    assert "theirs" not in json.dumps(dump(policy().decode_job(tree)))


def test_adapter_config_names_no_module_and_no_other_adapter(policy):
    config = {"r": 4, "target_modules": ["q_proj"], "peft_type": "XLORA", "adapters": {"0": "/theirs"}}
    config |= {"megatron_config": {"a": 1}, "megatron_core": "theirs", "base_model_name_or_path": "theirs"}
    filtered = policy().inbound_filter.filter_adapter_config(config)
    assert (filtered["peft_type"], filtered["r"], filtered["target_modules"]) == ("LORA", 4, ["q_proj"])
    assert "theirs" not in json.dumps(filtered)
