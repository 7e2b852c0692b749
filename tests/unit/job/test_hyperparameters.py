"""The rule for hyperparameters: by the method, the adapter, the model's size and the data."""

import math
from dataclasses import replace

import pytest

from lmray.data.choose import choose_eval_split
from lmray.data.question import Question
from lmray.job import TrainArgs
from lmray.job.hyperparameters import (
    LONG_STEPS,
    Hyperparameters,
    Workload,
    choose_settings,
    compute_rate_limit,
)

ROWS = sorted({*range(1, 260), *(round(260 * 1.05**power) for power in range(170)), 999, 1000, 5000, 5001, 8400, 8600})
MIN_PACKED_ROWS = 1000
METHODS = {
    "sft": {},
    "dpo": {"family": "preference"},
    "grpo": {"is_online": True, "method_rate": 1e-5},
    "embed": {"family": "pooling"},
    "decide": {"family": "pooling", "is_full": True, "question": Question("Which?", ("a", "b"))},
}


def describe(num_rows: int, *, row_tokens: int = 100, rows_per_sequence: float = 1, **fields) -> Workload:
    """The workload of a table, split and packed as `lmray new train` does."""
    num_eval = round(num_rows * (choose_eval_split(num_rows) or 0))
    num_train = num_rows - num_eval
    num_sequences = math.ceil(num_train / rows_per_sequence) if num_rows >= MIN_PACKED_ROWS else num_train
    tokens = num_train * row_tokens
    return Workload(num_train, num_sequences, num_eval, tokens, num_supervised_tokens=tokens // 2, **fields)


def count_steps(workload: Workload, chosen: Hyperparameters) -> int:
    return math.ceil(chosen.num_train_epochs * workload.num_sequences / chosen.global_batch_size)


@pytest.mark.parametrize(
    ("num_sequences", "num_eval", "expected"),
    [
        (1, 0, (10, 5e-4, None)),
        (80, 9, (6, 5e-4, None)),
        (40, 10, (10, 5e-4, 5)),
        (160, 40, (6, 5e-4, 10)),
        (450, 50, (3, 5e-4, 29)),
        (4500, 500, (3, 3e-4, 282)),
        (8000, 500, (3, 2e-4, 500)),
    ],
)
def test_small_data_is_repeated_and_stops_early_if_it_can_be_validated(num_sequences, num_eval, expected):
    chosen = choose_settings(Workload(num_sequences, num_sequences, num_eval), batch_size=8)
    args = TrainArgs(**{name: getattr(chosen, name) for name in chosen.reasons})
    assert (args.num_train_epochs, args.learning_rate, args.eval_steps) == expected
    assert args.load_best_model_at_end == bool(args.early_stopping_patience) == bool(args.eval_steps)


def test_epochs_follow_the_number_of_steps():
    assert choose_settings(Workload(320, 320), batch_size=32).num_train_epochs == 6


@pytest.mark.parametrize(
    ("method", "row_tokens", "rows_per_sequence"),
    [("sft", 20, 1), ("sft", 20, 3.2), ("sft", 20, 40), ("sft", 2000, 1.5), *((name, 100, 1) for name in METHODS)],
)
def test_more_rows_never_give_less_training_and_long_runs_have_a_curve(method, row_tokens, rows_per_sequence):
    most = 0
    for num_rows in ROWS:
        workload = describe(num_rows, row_tokens=row_tokens, rows_per_sequence=rows_per_sequence, **METHODS[method])
        chosen = choose_settings(workload)
        TrainArgs(**{name: getattr(chosen, name) for name in chosen.reasons})

        # The epochs are written in hundredths, and a packed epoch ends with a whole sequence.
        trained = chosen.num_train_epochs * workload.num_examples
        rounding = 0.01 * workload.num_examples + (trained / workload.num_sequences if rows_per_sequence > 1 else 0)
        assert trained + rounding >= most, num_rows
        most = max(most, trained)

        steps = count_steps(workload, chosen)
        assert steps < LONG_STEPS or 6 <= math.ceil(steps / chosen.eval_steps) <= 20, num_rows
        assert num_rows < 100 or steps >= 10, "the plan would warn of too few steps"


def test_a_long_run_with_few_validation_rows_has_a_curve_but_selects_no_step():
    chosen = choose_settings(Workload(500_000, 500_000, num_eval=5))
    assert chosen.eval_steps and not chosen.load_best_model_at_end
    assert choose_settings(Workload(500_000, 500_000, num_eval=0)).eval_steps is None


def test_online_methods_keep_their_rate_and_neither_stop_early_nor_select_a_step():
    for num_rows in ROWS:
        chosen = choose_settings(describe(num_rows, **METHODS["grpo"]))
        assert (chosen.learning_rate, chosen.early_stopping_patience) == (1e-5, None)
        assert not chosen.load_best_model_at_end


@pytest.mark.parametrize(("num_rows", "row_tokens"), [(20_000, 70), (20_000, 2000), (500_000, 15), (500_000, 2000)])
@pytest.mark.parametrize("rows_per_sequence", [1, 1.4, 4])
def test_a_step_on_large_data_gives_eight_gpus_1000_tokens_each(num_rows, row_tokens, rows_per_sequence):
    workload = describe(num_rows, row_tokens=row_tokens, rows_per_sequence=rows_per_sequence)
    chosen = choose_settings(workload)
    assert chosen.global_batch_size % 8 == 0 and count_steps(workload, chosen) >= 150
    assert chosen.global_batch_size // 8 * workload.num_tokens / workload.num_sequences >= 1000


@pytest.mark.parametrize(
    ("fields", "rate"),
    [
        ({}, 5e-4),
        ({"num_parameters": 135_000_000}, 1e-3),
        ({"is_full": True}, 2e-5),
        ({"family": "preference"}, 2e-5),
        ({"family": "preference", "num_parameters": 135_000_000}, 1e-4),
        ({"family": "preference", "num_parameters": 70_000_000_000}, 1e-5),
        ({"family": "preference", "is_full": True}, 2e-6),
        ({"family": "reward"}, 1e-4),
    ],
)
def test_the_rate_of_a_short_run_follows_method_adapter_and_model(fields, rate):
    workload = describe(200, **fields)
    chosen = choose_settings(workload)
    assert (chosen.learning_rate, chosen.global_batch_size, chosen.rank) == (rate, 8, 16)
    assert compute_rate_limit(workload, rate) >= 4 * rate


def test_the_rate_follows_the_examples_of_a_step_and_not_its_sequences():
    unpacked = describe(100_000)
    packed = describe(100_000, rows_per_sequence=4)
    rate = choose_settings(unpacked, batch_size=64).learning_rate
    assert choose_settings(packed, batch_size=16).learning_rate == rate
    assert choose_settings(unpacked, batch_size=16).learning_rate < rate


def test_a_given_length_decides_the_rate_and_the_validations():
    workload = describe(500_000)
    chosen = choose_settings(workload, batch_size=8, max_steps=200)
    assert (chosen.learning_rate, chosen.eval_steps) == (5e-4, 20)
    assert choose_settings(workload, epochs=8).learning_rate < choose_settings(workload).learning_rate


def test_only_many_long_answers_get_a_higher_rank():
    long = describe(100_000, row_tokens=700)
    assert choose_settings(long).rank == 64
    assert choose_settings(describe(500_000, row_tokens=40)).rank == 16
    assert choose_settings(replace(long, family="preference")).rank == 16


@pytest.mark.parametrize(
    ("list_choices", "num_parameters", "rate"), [(False, 135e6, 2e-3), (True, 135e6, 1e-3), (False, 1e9, 1e-3)]
)
def test_only_a_tiny_model_takes_a_higher_rate_for_choices_that_no_prompt_lists(list_choices, num_parameters, rate):
    question = Question("Which?", ("a", "b"), list_choices=list_choices)
    assert choose_settings(describe(462, num_parameters=num_parameters, question=question)).learning_rate == rate


@pytest.mark.parametrize(("num_rows", "expected"), [(616, (32, 3.47, 3e-5)), (20_000, (64, 1.29, 3e-5))])
def test_an_embedder_that_decides_repeats_its_rows_at_a_low_rate(num_rows, expected):
    chosen = choose_settings(describe(num_rows, **METHODS["decide"]))
    assert (chosen.global_batch_size, chosen.num_train_epochs, chosen.learning_rate) == expected
