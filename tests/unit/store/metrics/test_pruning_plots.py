"""Pruning plots: the data they show, and that they cope with missing data."""

from __future__ import annotations

import pytest

from lmray.store.metrics import pruning_plots as module
from lmray.store.metrics.pruning_plots import find_freeze_step, plot_retained, plot_search
from tests.support.pruned import make_mask_log, make_pruning_events

pytestmark = pytest.mark.draws

PNG = b"\x89PNG"


@pytest.fixture
def figures(monkeypatch):
    """Collects the figures before they are rendered to PNG."""
    drawn = []
    png_of = module.render_png

    def record_figure(figure):
        drawn.append(figure)
        return png_of(figure)

    monkeypatch.setattr(module, "render_png", record_figure)
    return drawn


def test_masks_are_plotted_by_layer_and_step(figures, recwarn):
    masks = make_mask_log(layers=12, steps=40, every=4, frozen=24)
    assert plot_retained(masks, title="枝刈りの実験").startswith(PNG)
    (figure,) = figures
    groups, channels = figure.axes[:2]
    mesh = groups.collections[0]
    assert mesh.get_array().shape == (12, len(masks))
    assert mesh.get_array()[3, 5] == masks[5]["groups"][3]
    assert channels.collections[0].get_array()[11, -1] == masks[-1]["channels"][11]
    assert groups.get_xlim() == (masks[0]["step"], masks[-1]["step"] + 4)
    assert [line.get_xdata()[0] for line in groups.lines] == [24], "the step of the freeze is marked"
    assert figure.get_suptitle() == "枝刈りの実験"
    assert not [one for one in recwarn if "Glyph" in str(one.message)], "every character has a font"


def test_single_mask_line_can_be_plotted():
    assert plot_retained(make_mask_log(layers=2, steps=1, every=1, frozen=9), title="one").startswith(PNG)


def test_freeze_step_is_first_frozen_line():
    assert find_freeze_step(make_mask_log(layers=2, steps=20, every=5, frozen=12)) == 15
    assert find_freeze_step(make_mask_log(layers=2, steps=20, every=5, frozen=99)) is None
    assert find_freeze_step([]) is None


def test_search_plot_marks_freeze_step(figures):
    events = make_pruning_events(steps=40, frozen=24)
    assert (plot_search(events, 24) or b"").startswith(PNG)
    retained, budget, norms = figures[0].axes
    assert list(retained.lines[0].get_ydata()) == [event["prune.remaining"] for event in events]
    assert list(budget.lines[0].get_ydata()) == [event["prune.budget_loss"] for event in events]
    assert list(norms.lines[0].get_ydata()) == [event["prune.removed_norm"] for event in events]
    assert retained.get_legend().get_texts()[0].get_text() == "frozen from step 24"
    plot_search(events, None)
    assert figures[1].axes[0].get_legend() is None


def test_no_search_plot_without_pruning_events():
    assert plot_search([{"step": 1, "train.loss": 2.0}], None) is None
