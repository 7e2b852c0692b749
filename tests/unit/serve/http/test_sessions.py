"""What names the conversation of a request, by which it returns to its replica."""

from __future__ import annotations

import pytest

from tests.unit.serve.fakes import FakeBackend

SYSTEM = {"role": "system", "content": "Be brief."}
ANSWER = {"role": "assistant", "content": "Yes."}


def ask(text: str) -> dict[str, str]:
    return {"role": "user", "content": text}


@pytest.fixture
def session(call):
    def find_session(route: str, header: str = "", **fields) -> str:
        backend = FakeBackend()
        headers = {"x-session-id": header} if header else {}
        response = call(backend, "POST", f"/v1/{route}", json={"model": "tiny", **fields}, headers=headers)
        assert "x-lmray-ignored" not in response.headers
        return backend.requests[0].session

    return find_session


def test_conversation_is_named_by_its_messages_through_the_first_of_the_user(session):
    first = session("chat/completions", messages=[SYSTEM, ask("a")])
    assert first == session("chat/completions", messages=[SYSTEM, ask("a"), ANSWER, ask("b")])
    assert first == session("responses", instructions=SYSTEM["content"], input=[ask("a"), ANSWER, ask("c")])
    assert first != session("chat/completions", messages=[SYSTEM, ask("b")])
    assert session("completions", prompt="a") == "", "its prefix names it"


def test_cache_key_comes_before_the_header_and_that_before_the_messages(session):
    named = session("completions", prompt="a", prompt_cache_key="k")
    assert named == session("chat/completions", "other", messages=[ask("b")], prompt_cache_key="k")
    assert named == session("responses", input="c", prompt_cache_key="k")
    assert named == session("chat/completions", "k", messages=[ask("d")])
    assert named != session("completions", "other", prompt="a")
