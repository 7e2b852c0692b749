"""The head of an embedder that decides: its fit, its file and its probabilities."""

import numpy as np
import pytest

from lmray.errors import ArtifactError
from lmray.evaluate.head_fit import fit_head, spell_choice
from lmray.models.chat import HEAD_FILE
from lmray.models.pooling.head import DecisionHead

AXES = np.eye(4)


@pytest.mark.parametrize("targets", [[0, 3], [3, 0, 1]])
def test_one_row_a_label_is_learned_and_a_choice_without_rows_is_never_given(tmp_path, targets):
    fit_head(AXES[targets], targets, num_choices=4, max_length=9).save(tmp_path)
    head = DecisionHead.from_folder(tmp_path)

    probabilities = np.exp(head.compute_logprobs(5 * AXES))
    assert probabilities[targets].argmax(1).tolist() == targets
    assert probabilities[:, 2].max() == 0
    np.testing.assert_allclose(probabilities, np.exp(head.compute_logprobs(AXES)))
    assert head.max_length == 9


def test_a_name_outweighs_a_single_row():
    embeddings = AXES[[0, 1, 2, 3, 2]]
    head = fit_head(embeddings, [0, 1, 0, 1, 1], num_choices=2, max_length=9, num_names=1)
    assert np.exp(head.compute_logprobs(AXES[[2]]))[0, 1] == pytest.approx(2 / 3, abs=0.03)


def test_equal_weights_change_nothing():
    heads = [fit_head(AXES, [0, 1, 0, 1], num_choices=2, max_length=9, weights=one) for one in (None, [3] * 4)]
    np.testing.assert_array_equal(heads[0].weight_CD, heads[1].weight_CD)


@pytest.mark.parametrize(
    ("choice", "words"),
    [("card_arrival", "card arrival"), ("lostCard", "lost Card"), ("請求", "請求"), ("12", None), (True, None)],
)
def test_only_words_name_a_label(choice, words):
    assert spell_choice(choice) == words


def test_a_corrupt_head_is_not_read_as_none(tmp_path):
    (tmp_path / HEAD_FILE).write_bytes(b"broken")
    with pytest.raises(ArtifactError, match="corrupt"):
        DecisionHead.from_folder(tmp_path)
