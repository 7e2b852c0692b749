import io

from lmray.store.metrics.counter import ProgressCounter


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def output_of(times: list[float], stream: io.StringIO) -> str:
    """The output of a loop that starts at time 0 and finishes one item at each of `times`."""
    now = 0.0
    with ProgressCounter("tokenize", len(times), unit="examples", stream=stream, clock=lambda: now) as counter:
        for done, now in enumerate(times, start=1):  # noqa: B007
            counter.update(done)
    return stream.getvalue()


def test_a_short_loop_shows_nothing():
    assert output_of([0.5, 1, 1.5, 2], io.StringIO()) == ""


def test_long_loop_shows_progress_and_final_count():
    lines = output_of([1, 4, 5, 8], io.StringIO()).splitlines()
    assert lines == [
        "tokenize 2/4  0 examples/s  4.0 s elapsed",
        "tokenize 4/4  0 examples/s  8.0 s elapsed, 0.0 s left",
    ]


def test_a_terminal_gets_a_bar():
    text = output_of([1, 4, 5, 8], Terminal())
    assert "tokenize" in text and "4/4" in text and "elapsed" not in text


def test_unknown_total_shows_count_only():
    stream, now = io.StringIO(), 0.0
    with ProgressCounter("read", None, unit="rows", stream=stream, clock=lambda: now) as counter:
        for done, now in ((1000, 4.0), (1500, 6.0)):  # noqa: B007
            counter.update(done)
    assert stream.getvalue().splitlines() == [
        "read 1,000/?  250 rows/s  4.0 s elapsed",
        "read 1,500/?  250 rows/s  6.0 s elapsed",
    ]
