"""An imported adapter's chat template is recorded if it renders conversations differently from the base model's."""

from __future__ import annotations

import pytest

from lmray.models.importing.add import read_changed_template
from lmray.testing.tiny import CHATML, tiny_tokenizer

OTHER = "{% for message in messages %}[{{ message['role'] }}] {{ message['content'] }}\n{% endfor %}"


def base(folder, template):
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    ("of_base", "of_adapter", "expected"),
    [
        (CHATML, CHATML, None),
        (CHATML, "{# changed by a trainer #}" + CHATML, None),
        (CHATML, OTHER, OTHER),
        (None, OTHER, OTHER),
        (CHATML, None, None),
    ],
)
def test_template_counts_if_it_renders_differently(tmp_path, of_base, of_adapter, expected):
    assert read_changed_template(base(tmp_path / "adapter", of_adapter), base(tmp_path / "base", of_base)) == expected


def test_template_without_a_tokenizer_counts(tmp_path):
    (tmp_path / "adapter").mkdir()
    assert read_changed_template(tmp_path / "adapter", base(tmp_path / "base", CHATML)) is None
    (tmp_path / "adapter" / "chat_template.jinja").write_text(OTHER)
    assert read_changed_template(tmp_path / "adapter", base(tmp_path / "base", CHATML)) == OTHER


def test_template_is_recorded_with_the_adapter(trained, adding, tmp_path):
    folder = base(trained(), OTHER)
    added = adding(folder)
    assert added.artifact.base["chat_template"] == OTHER and "chat template differs" in added.notes[0]
