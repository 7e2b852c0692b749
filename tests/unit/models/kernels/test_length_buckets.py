from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from transformers import PretrainedConfig

from lmray.models.kernels.length_buckets import make_length_bucketer, round_up_to_bucket


@given(st.integers(1, 100_000))
def test_buckets_are_few_and_pad_at_most_a_quarter(length):
    size = round_up_to_bucket(length)
    assert length <= size <= 1.25 * length and round_up_to_bucket(size) == size
    assert len({round_up_to_bucket(other) for other in range(1, 1025)}) <= 8 * 10


@pytest.mark.parametrize(
    ("positions", "virtual", "length", "size"),
    [(1000, 0, 900, 1000), (1000, 8, 900, 992), (1000, 8, 992, 992), (1000, 0, 300, 320)],
)
def test_padding_never_exceeds_the_context_length(positions, virtual, length, size):
    model = SimpleNamespace(
        config=PretrainedConfig(max_position_embeddings=positions),
        active_peft_config=SimpleNamespace(num_virtual_tokens=virtual),
    )
    assert make_length_bucketer(model, "cpu")(length) == size  # type: ignore[arg-type]
    assert make_length_bucketer(model, "cuda:0")(length) == size  # type: ignore[arg-type]
