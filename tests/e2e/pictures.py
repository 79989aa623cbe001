#!/usr/bin/env python3
"""Takes the pictures of the page and of `ebb top` from a real cluster, in about five minutes.

tests/e2e/pictures.py target/debug/ebb DIRECTORY

docs/images/page.png is `readme-light.png`, and docs/images/page-phone.png is `phone-top-dark.png`.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

import harness
from browser import browser
from front import refuse
from harness import cluster, wait_for
from page import MIB, link_of, put
from users import team

# Reads all shards and writes a checkpoint, again and again, with a pause of $0 seconds.
TRAINING = """while [ ! -e "$2" ]; do
    for f in data/shard-*; do dd if=$f of=/dev/null bs=4M iflag=direct status=none; sleep $0; done
    cp "$1" users/ada/checkpoint-$((n = (n + 1) % 3)).pt
done"""


def main(out):
    with cluster(s3="any", nodes=1, size="256MiB", flush_after_ms=8000) as c, browser() as b:

        def take(name, width=1280, height=None, schemes=("light", "dark"), scale=1):
            (out / f"{name}.txt").write_text(c.ebb("top").stdout)
            for scheme in schemes:
                b.screen(width, 900, dark=scheme == "dark", scale=scale)
                b.click("#reload")
                b.js("document.activeElement.blur(), scrollTo(0, 0)")
                b.call("Input.dispatchMouseEvent", type="mouseMoved", x=0, y=0)
                time.sleep(1)  # For the transitions of the page.
                b.picture(out / f"{name}-{scheme}.png", height)
            (out / f"{name}.json").write_text(c.ebb("top", "--json").stdout)

        def train(seconds, *pauses):
            """Starts one worker for each pause, and lets all work for so many seconds."""
            stop.unlink(missing_ok=True)
            command = ["bash", "-c", TRAINING]
            arguments = [c.dir.parent / "source", stop]
            workers.extend(subprocess.Popen([*command, str(p), *arguments], cwd=m) for p in pauses)
            time.sleep(seconds)

        def rest():
            stop.touch()
            while workers:
                workers.pop().wait()

        workers, stop = [], c.dir.parent / "stop"
        for i in range(12):
            c.s3.put(f"data/shard-{i:03}.tar", os.urandom(24 * MIB))
        for name, size in (("README.md", 3000), ("vocabulary.json", MIB), ("model.onnx", 40 * MIB)):
            c.s3.put(name, os.urandom(size))
        b.open(link_of(c))
        b.sees("#headline")
        time.sleep(10)  # So that the chart has a line.
        take("idle")
        ada, _ = team(c)
        c.ebb("volume", "quota", "/users/ada", "--bytes", "1GiB")
        put(c, "/users/bob/features.parquet", 24 * MIB)
        m = c.mount()
        c.ebb("scale", "auto", "--min", 1, "--max", 3)
        train(25, 0.8)
        train(25, 0.2)
        train(20, 0.05, 0)
        rest()
        train(20, 0.6)
        # A job's files need a further node.
        job = ada.ebb("job", "begin", "--label", "tokenize").stdout.strip()
        for i in range(14):
            c.ebb("cp", c.dir.parent / "source", f"ebb:{job}/part-{i}")
            if i == 6:
                train(10, 0.2)
        c.ebb("rm", *(f"{job}/part-{i}" for i in range(1, 14)))
        train(25, 0, 0)
        rest()
        train(35, 0.3)
        c.ebb("warm", "/vocabulary.json")
        put(c, "/results.csv", 30 * MIB)
        take("load")
        take("readme", height=722, schemes=["light"])
        take("phone", width=390, scale=2)
        take("phone-top", width=390, height=790, schemes=["dark"])
        rest()
        c.ebb("job", "end", "tokenize")
        # The last groups leave their nodes only after a flush, and S3 is slow.
        c.s3.front.bytes_per_s = 2 * MIB
        put(c, "/results.csv", 40 * MIB)
        c.ebb("scale", 0)
        b.sees("#tanks", "draining")
        take("shrinking")
        c.s3.front.bytes_per_s = 0
        wait_for("zero nodes", lambda: not c.status()["map"]["nodes"], 120)
        b.sees("#tanks", "Low tide")
        take("zero")
        c.s3.front.rule = lambda r: refuse(503, "ServiceUnavailable")
        (m / "users/ada/checkpoint-0.pt").write_bytes(os.urandom(20 * MIB))
        b.sees("#headline", "don't reach the bucket")
        time.sleep(15)  # So that the chart shows the outage.
        take("s3-away")
        c.s3.front.rule = None
        b.open(ada.ebb("page", "--url", link_of(c).partition("#")[0]).stdout.strip())
        b.click("#show-bill")
        take("user", schemes=["light"])
        with harness.paused_process(c.pid("meta")):
            b.sees("#notice", "doesn't answer")
            b.picture(out / "cluster-away.png")
        b.click("#sign-out")
        b.picture(out / "sign-in.png")


if __name__ == "__main__":
    harness.EBB = os.path.abspath(sys.argv[1])
    main(Path(sys.argv[2]))
