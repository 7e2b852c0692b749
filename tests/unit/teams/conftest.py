"""The fixtures of the gateway's tests, since the team service runs in a gateway."""

from tests.unit.serve.conftest import _schemas_made_once, tokenizer  # noqa: F401
