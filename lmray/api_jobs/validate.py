"""`python -m lmray.api_jobs.validate STORE ENDPOINT`: validates the fine-tuning job on stdin, and prints the result."""

from __future__ import annotations

import sys

from lmray.cli.output import clean_stdout, configure_streams
from lmray.on_ray.preflight import find_cluster_machines
from lmray.teams.fine_tuning.jobs import CHECK_TIMEOUT_S
from lmray.teams.fine_tuning.record import FineTuningRecord, Validation
from lmray.teams.programs import validate as program


def validate(
    record: FineTuningRecord, location: str, endpoint: str, cluster: bool, timeout_s: float | None = None
) -> Validation:
    """The released form of `lmray.teams.programs.validate.validate`: `cluster` is whether to plan for Ray's nodes."""
    find_machines = find_cluster_machines if cluster else None
    return program.validate(record, location, endpoint, find_machines, timeout_s)


def main() -> None:
    configure_streams()
    location, endpoint = sys.argv[1:]
    with clean_stdout(True):
        record = FineTuningRecord.model_validate_json(sys.stdin.read())
        # Less than the gateway waits, so that the client learns which limit was exceeded.
        validation = validate(record, location, endpoint, cluster=False, timeout_s=0.9 * CHECK_TIMEOUT_S)
    print(validation.model_dump_json())


if __name__ == "__main__":
    main()
