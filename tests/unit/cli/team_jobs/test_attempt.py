"""An attempt as the supervisor of its job's driver, which a few lines of Python play."""

from __future__ import annotations

import pytest

from lmray.cli.team_jobs import attempt as module
from lmray.cli.team_jobs.attempt import Attempt
from lmray.launcher.supervisor import Call
from lmray.launcher.tracker import JobTracker

pytestmark = pytest.mark.integration
IMPORTS = "import os; from lmray.launcher.state import Returned; from lmray.launcher.tracker import get_reporter\n"


def test_result_stop_and_death_of_the_driver(monkeypatch):
    records = []

    def run(code: str):
        call = Call(exec, (IMPORTS + code, {}))
        monkeypatch.setattr(module, "make_driver", lambda *_, **__: call)
        attempt = object.__new__(Attempt)
        attempt.submission, attempt.tracker = None, JobTracker()
        return attempt.run_job({"name": "n"}, on_change=records.append)

    assert run("get_reporter()(Returned({'status': 'failed'}))") == {"status": "failed"}
    assert records[-1].attempts[0].ended_at is not None
    with pytest.raises(KeyboardInterrupt):
        run("get_reporter()(Returned({'status': 'stopped'}))")
    assert "ended by status 9" in run("os._exit(9)")["error"]
    assert run("get_reporter()(Returned({'status': 'succeeded'})); os._exit(9)") == {"status": "succeeded"}
