"""Reads the commands of a shell script without running anything, as if it were started without arguments.

Assignments, quotes, arrays, `${NAME:-DEFAULT}` and simple tests are evaluated. Whatever depends on the environment, on
a command's output or on a branch that cannot be decided is left in the word as an unresolved reference.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Iterator
from dataclasses import dataclass

from lmray.errors import ConfigError

UNRESOLVED = re.compile("\0([^\0]*)\0")
"""An unresolved reference in a word, with its source text."""
_PARENS = r"\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)"
_BRACES = r"\{(?:[^{}]|\{[^{}]*\})*\}"
_REFERENCE = rf"\${_PARENS}|\${_BRACES}|\$(?:[A-Za-z_]\w*|[\d#@*?$!])|`[^`]*`"
_PART = rf"""\\.|'[^']*'|"(?:\\.|{_REFERENCE}|[^"\\])*+"|{_REFERENCE}|[^\s;&|()<>'"\\]"""
_TOKEN = re.compile(
    r"(?P<skip>[^\S\n]+|\\\r?\n|\\\Z|#[^\n]*)"
    r"""|(?P<heredoc><<-?[ \t]*['"]?(?P<end>\w+)['"]?.*?\n[ \t]*(?P=end)\b)"""
    rf"|(?P<redirect>[\d&]?[<>]+&?[ \t]*(?:[<>]?{_PARENS}|(?:{_PART})++))"
    rf"|(?P<word>\w+\+?={_PARENS}|(?:{_PART})++)"
    r"|(?P<operator>&&|\|\||[\n;&|()])",
    re.DOTALL,
)
_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)(\+?)=(.*)", re.DOTALL)
_PARAMETER = re.compile(r"\$\{?(\w+|[#@*])(?:\[[@*]\])?(?:(:?[-=])(.*)(?=\}))?\}?", re.DOTALL)
_COMPARISONS = {"=": "eq", "==": "eq", "!=": "ne"} | {f"-{name}": name for name in ("eq", "ne", "lt", "le", "gt", "ge")}
_SPLIT = "\1"
"""Separates the fields of an expanded word."""


@dataclass(frozen=True)
class Word:
    text: str
    line: int


@dataclass(frozen=True)
class Command:
    """A command that may run, with its words expanded."""

    words: tuple[Word, ...]
    variables: dict[str, str]


def read_commands(text: str, source: str) -> list[Command]:
    """The commands of the script `text`. Raises ConfigError at `source` for an unclosed quote."""
    shell = _Shell()
    for words, is_conditional in _split_statements(_from_windows(re.sub("[\0\1]", "", text)), source):
        shell.read(words, is_conditional=is_conditional)
    return shell.commands


def _from_windows(text: str) -> str:
    """A command for PowerShell or `cmd` in the syntax of `sh`; any other text as it is."""
    line_end = r" [`^][ \t]*\r?\n"
    assignment = r"(?im)^(?:\$env:|set )(\w+) *= *"
    if not (re.search(line_end, text) or re.search(assignment, text)):
        return text
    return re.sub(assignment, r"\1=", re.sub(line_end, " \\\\\n", text.replace("\\", "/")))


def _split_statements(text: str, source: str) -> Iterator[tuple[list[Word], bool]]:
    """Each statement's words, unexpanded, and whether it follows `&&` or `||`. Redirections are left out."""
    position = 0
    line = 1
    words = list[Word]()
    is_conditional = False
    while position < len(text):
        if (token := _TOKEN.match(text, position)) is None:
            found = f"cannot be read as a shell script from `{text[position:].splitlines()[0][:20]}` on"
            raise ConfigError(f"{source}:{line}", found, hint="close the quote, or keep only the training command")
        is_in_test = any(word.text == "[[" for word in words) and words[-1].text != "]]"
        if token["word"] or (token["operator"] and is_in_test):
            words.append(Word(token[0], line))
        elif (token["operator"] or token["heredoc"]) and words:
            yield words, is_conditional
            words = []
            is_conditional = token[0] in ("&&", "||")
        position = token.end()
        line = line + token[0].count("\n")
    yield words, is_conditional


@dataclass
class _Block:
    """An open `if`, loop, `case` or function. None: unknown."""

    runs: bool | None
    has_run: bool | None = False
    """Whether an earlier branch of the `if` ran."""


class _Shell:
    def __init__(self) -> None:
        self.variables = {"#": "0", "@": "", "*": ""}
        self.blocks = list[_Block]()
        self.commands = list[Command]()
        self.is_in_condition = False
        self.has_included = False
        """Whether another file may have set variables."""

    def read(self, words: list[Word], *, is_conditional: bool) -> None:
        first = words[0].text if words else ""
        if is_conditional and self.is_in_condition:
            self.blocks[-1].runs = None  # a compound condition
            return
        self.is_in_condition = first in ("if", "while") or (first == "elif" and bool(self.blocks))
        if first in ("then", "do", "function", "export", "local", "readonly"):
            self.read(words[1 + (first == "function") :], is_conditional=is_conditional)
        elif first in ("if", "while", "until", "for", "case", "{"):
            self._open_block(first, words[1:])
        elif first in ("elif", "else") and self.blocks:
            block = self.blocks[-1]
            test = first == "else" or self._test(words[1:])
            block.has_run = _any_of(block.has_run, block.runs)
            if block.has_run or test is False:
                block.runs = False
            elif None in (block.has_run, test):
                block.runs = None
            else:
                block.runs = True
            if first == "else":
                self.read(words[1:], is_conditional=False)
        elif first in ("fi", "done", "esac", "}"):
            del self.blocks[-1:]
        elif words and all(block.runs is not False for block in self.blocks):
            self._read_simple(words, is_certain=not is_conditional and all(block.runs for block in self.blocks))

    def _open_block(self, keyword: str, words: list[Word]) -> None:
        runs = self._test(words) if keyword in ("if", "while") else None
        if keyword == "while":
            runs = False if runs is False or (words and words[0].text == "getopts") else None
        self.blocks.append(_Block(runs))
        if keyword == "for" and words:
            self.variables[words[0].text] = f"\0${words[0].text}\0"
        if keyword == "{":
            self.read(words, is_conditional=False)

    def _test(self, words: list[Word]) -> bool | None:
        """The result of `[ A == B ]`, `[ -z A ]` and the like; None for any other condition."""
        texts = [self._expand(word.text, split=False) for word in words]
        if texts[:1] not in (["["], ["[["]) or any(re.search(r"[\0*?]", text) for text in texts):
            return None
        match texts[1:-1]:
            case ["-z" | "-n" as test, text]:
                return bool(text) == (test == "-n")
            case [left, test, right] if test in _COMPARISONS and not test.startswith("-"):
                return getattr(operator, _COMPARISONS[test])(left, right)
            case [left, test, right] if test in _COMPARISONS and left.isdecimal() and right.isdecimal():
                return getattr(operator, _COMPARISONS[test])(int(left), int(right))
        return None

    def _read_simple(self, words: list[Word], *, is_certain: bool) -> None:
        assigned = dict[str, str]()
        while words and (match := _ASSIGNMENT.fullmatch(words[0].text)):
            name, appends, text = match.groups()
            words = words[1:]
            is_array = text.startswith("(")
            value = self._expand_array(text) if is_array else self._expand(text, split=False)
            before = self.variables.get(name, "") + (_SPLIT if is_array else "") if appends else ""
            assigned[name] = before + value
        if not words:
            self.variables |= {name: value if is_certain else f"\0${name}\0" for name, value in assigned.items()}
            return
        fields = tuple(Word(text, word.line) for word in words for text in self._split(word.text))
        self.commands.append(Command(fields, self.variables | assigned))
        if words[0].text in ("read", "unset", "declare", "let"):
            names = (re.split(r"\W", word.text)[0] for word in words[1:])
            self.variables |= {name: f"\0${name}\0" for name in names}
        elif words[0].text in ("source", ".", "eval") and not _is_activation(fields):
            self.variables = {name: self.variables[name] for name in "#@*"}
            self.has_included = True

    def _split(self, text: str) -> list[str]:
        fields = [field for field in self._expand(text, split=True).split(_SPLIT) if field]
        return fields or ([""] if text[0] in "'\"" and "@" not in text else [])

    def _expand_array(self, text: str) -> str:
        words = (word for statement, _ in _split_statements(text[1:-1], "array") for word in statement)
        return _SPLIT.join(field for word in words for field in self._split(word.text))

    def _expand(self, text: str, *, split: bool) -> str:
        """Removes quotes and substitutes references; with `split`, unquoted ones are split at whitespace."""

        def expand_quoted(match: re.Match[str]) -> str:
            return match[0][1:].strip("\n") if match[0][0] == "\\" else self._look_up(match[0])

        def expand_part(match: re.Match[str]) -> str:
            part = match[0]
            if part[0] == '"':
                return re.sub(rf'\\[$`"\\\n]|{_REFERENCE}', expand_quoted, part[1:-1])
            if part[0] in "'\\":
                return part[1:-1] if part[0] == "'" else part[1:].strip("\n")
            value = self._look_up(part) if len(part) > 1 else part
            return re.sub(r"(\0[^\0]*\0)|\s+", lambda found: found[1] or _SPLIT, value) if split else value

        return re.sub(_PART, expand_part, text, flags=re.DOTALL)

    def _look_up(self, reference: str) -> str:
        if (match := _PARAMETER.fullmatch(reference)) is None:
            return f"\0{reference}\0"
        name, fallback, default = match.groups()
        value = self.variables.get(name)
        is_unset = (value is None and not self.has_included) or (value == "" and ":" in (fallback or ""))
        if fallback and is_unset:
            value = self._expand(default, split=False)
            self.variables |= {name: value} if "=" in fallback else {}
        return f"\0${name}\0" if value is None else value


def _any_of(first: bool | None, second: bool | None) -> bool | None:
    """`first or second`, where None stands for unknown."""
    if first or second:
        return True
    return None if None in (first, second) else False


def _is_activation(words: tuple[Word, ...]) -> bool:
    """Whether a `source` or `eval` only activates a Python environment."""
    return any(re.search(r"activate|conda|bashrc", word.text) for word in words)
