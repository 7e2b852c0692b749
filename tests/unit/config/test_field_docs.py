from lmray.config import Config
from lmray.config.field_docs import read_field_docs


class Parent(Config):
    kept: int = 0
    """Of the parent,
    on two lines."""
    said_anew: int = 0
    """Of the parent."""


class Child(Parent):
    said_anew: int = 1
    own: int = 0
    """The child's."""


def test_strings_under_fields_describe_them_in_the_schema_too():
    strings = {"kept": "Of the parent,\non two lines.", "own": "The child's."}
    assert read_field_docs(Child) == strings
    properties = Child.model_json_schema()["properties"]
    assert {name: one["description"] for name, one in properties.items() if "description" in one} == strings


def test_a_class_without_source_has_none():
    made = {}
    exec("from lmray.config import Config\nclass Made(Config):\n    field: int = 0\n", made)
    assert read_field_docs(made["Made"]) == {}
