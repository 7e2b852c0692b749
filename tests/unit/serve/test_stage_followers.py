"""The store says which endpoints follow a stage."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.errors import ArtifactError
from lmray.models.chat import ChatSettings
from lmray.serve.stage_followers import list_followers
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.gateways import Gateway
from tests.unit.serve.stores import SmallStore, plan_of


def test_each_form_is_listed_once_with_its_version_and_requirements(tmp_path):
    small = SmallStore(tmp_path)
    version = small.keep("faq", stage="production").ref
    base = plan_of(small)
    model = replace(base, source=f"artifact:{version}", stage="production", chat=ChatSettings("chatml", ("<a>",)))
    merged = ServedAdapter(artifact="faq", stage="production", merged=True)
    plans = {
        "adapter": replace(base, served=(ServedAdapter(artifact="f*", stage="production", canary=Canary()),)),
        "merged": replace(base, served=(merged,), merged={"faq": model}),
        "model": model,
    }
    for form, plan in [*plans.items()] * 2:
        Gateway(replace(plan, endpoint=form)).poll()

    followers = list_followers(small.store, "faq", "production")
    assert [(one.endpoint, one.form, one.version) for one in followers] == [(form, form, version) for form in plans]
    requirements = [base.adapter_requirements, base.merged_requirements, model.adapter_requirements]
    assert [one.requirements for one in followers] == requirements
    assert [one.form for one in list_followers(small.store, "faq", "staging")] == ["canary"]
    assert not list_followers(small.store, "other", "production")

    small.store.put("served/model/gateway-0.json", b"")
    with pytest.raises(ArtifactError, match="gateway-0"):
        list_followers(small.store, "faq", "production")
