"""Plays the helpdesk app of endpoint.md: has an endpoint route new tickets, and counts how many it gets right."""

from __future__ import annotations

import argparse
import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice

import httpx
from openai import OpenAI
from tickets import NUM_EXPORTED, make_tickets


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the endpoint's address, without /v1")
    parser.add_argument("--tickets", type=int, default=20, help="how many tickets to send")
    parser.add_argument("--users", type=int, default=1, help="how many to send at once")
    parser.add_argument("--score", action="store_true", help="tell the endpoint which answers were right")
    options = parser.parse_args()
    client = OpenAI(base_url=f"{options.url}/v1", api_key=os.environ["LMRAY_API_KEY"])

    def route(ticket: tuple[str, str]) -> bool:
        text, team = ticket
        messages = [{"role": "user", "content": text}]
        response = client.chat.completions.create(model="router", messages=messages, max_tokens=8, temperature=0)
        is_right = response.choices[0].message.content == team
        if options.score:
            headers = {"Authorization": f"Bearer {os.environ['ADMIN_KEY']}"}
            score = {"id": response.id, "score": float(is_right)}
            httpx.post(
                f"{options.url}/admin/canaries/scores", json=score, headers=headers, timeout=60
            ).raise_for_status()
        return is_right

    started = time.monotonic()
    with ThreadPoolExecutor(options.users) as pool:
        results = list(pool.map(route, islice(cycle(make_tickets()[NUM_EXPORTED:]), options.tickets)))
    print(f"{sum(results)} of {len(results)} tickets reached the right team, in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    main()
