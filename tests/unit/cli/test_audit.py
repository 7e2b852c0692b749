"""`lmray audit`, and what other commands record."""

from __future__ import annotations

import csv
import io
import json

import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import AuditLog, Entry, to_key
from lmray.store.audit.usage import Usage, close_usage, make_usage_entry, save_usage
from lmray.store.storage.store import open_store


@pytest.fixture
def store():
    """Three entries, and usage on two days."""
    store = open_store()
    for entry in (
        Entry("artifact.promote", "関数@0123", "user:alice", {"stage": "production"}, "2027-01-30T23:59:59.999Z"),
        Entry("artifact.rollback", "support@4567", "key:ops", time="2027-01-31T00:00:00.000Z"),
        Entry("run.remove", "support", "user:alice", time="2027-01-31T15:00:00.000Z"),
    ):
        AuditLog(store).append(entry)
    close_usage(store, make_usage_entry("chat", "2027-01-30", "one", [Usage("a", "tiny", 1, 0, 7, 3)]))
    save_usage(store, make_usage_entry("chat", "2027-01-31", "one", [Usage("a", "tiny", 2), Usage("b", "helper", 4)]))
    return store


def test_registry_commands_are_recorded_once_each(cli, tmp_path, monkeypatch):
    monkeypatch.setenv("LOGNAME", "alice")
    registry, refs = Artifacts(open_store(), actor="key:trainer"), []
    (tmp_path / "adapter").mkdir()
    for rank in (4, 8, 8):
        (tmp_path / "adapter" / "adapter_config.json").write_text(json.dumps({"r": rank}))
        refs.append(registry.register("calls", tmp_path / "adapter", base={"source": str(tmp_path / "base")}).ref)
    first, second, _ = refs
    registry.promote(first, "production")
    registry.store.put("runs/old/job.yaml", b"kind: train")
    commands = [f"promote {second} production"] * 2 + ["rollback calls production", "withdraw calls production"]
    commands += [f"export {first} {tmp_path}/out --format peft", f"remove {first} {second} --yes"]
    assert [cli("artifacts", *command.split()).code for command in commands] == [0] * 6
    assert (cli("artifacts", "rollback", "calls", "staging").code, cli("runs", "remove", "old", "-y").code) == (2, 0)
    entries = json.loads(cli("audit", "--json").out)["entries"]
    assert [(entry["actor"], entry["action"], entry["target"]) for entry in entries] == [
        ("key:trainer", "artifact.register", first),
        ("key:trainer", "artifact.register", second),
        ("key:trainer", "artifact.promote", first),
        ("user:alice", "artifact.promote", second),
        ("user:alice", "artifact.rollback", first),
        ("user:alice", "artifact.withdraw", first),
        ("user:alice", "artifact.export", first),
        ("user:alice", "artifact.remove", first),
        ("user:alice", "artifact.remove", second),
        ("user:alice", "run.remove", "old"),
    ]
    assert entries[4]["details"] == {"stage": "production", "previous": second}
    assert entries[6]["details"] == {"folder": f"{tmp_path}/out", "format": "peft"}


def test_filters(cli, store):
    expected = {
        "": [1, 2, 3],
        "list --last 2": [2, 3],
        "--actor alice --last 1": [3],
        "--actor key:*": [2],
        "--action artifact": [1, 2],
        "--action rollback": [2],
        "--action usage.close": [4],
        "--target support": [2, 3],
        "--target 関数@0123": [1],
        "--since 2027-01-31": [2, 3],
        "--until 2027-01-30": [1],
        "--until 2027-01-31T00:00": [1, 2],
        "--since 2027-02-01T00:00+09:00": [3],
        "--since 1h --action usage": [4],
        "--until 1d --action usage": [],
    }
    found = {options: json.loads(cli("audit", *options.split(), "--json").out)["entries"] for options in expected}
    assert {options: [entry["sequence"] for entry in entries] for options, entries in found.items()} == expected


def test_usage(cli, store):
    expected = {"": [1, 2, 4], "--since 2027-01-31T12:00": [2, 4], "--until 2027-01-30": [1], "--key a": [1, 2]}
    expected |= {"--model help*": [4], "--endpoint other": []}
    found = {options: json.loads(cli("audit", "usage", *options.split(), "--json").out) for options in expected}
    assert {options: [row["requests"] for row in value["usage"]] for options, value in found.items()} == expected
    assert cli("audit", "usage", "--csv").out.splitlines()[1] == '"2027-01-30","chat","a","tiny",1,0,7,3,0'


def test_text_stays_text(cli):
    formulas = ["=1+1", "+1", "-1", "@SUM(1)", "\t=1", "\r=1", " =1", "\uff1d1"]
    others = ['a,"b"\n=1', "a;=1", "関数", "\x1b[2J"]
    for text in formulas + others:
        AuditLog(open_store()).append(Entry("run.remove", text, text))
    output = cli("audit", "--csv").out
    rows = list(csv.DictReader(io.StringIO(output, newline="")))
    assert [row["target"] for row in rows] == [row["actor"] for row in rows] == [f"'{one}" for one in formulas] + others
    assert '"a;=1"' in output
    table = cli("audit").out
    assert len(table.splitlines()) == 1 + len(rows) and "\x1b" not in table


def test_verify_prints_an_anchor_that_holds_as_the_log_grows(cli, store):
    anchor = cli("audit", "verify").out.strip()
    AuditLog(store).append(Entry("run.remove", "later"))
    result = cli("audit", "verify", "--anchor", anchor, "--json")
    assert anchor.startswith("4:") and (result.code, json.loads(result.out)["entries"]) == (0, 5)
    store.remove(to_key(2))
    result = cli("audit", "verify", "--anchor", anchor)
    assert (result.code, result.out) == (1, "") and "entry 2 is missing" in result.err


def test_an_empty_store(cli):
    assert (cli("audit").out, cli("audit", "usage").out, cli("audit", "verify").code) == (
        "no entries\n",
        "no usage\n",
        0,
    )


def test_bad_options(cli):
    expected = {
        "--since yesterday": "`yesterday` is not a time",
        "usage --until 99999999999d": "--until",
        "--since 2027-02-01 --until 2027-01-01": "is after",
        "--csv --json": "cannot be combined",
        "verify --anchor abc": "NUMBER:SHA256",
        "--store elsewhere verify": "options before `verify`",
    }
    for options, text in expected.items():
        result = cli("audit", *options.split())
        assert result.code == 2 and text in result.err, options
