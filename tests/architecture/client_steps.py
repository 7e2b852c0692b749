"""What the client does on a laptop, as far as that goes without a cluster. It runs in an environment that has only
`lmray-client`, so without pytest: `python -m tests.architecture.client_steps`. `test_client.py` starts it on Linux, and
the workflow on macOS. The last line of its output has the jobs that it would submit, as JSON."""

from __future__ import annotations

import inspect
import io
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import typer

import lmray
from lmray.cli import main
from lmray.cli.run import print_result_and_exit
from lmray.context import Result
from lmray.errors import ConfigError, RemoteError
from lmray.launcher.input_files import format_job
from tests.architecture import light_jobs

FILES = {
    "rows.csv": "ticket,team\nThe wifi is down.,network\n",
    "photo.jpg": "pixels",
    "job.yaml": "{kind: train, name: router, model: {source: a/b}, data: {train: [{source: rows.csv}]}}",
    "serve.yaml": "{kind: serve, name: desk, model: {source: a/b}}",
    "light.py": "from lmray.plugins import Callback\nclass Plug(Callback): pass\n",
    "heavy.py": "import torch\n",
}
REMOTE_COMMANDS = (
    "new train rows.csv",
    "new sweep job.yaml",
    "new serve router",
    "check job.yaml callbacks=[light:Plug]",
    "submit job.yaml --upload",
    "evaluate router --data rows.csv",
    "report router --out report.html",
    "runs list",
    "runs download router best.yaml --out best",
    "jobs list",
    "jobs logs router",
    "jobs wait router",
    "jobs stop router",
    "jobs resume --lost",
    "endpoints list",
    "endpoints check desk --model router --api-key-file /keys/app.key",
    "endpoints update serve.yaml",
    "endpoints stop desk",
    "keys create app --endpoint desk",
    "artifacts export router adapter --format peft",
    "artifacts promote router production",
    "audit",
    "gc",
)
FULL_COMMANDS = (
    "run job.yaml",
    "check job.yaml",
    "new train rows.csv",
    "new from job.yaml",
    "evaluate router --data rows.csv",
    "chat a/b hello",
    "endpoints check http://127.0.0.1:1",
    "curve job.yaml",
    "demo",
    "bench endpoint --parts store",
    "ui",
    "show job.yaml callbacks=[heavy:Plug]",
)
failures: list[str] = []


class Handler(BaseHTTPRequestHandler):
    """A dashboard that refuses everyone, and an endpoint that answers with the request."""

    def do_GET(self) -> None:
        self.send_error(401)

    def do_POST(self) -> None:
        request = self.rfile.read(int(self.headers["Content-Length"])).decode()
        event = json.dumps({"choices": [{"delta": {"content": request}, "finish_reason": "stop"}]})
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"data: {event}\n\ndata: [DONE]\n\n".encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def serve() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def expect(command: str, exit_code: int, text: str) -> None:
    output = io.StringIO()
    try:
        with redirect_stdout(output), redirect_stderr(output):
            main(command.split())
    except SystemExit as end:
        if end.code != exit_code or text not in output.getvalue():
            failures.append(f"`lmray {command}` exited with {end.code}:\n{output.getvalue()}")


def run_commands(url: str) -> None:
    expect("doctor", 0, "lmray connect")
    expect("new train rows.csv", 2, "lmray connect")
    expect(f"connect {url}", 1, "(401)")
    for command in REMOTE_COMMANDS:
        expect(f"{command} --address {url}", 1, "(401)")
    expect(f"chat {url} hello --model router --image photo.jpg", 0, "data:image/jpeg;base64,cGl4ZWxz")
    expect(f"chat {url} hello --model router --image rows.csv", 2, "PNG")

    for command in FULL_COMMANDS:
        expect(command, 2, "pip install")
    assert not failures, "\n".join(failures)
    assert not Path(".lmray/store").exists(), "a refused command has left something"


def call_functions(url: str) -> None:
    calls = (
        partial(lmray.list_versions, "router"),
        partial(lmray.rollback, "router", "production"),
        partial(lmray.compare, "router@production", "router", data=[{"ticket": "No wifi.", "team": "network"}]),
    )
    for call in calls:
        try:
            call(address=url)
        except RemoteError as error:
            assert "(401)" in str(error)
        else:
            raise AssertionError(f"{call} has not asked the cluster")


def print_results() -> None:
    """The tables that `submit --wait` ends with, after a training and after an evaluation."""
    metrics = {"eval.accuracy": 0.75, "base.accuracy": 0.5}
    trained = {"deltas": {"tuned": {"eval.accuracy": {"delta": 0.25, "low": 0.1, "high": 0.4}}}}
    evaluated = trained | {"reference": "base", "targets": {"base": metrics, "tuned": metrics}}
    for details in (trained, evaluated):
        with redirect_stdout(io.StringIO()) as output, suppress(typer.Exit):
            print_result_and_exit(Result("succeeded", "run", metrics=metrics, details=details), as_json=False)
        assert "+0.25" in output.getvalue()


def find_redirected_stdout() -> None:
    command = [sys.executable, "-c", "from lmray.cli.stdout_file import find_stdout_path as find; print(find())"]
    path = Path("my sweep.yaml").resolve()
    with path.open("w") as file:
        subprocess.run(command, stdout=file, check=True)
    assert path.read_text() == f"{path}\n"
    assert subprocess.check_output(command, text=True) == "None\n"


def import_public_names() -> None:
    members = dict(inspect.getmembers(lmray))  # as `help(lmray)` does
    assert {"new_job", "check", "submit", "run", "open_model", "compare", "list_versions", "rollback"} <= members.keys()
    for name in set(lmray.__all__) - members.keys():
        try:
            getattr(lmray, name)
        except ConfigError as error:
            assert "pip install" in str(error)
        else:
            raise AssertionError(f"`dir(lmray)` hides {name}, which the client has")


def format_demo_jobs() -> dict[str, str]:
    return {path.parent.name: format_job(lmray.load(path)) for path in light_jobs.CONFIGS.glob("*/demo.yaml")}


def walk(home: Path) -> None:
    for name in [name for name in os.environ if name.startswith(("RAY_", "LMRAY_"))]:
        del os.environ[name]
    os.environ["HOME"] = str(home)
    for name, text in FILES.items():
        (home / name).write_text(text, encoding="utf-8")

    import_public_names()
    light_jobs.read()
    light_jobs.submit()
    print_results()
    with chdir(home), serve() as url:
        run_commands(url)
        call_functions(url)
        find_redirected_stdout()
    print(json.dumps(format_demo_jobs()))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        walk(Path(folder))
