"""A chat template beside an adapter counts where conversations are written otherwise by it."""

from __future__ import annotations

import pytest

from lmray.models.importing.template import learned_template
from lmray.testing.tiny import CHATML, tiny_tokenizer

OTHER = "{% for message in messages %}[{{ message['role'] }}] {{ message['content'] }}\n{% endfor %}"


def base(folder, template):
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    ("own", "beside", "learned"),
    [
        (CHATML, CHATML, None),
        (CHATML, "{# changed by a trainer #}" + CHATML, None),
        (CHATML, OTHER, OTHER),
        (None, OTHER, OTHER),
        (CHATML, None, None),
    ],
)
def test_a_template_counts_where_it_writes_otherwise(tmp_path, own, beside, learned):
    assert learned_template(base(tmp_path / "adapter", beside), base(tmp_path / "base", own)) == learned


def test_a_template_without_a_tokenizer_counts_too(tmp_path):
    (tmp_path / "adapter").mkdir()
    assert learned_template(tmp_path / "adapter", base(tmp_path / "base", CHATML)) is None
    (tmp_path / "adapter" / "chat_template.jinja").write_text(OTHER)
    assert learned_template(tmp_path / "adapter", base(tmp_path / "base", CHATML)) == OTHER


def test_it_is_kept_with_the_adapter(trained, adding, tmp_path):
    folder = base(trained(), OTHER)
    added = adding(folder)
    assert added.artifact.base["chat_template"] == OTHER and "learned a chat template" in added.notes[0]
