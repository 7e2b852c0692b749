"""Hyperparameters by the size of the data."""

import pytest

from lmray.job import TrainArgs
from lmray.job.hyperparameters import choose_hyperparameters


@pytest.mark.parametrize(
    ("num_sequences", "num_eval", "expected"),
    [
        (1, 0, (10, 5e-4, None)),
        (80, 9, (6, 5e-4, None)),
        (40, 10, (10, 5e-4, 5)),
        (160, 40, (6, 5e-4, 10)),
        (450, 50, (3, 5e-4, 29)),
        (4500, 500, (3, 3e-4, 282)),
        (8000, 500, (1, 3e-4, None)),
    ],
)
def test_small_data_is_repeated_and_stops_early_if_it_can_be_validated(num_sequences, num_eval, expected):
    chosen = choose_hyperparameters(num_sequences, num_eval)
    args = TrainArgs(**{name: getattr(chosen, name) for name in chosen.reasons})
    assert (args.num_train_epochs, args.learning_rate, args.eval_steps) == expected
    assert args.load_best_model_at_end == bool(args.early_stopping_patience) == bool(args.eval_steps)


def test_epochs_follow_the_number_of_steps():
    assert choose_hyperparameters(320, 0, batch_size=32).num_train_epochs == 6
