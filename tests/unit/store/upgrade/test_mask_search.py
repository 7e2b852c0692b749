"""The state of a mask search from before its learning rate was stored."""

import pytest

from lmray.store.upgrade.mask_search import upgrade_search_state


@pytest.mark.parametrize(
    ("stored", "written", "expected"),
    [({}, None, 0.029296875), ({}, 0.02, 0.02), ({"learning_rate": 0.5}, None, 0.5)],
)
def test_a_search_continues_at_the_rate_that_it_began_with(stored, written, expected):
    state = upgrade_search_state({"dropped": [False], **stored}, learning_rate=written, update_steps=4)
    assert state == {"dropped": [False], "learning_rate": pytest.approx(expected)}
