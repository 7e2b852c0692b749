"""Sweeps that really train, one trial after another in this process."""

from __future__ import annotations

from lmray.programs import open_local_context, run_program
from lmray.store.storage.store import run_folder
from lmray.sweep.jobs import check_sweep
from lmray.sweep.program import read_finished_result, run_sweep
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.step import advance_trial


class SerialEngine:
    """Stops no trial early. `rungs` holds the reports at rungs; `after(place)` is called after each training."""

    def __init__(self, sweep, after=lambda place: None):
        self.sweep = sweep
        self.after = after
        self.rungs = []
        self.evaluated = []

    def run(self):
        folder = run_folder(self.sweep)
        check_sweep(self.sweep, folder)
        return read_finished_result(self.sweep, folder) or run_sweep(self.sweep, self, progress=False)

    def make_proposer(self, log):
        return lambda trials: sample_next_values(self.sweep, trials)

    def fit(self, search):
        while (trial := search.next_trial()) is not None:
            report = advance_trial(search.job, trial.id, 0, self._train)
            while not report["done"]:
                self.rungs.append(report)
                report = advance_trial(search.job, trial.id, report["step"], self._train)
            search.record_report(trial.id, report)

    def evaluate(self, job, place):
        self.evaluated.append([target.label for target in job.targets])
        with open_local_context(job, place, has_report=False) as context:
            return run_program(job, context)

    def _train(self, job, place, until):
        with open_local_context(job, place, has_report=False) as context:
            run_program(job, context, until=until)
        self.after(place)
