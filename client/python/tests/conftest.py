"""These tests need a running cluster, which they find as `ebb` does: tests/e2e/python.py has one."""

import subprocess
import sys
import textwrap
import uuid

import pytest

import ebbtide


@pytest.fixture(scope="session")
def client():
    with ebbtide.Client() as client:
        yield client


@pytest.fixture
def top():
    """A path that no other test uses."""
    return f"tests/{uuid.uuid4().hex}"


@pytest.fixture
def program(tmp_path, top):
    """Runs a script with `ebbtide` and `top`, and returns its output. It must end well, and write
    nothing to standard error."""

    def run(text, *arguments):
        script = tmp_path / "script.py"
        script.write_text(f"import ebbtide, os, sys\ntop = {top!r}\n{textwrap.dedent(text)}")
        command = [sys.executable, "-W", "ignore::DeprecationWarning", script, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    return run
