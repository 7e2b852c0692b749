"""`make dashboards`: Prometheus and Grafana, as they are installed, over what runs on this machine.

Both listen on loopback, keep what they write in `build/dashboards`, and end at Ctrl-C.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
FOLDER = HERE.parent / "build" / "dashboards"
RAY = "/tmp/ray/prom_metrics_service_discovery.json"
"""Where a Ray with a dashboard names its exporters."""
EXPORTER = os.environ.get("LMRAY_RAY_EXPORTER")
"""`HOST:PORT` of Ray's exporter where that file is out of sight, as under `cluster/machines/lmray.service`."""
ENDPOINT = "127.0.0.1:8000"
PORTS = {"prometheus": 9090, "grafana": 3000}
SERVERS = "/usr/sbin"
"""Where packages put what servers run, which not everybody has in the PATH."""
HINTS = {
    "prometheus": "`apt install prometheus`, or the archive at https://prometheus.io/download, unpacked into your PATH",
    "grafana": "`apt install grafana` with the repository at https://apt.grafana.com, or https://grafana.com/get",
}
END_S, LOOK_S = 10, 0.2


def prometheus_settings(*, discovery: str = RAY, interval: str = "5s") -> str:
    """Prometheus' configuration. JSON is YAML."""
    discovered = {"file_sd_configs": [{"files": [discovery], "refresh_interval": interval}]}
    jobs = [
        {"job_name": "ray", **({"static_configs": [{"targets": [EXPORTER]}]} if EXPORTER else discovered)},
        {"job_name": "lmray", "static_configs": [{"targets": [ENDPOINT]}]},
    ]
    told = {"scrape_interval": interval, "evaluation_interval": interval}
    return json.dumps({"global": told, "rule_files": [str(HERE / "alerts.yaml")], "scrape_configs": jobs}, indent=1)


def prometheus_command(program: str, folder: Path, port: int) -> list[str]:
    """What starts it in `folder`, which holds `prometheus.yml`."""
    address = f"--web.listen-address=127.0.0.1:{port}"
    return [program, f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data", address]


def grafana_environment(folder: Path) -> dict[str, str]:
    """Writes what Grafana reads at its start into `folder`, and gives the variables that lead there. Nobody needs to
    log in: it listens on loopback only."""
    provisioning = folder / "provisioning"
    source = {"name": "Prometheus", "type": "prometheus", "isDefault": True, "access": "proxy"}
    source["url"] = f"http://127.0.0.1:{PORTS['prometheus']}"
    boards = {"name": "lmray", "type": "file", "options": {"path": str(HERE)}}
    for name, told in (("datasources", {"datasources": [source]}), ("dashboards", {"providers": [boards]})):
        path = provisioning / name / "lmray.yaml"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"apiVersion": 1, **told}), encoding="utf-8")
    settings = {
        "PATHS_DATA": folder / "grafana",
        "PATHS_LOGS": folder / "grafana" / "log",
        "PATHS_PLUGINS": folder / "grafana" / "plugins",
        "PATHS_PROVISIONING": provisioning,
        "SERVER_HTTP_ADDR": "127.0.0.1",
        "SERVER_HTTP_PORT": PORTS["grafana"],
        "AUTH_ANONYMOUS_ENABLED": "true",
        "ANALYTICS_REPORTING_ENABLED": "false",
        "ANALYTICS_CHECK_FOR_UPDATES": "false",
    }
    return {f"GF_{name}": str(value) for name, value in settings.items()}


def grafana_command(program: str) -> list[str]:
    """Its pages lie beside the program of an unpacked archive, and elsewhere in packages. `grafana-server` is the older
    name of `grafana server`."""
    homes = (Path(program).resolve().parents[1], Path("/usr/share/grafana"))
    home = next((one for one in homes if (one / "conf" / "defaults.ini").is_file()), homes[0])
    return [program, *([] if program.endswith("-server") else ["server"]), f"--homepath={home}"]


def _installed(*names: str) -> str | None:
    """The first of `names` that there is."""
    places = os.pathsep.join((os.environ.get("PATH", ""), SERVERS))
    return next(filter(None, (shutil.which(name, path=places) for name in names)), None)


def found() -> dict[str, str]:
    """The programs. Ends this one where one is missing or its port is taken."""
    programs = {"prometheus": _installed("prometheus"), "grafana": _installed("grafana", "grafana-server")}
    missing = [name for name, path in programs.items() if path is None]
    for name in missing:
        print(f"dashboards: {name} is not installed\n  hint: {HINTS[name]}", file=sys.stderr)
    taken = [] if missing else [(name, port) for name, port in PORTS.items() if _answers(port)]
    for name, port in taken:
        print(f"dashboards: port {port}, which is {name}'s, is taken\n  hint: does it run already?", file=sys.stderr)
    if missing or taken:
        sys.exit(1)
    return {name: path for name, path in programs.items() if path}


def _answers(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def run(commands: dict[str, list[str]], folder: Path, environment: dict[str, str]) -> str | None:
    """Runs all of `commands` until Ctrl-C, or until one has ended, whose name it gives."""
    running: dict[str, subprocess.Popen] = {}
    try:
        for name, command in commands.items():
            with open(folder / f"{name}.log", "wb") as log:
                # Ctrl-C goes to a whole session: in one of its own each is ended below, and only there.
                how = {"stdout": log, "stderr": log, "cwd": folder, "env": environment, "start_new_session": True}
                running[name] = subprocess.Popen(command, **how)
        while True:
            if ended := next((name for name, one in running.items() if one.poll() is not None), None):
                return ended
            time.sleep(LOOK_S)
    except KeyboardInterrupt:
        return None
    finally:
        for one in running.values():
            one.terminate()
        for one in running.values():
            one.wait(END_S)


def main() -> int:
    programs = found()
    FOLDER.mkdir(parents=True, exist_ok=True)
    (FOLDER / "prometheus.yml").write_text(prometheus_settings(), encoding="utf-8")
    prometheus = prometheus_command(programs["prometheus"], FOLDER, PORTS["prometheus"])
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell may have had them ignored
        signal.signal(number, signal.default_int_handler)
    print(f"dashboards: http://127.0.0.1:{PORTS['grafana']}/dashboards; Ctrl-C ends them", file=sys.stderr, flush=True)
    if not EXPORTER and not Path(RAY).exists():
        hint = "`ray start --head`, then `lmray submit CONFIG`"
        print(f"dashboards: no Ray runs here yet, so they are empty\n  hint: {hint}", file=sys.stderr, flush=True)
    commands = {"prometheus": prometheus, "grafana": grafana_command(programs["grafana"])}
    if (ended := run(commands, FOLDER, os.environ | grafana_environment(FOLDER))) is None:
        return 0
    print(f"dashboards: {ended} has ended\n  hint: {FOLDER / ended}.log says why", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
