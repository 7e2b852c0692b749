"""What a job's result keeps of the result that its program returned."""

import pickle

import pytest

from lmray.api.location import Location
from lmray.api.results import JobResult
from lmray.context import Result
from lmray.on_ray.tune.driver import SweepResult

pytestmark = pytest.mark.integration


def test_a_sweeps_result_grid_is_built_on_first_use_and_is_not_pickled(tmp_path):
    grids = ["grid"]
    result = JobResult.from_result(SweepResult("succeeded", "run", load_grid=grids.pop), Location.here(str(tmp_path)))
    assert grids == ["grid"]
    assert result.result_grid == result.result_grid == "grid"
    assert pickle.loads(pickle.dumps(result)) == result


def test_another_result_has_no_result_grid(tmp_path):
    result = JobResult.from_result(Result("succeeded", "run"), Location.here(str(tmp_path)))
    with pytest.raises(AttributeError, match="sweep"):
        _ = result.result_grid
