"""The commands in the pages for users work.

A page's `console` blocks run as one script, in their order, in an empty home directory. The lines
below a command must be in its output, where `…` is any text. A `python` block that begins with
`# NAME.py` is a file for them. `s3://my-bucket` is on a real S3 server.

Commands that can't run here are only compared with `--help`, like each `ebb …` in the text.
"""

import functools
import importlib.util
import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import chart
import harness
from harness import Skipped, check, cluster, free_port, slow

ROOT = Path(__file__).resolve().parents[2]
TOOLS = Path(os.environ.get("EBB_TOOLS", ROOT / "target/tools"))
# `scripts/test all` makes this environment, with PyTorch, dask and `datasets`.
LARGE = TOOLS / "conda/pytorch-cpu/bin/python"

# Commands with one of these texts don't run.
NOT_RUN = {
    "scripts/": "it builds, or runs until Ctrl-C",
    "cargo ": "it builds",
    "ebb bench": "benches.py runs it",
    "kubectl": "it needs Kubernetes",
    "export AWS_": "the test has its own key",
    "INTELLIGENT_TIERING": "only AWS has that class",
    "--address 10.0.0.1": "it needs other machines: sizing.py has them",
    "4294967297-42": "no call has failed",
}
# The commands of these pages are run by the tests of their topics.
ELSEWHERE = {"docs/run/INSTALL.md", "docs/run/KUBERNETES.md"}
# These sections are examples of their own, and no part of their page's script.
OWN_EXAMPLES = {
    "docs/use/GUIDE.md": ["Five minutes", "Moving from Mountpoint or JuiceFS"],
    "docs/use/SERVE-A-MODEL.md": ["A shared model cache"],
    "docs/use/TRAIN.md": ["PyTorch's distributed checkpoints", "Slurm and spot machines"],
    "docs/use/JOBS.md": ["A pipeline with jobs"],
    "docs/use/GATEWAY.md": ["Spark"],
    "docs/use/CACHE.md": ["Keep data on the data nodes"],
    "docs/run/BUCKETS.md": ["More buckets"],
    "docs/run/OPERATIONS.md": ["Zones"],
    "docs/run/WATCH.md": ["Metrics"],
}

STARTED = "mkdir -p ~/tide; ebb up --mount ~/tide --detach"
# Each `ebb up` of a page with this is an example of its own.
EACH_UP_ANEW = """
ebb() {
  if [ "$1" = up ] && [ -e ~/.ebb ]; then
    for m in ~/tide ~/images; do ! mountpoint -q $m || command ebb umount $m; done
    command ebb down && rm -r ~/.ebb
  fi
  command ebb "$@"
}
"""
# In place of a download, so that the test doesn't depend on the network.
MODEL_HUB = """
hf() {
  mkdir minilm
  python3 -c 'import numpy, safetensors.numpy as s
s.save_file({"w": numpy.ones(5 << 20, "f4")}, "minilm/model.safetensors")'
}
"""
# An object as Mountpoint writes it, and a directory in place of a mount of JuiceFS.
OTHER_FILE_SYSTEMS = """
python3 -c 'import boto3
boto3.client("s3").put_object(Bucket="my-bucket", Key="data/scores.csv", Body=b"1,2")'
mkdir -p jfs/.trash jfs/run/empty && touch jfs/.accesslog jfs/.config jfs/.stats
head -c 5M /dev/urandom > jfs/run/weights && echo text > jfs/run/notes
ln jfs/run/weights jfs/run/best && ln -s run jfs/latest
"""
# DuckDB's program would download its extension for S3. This makes the table, too.
DUCKDB = """
duckdb() {
  python3 -c 'import duckdb, importlib.util, pathlib, sys
package = pathlib.Path(importlib.util.find_spec("duckdb_extension_httpfs").origin).parent
duckdb.load_extension(str(next(package.rglob("httpfs.duckdb_extension"))))
duckdb.sql("SELECT 1").write_parquet("s3://ebb/table/1.parquet")
print(duckdb.sql(sys.argv[2]))' "$@"
}
"""
# The buckets of a team and of a user, and that user's credentials.
MORE_BUCKETS = """
python3 -c 'import boto3
for name in "team-results", "ada-data": boto3.client("s3").create_bucket(Bucket=name)'
echo "[default]
aws_access_key_id = $AWS_ACCESS_KEY_ID
aws_secret_access_key = $AWS_SECRET_ACCESS_KEY" > ada.credentials
"""


def users_pages():
    """The pages for those who use or run Ebbtide, as paths from the root."""
    found = [*ROOT.glob("docs/use/*.md"), *ROOT.glob("docs/run/*.md")]
    return ["README.md", *sorted(str(page.relative_to(ROOT)) for page in found)]


def section(text, heading):
    return text.split(f"\n## {heading}\n", 1)[1].partition("\n## ")[0]


def blocks(page, language, heading=None):
    """The fenced blocks of one section of a page, or of all but its `OWN_EXAMPLES`."""
    text = (ROOT / page).read_text()
    if heading:
        text = section(text, heading)
    else:
        for own in OWN_EXAMPLES.get(page, []):
            text = text.replace(section(text, own), "")
    found = re.findall(rf"^ *```{language}\n(.*?)^ *```", text, re.M | re.S)
    return [textwrap.dedent(block) for block in found]


def commands(page, heading=None):
    """Each command of the `console` blocks, with the lines of output that the page shows."""
    for block in blocks(page, "console", heading):
        for entry in re.split(r"^\$ ", block, flags=re.M)[1:]:
            command, *shown = entry.splitlines()
            if command.endswith(" '"):
                # The other lines are a quoted script.
                command, shown = entry.rstrip(), []
            yield command, shown


def shell(c, *arguments, **more):
    """Runs bash with this `ebb` and this Python, and returns the exit code and the output."""
    path = [Path(harness.EBB).parent, Path(sys.executable).parent, os.environ["PATH"]]
    env = c.env() | {"PATH": ":".join(map(str, path))} | more
    # A file, not a pipe: servers that the script starts may keep it open.
    with open(c.dir.parent / "output", "w+") as output:
        code = subprocess.call(
            ["bash", *arguments],
            env=env,
            cwd=c.dir.parent,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        output.seek(0)
        return code, output.read()


def run(page, before="", instead=None, s3=None, needs=(), compare=True, heading=None):
    """Runs `before`, then the page, or its section with this `heading`. `instead` has texts of the
    page, and those for this machine."""
    is_module = lambda name: isinstance(name, str) and importlib.util.find_spec(name)
    if missing := [n for n in needs if not (shutil.which(n) or is_module(n))]:
        raise Skipped(f"{missing[0]} is not installed")
    with cluster(start=False) as c:
        home = c.dir.parent
        c.dir, c.runs_final_fsck = home / ".ebb", False
        c.mounts += [home / "tide", home / "images", home / "server"]
        instead = dict(instead or {})
        if s3:
            c.extra_env["MINIO_KMS_SECRET_KEY"] = f"KEY:{'A' * 43}="
            c.use_s3(s3)
            c.extra_env["AWS_ENDPOINT_URL"] = c.s3.url
            instead["http://minio.example.com:9000"] = c.s3.url
            for bucket in "my-bucket", "open-data":
                c.s3.boto.create_bucket(Bucket=bucket)
        for block in blocks(page, "python", heading):
            if name := re.match(r"# (\w+\.py)\n", block):
                (home / name[1]).write_text(block)
        steps = [s for s in commands(page, heading) if not any(text in s[0] for text in NOT_RUN)]
        script = f"set -e -o pipefail\n{before}\n"
        for command, _ in steps:
            here = functools.reduce(lambda c, pair: c.replace(*pair), instead.items(), command)
            # `set -e` alone lets the first command of `a && b` fail.
            script += f"echo {shlex.quote('$ ' + command)}\n{here}\n[ $? = 0 ]\n"
        code, said = shell(c, "-c", script, HOME=str(home))
        check(code == 0, f"{page}: exit {code}:\n{said[-3000:]}")
        for (_, shown), output in zip(steps, re.split(r"^\$ ", said, flags=re.M)[1:]):
            for line in shown if compare else ():
                pattern = ".*".join(map(re.escape, line.split("…")))
                check(re.search(f"^{pattern}$", output, re.M), f"{page}: no '{line}' in $ {output}")
    return f"{len(steps)} commands"


def test_the_readme():
    before = "echo weights > model.safetensors"
    # The harness has no AWS CLI in the short form.
    return run("README.md", before, {"aws s3 ls": "s5cmd ls"}, s3="any", needs=["s5cmd"])


def test_the_first_five_minutes():
    before = "mkdir -p some/folder && echo text > some/folder/file"
    return run("docs/use/GUIDE.md", before, s3="any", needs=["s5cmd"], heading="Five minutes")


def test_the_book_is_small_and_its_chart_is_current():
    readme, *pages = ((ROOT / page).read_text() for page in users_pages())
    words = sum(len(page.split()) for page in pages)
    check(len(readme) <= 6_000, f"the README has {len(readme)} characters")
    check(len(pages) <= 25 and words <= 45_000, f"{len(pages)} pages have {words} words")
    check(chart.PICTURE.read_text() == chart.draw(), "run tests/e2e/chart.py")
    return f"{len(readme)} characters; {len(pages)} pages, {words} words"


@slow
def test_serve_a_model():
    return run("docs/use/SERVE-A-MODEL.md", MODEL_HUB, needs=["safetensors", "numpy"])


@slow
def test_a_second_mount_loads_a_model_from_the_shared_cache():
    # This test downloads the model again. If `need_model` couldn't, the hub is out of reach.
    if not (TOOLS / "minilm/model.safetensors").exists():
        raise Skipped("the model is not downloaded")
    needs = ["huggingface_hub", "safetensors", "numpy"]
    return run("docs/use/SERVE-A-MODEL.md", needs=needs, heading="A shared model cache")


@slow
def test_train_with_checkpoints():
    return run("docs/use/TRAIN.md", s3="any")


@slow
def test_distributed_checkpoints_of_pytorch():
    torchrun = LARGE.with_name("torchrun")
    before = f'torchrun() {{ {shlex.quote(str(torchrun))} "$@"; }}'
    heading = "PyTorch's distributed checkpoints"
    return run("docs/use/TRAIN.md", before, s3="any", needs=[torchrun], heading=heading)


@slow
def test_spark_through_the_gateway():
    # `scripts/test all` has downloaded the connector into this directory.
    ivy = shlex.quote(f"spark.jars.ivy={TOOLS / 'ivy'}")
    before = f'spark-submit() {{ command spark-submit --conf {ivy} "$@"; }}'
    needs = ["java", "spark-submit"]
    return run("docs/use/GATEWAY.md", before, s3="any", needs=needs, heading="Spark")


def test_a_pipeline_with_jobs():
    return run("docs/use/JOBS.md", heading="A pipeline with jobs")


@slow
def test_the_guide():
    before = f"{EACH_UP_ANEW}\necho 1,2 > scores.csv"
    then = f"{STARTED} --bucket s3://my-bucket && mkdir ~/tide/results ~/tide/images &&"
    first = "setfattr -n user.ebb.durability"
    return run("docs/use/GUIDE.md", before, {first: f"{then} {first}"}, s3="any")


@slow
def test_moving_from_mountpoint_or_juicefs():
    before, heading = EACH_UP_ANEW + OTHER_FILE_SYSTEMS, "Moving from Mountpoint or JuiceFS"
    return run("docs/use/GUIDE.md", before, s3="any", needs=["rsync"], heading=heading)


@slow
def test_the_page_of_buckets():
    return run("docs/run/BUCKETS.md", EACH_UP_ANEW, s3="minio")


@slow
def test_the_page_of_more_buckets():
    return run("docs/run/BUCKETS.md", MORE_BUCKETS, s3="any", heading="More buckets")


@slow
def test_the_page_of_undo():
    instead = {
        "ebb flush --wait": "ebb flush --wait | tee said",
        "2026-12-28T09:00:07Z": "$(sed -n 's/^clean cut: //p' said)",
    }
    return run("docs/use/UNDO.md", instead=instead, s3="minio", needs=["aws"])


@slow
def test_the_page_of_users():
    port = free_port()
    before = f"ebb up --address 127.0.0.1:{port} --detach; mkdir tide results"
    return run("docs/run/USERS.md", before, {"10.0.0.1:7400": f"127.0.0.1:{port}"}, compare=False)


@slow
def test_the_page_of_the_gateway():
    needs = ["aws", "s5cmd", "rclone", "duckdb_extension_httpfs"]
    return run("docs/use/GATEWAY.md", f"{DUCKDB}\necho weights > model.bin", needs=needs)


@slow
def test_the_pages_to_look_things_up():
    run("docs/use/JOBS.md", f"{STARTED}; seq 1000 > ~/tide/input; ebb umount ~/tide")
    run("docs/use/SEMANTICS.md", f"{STARTED}; mkdir ~/tide/output")
    tuning = shlex.quote(blocks("docs/run/CONFIG.md", "toml")[0])
    run("docs/run/CONFIG.md", f"echo {tuning} > tuning.toml")
    before = f"{STARTED}; echo text > file; tar cf sources.tar file"
    run("docs/run/WATCH.md", before, heading="Metrics")
    run("docs/run/SIZING.md", "ebb up --detach")
    before = "ebb up --detach; ebb mkdir /models"
    run("docs/use/CACHE.md", before, heading="Keep data on the data nodes")
    run("docs/run/WATCH.md", "ebb up --detach")
    run("docs/run/OPERATIONS.md", heading="Zones")
    run("docs/run/OPERATIONS.md", "mkdir tide")


@slow
def test_the_page_of_the_local_cache():
    run("docs/use/CACHE.md", STARTED)


def test_each_page_with_commands_is_run():
    source = Path(__file__).read_text()
    left = [p for p in users_pages() if p not in ELSEWHERE and f'run("{p}"' not in source]
    left = [page for page in left if any(commands(page))]
    check(not left, f"no test runs the commands of {left}")


@functools.cache
def usage(*command):
    """The subcommands and the options of a command."""
    said = subprocess.run([harness.EBB, *command, "--help"], capture_output=True, text=True).stdout
    listed = said.partition("\nCommands:\n")[2].partition("\n\n")[0]
    if not command:
        # `ebb --help` has several headings.
        listed = said.partition("\nStart here:\n")[2].partition("\nOptions:\n")[0]
    options = re.findall(r"(?<=\s)--?[a-z][\w-]*", said.replace(listed, "") if listed else said)
    return re.findall(r"^  (\S+)", listed, re.M), set(options)


def unknown_words(use):
    """The subcommands and options that `ebb` doesn't have, in a command line or a synopsis."""
    command, value_follows = [], False
    for word in re.findall(r"[^\s\[\]]+", use.partition(" -- ")[0]):
        subcommands, options = usage(*command)
        if re.match(r"--?[a-z]", word):
            if word.partition("=")[0] not in options:
                yield word
            value_follows = bool(subcommands) and word != "--json"
        elif value_follows:
            value_follows = False
        elif subcommands and word.islower():
            word = word.partition("\\")[0]
            if word not in subcommands:
                yield word
                return
            command.append(word)


def test_each_command_and_option_in_the_pages_exists():
    check(list(unknown_words("--dir d job run --no -- x -y")) == ["--no"], "a wrong option")
    check(list(unknown_words("job walk")) == ["walk"], "a wrong command")
    wrong, uses = [], 0
    for page in users_pages():
        text = (ROOT / page).read_text()
        lines = []
        for heading in None, *OWN_EXAMPLES.get(page, []):
            lines += [command for command, _ in commands(page, heading)]
            lines += [line for block in blocks(page, "sh", heading) for line in block.splitlines()]
        prose = re.sub(r"^ *```.*?^ *```", "", text, flags=re.M | re.S)
        lines += [" ".join(span.split()) for span in prose.split("`")[1::2]]
        for line in lines:
            for use in re.findall(r"(?:^|[(;&=] ?|\) )ebb ((?:\\\||[^|;&>#)])+)", line):
                # `ebb bench` is a program of its own.
                if "bench" not in use.split()[:3]:
                    wrong += [f"{page}: ebb {use}: {word}" for word in unknown_words(use)]
                    uses += 1
    check(not wrong, "\n".join(wrong))
    check(uses > 200, f"only {uses} uses of `ebb` were found")
    return f"{uses} uses of `ebb`"
