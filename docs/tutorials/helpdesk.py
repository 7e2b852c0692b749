"""Plays the helpdesk app of endpoint.md: has an endpoint route new tickets, and gives the unsure ones to a person."""

from __future__ import annotations

import argparse
import os
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice

import httpx
from openai import OpenAI
from tickets import NUM_EXPORTED, make_tickets

MIN_CONFIDENCE = 0.8
"""The training run's report says what share of the tickets each threshold routes, and how many of those rightly."""
PERSON = "a person"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the endpoint's address, without /v1")
    parser.add_argument("texts", nargs="*", help="tickets of your own, in place of the made-up ones")
    parser.add_argument("--tickets", type=int, default=20, help="how many tickets to send")
    parser.add_argument("--users", type=int, default=1, help="how many to send at once")
    parser.add_argument("--score", action="store_true", help="tell the endpoint which answers were right")
    options = parser.parse_args()
    client = OpenAI(base_url=f"{options.url}/v1", api_key=os.environ["LMRAY_API_KEY"])
    question = client.models.retrieve("router").to_dict()["question"]  # the one that it was trained on

    def route(text: str, team: str | None = None) -> str:
        decision = client.decisions.create(model="router", input=text, questions=[question])
        (answer,) = decision.answers
        destination = answer.choice if answer.confidence >= MIN_CONFIDENCE else PERSON
        if team is None:
            print(f"{text} -> {destination} ({answer.choice}: {answer.confidence:.2f})")
        elif options.score:
            headers = {"Authorization": f"Bearer {os.environ['ADMIN_KEY']}"}
            score = {"id": decision.id, "score": float(answer.choice == team)}
            url = f"{options.url}/admin/canaries/scores"
            httpx.post(url, json=score, headers=headers, timeout=60).raise_for_status()
        return destination

    if options.texts:
        for text in options.texts:
            route(text)
        return

    texts, teams = zip(*islice(cycle(make_tickets()[NUM_EXPORTED:]), options.tickets), strict=True)
    with ThreadPoolExecutor(options.users) as pool:
        destinations = list(pool.map(route, texts, teams))
    num_right = sum(destination == team for destination, team in zip(destinations, teams, strict=True))
    print(f"{num_right} of {len(teams)} tickets reached the right team, and {destinations.count(PERSON)} a person")


if __name__ == "__main__":
    main()
