"""How a run ends: the summary for a person, every line for a script, and both in a job's log."""

from __future__ import annotations

import io
import json
import logging
import sys
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
import typer

from lmray.cli.run import JOB_VARIABLE, format_result, print_result_and_exit, run_to_completion
from lmray.cli.submit import find_cluster_access, follow_and_exit, print_logs, print_submitted
from lmray.context import Result
from lmray.errors import DataError, RemoteError, decode_remote_error, encode_error
from lmray.evaluate.metric_table import list_seen_warnings
from lmray.launcher.summary import StoreAccess, summarize
from lmray.launcher.tracker import reporting_to
from lmray.on_ray.dashboard.serve_state import AdapterStatus, DeploymentStatus, EndpointStatus
from lmray.on_ray.jobs.submission import MISSING_PACKAGE_HINT
from lmray.store.storage.target import SavedCluster
from lmray.train.planning.data_facts import describe_overlap
from lmray.train.planning.seen_rows import find_seen_warnings

ADDRESS = "http://head:8265"
PERFECT = {"eval.accuracy": {"low": 0.8389, "high": 1.0, "num_examples": 20}}
GAIN = {"eval.accuracy": {"delta": 1.0, "low": 0.6777, "high": 1.0, "num_examples": 20}}
TRAINED = Result(
    "succeeded",
    "/store/runs/big",
    "router@498a643e605c",
    {
        "eval.loss": 0.01,
        "eval.perplexity": 1.01,
        "eval.accuracy": 1.0,
        "base.accuracy": 0.0,
        "train.steps": 23,
        "train.peak_memory_bytes": 1609695232,
        "run.seconds": 112.0,
    },
    112.0,
    {"deltas": {"tuned": GAIN}, "intervals": {"tuned": PERFECT}, "warnings": ["sampled answers may run on"]},
)


def describe_run(result: Result) -> str:
    lines = summarize(result, StoreAccess()).format_text(100)
    assert len(lines) <= 20
    assert max(map(len, lines)) <= 100
    return "\n".join(" ".join(line.split()) for line in lines)


def make_terminal(monkeypatch, *streams) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    for stream in streams:
        monkeypatch.setattr(stream, "isatty", lambda: True)


def make_run(result: Result, *, chunk_size: int = 7) -> Any:
    """A submitted job whose log arrives in chunks that ignore the ends of lines."""
    log = f'step 23/23\n{{"status": "of a plug-in"}}\n{json.dumps(result.to_json())}\n'
    chunks = [log[start : start + chunk_size] for start in range(0, len(log), chunk_size)]
    return SimpleNamespace(id="big-1", follow=lambda: iter(chunks), result=lambda: result)


@pytest.fixture
def saved_cluster(monkeypatch):
    monkeypatch.setattr("lmray.store.storage.target.read_saved_cluster", lambda: SavedCluster(ADDRESS))
    for name in ("LMRAY_STORE", "RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.delenv(name, raising=False)


def test_a_training_ends_with_its_score_warnings_report_and_pinned_promotion():
    text = describe_run(TRAINED)
    assert text.index("accuracy 0 1 [0.839, 1] +1 [+0.678, +1]") < text.index("\nloss")
    assert "20 held-out rows" in text
    assert "1.5 GiB" in text
    assert "1 min 52 s" in text
    assert "sampled answers may run on" in text
    assert "/store/runs/big/report.html" in text
    assert text.endswith("lmray artifacts promote router@498a643e605c production")


@pytest.mark.parametrize(("high", "may_be_chance"), [(-0.1, False), (0.1, True), (None, True)])
def test_a_model_that_is_worse_than_its_base_is_not_suggested_for_promotion(high, may_be_chance):
    deltas = {} if high is None else {"eval.accuracy": {"delta": -0.3, "low": -0.5, "high": high, "num_examples": 20}}
    metrics = {"eval.accuracy": 0.4, "base.accuracy": 0.7, "eval.loss": 0.5, "base.loss": 2.0}
    text = describe_run(replace(TRAINED, metrics=metrics, details={"deltas": {"tuned": deltas}}))
    assert "worse than its base model: accuracy 0.4 against 0.7" in text
    assert ("chance" in text) is may_be_chance
    assert "promote" not in text
    assert "learning rate" in text.splitlines()[-1]


def test_a_federations_decline_is_judged_by_the_intervals_of_both_models():
    def describe(low):
        intervals = {"base": {"eval.accuracy": {"low": low, "high": 0.95}}}
        intervals["tuned"] = {"eval.accuracy": {"low": 0.3, "high": 0.5}}
        metrics = {"eval.accuracy": 0.4, "base.accuracy": 0.7}
        return describe_run(replace(TRAINED, metrics=metrics, details={"intervals": intervals}))

    assert "chance" in describe(0.45)
    assert "worse" in describe(0.6) and "chance" not in describe(0.6)


@pytest.mark.parametrize("compressed", [{"is_pruned": True}, {"quantize": {"quantize": "fp8"}}])
def test_a_smaller_model_is_suggested_unless_it_is_surely_worse(compressed):
    def describe(high):
        deltas = {"tuned": {"eval.accuracy": {"delta": -0.1, "low": -0.2, "high": high, "num_examples": 20}}}
        metrics = {"eval.accuracy": 0.8, "base.accuracy": 0.9}
        return describe_run(replace(TRAINED, metrics=metrics, details={"deltas": deltas, **compressed}))

    assert "smaller model" in describe(0.1) and "promote" in describe(0.1)
    assert "`output.quantize`" in describe(-0.05) and "promote" not in describe(-0.05)


def test_no_promotion_is_suggested_that_production_would_refuse():
    constant = {"origin": {"most_frequent_label": {"eval.accuracy": 0.5}}}
    swept = {"trials": 2, "best": "001", "objections": ["it does not beat the most frequent label"]}
    for details in (constant, swept):
        text = describe_run(replace(TRAINED, metrics={"eval.accuracy": 0.5}, details=details))
        assert "most frequent label" in text and "promote" not in text


def test_only_the_main_score_in_its_own_direction_decides_on_the_promotion():
    def is_suggested(metrics) -> bool:
        return "promote" in describe_run(replace(TRAINED, metrics=metrics, details={}))

    assert not is_suggested({"eval.loss": 2.0, "base.loss": 1.0})
    assert is_suggested({"eval.loss": 1.0, "base.loss": 2.0})
    assert is_suggested({"eval.loss": 2.0, "base.loss": 1.0, "eval.accuracy": 0.9, "base.accuracy": 0.5})
    assert is_suggested({"eval.accuracy": 0.1})
    assert is_suggested({"eval.loss": 2.00001, "base.loss": 2.0})
    assert not is_suggested({"eval.accuracy": 0.0, "base.accuracy": 0.0})


def test_a_stored_interval_of_no_width_is_not_shown():
    old = {"deltas": {"tuned": {"eval.accuracy": {"delta": 1.0, "low": 1.0, "high": 1.0, "num_examples": 20}}}}
    assert "accuracy 0 1 +1\n" in describe_run(replace(TRAINED, status="already-done", details=old))


def test_many_long_warnings_are_cut_and_counted():
    warnings = [f"problem {number} " + "word " * 30 for number in range(9)]
    text = describe_run(replace(TRAINED, details={"warnings": warnings}))
    assert "problem 2" in text
    assert "6 more" in text


def test_an_evaluation_of_many_targets_has_a_row_for_each_and_its_regressions():
    targets = {f"version-{number}": {"eval.loss": 1.0, "eval.accuracy": 1.0} for number in range(5)}
    details = {"targets": targets, "reference": "version-0", "deltas": {"version-4": GAIN}}
    details |= {"intervals": {"version-4": PERFECT}, "worse": ["eval.f1 fell"], "seen_rows": {"version-1": 7}}
    text = describe_run(Result("failed", "/store/runs/e", details=details))
    assert "version-4 1 [0.839, 1] +1 [+0.678, +1]" in text
    assert "eval.f1 fell" in text
    assert "`version-1` was trained on 7" in text
    assert text.endswith("/store/runs/e/comparison.html")


def test_seen_rows_are_named_once_and_before_other_warnings():
    warnings = ["one", "two", "three", *list_seen_warnings({"router": 180}, 200)]
    text = describe_run(replace(TRAINED, details={"seen_rows": {"router": 180}, "rows": 200, "warnings": warnings}))
    assert text.count("was trained on") == 1
    assert "too good" in text
    assert "and 1 more" in text


def test_a_trainings_leak_gives_one_warning_which_comes_first():
    overlap = list(describe_overlap({"overlap": 7}))
    inherited = find_seen_warnings({"rows": 20, "seen": 7, "inherited": 7, "parents": ["a@1"], "unknown": []})
    for planned in (overlap, inherited, []):
        details = {"warnings": ["another"], "plan_warnings": planned, "leak_warnings": planned}
        summary = summarize(replace(TRAINED, metrics={"data.seen_rows": 7}, details=details), None)
        leak, other = [line.text for line in summary.lines if line.label == "warning"]
        assert "7 " in leak and other == "another"
        assert not planned or leak == planned[0]


def test_a_sweep_ends_with_baseline_winner_and_values():
    details = {"trials": 4, "best": "002", "values": {"adapter.r": 8}, "intervals": {"tuned": PERFECT}}
    details["baseline"] = {"trial": "001", "metrics": {"eval.accuracy": 0.4, "model.bytes": 2**30}}
    text = describe_run(replace(TRAINED, metrics={"eval.accuracy": 1.0, "model.bytes": 2**29}, details=details))
    assert "accuracy 0.4 1 [0.839, 1]" in text
    assert "1.0 GiB 512.0 MiB" in text
    assert "adapter.r=8" in text


def test_a_pipeline_whose_gate_refuses_suggests_no_promotion():
    step = {"state": "failed", "seconds": 70.0, "metrics": TRAINED.metrics, "gate": [{"passed": False}]}
    details = {"steps": {"train": step}, "intervals": {"train": PERFECT}, "failed": ["train: does not pass"]}
    text = describe_run(replace(TRAINED, status="failed", details=details))
    assert "train failed 1 min 10 s accuracy 1 [0.839, 1]\n" in text
    assert "does not pass" in text
    assert "promote" not in text


@pytest.mark.parametrize(
    ("result", "shown", "absent"),
    [
        (Result("succeeded", "/r", None, {"generate.rows": 12000}, 1, {"answers": "/o"}), "12,000 rows", "report"),
        (
            Result("succeeded", "/r", None, {"synthesize.rows": 3}, 1, {"data": "/r/a", "dropped": {"too long": 2}}),
            "2 too long",
            "next",
        ),
        (Result("succeeded", "/r", None, {"federate.bytes": 2**21}, 1, {"round": 2, "rounds": 3}), "2.0 MiB", "next"),
        (Result("succeeded", "/r", details={"trials": 4, "curve": {"summary": "It is flat."}}), "is flat", "next"),
        (Result("stopped", "/r", details={"trials": 0}), "resumes", "report"),
        (Result("stopped", "", seconds=9, details={"url": "http://127.0.0.1:8000"}), "stopped", "resumes"),
    ],
    ids=["generate", "synthesize", "federate", "curve", "stopped sweep", "endpoint"],
)
def test_other_kinds_name_only_what_they_have(result, shown, absent):
    assert shown in describe_run(result)
    assert absent not in describe_run(result)


def print_result(*, as_json: bool = False) -> None:
    with suppress(typer.Exit):
        print_result_and_exit(TRAINED, as_json=as_json, access=StoreAccess())


def test_a_pipe_gets_every_line_and_a_person_the_summary(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    print_result()
    piped = capsys.readouterr()
    assert piped.out == "\n".join(format_result(TRAINED)) + "\n"

    print_result(as_json=True)
    assert capsys.readouterr() == (json.dumps(TRAINED.to_json()) + "\n", "")

    make_terminal(monkeypatch, sys.stdout)
    print_result()
    shown = capsys.readouterr()
    assert "[0.839, 1]" in shown.out and "1609695232" not in shown.out
    assert shown == (piped.err, "")


@pytest.mark.parametrize("is_job", [False, True])
def test_a_log_of_both_streams_has_each_line_once(tmp_path, monkeypatch, is_job):
    if is_job:
        monkeypatch.setenv(JOB_VARIABLE, "{}")
    with open(tmp_path / "log", "w") as log, redirect_stdout(log), redirect_stderr(io.StringIO() if is_job else log):
        print_result()

    logged = (tmp_path / "log").read_text().splitlines()
    assert all(logged.count(line) == 1 for line in "\n".join(format_result(TRAINED)).splitlines() if line)
    assert "promote" in logged[-1]


@pytest.mark.parametrize("has_terminal", [False, True])
def test_follow_shows_the_summary_once_and_no_json(capsys, monkeypatch, has_terminal):
    if has_terminal:
        make_terminal(monkeypatch, sys.stdout, sys.stderr)
    with pytest.raises(typer.Exit):
        follow_and_exit(make_run(TRAINED), StoreAccess(["--address", ADDRESS], is_remote=True), as_json=False)

    out, err = capsys.readouterr()
    assert err.startswith('step 23/23\n{"status": "of a plug-in"}\n')
    assert '"metrics"' not in err
    assert (out + err).count(f"promote router@498a643e605c production --address {ADDRESS}") == 1
    assert f"lmray report big --out report.html --address {ADDRESS}" in out + err
    assert ("1609695232" in out) is not has_terminal


def make_failed_run(log: str, error: RemoteError) -> Any:
    def fail():
        raise error

    return SimpleNamespace(id="big-1", follow=lambda: iter([log]), result=fail)


def format_error_log(message: str) -> str:
    return f"error: {message}\n{json.dumps({'status': 'failed', 'run': '', 'error': message})}\n"


def test_follow_shows_the_scores_of_a_run_that_failed_by_them(capsys):
    details = {"targets": {"tuned": TRAINED.metrics}, "reference": "tuned", "intervals": {"tuned": PERFECT}}
    result = replace(TRAINED, status="failed", details=details | {"worse": ["eval.f1 fell"]})
    run = make_failed_run(json.dumps(result.to_json()) + "\n", RemoteError("job", "eval.f1 fell"))
    with pytest.raises(typer.Exit) as end:
        follow_and_exit(run, None, as_json=False)

    shown = capsys.readouterr().err
    assert end.value.exit_code == 1
    assert "[0.839, 1]" in shown and shown.count("eval.f1 fell") == 1


def test_follow_shows_a_refusal_once_and_keeps_it_in_the_json(capsys):
    refusal = DataError("rows.csv:3", "has a new label", allowed="billing, network", hint="correct it")
    error = decode_remote_error(encode_error(refusal), "job `big-1`", hint=MISSING_PACKAGE_HINT)
    with pytest.raises(typer.Exit):
        follow_and_exit(make_failed_run(format_error_log(str(refusal)), error), None, as_json=True)

    out, err = capsys.readouterr()
    assert err.count("billing, network") == 1 and "big-1" in err and "--runtime-env" in err
    assert json.loads(out) == {"status": "failed", "run": "", "error": str(error)}


@pytest.mark.parametrize("log", ["step 1\n", format_error_log("an earlier attempt's")])
def test_follow_raises_an_error_that_the_log_lacks(log):
    with pytest.raises(RemoteError, match="killed"):
        follow_and_exit(make_failed_run(log, RemoteError("job", "was killed")), None, as_json=False)


def test_a_followed_log_keeps_its_json_only_for_a_script(capsys, monkeypatch):
    print_logs(make_run(TRAINED))
    assert json.loads(capsys.readouterr().err.splitlines()[-1]) == TRAINED.to_json()

    make_terminal(monkeypatch, sys.stderr)
    print_logs(make_run(TRAINED))
    shown = capsys.readouterr().err
    assert '"metrics"' not in shown
    assert "[0.839, 1]" in shown


def test_logged_warnings_reach_the_result_and_the_jobs_record_once(monkeypatch):
    def launch(job, **options):
        for text in ("tracker failed", "tracker failed", "rank 0: sampled answers may run on"):
            logging.getLogger("lmray.test").warning(text)
        return TRAINED

    monkeypatch.setitem(sys.modules, "lmray.api.runner.run", SimpleNamespace(run=launch))
    events = []
    with reporting_to(events.append):
        result = run_to_completion(cast("Any", SimpleNamespace(name="router", storage=None)))
    assert result.details["warnings"] == ["sampled answers may run on", "tracker failed"]
    assert events[-1].outcome == result.to_json()


@pytest.mark.parametrize(
    ("address", "storage", "options"),
    [
        (ADDRESS, None, []),
        ("http://other:8265", None, ["--address", "http://other:8265"]),
        (ADDRESS, "/shared", ["--store", "/shared", "--address", ADDRESS]),
    ],
)
def test_hints_name_the_cluster_unless_it_is_the_saved_one(saved_cluster, capsys, address, storage, options):
    assert find_cluster_access(address, storage).options == options
    if storage is None:
        print_submitted(make_run(TRAINED), address)
        assert capsys.readouterr().err.endswith(" ".join(["lmray jobs stop big-1", *options]) + "\n")


def test_the_list_of_endpoints_has_the_names_that_clients_call(cli, monkeypatch):
    models = {"org/base": DeploymentStatus("healthy")}
    endpoint = EndpointStatus("api", "running", None, None, None, models, adapters={"router": AdapterStatus("498a")})
    monkeypatch.setitem(sys.modules, "lmray.on_ray.serve.remote", SimpleNamespace(list_endpoints=lambda _: [endpoint]))
    assert cli("endpoints", "list").out.endswith("router, org/base\n")
