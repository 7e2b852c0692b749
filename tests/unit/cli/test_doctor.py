"""`lmray doctor`."""

from __future__ import annotations

import json

from lmray.cli.doctor import PACKAGES


def test_healthy_machine_passes(cli):
    result = cli("doctor", "--json")
    report = json.loads(result.out)
    names = [check["name"] for check in report["checks"]]
    last = ("llama.cpp", "store", "cache")
    assert names == ["python", *PACKAGES, "cores", "memory", "gpus", "precision", "cluster", *last]
    assert report["ok"] and result.code == 0
    assert "BAD" not in cli("doctor").out


def test_unwritable_store_and_unreachable_cluster_fail(cli, tmp_path, monkeypatch):
    file = tmp_path / "file"
    file.write_text("")
    monkeypatch.setenv("LMRAY_STORE", str(file))
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:9")
    monkeypatch.setattr("ray.is_initialized", lambda: False)  # other tests of the session may be connected
    result = cli("doctor")
    bad = {line.split()[1]: line for line in result.out.splitlines() if line.startswith("BAD")}
    assert result.code == 1 and set(bad) == {"cluster", "store"}
    assert "no cluster responds" in bad["cluster"] and "not writable" in bad["store"]


def test_bucket_store_is_checked(cli, bucket, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", bucket)
    assert f"ok   store         {bucket}\n" in cli("doctor").out
    monkeypatch.setenv("LMRAY_STORE", "s3://missing")
    assert "BAD  store         s3://missing: no such bucket" in cli("doctor").out
