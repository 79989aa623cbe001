"""The cheap S3 of scripts/compare: a process of bench/cheap-s3, and its control requests."""

import json
import subprocess
import urllib.parse
import urllib.request

import harness
from buckets import BUCKET, KEY

CHEAP, PROGRAM = "cheap", "ebb-cheap-s3"


class CheapS3:
    """The caller ends `process`."""

    bucket = BUCKET

    def __init__(self) -> None:
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen([PROGRAM], text=True, **streams)
        with self.process.stdout as output:
            self.url = output.readline().strip()
        harness.check(self.url, f"{PROGRAM} has not started")
        self.env = {
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": KEY,
            "AWS_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "S3_ENDPOINT_URL": self.url,
        }
        # For `ebb up`.
        self.options = {"bucket": f"s3://{self.bucket}", "s3_endpoint": self.url}

    def ask(self, command: str, body: bytes | None = None) -> dict:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{self.url}/_{command}", body, harness.HANG_SECONDS) as reply:
            return json.load(reply)

    def add_noise(self, directory: str, count: int, size: int, directories: int = 0) -> None:
        """Makes `DIRECTORY/0000000` and so on, or spreads them over subdirectories."""
        query = dict(prefix=f"{directory}/", count=count, bytes=size, directories=directories)
        self.ask(f"noise?{urllib.parse.urlencode(query)}", b"")

    def counts(self) -> dict[str, int]:
        kinds = self.ask("counts")
        totals = {f"s3_{n}": sum(c[n] for c in kinds.values()) for n in ("requests", "bytes")}
        return totals | {f"s3.{kind}": counts["requests"] for kind, counts in kinds.items()}

    def take_peaks(self) -> dict[str, int]:
        return {f"peak.s3.{kind}": peak for kind, peak in self.ask("peaks").items()}
