"""Shell scripts are read as bash would run them; what cannot be known stays unresolved."""

import subprocess

import pytest

from lmray.cli.convert.shell import UNRESOLVED, read_commands
from lmray.errors import ConfigError

SCRIPTS = (
    'a=1; b="$a 2"\nshow $b "$b" \'$b\' \\$b "" x#y # comment',
    "show --a 1 \\\n  --b 0\\\n  --c=3 > /dev/null 2>&1 >&3",
    'export a=${UNSET_HERE:-x}; b=; c=${b:-"y z"}; : ${d:=4}; show $a "$c" $d ${1:-first} "$@"',
    'o="--a 1"; o+=" --b 2"; r=(--c "3 4"\n --d); r+=(5); show $o "${r[@]}"',
    'k=b\nif [ "$k" == a ]; then v=1\nelif [[ $k = b ]]; then v=2\nelse v=3\nfi\nshow $v',
    'k=c\nif [ -z "$k" ]; then v=1; elif [ $# -ge 1 ]; then v=2; else v=3; fi; show $v',
    'v=1\nwhile [[ $# -ge 1 ]]; do\n case $1 in\n -v|--v) v="$2"; shift ;;\n *) exit 1\n esac\ndone\nshow $v',
    'd=$(cd "$(dirname $0)"/..; pwd)\ncat > /dev/null <<EOF\ndon\'t\nEOF\nshow 1 | cat',
)


def read_show(script: str) -> list[str]:
    (command,) = (command for command in read_commands(script, "run.sh") if command.words[0].text == "show")
    return [word.text for word in command.words[1:]]


def test_words_are_those_that_bash_passes():
    for script in SCRIPTS:
        defined = 'exec 3>&1; show() { printf "%s\\0" "$@" >&3; }\n'
        expected = subprocess.run(["bash", "-c", defined + script], capture_output=True, text=True, check=True).stdout
        assert read_show(script) == expected.split("\0")[:-1], script


def test_what_depends_on_running_is_unresolved():
    for script in (
        "show $HOME",
        "show $1",
        "v=$(date); show x$v",
        "v=a.b; show ${v%.b}",
        "v=1; if [ -f x ]; then v=2; fi; show $v",
        "v=1; if [ a = a ] && grep -q a b; then v=2; fi; show $v",
        "v=1; test -f x && v=2; show $v",
        "v=1; set_it() { v=2; }; show $v",
        "for v in 1 2; do show $v; done",
        "v=1; source other.sh; show $v",
        "source other.sh; show ${v:-1}",
        "v=1; read v; show $v",
    ):
        assert UNRESOLVED.search(read_show(script)[0]), script


def test_an_unclosed_quote_is_located():
    with pytest.raises(ConfigError, match=r"run\.sh:2"):
        read_commands("a=1\nshow 'x", "run.sh")
