"""Which `OTEL_` variables turn tracing on, and which cannot be applied. Nothing here sends a span."""

from __future__ import annotations

import subprocess
import sys

import pytest

from lmray.serve.tracing import environment
from lmray.serve.tracing.environment import check_tracing, start_tracing, warn_of_local_variables
from tests.unit.serve.collector import clear_variables

URL = "http://127.0.0.1:4318"
ON = {"EXPORTER_OTLP_ENDPOINT": URL}


@pytest.fixture
def set_variables(monkeypatch):
    """Takes their names without `OTEL_`."""
    clear_variables(monkeypatch)

    def set_all(variables: dict[str, str]) -> None:
        for name, value in variables.items():
            monkeypatch.setenv(f"OTEL_{name}", value)

    return set_all


@pytest.mark.parametrize(
    ("variables", "is_on"),
    [
        ({}, False),
        ({"EXPORTER_OTLP_ENDPOINT": ""}, False),
        ({"SERVICE_NAME": "a", "EXPORTER_OTLP_METRICS_ENDPOINT": URL, "EXPORTER_OTLP_PROTOCOL": "grpc"}, False),
        (ON | {"SDK_DISABLED": "TRUE"}, False),
        (ON | {"TRACES_EXPORTER": "none", "EXPORTER_OTLP_PROTOCOL": "grpc"}, False),
        (ON | {"SDK_DISABLED": "false", "PROPAGATORS": "baggage, tracecontext"}, True),
        ({"EXPORTER_OTLP_TRACES_ENDPOINT": f"{URL}/v1/traces"}, True),
        ({"TRACES_EXPORTER": "otlp"}, True),
        (ON | {"EXPORTER_OTLP_PROTOCOL": "grpc", "EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"}, True),
        (ON | {"EXPORTER_OTLP_HEADERS": "authorization=Basic YQ==, x-team=a%2Cb,"}, True),
    ],
)
def test_tracing_is_on_only_if_the_variables_ask(set_variables, caplog, variables, is_on):
    set_variables(variables)
    assert check_tracing() == is_on
    assert not caplog.records

    warn_of_local_variables()
    assert ("do not reach the cluster" in caplog.text) == is_on


@pytest.mark.parametrize(
    "variables",
    [
        {"TRACES_EXPORTER": "zipkin"},
        {"EXPORTER_OTLP_PROTOCOL": "grpc"},
        {"EXPORTER_OTLP_TRACES_PROTOCOL": "http/json"},
        {"EXPORTER_OTLP_ENDPOINT": "127.0.0.1:4318"},
        {"EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4317"},
        {"EXPORTER_OTLP_TRACES_ENDPOINT": "http://me:hunter2@127.0.0.1:port"},
        {"EXPORTER_OTLP_HEADERS": "authorization: hunter2"},
        {"EXPORTER_OTLP_HEADERS": 'authorization="hunter2"'},
        {"EXPORTER_OTLP_TRACES_HEADERS": "a=b,authorization=hunter2%0Ax"},
        {"TRACES_SAMPLER": "xray"},
        {"TRACES_SAMPLER_ARG": "0.1"},
        {"TRACES_SAMPLER_ARG": "10%", "TRACES_SAMPLER": "traceidratio"},
        {"TRACES_SAMPLER_ARG": "10", "TRACES_SAMPLER": "parentbased_traceidratio"},
        {"PROPAGATORS": "b3"},
    ],
)
def test_a_wrong_variable_is_named_without_its_secret_and_stops_no_endpoint(set_variables, caplog, variables):
    set_variables(ON | variables)
    assert not check_tracing()
    assert f"OTEL_{next(iter(variables))}:" in caplog.text and "hint:" in caplog.text

    assert start_tracing("endpoint", "replica") is None
    assert "hunter2" not in caplog.text


def test_a_limit_that_the_sdk_refuses_stops_no_gateway(set_variables, caplog):
    set_variables(ON | {"BSP_MAX_QUEUE_SIZE": "-1"})
    assert start_tracing("endpoint", "gateway") is None
    assert "max_queue_size" in caplog.text


def test_variables_without_the_extra_are_a_warning(set_variables, monkeypatch, caplog):
    set_variables(ON | {"EXPORTER_OTLP_PROTOCOL": "grpc"})
    monkeypatch.setattr(environment, "EXPORTER_MODULE", "opentelemetry.exporter.missing.http")
    assert start_tracing("endpoint", "gateway") is None
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "lmray[tracing]" in caplog.text


@pytest.mark.slow
def test_without_the_variables_the_sdk_is_not_imported(set_variables):
    code = """
import sys
import lmray.serve.http.build, lmray.serve.replica.live
from lmray.serve.tracing.environment import start_tracing

assert start_tracing("endpoint", "gateway") is None
print([name for name in sys.modules if name.startswith(("opentelemetry.sdk", "opentelemetry.exporter"))])
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "[]"
