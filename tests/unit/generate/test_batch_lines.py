"""The lines of a batch file: every one is a request or has a reason why not."""

from __future__ import annotations

import json

import pytest

from lmray.config.endpoint import HttpLimits
from lmray.errors import DataError
from lmray.generate.batch_lines import HEAD_LINES, find_model_name, read_lines

CHAT = "/v1/chat/completions"
LIMITS = HttpLimits(max_body_bytes=1000, max_image_bytes=1000)


def line(custom_id: object = "x", **changes) -> bytes:
    fields = {"custom_id": custom_id, "method": "POST", "url": CHAT, "body": {"model": "tiny"}} | changes
    return json.dumps(fields, ensure_ascii=False).encode()


def test_each_line_is_a_request_or_an_error(tmp_path):
    cases = [
        (b"\xef\xbb\xbf" + line("最初\u2028") + b"\r", "最初\u2028", None),
        (b"{broken", None, "invalid_json_line"),
        (b"[1]", None, "invalid_json_line"),
        (b"\xff\xfe", None, "invalid_json_line"),
        (b"[" * 400 + b"]" * 400, None, "invalid_json_line"),
        (line().replace(b'"x"', rb'"\ud800"'), None, "invalid_json_line"),
        (line(7), None, "invalid_custom_id"),
        (line(""), None, "invalid_custom_id"),
        (line(params={}), "x", "unknown_parameter"),
        (line(method="GET"), "x", "invalid_method"),
        (line(url="/admin/adapters"), "x", "mismatched_url"),
        (line(body="text"), "x", "invalid_body"),
        (line(body={"model": "tiny", "stream": True}), "x", "invalid_body"),
        (line(body={"model": "other"}), "x", "mismatched_model"),
        (line(body={"model": "tiny", "prompt": "a" * 1500}), None, "request_too_large"),
        (line(body={"model": "tiny", "prompt": "a" * 9000}), None, "request_too_large"),
        (line(body={"model": "tiny", "url": "data:" + "a" * 1500}), "x", None),
        (line(), "x", "duplicate_custom_id"),
        (line("last"), "last", None),
    ]
    (path := tmp_path / "in.jsonl").write_bytes(b"\n \n".join(content for content, _, _ in cases))
    lines = list(read_lines(path, CHAT, LIMITS, model="tiny"))
    assert [(one.custom_id, one.error and one.error.code) for one in lines] == [case[1:] for case in cases]
    assert [one.number for one in lines] == list(range(1, 2 * len(cases), 2))
    assert all((one.body is None) != (one.error is None) for one in lines)


def test_a_mistyped_first_line_does_not_decide_the_model(tmp_path):
    (path := tmp_path / "in.jsonl").write_bytes(b"\n".join([line(body={"model": "tinny"}), b"?", line(), line()]))
    assert find_model_name(path, CHAT, LIMITS, where="file") == "tiny"


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (b"", "custom_id"),
        (b"prompt,completion\n", "line 1: the line is not JSON"),
        (b"\n" * HEAD_LINES + line(), "starts"),
    ],
)
def test_a_file_that_starts_with_no_request_is_refused(tmp_path, content, text):
    (path := tmp_path / "in.jsonl").write_bytes(content)
    with pytest.raises(DataError, match=text):
        find_model_name(path, CHAT, LIMITS, where="file")
