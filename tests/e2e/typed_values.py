"""Sizes, durations, paths and small files, as people type and save them."""

import json
import tomllib
from pathlib import Path

from bad_input import refused
from gateway import MIB, variables
from harness import Cluster, check, cluster


def set_home(c: Cluster) -> Path:
    """Gives the cluster's commands a home directory of their own, and returns it."""
    c.extra_env["HOME"] = str(c.dir.parent)
    return c.dir.parent


def test_options_take_units() -> None:
    with cluster(nodes=1, size="512Mi") as c:
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/ada", "--owner", "ada", "--bytes", "3Gi")
        c.ebb("token", "create", "--user", "ada", "--for", "1w")
        refused(
            c.ebb("token", "create", "--user", "ada", "--for", "30", ok=False), 2, "with its unit"
        )
        for since in "today", "1w", "2 days ago", "2026-12-01":
            c.ebb("usage", "--since", since)
        refused(c.ebb("down", "--timeout", "500ms", ok=False), 2, "multiple of 1s")
        c.ebb("down", "--timeout", "1m30s")


def test_settings_take_units_and_are_stored_as_numbers() -> None:
    """Older releases read only numbers."""
    with cluster(start=False) as c:
        file = set_home(c) / "typed.toml"
        up = "up", "--detach", "--nodes", 1, "--size", "512MiB", f"--config={file}"
        file.write_text('flush_after_ms = "soon"')
        refused(c.ebb(*up, ok=False), 2, "flush_after_ms", "with its unit")
        file.write_text('arena_bytes = "64MiB"\nflush_after_ms = "1.5s"\n')
        c.ebb(*up)
        stored = tomllib.loads((c.dir / "cluster.toml").read_text())
        check((stored["arena_bytes"], stored["flush_after_ms"]) == (64 * MIB, 1500), stored)


def test_a_tilde_is_the_home_directory() -> None:
    with cluster(nodes=1) as c:
        home, address = set_home(c), c.status()["voters"][0]["address"]
        c.ebb("status", "--dir=~/cluster")
        c.ebb("user", "add", "ada")
        (home / "token").write_text(c.ebb("token", "create", "--user", "ada").stdout)
        c.mount("mnt", "-o", "token_file=~/token,cache_dir=~/cache,cache_size=64Mi")
        check((home / "cache").is_dir(), "the cache is in the home directory")
        (home / "data.toml").write_text(f'dir = "~/d"\nkey_file = "~/k"\nmeta = ["{address}"]')
        refused(c.ebb("serve", "data", "--config=~/data.toml", ok=False), 1, f"{home}/k")


def test_a_key_or_token_file_may_have_a_byte_order_mark() -> None:
    with cluster(nodes=1) as c:
        file, address = c.dir.parent / "secret", c.status()["voters"][0]["address"]
        c.ebb("user", "add", "ada")
        token, key = c.ebb("token", "create", "--user", "ada").stdout, (c.dir / "key").read_text()
        for option, text in ("--token-file", token), ("--key-file", key):
            for encoding in "utf-8-sig", "utf-16":
                file.write_text(text, encoding, newline="\r\n")
                c.ebb("volume", "list", "--cluster", address, option, file)


def test_aws_credentials_may_have_a_byte_order_mark() -> None:
    with cluster(start=False, s3="ebb") as c:
        file, names = c.dir.parent / "credentials", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
        lines = [f"{name.lower()} = {c.extra_env[name]}\n" for name in names]
        file.write_text("".join(["[default]\n", *lines]), "utf-8-sig")
        c.extra_env |= dict.fromkeys(names, "")
        c.extra_env |= {
            "AWS_SHARED_CREDENTIALS_FILE": str(file),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        c.up(nodes=1)


def test_a_large_file_is_no_token_key_or_settings() -> None:
    with cluster(nodes=1) as c:
        large, data = c.dir.parent / "model.bin", c.dir.parent / "data.toml"
        large.write_bytes(b"x" * (MIB + 1))
        address, url = c.status()["voters"][0]["address"], variables(c)["AWS_ENDPOINT_URL"]
        settings = {"dir": str(c.dir.parent / "d"), "key_file": str(large), "meta": [address]}
        data.write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in settings.items()))
        for command in [
            ["status", "--token-file", large],
            ["status", "--cluster", address, "--key-file", large],
            ["login", "--gateway", url, "--jwt-file", large, "--token-file", c.dir.parent / "t"],
            ["up", "--detach", "--config", large],
            ["doctor", "--config", large],
            ["serve", "meta", "--config", large],
            ["serve", "data", "--config", data],
        ]:
            done = c.ebb(*command, ok=False)
            said = (done.stderr + done.stdout)[:1000]
            is_named = str(large) in said and "at most 1 MiB" in said
            check(done.returncode and is_named, f"{command}: {said}")
