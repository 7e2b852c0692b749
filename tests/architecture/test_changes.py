"""A change meets its own tests."""

from __future__ import annotations

import fnmatch

import pytest

from tests import changes
from tests.architecture.source import ROOT, assert_none
from tests.run_changed import describe_slow_tests


def write_files(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def git(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")

    def git(*words, hour=0, adds=()):
        if adds:
            write_files(tmp_path, {name: name for name in adds})
            git("add", *adds)
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"@{1_600_000_000 + hour * 3600} +0000")
        changes.run_git("-c", "user.name=test", "-c", "user.email=test@localhost", *words, root=tmp_path)

    git("init", "--initial-branch=main")
    git("commit", "-m", "first", adds=["same", "edited", "moved"])
    return git


def test_changes_include_what_is_uncommitted_but_not_what_the_base_has_gained(git, tmp_path):
    git("commit", "-m", "theirs", adds=["theirs"])
    git("switch", "--create", "work", "HEAD~1")
    git("commit", "-m", "ours", adds=["committed"])
    git("mv", "moved", "renamed")
    write_files(tmp_path, {"edited": "other", "新 file": ""})

    assert changes.list_changed_paths("main", tmp_path) == ["committed", "edited", "moved", "renamed", "新 file"]
    with pytest.raises(SystemExit, match="mian"):
        changes.list_changed_paths("mian", tmp_path)


def test_the_last_day_ends_at_the_newest_commit_and_includes_a_merged_branch(git, tmp_path):
    git("switch", "--create", "work")
    git("commit", "-m", "old", hour=1, adds=["merged"])
    git("switch", "main")
    git("commit", "-m", "too old", hour=75, adds=["too old"])
    git("commit", "-m", "recent", hour=77, adds=["recent"])
    git("merge", "--no-edit", "work", hour=100)

    assert changes.list_last_days_paths(tmp_path) == ["merged", "recent"]


@pytest.mark.parametrize(
    ("changed", "related", "unrelated"),
    [
        ("lmray/components/rewards/new.py", "contracts/test_rewards.py", "contracts/test_methods.py"),
        ("lmray/components/sharding/fsdp2.py", "distributed/test_fsdp2.py", "on_ray/serve/test_endpoint.py"),
        ("lmray/serve/keys.py", "unit/serve/test_openapi.py", "distributed/test_fsdp2.py"),
        ("lmray/on_ray/runtime_env.py", "on_ray/jobs/test_runtime_env.py", "distributed/test_fsdp2.py"),
        ("lmray/train/step/teacher.py", "unit/components/methods/test_distill.py", "unit/serve/test_openapi.py"),
        ("lmray/common/logs.py", "unit/common/test_logs.py", "unit/test_errors.py"),
        ("docs/serving.md", "architecture/test_readme.py", "unit/serve/test_openapi.py"),
    ],
)
def test_a_path_has_its_own_tests(changed, related, unrelated):
    files = changes.find_test_files([changed])
    assert f"tests/{related}" in files
    assert f"tests/{unrelated}" not in files


def test_a_module_of_the_tests_has_the_tests_that_reach_it(tmp_path):
    files = {
        "tests/support/outer.py": "from tests.support import (\n    first,\n    inner,\n)",
        "tests/a/test_imports_it.py": "from tests.support.outer import help",
        "tests/a/test_other.py": "from tests.support.inner_most import help",
        "tests/b/conftest.py": "import tests.support.inner",
        "tests/b/c/test_has_its_fixture.py": "",
    }
    write_files(tmp_path, files)
    found = changes.find_test_files(["tests/support/inner.py", "tests/a/test_deleted.py"], tmp_path)
    assert found == ["tests/a/test_imports_it.py", "tests/b/c/test_has_its_fixture.py"]


def test_every_module_has_tests_and_every_test_file_has_a_source():
    files = changes.list_test_files()
    sources = [path.relative_to(ROOT).as_posix() for path in (ROOT / "lmray").rglob("*.py")]
    prefixes = [prefix for row, patterns in changes.RELATED.items() for prefix in row if patterns != ("*",)]
    patterns = {path: set(changes.list_patterns(path)) for path in [*sources, *prefixes]}
    matches = {pattern: fnmatch.filter(files, f"tests/{pattern}") for pattern in set().union(*patterns.values())}
    used = {pattern for pattern, matched in matches.items() if matched}
    hint = "hint: change RELATED in tests/changes.py"

    assert_none((path for path in sources if patterns[path] & used == {"architecture/*"}), hint)
    assert_none(sorted(set(files).difference(*matches.values())), hint)
    assert_none((prefix for prefix in prefixes if not any(ROOT.glob(f"{prefix}*"))), hint)
    assert_none((pattern for row in changes.RELATED.values() for pattern in row if pattern not in {*used, "*"}), hint)


def test_slow_tests_are_printed_as_the_commands_of_their_groups():
    lines = describe_slow_tests({"tests/e2e/test_sweep.py::a": 90, "tests/unit/test_a.py::a": 5})
    assert [line.partition("  #")[0] for line in lines] == [
        "make test-unit ARGS=tests/unit/test_a.py",
        "make test-tune ARGS=tests/e2e/test_sweep.py",
    ]
