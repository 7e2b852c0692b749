"""A promotion names the endpoints that cannot follow it, and no others."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from lmray.models.loading.source import find_model
from lmray.serve.fleet.served_versions import ServedVersions
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.plan import UnmergedModel
from lmray.serve.promotion_warnings import list_promotion_warnings
from lmray.store.artifacts.artifact import Artifact
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.artifacts.served import ServedAdapter
from tests.pooling_models import save_model
from tests.unit.serve.stores import SmallStore, plan_of

OTHER_BASE = {"source": "large", "digest": "e" * 64}


@pytest.fixture
def small(tmp_path) -> SmallStore:
    small = SmallStore(tmp_path)
    small.keep("router", stage="production")
    small.keep("faq", stage="production")
    return small


@pytest.fixture
def full(small, tiny_model) -> Artifact:
    return small.artifacts.register("router", tiny_model, base={}, kind="model")


def start(small: SmallStore, endpoint: str, *adapters: str, has_driver: bool = True, **fields) -> None:
    plan = replace(plan_of(small, *adapters), endpoint=endpoint, **fields)
    catalog = AdapterCatalog(small.store, plan.served, plan.adapter_requirements)
    catalog.refresh()
    ServedVersions([plan], [catalog], lambda adapters: None).poll()
    if has_driver:
        LeaseHolder(small.store, endpoint, "driver").hold(["any@version"], ["router@production"])


def promote(small: SmallStore, version: Artifact) -> dict[str, str]:
    small.artifacts.promote(version.ref, "production")
    return {text.split("`")[1]: text for text in list_promotion_warnings(small.artifacts, version, "production")}


def test_each_endpoint_that_keeps_its_version_is_named(small, full):
    first = small.artifacts.find("router@production")
    unmerged = UnmergedModel("router", "production", f"artifact:{first.ref}")
    start(small, "shared", "router", "faq")
    start(small, "pattern", "*")
    start(small, "unrelated", "faq")
    start(small, "generated", "router", unmerged=unmerged)
    start(small, "driverless", "router", unmerged=unmerged, has_driver=False)
    start(small, "pinned", served=(ServedAdapter(artifact="router", stage=first.id[:12]),))

    assert promote(small, first) == {}
    assert promote(small, small.keep("unserved", base=OTHER_BASE)) == {}
    assert promote(small, small.keep("router", "2")).keys() == {"pinned"}
    for version in (full, small.keep("router", "3", base=OTHER_BASE)):
        warnings = promote(small, version)
        assert warnings.keys() == {"shared", "pattern", "driverless", "pinned"}
        assert first.ref in warnings["shared"] and "new serve router@production faq@production" in warnings["shared"]


def test_base_model_must_keep_its_route_and_fit_its_adapters(small, full, tiny_model, tmp_path):
    start(small, "base", "faq", source=f"artifact:{small.artifacts.find('router@production').ref}", stage="production")
    assert "faq@production" in promote(small, full)["base"]

    small.keep("faq", "2", stage="production", base={"source": "copy", "digest": find_model(str(tiny_model)).digest})
    assert promote(small, full) == {}

    embedder = small.artifacts.register("router", save_model(tmp_path / "encoder", "encoder"), base={}, kind="model")
    assert "embedder" in promote(small, embedder)["base"]


def test_corrupt_lease_is_not_taken_for_no_endpoint(small, full):
    small.store.put("served/shared/gateway-0.json", b"{")
    [warning] = list_promotion_warnings(small.artifacts, full, "production")
    assert "gateway-0.json" in warning


@pytest.mark.slow
def test_command_warns_without_torch_and_succeeds(small, full):
    start(small, "shared", "router")
    script = "import sys; sys.modules['torch'] = None; from lmray.cli import main; main(sys.argv[1:])"
    words = ["artifacts", "promote", full.ref, "production", "--json", "--store", small.store.location]

    done = subprocess.run([sys.executable, "-c", script, *words], capture_output=True, text=True, check=True)

    [warning] = json.loads(done.stdout)["warnings"]
    assert "`shared`" in warning and warning in done.stderr
