"""`python -m lmray.cli.team_jobs.validate STORE ENDPOINT`: prints the validation of the job on stdin."""

from __future__ import annotations

import sys

from lmray.cli.output import clean_stdout, configure_streams
from lmray.teams.fine_tuning.jobs import CHECK_TIMEOUT_S
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.programs.validate import validate


def main() -> None:
    configure_streams()
    location, endpoint = sys.argv[1:]
    with clean_stdout(True):
        record = FineTuningRecord.model_validate_json(sys.stdin.read())
        # Less than the gateway waits, so that the client learns which limit was exceeded.
        validation = validate(record, location, endpoint, cluster=None, timeout_s=0.9 * CHECK_TIMEOUT_S)
    print(validation.model_dump_json())


if __name__ == "__main__":
    main()
