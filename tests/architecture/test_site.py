"""The manual's site: its navigation, what `.ci/build_docs.py` makes of a page, and the strict build."""

from __future__ import annotations

import json
import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.architecture.source import ROOT, files

SCRIPT = runpy.run_path(str(ROOT / ".ci" / "build_docs.py"))
PYTHON = ROOT / ".venv" / "docs" / "bin" / "python"


def test_the_navigation_and_the_index_list_every_page():
    navigation = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))["nav"]
    listed = {SCRIPT["find_source"](entry) for entry in SCRIPT["list_entries"](navigation)}
    assert {path for path in files() if path.suffix == ".md" and path.is_relative_to(ROOT / "docs")} <= listed
    index = SCRIPT["Page"](ROOT / "docs" / "README.md")
    index.convert(index.source.read_text(encoding="utf-8"))
    assert {index.source, *index.targets} == listed


@pytest.mark.parametrize(
    ("text", "converted"),
    [
        ("[a](../configs/README.md#syntax)", "[a](repository/configs/README.md#syntax)"),
        ("[a](../configs)", "[a](repository/configs/README.md)"),
        ("[`a`](../configs/train/demo.yaml)", "[`a`](repository/configs/train/demo.yaml.md)"),
        ("[a](../.ci/run)", "[a](repository/ci/run.md)"),
        ("[a](#b) [c](https://example.com/d) `e[0](f)`", None),
        ("```sh\n# a comment [a](b)\n```", None),
        ("## `a.b_c` & d\n## e\n## e", "## `a.b_c` & d {#ab_c--d}\n## e {#e}\n## e {#e-1}"),
        (r"| `a\|b` | c \| d |", r"| `a|b` | c \| d |"),
    ],
)
def test_a_page_gets_the_links_and_anchors_of_the_site(text, converted):
    page = SCRIPT["Page"](ROOT / "docs" / "page.md")
    assert page.convert(text) == (converted or text)
    assert page.broken == []


@pytest.fixture
def clone(tmp_path) -> Path:
    if not PYTHON.exists():
        pytest.skip("needs the generator, which `make docs` installs")
    for path in files():
        copy = tmp_path / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
    return tmp_path


def build(clone: Path) -> subprocess.CompletedProcess[str]:
    command = [PYTHON, clone / ".ci" / "build_docs.py"]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)


@pytest.mark.slow
def test_the_site_builds_and_loads_nothing_from_other_hosts(clone):
    done = build(clone)
    assert done.returncode == 0, done.stdout
    site = clone / "build" / "site"
    remote = re.compile(r"""<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)=["']?(?:https?:)?//[^>]*""")
    assert [found for page in site.rglob("*.html") for found in remote.findall(page.read_text(encoding="utf-8"))] == []
    locations = [item["location"] for item in json.loads((site / "search.json").read_text(encoding="utf-8"))["items"]]
    assert locations.index("serving/") < locations.index("reference/")
    assert not any("CHANGELOG" in location for location in locations)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["nowhere.md", "runs.md#nowhere", "#nowhere", "../configs/README.md#nowhere"])
def test_a_broken_link_fails_the_build(clone, target):
    with (clone / "docs" / "data.md").open("a", encoding="utf-8") as page:
        page.write(f"\n[A link]({target})\n")
    done = build(clone)
    text = re.sub(r"\x1b\[[\d;]*m", "", done.stdout)  # the generator colors each character of a link
    assert done.returncode != 0 and "data.md" in text and "nowhere" in text, text
