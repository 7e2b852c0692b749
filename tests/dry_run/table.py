"""Prints the manual's table of dry runs, from the JUnit report of `make test-dry-run`.

make test-dry-run ARGS="--full-size -o junit_family=xunit1 --junitxml=build/dry-run.xml"
.venv/bin/python -m tests.dry_run.table build/dry-run.xml
"""

import json
import sys
from xml.etree import ElementTree


def main(path: str) -> None:
    print("| config | planned GB | peak tensors, GB | launches | host syncs |\n|---|--:|--:|--:|--:|")
    found = ElementTree.parse(path).iterfind(".//property[@name='row']")
    for name, planned, peak, launches, syncs in sorted(json.loads(one.attrib["value"]) for one in found):
        print(f"| `{name}` | {planned / 1e9:.1f} | {peak / 1e9:.1f} | {launches:.0f} | {syncs} |")


main(sys.argv[1])
