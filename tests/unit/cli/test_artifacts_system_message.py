"""Every export keeps a version's call, and a push has its system message only on request."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.data.question import PosedQuestion
from lmray.models.call import ModelCall
from lmray.models.exporting.export import FORMATS
from lmray.models.exporting.modelfile import render_modelfile
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import CHATML, tiny_adapter_folder, tiny_tokenizer
from tests.unit.models.hub import standing_in

SECRET = "Nightjar"
CALL = ModelCall(decoding="greedy", system_message=f'You\'re "{SECRET}".\n日本語で。')
PUSH = ("artifacts", "export", "tuned", "--push", "hf:someone/tuned")


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        yield hub


@pytest.fixture
def register(tiny_model, tmp_path):
    def register(template: str = CHATML, call: ModelCall | PosedQuestion = CALL) -> None:
        folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
        (folder / "chat_template.jinja").write_text(template, encoding="utf-8")
        call.save(folder)
        Artifacts(open_store()).register("tuned", folder, base={"source": str(tiny_model)})

    return register


def test_every_format_keeps_the_call_and_names_the_files_with_the_message(cli, register, tmp_path):
    register()
    for format in FORMATS:
        result = cli("artifacts", "export", "tuned", tmp_path / format, "--format", format)
        assert ModelCall.from_folder(tmp_path / format) == CALL, format
        for path in (tmp_path / format).iterdir():
            assert (path.name in result.err) == (SECRET.encode() in path.read_bytes()), path
        assert SECRET not in result.err
    assert f'PARAMETER temperature 0\nSYSTEM """{CALL.system_message}"""' in (tmp_path / "gguf/Modelfile").read_text()


def test_push_has_the_message_only_on_request(cli, hub, register):
    register()
    assert cli(*PUSH, "--with-system-message").code == 0
    repo = hub.repos["someone/tuned"]
    assert ModelCall.from_json(repo.files["call.json"], "pushed") == CALL

    for format in ("peft", "gguf"):
        assert "--with-system-message" in cli(*PUSH, "--format", format).err
        assert [name for name, content in repo.files.items() if SECRET.encode() in content] == []
        pushed = ModelCall.from_json(repo.files["call.json"], "pushed")
        assert pushed == replace(CALL, system_message=None, row_parts=("system",))
        assert b"system message" in repo.files["README.md"]


def test_push_is_refused_if_the_template_has_the_message(cli, hub, register):
    register(f"{{% set persona = {CALL.system_message!r} %}}{CHATML}")
    result = cli(*PUSH)
    assert result.code == 2
    assert "chat_template.jinja" in result.err
    assert hub.repos == {}


def test_push_only_warns_of_a_message_that_the_base_models_template_has(cli, hub, register):
    register(call=ModelCall(system_message="assistant"))
    result = cli(*PUSH)
    assert result.code == 0 and "chat_template.jinja" in result.err
    assert "call.json" in hub.repos["someone/tuned"].files


def test_push_says_that_it_includes_the_instructions_of_a_decision_model(cli, hub, register):
    register(call=PosedQuestion(SECRET, ("hr", "it"), ("A", "B"), f"{SECRET}\n\n"))
    result = cli(*PUSH)
    assert SECRET.encode() in hub.repos["someone/tuned"].files["decision.json"]
    assert "decision.json" in result.err
    assert SECRET not in result.err


def test_flag_needs_a_push(cli, tmp_path):
    assert "only with --push" in cli("artifacts", "export", "tuned", tmp_path / "out", "--with-system-message").err


@pytest.mark.parametrize("message", ['Read what follows """\nPARAMETER seed 1', "wide\u3000space"])
def test_modelfile_has_a_message_that_it_cannot_quote_in_its_template(message, tmp_path):
    tiny_tokenizer().save_pretrained(tmp_path)
    ModelCall(system_message=message).save(tmp_path)
    _, template, *parameters = render_modelfile(tmp_path, "model.gguf").splitlines()
    assert parameters == ['PARAMETER stop "<|im_end|>"', "PARAMETER repeat_penalty 1"]
    assert template.isprintable() and template.count('"""') == 2
    assert message[:4] in template
