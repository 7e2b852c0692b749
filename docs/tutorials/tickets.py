"""Prints made-up helpdesk tickets as CSV, each with the team that handles it: the data of the tutorials."""

from __future__ import annotations

import argparse
import csv
import itertools
import random
import sys

SUBJECTS = {
    "accounts": ("my password", "my login", "the two-factor code", "my user profile", "single sign-on"),
    "hardware": ("my laptop", "the printer", "my monitor", "the keyboard", "my headset"),
    "network": ("the VPN", "the wifi", "the proxy", "the firewall", "our internet line"),
    "payroll": ("my payslip", "my salary", "the bonus", "my tax form", "the overtime pay"),
}
COMPLAINTS = (
    "Something is wrong with {}.",
    "Who can help me with {}?",
    "I have a question about {}.",
    "There is a problem with {} again.",
    "Please have a look at {}.",
    "Since Monday I have had trouble with {}.",
)
ENDINGS = ("", " Thanks!", " It is urgent.")


def make_tickets() -> list[tuple[str, str]]:
    """Every ticket with its team, always in the same shuffled order."""
    tickets = [
        (complaint.format(subject) + ending, team)
        for team, subjects in SUBJECTS.items()
        for subject, complaint, ending in itertools.product(subjects, COMPLAINTS, ENDINGS)
    ]
    random.Random(0).shuffle(tickets)
    return tickets


NUM_EXPORTED = 200
"""The others are new tickets, on which no model is trained."""


def mislabel(tickets: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """`tickets`, of which every fifth has one of the other teams."""
    generator = random.Random(0)
    noisy = list(tickets)
    for index in range(0, len(tickets), 5):
        text, team = tickets[index]
        others = [other for other in SUBJECTS if other != team]
        noisy[index] = (text, generator.choice(others))
    return noisy


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faulty", action="store_true", help="shift the teams' names by one, as a bad export might")
    parser.add_argument("--noisy", action="store_true", help="give every fifth ticket a wrong team")
    parser.add_argument("--new", action="store_true", help="print 40 tickets that are not in the export")
    options = parser.parse_args()
    teams, tickets = list(SUBJECTS), make_tickets()
    names = dict(zip(teams, teams[1:] + teams[:1] if options.faulty else teams, strict=True))
    chosen = tickets[NUM_EXPORTED:][:40] if options.new else tickets[:NUM_EXPORTED]
    if options.noisy:
        chosen = mislabel(chosen)
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(("ticket", "team"))
    writer.writerows((text, names[team]) for text, team in chosen)


if __name__ == "__main__":
    main()
