"""A real S3 server: SeaweedFS, on loopback, without telemetry."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import boto3
import psutil
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.buckets import NO_CLOUD, NOWHERE
from tests.cluster.programs import require_program

KEY, SECRET = NO_CLOUD["AWS_ACCESS_KEY_ID"], NO_CLOUD["AWS_SECRET_ACCESS_KEY"]


class SeaweedFS:
    """The S3 gateway of a running server."""

    def __init__(self, port: int):
        self.url, self._numbers = f"http://127.0.0.1:{port}", count()
        self._client = boto3.client(
            "s3",
            endpoint_url=self.url,
            aws_access_key_id=KEY,
            aws_secret_access_key=SECRET,
            config=Config(retries={"total_max_attempts": 1}),
        )

    def new_bucket(self) -> str:
        """URL of an empty bucket."""
        name = f"bucket-{next(self._numbers)}"
        self._client.create_bucket(Bucket=name)
        return f"s3://{name}"

    def accepts_writes(self) -> bool:
        try:
            self._client.put_object(Bucket=self.new_bucket().removeprefix("s3://"), Key="probe", Body=b"1" * 4096)
        except BotoCoreError, ClientError:
            return False
        return True


@contextmanager
def run_seaweedfs(folder: Path) -> Iterator[SeaweedFS]:
    """Master, volume server, filer and S3 gateway in one process, whose data and log are in `folder`."""
    identity = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}), encoding="utf-8")
    # Each bucket gets volumes of its own, seven at a time by default.
    (folder / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n", encoding="utf-8")
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    free: set[int] = set()
    while len(free) < len(names):
        free.add(free_port())
    ports = dict(zip(names, free, strict=True))
    options = {"dir": folder, "ip": "127.0.0.1", "ip.bind": "127.0.0.1", **ports}
    options |= {"master.telemetry": "false", "master.telemetry.url": NOWHERE, "master.electionTimeout": "1s"}
    options |= {"volume.max": 1000, "master.volumeSizeLimitMB": 1000}
    options |= {"s3": "true", "s3.config": "s3.json", "s3.port.iceberg": 0}
    options |= {"s3.localSocket": "s3.sock", "filer.localSocket": "filer.sock"}
    command = [require_program("weed"), "server", *(f"-{name}={value}" for name, value in options.items())]
    with open(folder / "weed.log", "wb") as log:
        environment = {"HOME": str(folder), "PATH": os.defpath}
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
    try:
        server = SeaweedFS(ports["s3.port"])
        wait_until(lambda: process.poll() is not None or server.accepts_writes(), "SeaweedFS starts", timeout_s=90)
        assert process.poll() is None, (folder / "weed.log").read_text(encoding="utf-8")[-3000:]
        sockets = psutil.Process(process.pid).net_connections("inet")
        assert {one.laddr.ip.removeprefix("::ffff:") for one in sockets} == {"127.0.0.1"}
        yield server
    finally:
        process.kill()
        process.wait()
        for port in free:  # it offers each gRPC port on a socket as well, always there
            for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                path.unlink()
