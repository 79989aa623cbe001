"""`ebb bench`: all results and ratios are there, or a message says what is missing. No file stays
behind. The same for `scripts/compare` and `scripts/papers`."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import buckets
import harness
from compare_sides import shell
from harness import HANG_SECONDS, Skipped, alone, check, cluster, slow, wait_for
from python import LARGE, need

COMPARE = f"{sys.executable} {Path(__file__).parents[2] / 'scripts/compare'}"
PAPERS = Path(__file__).parents[2] / "scripts/papers"


@slow
@alone
def test_engines_are_compared_or_the_build_command_is_printed():
    """Our data node and the minimal servers reply to the same reads. A program without the other
    engines says so."""
    with cluster(nodes=1) as c:
        p = c.ebb(
            "--json",
            "bench",
            "engines",
            "--seconds",
            1,
            "--runs",
            1,
            "--file",
            "32MiB",
            "--job",
            "64KiB:8",
            "--checksums-only",
            ok=False,
        )
        if p.returncode:
            check("cargo build --release -p ebb-bench --features engines" in p.stderr, p.stderr)
            return "without the engines"
        rows = json.loads(p.stdout)["engines"]["rows"]
        check(
            [r["engine"] for r in rows] == ["ours", "ebb-ring", "tokio-uring", "glommio"], p.stdout
        )
        check(all(r["iops"] > 0 and r["peak_mib"] > 1 for r in rows), p.stdout)
        check(c.ebb("ls", "/").stdout.strip() == "", "the test file in the cluster is removed")
        check(not list(c.dir.glob(".ebb-bench-*")), "the test file beside the cluster is removed")
        return "with all engines"


@slow
@alone
def test_a_chunk_bench_tells_how_writes_were_grouped():
    """Ratios of writes come with the writes per journal batch, next to fio where it is installed.
    No file stays behind. The same for `scripts/compare`."""
    with cluster(nodes=1) as c:
        tools = [t for t in ("fio", "iperf3") if shutil.which(t)]
        p = c.ebb(
            "--json",
            "bench",
            "chunk",
            "--size",
            "4KiB",
            "--depth",
            "16",
            "--seconds",
            1,
            "--runs",
            1,
            "--file",
            "16MiB",
            "--baseline",
        )
        out = json.loads(p.stdout)
        ours = {r["operation"]: r for r in out["rows"] if r["tool"] == "ours"}
        check(set(ours) == {"read", "write", "write+fsync"}, p.stdout)
        check(ours["read"]["journal"] is None and ours["read"]["iops"] > 0, p.stdout)
        for operation in ("write", "write+fsync"):
            group = ours[operation]["journal"]
            # A batch has no more writes than there are in flight, and the journal has at least the
            # requested writes.
            check(1 <= group["requests_per_batch"] <= 17, p.stdout)
            check(group["mutations_per_batch"] >= 0.9 * group["requests_per_batch"], p.stdout)
        if "fio" in tools:
            found = {(v["operation"], v["against"]) for v in out["verdicts"]}
            check(
                {("read", "fio"), ("write", "fio_batched"), ("write", "fio_single_times_group")}
                <= found,
                p.stdout,
            )
            scaled = next(v for v in out["verdicts"] if v["against"] == "fio_single_times_group")
            check(
                scaled["group"] >= 1 and scaled["ratio"] > 0 and scaled["bar"]["limit"] == 0.5,
                p.stdout,
            )
            batch = next(
                r
                for r in out["rows"]
                if r["tool"] == "fio" and r["sync"] == "batch" and r["depth"] == 16
            )
            check(abs(batch["writes_per_sync"] - max(1, round(scaled["group"]))) < 0.5, p.stdout)
        check(c.ebb("ls", "/").stdout.strip() == "", "the test file in the cluster is removed")
        check(not list(c.dir.glob(".ebb-bench-*")), "the test file beside the cluster is removed")
        return f"with {' and '.join(tools) or 'neither fio nor iperf3'}"


@slow
@alone
def test_two_clusters_are_measured_in_turn():
    """Compares two copies with one: a ratio for each run, and a limit. Refuses clusters that can't
    be compared."""
    with cluster(nodes=2, replicas=2, min_in_sync=2) as two, cluster(nodes=1) as one:
        wait_for(
            "copies", lambda: two.status()["groups"]["in_sync"] == len(two.status()["map"]["pgs"])
        )
        args = [
            "bench",
            "chunk",
            "--size",
            "4KiB",
            "--depth",
            "1,16",
            "--seconds",
            1,
            "--runs",
            2,
            "--file",
            "16MiB",
            "--only",
            "write",
        ]
        out = json.loads(two.ebb("--json", *args, "--beside", one.dir).stdout)["beside"]
        check(out["replicas"] == [2, 1] and out["runs"] == 2, str(out))
        check([p["depth"] for p in out["pairs"]] == [1, 16], str(out))
        for p in out["pairs"]:
            check(len(p["ratio_runs"]) == 2 and p["iops"] > 0 and p["other_iops"] > 0, str(p))
            check((p["bar"] or {}).get("limit") == (0.45 if p["depth"] == 16 else None), str(p))
        for c in (one, two):
            check(c.ebb("ls", "/").stdout.strip() == "", "the test file is removed")
        text = one.ebb(*args, "--beside", two.dir).stdout
        check("the other cluster: 2" in text and "bar" not in text, text)
        p = one.ebb(*args, "--beside", one.dir, ok=False)
        check(p.returncode == 2 and "same cluster" in p.stderr, p.stderr)
        p = one.ebb(*args, "--beside", one.dir.parent, ok=False)
        check(p.returncode == 3 and "no cluster" in p.stderr, p.stderr)
        ratios = " and ".join(f"{p['ratio']:.2f}" for p in out["pairs"])
        return f"two copies of one: {ratios}, depth 1 and 16"


@slow
@alone
def test_a_meta_bench_compares_and_leaves_nothing():
    """Each operation has a row, next to the local file system and Redis where it is installed.
    Nothing stays behind. The same for `scripts/compare`."""
    with cluster(nodes=1) as c:
        p = c.ebb(
            "--json",
            "bench",
            "meta",
            "--clients",
            4,
            "--files",
            50,
            "--runs",
            1,
            "--entries",
            300,
            "--baseline",
        )
        out = json.loads(p.stdout)["meta"]
        operations = ["create", "stat", "readdir", "rename", "unlink"]
        rows = {(r["operation"], r["side"], r["clients"]): r for r in out["rows"]}
        check(out["voters"] == 1, p.stdout)
        for clients in (4, 1):
            for side in ("ours", "local"):
                check(all(rows[o, side, clients]["per_s"] > 0 for o in operations), p.stdout)
            if shutil.which("redis-server"):
                check(rows["create", "redis", clients]["per_s"] > 0, p.stdout)
        alone = rows["create", "ours", 1]
        # The client has one request in flight, so its rate follows from the latency.
        check(0.3 < alone["per_s"] * alone["p50_us"] / 1e6 < 3, p.stdout)
        check(rows["unlink", "library", 4]["per_s"] > 0, p.stdout)
        check(out["large"]["entries"] == 300 and out["large"]["list_s"] > 0, p.stdout)
        check(
            c.ebb("ls", "/").stdout.strip() == "", "the test directories in the cluster are removed"
        )
        check(
            not list(c.dir.glob(".ebb-bench-*")),
            "the test directories beside the cluster are removed",
        )
        status = json.loads(c.ebb("--json", "status").stdout)
        check(
            not [s for s in status.get("sessions", []) if "bench" in str(s)],
            "the benchmark's sessions are closed",
        )
        return f"{alone['per_s']:.0f} creates/s by one client"


@slow
@alone
def test_a_sort_bench_checks_its_numbers_and_leaves_nothing():
    """The same workers sort through a job, through S3, and through Redis where it is installed."""
    with cluster(nodes=1) as c:
        c.extra_env |= json.loads(c.ebb("env", "--bucket", "--json").stdout)
        p = c.ebb(
            "--json",
            "bench",
            "sort",
            "--workers",
            3,
            "--size",
            "1MiB",
            "--runs",
            1,
            "--baseline",
            "--bucket",
            "s3://ebb",
        )
        sides = [by for by, _ in json.loads(p.stdout)["sort"]["rows"]]
        redis = ["redis"] if shutil.which("redis-server") else []
        check(sides == ["ours", "ours, in memory", *redis, "s3"], p.stdout)
        check(
            "bench" not in c.s5cmd("ls", "s3://ebb/*").stdout, "the parts in the bucket are removed"
        )


@slow
@alone
def test_the_gateway_is_measured_beside_a_baseline_and_leaves_nothing():
    with cluster(s3="any", nodes=1) as c:
        beside = ["--beside", c.s3.front.url, "--bucket", "s3://ebb/other"]
        p = c.ebb(
            "--json", "bench", "gateway", "--job", "1MiB:2", "--seconds", 1, "--runs", 1, *beside
        )
        rows = json.loads(p.stdout)["gateway"]
        check([r["by"] for r in rows] == ["gateway", c.s3.front.url], p.stdout)
        check(all(r["per_s"] > 0 for r in rows) and rows[1]["bar"]["limit"] == 1.2, p.stdout)
        c.ebb("flush", "/", "--wait")
        check(not [key for key in c.s3.keys() if "bench" in key], "the objects are removed")


@slow
@alone
def test_a_model_answers_the_same_through_a_mount_and_after_a_copy():
    """The model has random weights, in two shards."""
    need("transformers", python=LARGE)
    with cluster(nodes=1) as c:
        model = c.mount() / "model"
        make = """
import sys, transformers as t
t.logging.disable_progress_bar()
config = t.GPT2Config(n_layer=2, n_embd=128, n_head=4, vocab_size=50_257, tie_word_embeddings=False)
t.GPT2LMHeadModel(config).save_pretrained(sys.argv[1], max_shard_size="30MB")
"""
        c.run([LARGE, "-c", make, model], check=True)
        c.ebb("flush", "--wait")
        c.extra_env |= {k: v for k, v in c.s3_env().items() if k.startswith(("AWS_", "S3_"))}
        bench = ["--json", "bench", "model", model, "s3://ebb/model", "--runs", 1, "--servers", 2]
        rows = json.loads(c.ebb(*bench, "--python", LARGE).stdout)["model"]
        check([row["loader"] for row in rows] == ["cat", "load_file", "from_pretrained"], rows)
        check(all(row[k] > 0 for row in rows for k in ("copy", "cold", "warm", "cached")), rows)
        said = c.ebb(*bench, "--python", "false", ok=False).stderr
        check("it needs torch" in said, said)
        check(not (c.dir / "bench-model").exists(), "the copy is removed")


@slow
def test_compare_ranks_memory_against_memory_and_disk_against_disk():
    """The sides of a real run get made-up rates, and a peer whose cache is in memory."""
    if not buckets.is_installed("minio"):
        raise Skipped("minio is not installed")
    with tempfile.TemporaryDirectory() as scratch:
        saved = Path(scratch) / "results.json"
        options = f"--rows append --sides ebb,ebb-disk,disk,tmpfs --runs 1 --json {saved}"
        shell(f"{COMPARE} {shutil.which(harness.EBB)} {options}", ".", 3 * HANG_SECONDS)
        results = json.loads(saved.read_text())
        samples = {sample["side"]: sample for sample in results["samples"]}
        check(list(samples) == ["Ebbtide", "the local disk", "tmpfs"], samples)
        ours = samples["Ebbtide"]
        check(ours["counts"]["calls.write"] >= ours["counts"]["records"], ours)
        results["sides"]["Peer"] = results["sides"]["tmpfs"] | {"role": "peer", "name": "peer"}
        rates = {"Ebbtide": 1, "Ebbtide, cache on disk": 2, "Peer": 3, "the local disk": 4}
        results["samples"] = [ours | {"side": s, "value": rate} for s, rate in rates.items()]
        saved.write_text(json.dumps(results))
        tables = shell(f"{COMPARE} --show {saved}", ".", HANG_SECONDS).split("\n## ")
    disk, memory = tables[2:4]
    check("| 1/s | **2/s** | 4/s |" in disk and "RAM" not in disk, disk)
    check("| 1/s | | **3/s** |" in memory and "RAM" in memory, memory)


@slow
def test_compare_reads_cold_data_and_times_a_way_in_on_the_cheap_s3() -> None:
    ebb = Path(shutil.which(harness.EBB))
    if not ebb.with_name("ebb-cheap-s3").exists() or os.geteuid() != 0:
        raise Skipped("it needs ebb-cheap-s3 beside ebb, and root")
    with tempfile.TemporaryDirectory() as scratch:
        saved = Path(scratch) / "results.json"
        sizes = "--samples 20 --files 20 --mib 4 --job-mib 8"
        options = f"--rows cold,way-cp --sides ebb,s5cmd,disk {sizes} --runs 1 --json {saved}"
        tables = shell(f"{COMPARE} {ebb} {options}", ".", 4 * HANG_SECONDS)
        results = json.loads(saved.read_text())
    check(not results["failures"], results["failures"])
    counts = {(s["side"], s["row"]): s["counts"] for s in results["samples"]}
    check({side for side, _ in counts} == {"Ebbtide", "s5cmd"}, counts)
    for side in "Ebbtide", "s5cmd":
        check(counts[side, "cold: 20 shuffled files, 8 readers"]["s3.GET"] >= 20, counts)
    removal = counts["Ebbtide", "`ebb` commands: remove 20 files"]
    check(all(removal[f"peak_kib.{kind}"] for kind in ("program", "meta", "nodes")), removal)
    check("## Peaks of resident memory" in tables, tables)


@slow
@alone
def test_each_experiment_of_the_papers_has_figures():
    """The model's experiment is left out, because another test runs its benchmark."""
    if not buckets.is_installed("minio") or os.geteuid() != 0:
        raise Skipped("it needs minio and root")
    names = ["resize", "latency", "throughput", "sort", "pipeline"]
    command = [sys.executable, PAPERS, shutil.which(harness.EBB), "--small", "--json", *names]
    results = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    check(list(results) == ["machine", *names], results)
    check([row["nodes"] for row in results["resize"]] == ["1 to 2", "2 to 1", "1 to 0"], results)
    check(all(row["dirty MB"] > 0 for row in results["resize"]), results["resize"])
    check(all(row["put, device"] and row["GET, S3"] for row in results["latency"]), results)
    for name in names[2:]:
        check(len(results[name]) > 1 and all(all(row.values()) for row in results[name]), results)
