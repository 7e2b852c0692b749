"""An app that calls an endpoint until it is killed: `python steady_client.py URL MODEL KEY_FILE`.

Prints a line of JSON for each request: when it was sent and answered, its status, and the version that answered.
"""

import json
import sys
import time
from pathlib import Path

import httpx

INTERVAL_S = 0.25
MAX_REQUESTS = 6000


def main(url: str, model: str, key_file: str) -> None:
    headers = {"Authorization": f"Bearer {Path(key_file).read_text().strip()}"}
    body = {"model": model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2}
    with httpx.Client(headers=headers, timeout=120, trust_env=False) as client:
        for _ in range(MAX_REQUESTS):
            row = {"sent_at": time.time(), "status": 0, "version": None}
            try:
                response = client.post(f"{url}/v1/chat/completions", json=body)
                row |= {"status": response.status_code, "version": response.headers.get("x-lmray-version")}
            except httpx.TransportError:
                pass  # the status 0 says that nothing answered
            print(json.dumps(row | {"ended_at": time.time()}), flush=True)
            time.sleep(INTERVAL_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
