"""`python -m lmray.cli.team_jobs.batch STORE ENDPOINT TEAM ID ATTEMPT`: one attempt at a batch."""

from __future__ import annotations

import sys

from lmray.cli.team_jobs.attempt import open_attempt
from lmray.errors import RemoteError
from lmray.teams.batch_record import BatchRecord
from lmray.teams.programs.batch import run_batch


def main() -> None:
    with open_attempt(BatchRecord, sys.argv[1:]) as attempt:
        run_batch(attempt)
        if (error := attempt.record.error) is not None:
            raise RemoteError(attempt.record.label, error.message)


if __name__ == "__main__":
    main()
