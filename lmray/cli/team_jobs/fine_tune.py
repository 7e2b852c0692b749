"""`python -m lmray.cli.team_jobs.fine_tune STORE ENDPOINT TEAM ID ATTEMPT`: one attempt at a fine-tuning job."""

from __future__ import annotations

import sys

from lmray.cli.team_jobs.attempt import open_attempt
from lmray.errors import RemoteError
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.programs.fine_tune import fine_tune


def main() -> None:
    with open_attempt(FineTuningRecord, sys.argv[1:]) as attempt:
        fine_tune(attempt)
        if (error := attempt.record.error) is not None:
            raise RemoteError(attempt.record.label, error.message)


if __name__ == "__main__":
    main()
