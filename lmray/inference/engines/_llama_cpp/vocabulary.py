"""The placeholder vocabulary of the server's model, which `lmray.inference.engines._llama_cpp.launch` explains."""

FIRST_CHARACTER = 0x10000
"""Token 0. A million code points follow it, without surrogates or characters that a grammar must escape."""


def get_character(token_id: int) -> str:
    """The token's text on the server."""
    return chr(FIRST_CHARACTER + token_id)
