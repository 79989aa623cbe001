"""What an operator meets on new machines: low limits, wrong addresses, and the commands' output."""

import contextlib
import json
import os
import pty
import subprocess

import harness
from bad_input import refused
from front import refuse
from harness import Skipped, check, cluster, free_port, slow, wait_for
from operators import crowd


def on_a_terminal(c, *args):
    """All that a command writes to a terminal."""
    own, other = pty.openpty()
    env, shown = c.env() | {"TERM": "xterm"}, b""
    with subprocess.Popen([harness.EBB, *args], env=env, stdout=other, stderr=other):
        os.close(other)
        # The read fails when the command has ended.
        with contextlib.suppress(OSError), open(own, "rb", buffering=0) as terminal:
            while piece := terminal.read(4096):
                shown += piece
    return shown.decode()


def test_no_output_has_the_control_characters_of_a_name():
    name = "a\x1b]0;title\x07\x9b2J\nforged"
    with cluster(s3="any", nodes=1, flush_after_ms=100) as c:
        c.s3.front.rule = lambda r: (
            refuse(403, "AccessDenied") if r.op == "PUT" and "title" in r.key else None
        )
        # At this level, the mount's log has the mount point.
        c.extra_env["EBB_LOG"] = "info"
        (c.mount(name) / name).write_text("refused")
        wait_for("the warning", lambda: any("title" in warning for warning in c.warnings()))
        listed = c.ebb("ls", "--json", "/").stdout
        check([entry["name"] for entry in json.loads(listed)] == [name], listed)
        texts = {"ls --json": listed, "a terminal": on_a_terminal(c, "flush", "--wait")}
        for command in ["ls", "/"], ["flush", "--wait"], ["status"], ["stat", f"/{name}"]:
            said = c.ebb(*command, ok=False)
            texts[command[0]] = said.stdout + said.stderr
        texts["an error"] = c.ebb("cat", f"/{name}/below", ok=False).stderr
        texts["the logs"] = "".join(log.read_text() for log in (c.dir / "log").iterdir())
        check(all("title" in text for text in texts.values()), f"a text lacks the name: {texts}")
        raw = "\x1b]", "\x07", "\x9b", "\nforged"
        unfiltered = [where for where, text in texts.items() if any(x in text for x in raw)]
        check(not unfiltered, f"control characters in {unfiltered}")


def test_a_cluster_works_with_a_hard_limit_of_1024_open_files():
    with cluster(start=False, nodes=1) as c:
        low = ["prlimit", "--nofile=1024"]
        c.up(inside=low)
        m, data = c.mount(inside=low), os.urandom(2 << 20)
        (m / "f").write_bytes(data)
        c.ebb("flush", "--wait", inside=low)
        c.ebb("evict", "/")
        check((c.mount("other") / "f").read_bytes() == data, "the file")


def test_a_node_refuses_more_cores_than_its_open_files_allow():
    for io in "auto", "threads":
        with cluster(start=False, nodes=1, cores_per_node=4, io=io) as c:
            said = c.up(inside=["prlimit", "--nofile=1024"], ok=False)
            check(said.returncode != 0 and "ulimit -n" in said.stderr, f"{io}: {said.stderr}")


@slow
def test_a_crowd_leaves_servers_with_a_low_limit_their_own_files():
    with cluster(start=False, nodes=1) as c:
        c.up(inside=["prlimit", "--nofile=1024"])
        status = c.status()
        gateway = json.loads((c.dir / "run/gateway.ready").read_text())["address"]
        ports = [int(a.rsplit(":", 1)[1]) for a in (status["voters"][0]["address"], gateway)]
        for number, port in enumerate([*ports, status["map"]["nodes"][0]["ports"][0]]):
            with crowd(port, 1_100):
                c.ebb("cp", __file__, f"ebb:/{number}")
                c.ebb("flush", "--wait")
        logs = "".join(log.read_text() for log in (c.dir / "log").iterdir())
        check("Too many open files" not in logs, c.logs())


def test_commands_on_a_server_find_its_cluster_and_its_credentials():
    if os.geteuid() != 0:
        raise Skipped("only root can put files into /etc")
    with cluster(nodes=1) as c:
        etc = c.dir.parent / "etc"
        (etc / "ebb").mkdir(parents=True)
        (etc / "ebb/meta.toml").write_text((c.dir / "run/meta.toml").read_text())
        script = f'mount -t overlay none -o lowerdir={etc}:/etc /etc && exec "$@"'
        bare = ["env", "-i", f"HOME={etc}", "AWS_EC2_METADATA_DISABLED=true"]
        server = ["unshare", "--mount", "sh", "-c", script, "sh", *bare]
        c.ebb("mkdir", "/made", inside=server)
        check(c.ebb("ls", "/").stdout == "made\n", "the command has reached another cluster")
        check("controller" not in c.ebb("status", inside=server).stdout, "the status")
        refused(c.ebb("down", "--abandon", inside=server, ok=False), 3, "there is no cluster")
        said = c.ebb("doctor", "--bucket", "s3://ebb", inside=server, ok=False).stdout
        check("they may list ebb" in said, said)
        (etc / "ebb/meta.toml").unlink()
        (etc / "ebb/data.toml").write_text((c.dir / "run/node-1.toml").read_text())
        check(c.ebb("ls", "/", inside=server).stdout == "made\n", "on a data node's machine")
        refused(c.ebb("status", "--dir", etc, inside=server, ok=False), 3, "there is no cluster")


def test_the_log_of_a_mount_without_a_local_cluster_is_where_the_pages_say():
    with cluster(nodes=1) as c:
        tmp, address = c.dir.parent / "tmp", c.status()["voters"][0]["address"]
        tmp.mkdir()
        elsewhere = ["env", f"TMPDIR={tmp}", f"EBB_DIR={tmp}/none", f"EBB_CLUSTER={address}"]
        elsewhere.append(f"EBB_KEY_FILE={c.dir}/key")
        m = c.mount(inside=elsewhere)
        [log] = tmp.glob("ebb-mount-*.log")
        said = c.ebb("stats", m, inside=elsewhere).stdout
        check(str(log) in said, said)


@slow
def test_wrong_addresses_get_the_right_advice():
    with cluster(nodes=1) as c:
        nowhere = f"127.0.0.1:{free_port()}"
        said = c.ebb("meta", "add", "--id", 2, "--address", nowhere, ok=False, timeout=60)
        check(said.returncode == 1 and "waiting for voter 2" in said.stderr, said.stderr)
        check("nothing was changed" in said.stderr and "join = true" in said.stderr, said.stderr)
        config = c.dir.parent / "data.toml"
        for listen in "", "192.0.2.1", "127.0.0.1:7401":
            config.write_text(
                f'dir = "{c.dir.parent}/node"\nkey_file = "{c.dir}/key"\nmeta = ["{nowhere}"]\n'
                f'listen = "{listen}"\ncapacity_bytes = {256 << 20}\n'
            )
            said = c.ebb("serve", "data", "--config", config, ok=False, timeout=60).stderr
            check("an address of this machine" in said and "another port" not in said, said)
