"""The web page, in a real Chromium, and `ebb top` (docs/run/WATCH.md)."""

import contextlib
import fcntl
import glob
import http.client
import http.server
import json
import os
import pty
import re
import select
import signal
import socket
import ssl
import struct
import subprocess
import termios
import threading
import time
import urllib.parse

import harness
from alerts import repeating, slow_disk
from browser import browser
from front import refuse
from full import filled, small_disk
from gateway import another_gateway
from harness import Skipped, check, cluster, free_port, slow, wait_for
from users import User, team
from voters import leader

MIB = 1 << 20
HTML = "<img src=x onerror=alert(1)>&amp;\"'`#?%41"


def link_of(c):
    return c.ebb("page").stdout.strip()


def ask(link, path, method="GET", tls=None, **headers):
    """Status, body and headers of a request with the link's token."""
    url, _, token = link.partition("/#token=")
    address = urllib.parse.urlsplit(url).netloc
    if tls:
        connection = http.client.HTTPSConnection(address, timeout=60, context=tls)
    else:
        connection = http.client.HTTPConnection(address, timeout=60)
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    with contextlib.closing(connection):
        own = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request(method, path, headers=own | headers)
        reply = connection.getresponse()
        body = reply.read().decode()
    is_json = reply.headers["content-type"] == "application/json"
    return reply.status, json.loads(body) if is_json else body, reply.headers


def with_token(link, token):
    return f"{link.partition('#')[0]}#token={token}"


def put(c, path, size=MIB):
    source = c.dir.parent / "source"
    source.write_bytes(os.urandom(size))
    c.ebb("cp", source, f"ebb:{path}")


def nodes(c):
    return len(c.status()["map"]["nodes"])


def shows_file(b, name, state):
    def row():
        return [text for text in b.texts("#entries tr") if text.startswith(f"{name} ")]

    wait_for(f"{name} to be {state}", lambda: any(f"ago {state}" in text for text in row()))


def test_each_button_does_its_work():
    with cluster(start=False, nodes=1) as c, browser() as b:
        link = re.search(r"watch it: (\S+)", c.up().stdout)[1]
        c.ebb("mkdir", "/dir")
        put(c, "/dir/a")
        put(c, "/dir/b", 20 * MIB)
        b.open(link)
        b.sees("#headline", "way to the bucket")
        check("token" not in b.js("location.href"), "the token stays in the address")
        b.click("#entries a")
        shows_file(b, "a", "dirty")
        b.click("[aria-label='Flush a']")
        shows_file(b, "a", "cached")
        check(c.bucket_sizes() == {"dir/a": MIB}, f"only a is flushed: {c.bucket_sizes()}")
        b.click("#directory-actions [data-act=flush]")
        shows_file(b, "b", "cached")
        b.click("[aria-label='Evict b']")
        shows_file(b, "b", "only in the bucket")
        shows_file(b, "a", "cached")
        b.click("[aria-label='Warm b']")
        shows_file(b, "b", "cached")
        b.click("#directory-actions [data-act=evict]")
        shows_file(b, "a", "only in the bucket")
        put(c, "/dir/c")
        b.click("#reload")
        shows_file(b, "c", "dirty")
        b.sees("#headline", "way to the bucket")
        b.click("#flush-all")
        b.sees("#headline", "Everything is in the bucket")
        check(len(c.bucket_sizes()) == 3, f"the bucket has {c.bucket_sizes()}")

        b.click("#more")
        b.click("#scale-go")
        wait_for("two nodes", lambda: nodes(c) == 2)
        b.sees("#tanks", "Node 2 active")
        b.sees("#decisions", "1 → 2 nodes An operator")
        b.click("#fewer")
        b.click("#fewer")
        b.click("#scale-go")
        b.sees("#tanks", "Low tide")
        shows_file(b, "c", "only in the bucket")
        b.click("#directory-actions [data-act=warm]")
        b.sees("#decisions", "0 → 2 nodes A client needs a node")
        for name in "abc":
            shows_file(b, name, "cached")
        b.click("#automatic")
        wait_for("automatic sizing", lambda: c.status()["sizing"])
        b.sees("#sizing", "Automatic")
        c.ebb("scale", 3)
        c.ebb("scale", 1)

        # A new tab has the history, too.
        b.open(link)
        b.click("#all-decisions")
        b.sees("#decisions", "The cluster is new")
        for minutes in (60, 15, 5):
            b.click(f"[data-minutes='{minutes}']")
            b.sees(f"[data-minutes='{minutes}'][aria-pressed=true]")
        check(b.js("document.querySelectorAll('#chart .pin').length") >= 5, "decisions are pins")
        check(re.search(r"PUT [1-9]", b.texts("#requests")[0]), b.texts("#traffic"))
        b.click("#crumbs a")
        b.sees("#entries a", "dir")
        b.click("#sign-out")
        b.sees("#sign-in")
        b.type("#token", link)
        b.click("#sign-in-go")
        b.sees("#headline", "Everything is in the bucket")
        foreign = [u for u in b.requests if not u.startswith((link.partition("#")[0], "about:"))]
        check(not foreign, f"requests to other hosts: {foreign}")
        check(c.ebb("user", "list").stdout == "", "the link has made a user")
        check(
            "users" not in c.s5cmd("ls", "s3://ebb/.ebb/*").stdout, "the link has made a user table"
        )


def shows_names(b, *names):
    wait_for(f"the names {names}", lambda: b.texts("#entries .name") == list(names))


def go_to(b, path):
    b.js(f"location.hash = {json.dumps(urllib.parse.urlencode({'path': path}))}")


def test_the_shown_directory_follows_changes():
    with cluster(nodes=1, meta_shards=2) as c, browser() as b:
        b.open(link_of(c))
        b.sees("#files-note", "This directory is empty")
        put(c, "/f")
        shows_names(b, "f")
        # These two are in different metadata shards.
        c.ebb("mkdir", "/a")
        shows_names(b, "a", "f")
        c.ebb("mkdir", "/b")
        shows_names(b, "a", "b", "f")
        go_to(b, "/a/sub")
        b.sees("#files-note", "no such file")
        m = c.mount()
        (m / "a/sub").mkdir()
        (m / "a/sub/new").write_text("data")
        shows_names(b, "new")
        (m / "a").rename(m / "moved")
        b.sees("#files-note", "no such file")


def test_a_row_and_its_buttons_mean_one_file():
    with cluster(nodes=1) as c, browser() as b:
        put(c, "/f2.bin")
        c.ebb("flush", "--wait")
        b.open(link_of(c))
        shows_file(b, "f2.bin", "cached")
        # A copy of the button stands for a click that comes before the page's next poll.
        button = "document.querySelector('#entries button')"
        b.js(f"document.querySelector('header').append({button}.cloneNode(true))")
        b.js(f"{button}.focus()")
        c.ebb("mv", "/f2.bin", "/f2.old")
        put(c, "/f2.bin", 2 * MIB)
        c.ebb("flush", "--wait")
        b.js("document.querySelector('header [data-act]').click()")
        b.sees("#toast", "/f2.bin is another file now")
        shows_names(b, "f2.bin", "f2.old")
        b.sees("#entries tr:first-child", "2.0 MiB")
        focus = b.js("document.activeElement.ariaLabel")
        check(not focus.endswith("f2.bin"), "the focus has moved to another file's button")
        b.click("[aria-label='Evict f2.old']")
        shows_file(b, "f2.old", "only in the bucket")
        shows_file(b, "f2.bin", "cached")


def test_an_outcome_names_the_skipped_volumes():
    with cluster(nodes=1) as c, browser() as b:
        ada, bob = team(c)
        link = link_of(c)
        b.open(with_token(link, ada.token))
        shows_names(b, "users")
        c.ebb("volume", "create", "/data", "--owner", "bob")
        bob.ebb("volume", "share", "/data", "ada")
        shows_names(b, "data", "users")
        for act, done in (("evict", "Evicted /users/ada "), ("flush", "Flushed /users/ada:")):
            b.click(f"#directory-actions [data-act={act}]")
            b.sees("#toast", done)
            b.sees("#toast", "Skipped /data")
        b.open(with_token(link, User(c, "ada", "--read-only").token))
        shows_names(b, "data", "users")
        b.click("#directory-actions [data-act=evict]")
        b.sees("#toast .bad", "may write in no volume")


def test_an_evicted_kept_folder_shows_its_true_figure():
    with cluster(s3="any", nodes=1) as c, browser() as b:
        c.s3.put("models/a", os.urandom(2 * MIB))
        c.ebb("warm", "--keep", "--wait", "/models")
        b.open(link_of(c))
        b.sees("#kept-list", "2.0 MiB of 2.0 MiB")
        go_to(b, "/models")
        shows_file(b, "a", "cached")
        # Otherwise the data would be back at once.
        c.s3.front.rule = lambda r: refuse(403, "AccessDenied") if r.op == "GET" else None
        b.click("#directory-actions [data-act=evict]")
        b.sees("#kept-list", "0 B of 2.0 MiB")
        c.s3.front.rule = None
        c.ebb("warm", "--keep", "--wait", "/models")
        b.sees("#kept-list", "2.0 MiB of 2.0 MiB")
        b.sees("#kept-list", " ago")


def test_a_user_sees_her_folders_figures_and_that_the_bucket_hangs():
    with cluster(s3="any", nodes=1) as c, browser() as b:
        ada, bob = team(c)
        put(c, "/users/ada/stored", 2 * MIB)
        c.ebb("flush", "--wait")
        put(c, "/users/ada/new")
        link = link_of(c)
        b.open(with_token(link, ada.token))
        b.click("#entries a")
        b.sees("#entries .size", "3.0 MiB")
        b.sees("#entries .where", "1.0 MiB not in the bucket, 3.0 MiB cached")
        is_back = threading.Event()
        c.s3.front.rule = lambda r: is_back.wait(120) and None if "/ada/" in r.key else None
        try:
            ada.ebb("flush")
            b.sees("#headline", "don't reach the bucket")
            b.sees("#warnings", "/users/ada/new is overdue")
            check("overdue" not in bob.ebb("volume", "list").stdout, "Bob reads of her file")
        finally:
            is_back.set()
        b.sees("#headline", "Your volumes")


def test_next_and_previous_lead_to_the_neighbouring_names():
    with cluster(s3="any", nodes=1) as c, browser() as b:
        names = [f"{i:04}" for i in range(3000)]
        c.s3.front.set_synthetic_objects({f"many/{name}": 1 for name in names})
        # It makes the directory. A removal would leave it, since the front shows another ETag.
        c.s3.put("many/2999")
        b.open(link_of(c))
        b.click("#entries a")
        shows_names(b, *names[:50])
        for first in (2000, 2003, 30):
            b.type("#from", names[first])
            b.click("#seek-go")
            shows_names(b, *names[first:][:50])
            b.click("#previous")
            shows_names(b, *names[max(first - 50, 0) :][:50])
        b.sees("#previous[aria-disabled=true]")

        def delete_at_the_front(request):
            if request.op in ("DELETE", "DELETES"):
                with lock:
                    left = c.s3.front.synthetic_sizes.keys() - {request.key, *request.keys}
                    c.s3.front.set_synthetic_objects(dict.fromkeys(left, 1))

        lock, m = threading.Lock(), c.mount()
        c.s3.front.rule = delete_at_the_front
        for name in names[:50]:
            (m / "many" / name).unlink()
        shows_names(b, *names[50:100])
        b.click("#next")
        shows_names(b, *names[100:150])


def test_characters_that_cannot_be_seen_are_shown():
    shown = {
        " a": "␣a",
        "a  b": "a␣␣b",
        "a b": "a b",
        "a b ": "a b␣",
        "a\u00a0b": "a⟨U+00A0⟩b",
        "a\u200b": "a⟨U+200B⟩",
        "a\u202etxt.exe": "a⟨U+202E⟩txt.exe",
        "a␣": "a⟨U+2423⟩",
        "שלום": "שלום",
    }
    with cluster(nodes=1) as c, browser() as b:
        c.ebb("mkdir", "/d\u202e")
        for name in shown:
            put(c, f"/d\u202e/{name}", 1)
        b.open(link_of(c))
        b.click("#entries a")
        shows_names(b, *shown.values())
        b.sees("#crumbs", "d⟨U+202E⟩")
        b.click("[aria-label='Flush a␣␣b']")
        b.sees("#toast", "Flushed /d⟨U+202E⟩/a␣␣b:")
        check("d\u202e/a  b" in c.bucket_sizes(), c.bucket_sizes())


@slow
def test_a_user_sees_only_their_volumes_and_html_stays_text():
    with cluster(nodes=1) as c, browser() as b:
        ada, bob = team(c)
        link = link_of(c)
        c.ebb("mkdir", f"/users/ada/{HTML}")
        put(c, f"/users/ada/{HTML}/{HTML}")
        put(c, "/users/bob/secret")
        c.ebb("volume", "create", f"/{HTML}", "--owner", "ada")
        ada.ebb("job", "begin", "--label", "hers")
        bob.ebb("job", "begin", "--label", "his")
        hers = ada.ebb("page", "--url", link.partition("#")[0]).stdout.strip()
        b.open(hers)
        b.sees("#question", "ada")
        b.sees("#job-list", "hers")
        b.sees("#user-list", f"/{HTML}")
        b.click("#show-bill")
        b.sees("#bill", "/users/ada")
        b.click("#entries tr:last-child a")
        b.sees("#entries", "ada")
        check(not re.search("bob|his-|Nodes", b.texts("body")[0]), b.texts("body"))
        b.click("#entries a")
        b.sees("#entries", HTML)
        b.click("#entries a")
        b.sees("#crumbs", HTML)
        shows_file(b, HTML, "dirty")
        b.click("#flush-all")
        shows_file(b, HTML, "cached")
        check(list(c.bucket_sizes()) == [f"users/ada/{HTML}/{HTML}"], c.bucket_sizes())
        b.click("#entries [data-act=evict]")
        b.sees("#toast", HTML)
        go_to(b, f"/no/{HTML}")
        b.sees("#files-note", f"{HTML}: no such file")
        check(b.js("document.images.length") == 1, "a name has become an element")

        secret = ask(link, "/api/ls?path=/users/bob")[1][0]["id_text"]
        check(ask(hers, f"/api/files?ids={secret}")[1] == [None], "Ada sees a file of Bob")
        his, missing = (ask(hers, f"/api/version?path=/users/{n}")[:2] for n in ("bob", "none"))
        check(his == missing, f"Ada sees that Bob's directory exists: {his}")
        reader = with_token(link, User(c, "ada", "--read-only").token)
        for who, method, request, status in [
            (hers, "GET", "status", 403),
            (hers, "POST", "scale?nodes=2", 403),
            (hers, "GET", "ls?path=/users/bob", 422),
            (hers, "GET", "ls?path=/users/ada/../bob", 422),
            (hers, "GET", "previous?path=/users/bob&after=z", 422),
            (hers, "POST", "flush?path=/users/bob", 422),
            (hers, "POST", "warm?path=/users/bob/secret", 422),
            (reader, "POST", "evict?path=/users/ada", 403),
        ]:
            said = ask(who, f"/api/{request}", method)
            check(said[0] == status, f"{request}: {said}")
        text = ada.ebb("top").stdout
        check("/users/ada" in text and not re.search("bob|his-|Nodes", text), text)

        c.ebb("user", "revoke", "ada")
        b.sees("#sign-in-why", "revoked")
        check("/users/ada" not in b.js("document.body.textContent"), "her names are still there")
        b.open(link)
        b.sees("#user-list", "adarevoked")
        b.sees("#job-list", "his")


def test_requests_whose_browser_has_left_count_until_they_end():
    with cluster(nodes=1) as c:
        bob = team(c)[1]
        link = with_token(link_of(c), bob.token)
        address = urllib.parse.urlsplit(link)
        head = f"host: {address.netloc}\r\nauthorization: Bearer {bob.token}\r\n\r\n"

        def is_refused():
            with socket.create_connection((address.hostname, address.port)) as leaves:
                leaves.sendall(f"GET /api/top HTTP/1.1\r\n{head}".encode())
                return select.select([leaves], [], [], 0.03)[0] and b" 429 " in leaves.recv(100)

        with harness.paused_process(c.pid("meta")):
            wait_for("the limit of a user's requests", is_refused, pause=0)
        wait_for("the end of these requests", lambda: ask(link, "/api/top")[0] == 200)


def test_requests_without_a_valid_token_or_from_other_sites_are_refused():
    with cluster(nodes=1, page_hosts=["ebb.example"]) as c:
        link = link_of(c)
        url, _, token = link.partition("/#token=")
        address = urllib.parse.urlsplit(url)
        put(c, "/f")
        said = c.ebb("ls", "/", ok=False, inside=["env", f"EBB_TOKEN={token}"]).stderr
        check("opens only the web page" in said, said)
        short = c.ebb("page", "--for", "1s").stdout.strip()
        wait_for("the token's end", lambda: "ended" in str(ask(short, "/api/top")[1]))
        claims, keys = token.split(".")[1:]
        longer = f"ebb1.{claims}.{short.rpartition('.')[2]}"
        forged = f"ebb1.{claims}.{'A' * 20}{keys[20:]}"
        reads = ["top", "status", "usage", "ls?path=/", "files?ids=1"]
        reads += ["version?path=/", "previous?path=/"]
        acts = ["flush?path=/", "warm?path=/", "evict?path=/", "scale?nodes=3"]
        for method, request in [*(("GET", r) for r in reads), *(("POST", a) for a in acts)]:
            for bad in (url, short, *(with_token(link, t) for t in ("x", longer, forged))):
                check(ask(bad, f"/api/{request}", method)[0] == 401, f"{request} with {bad}")
            for headers in [
                {"Host": f"evil.example:{address.port}"},
                {"Host": "localhost.evil.example"},
                {"Host": "evil.example@127.0.0.1"},
                {"Origin": "http://evil.example"},
                {"Origin": "http://127.0.0.1:1"},
                {"Origin": "null"},
                {"Sec_Fetch_Site": "same-site"},
            ]:
                status, _, back = ask(link, f"/api/{request}", method, **headers)
                check(status == 403 and "access-control" not in str(back), f"{request} {headers}")
        for request in acts:
            check(ask(link, f"/api/{request}")[0] == 405, f"a GET does {request}")
        for request in (
            "scale?nodes=-1",
            "scale?nodes=99999999",
            "scale",
            "flush",
            "warm?path=%00",
        ):
            check(ask(link, f"/api/{request}", "POST")[0] == 400, request)
        said = ask(link, "/api/scale?nodes=1000000", "POST")
        check(said[0] == 400 and "room for" in said[1]["error"], f"more nodes than fit: {said}")
        for request in ("top?after_ms=x", "files?ids=x", "files?ids=" + ",".join("1" * 51)):
            check(ask(link, f"/api/{request}")[0] == 400, request)
        check(ask(link, "/api/files?ids=0,18446744073709551615")[1] == [None] * 2, "no such files")
        status = c.status()
        check(status["dirty_inodes"] and status["desired_nodes"] == 1, "a refused request acted")
        check(ask(url, "/", Host="evil.example")[0] == 403, "the page under another name")
        check(ask(url, "/ebb/f")[0] == 404, "the page's origin serves an object")
        policy = ask(url, "/", Host="ebb.example")[2]["content-security-policy"]
        check("default-src 'none'" in policy and "unsafe" not in policy, policy)
        said = c.ebb("ls", "/", inside=["env", f"EBB_TOKEN={token}"], ok=False)
        check(said.returncode != 0, "the link's token reads files without the page")

        # The JSON is that of the commands.
        check(ask(link, "/api/status")[1].keys() == status.keys(), "status")
        listed = json.loads(c.ebb("ls", "/", "--json").stdout)[0]
        check(listed.items() <= ask(link, "/api/ls?path=/")[1][0].items(), "ls")
        top, printed = ask(link, "/api/top")[1], json.loads(c.ebb("top", "--json").stdout)
        check(
            top["cluster"].keys() == printed["cluster"].keys() and top.keys() == printed.keys(), top
        )

        # More idle and slow connections than the port has room for.
        with contextlib.ExitStack() as stack:
            for i in range(600):
                peer = socket.create_connection((address.hostname, address.port))
                stack.enter_context(peer)
                with contextlib.suppress(OSError):
                    peer.sendall([b"", b"GET / HTTP/1.1\r\nHost: loc", b"\xff" * 99][i % 3])
            check(ask(link, "/api/top")[0] == 200, "unauthenticated peers block the page")


class Screen:
    """`ebb top` in a terminal."""

    def __init__(self, c):
        self.fd, self.its = pty.openpty()
        self.bytes = b""
        self.resize(50, 100)
        streams = {"stdin": self.its, "stdout": self.its, "env": c.env() | {"TERM": "xterm"}}
        self.process = subprocess.Popen([harness.EBB, "top"], **streams)

    def resize(self, rows, columns):
        fcntl.ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))

    def text(self):
        """The last whole frame, without escape sequences."""
        while select.select([self.fd], [], [], 0)[0]:
            self.bytes += os.read(self.fd, 1 << 16)
        frames = re.findall(r"\x1b\[H(.*?)\x1b\[J", self.bytes.decode(errors="ignore"), re.S)
        return re.sub(r"\x1b\[[?\d;]*\w", "", "".join(frames[-1:]))

    def sees(self, pattern):
        wait_for(f"{pattern!r} in `ebb top`", lambda: re.search(pattern, self.text()))

    def ends_at(self, number):
        self.process.send_signal(number)
        wait_for("the end", lambda: self.text() and self.process.poll() is not None)
        check(self.process.returncode == 0, "`ebb top` has failed")


@slow
def test_status_and_top_show_the_same_frame():
    with cluster(nodes=1) as c:
        put(c, "/a\x1b]0;title\x07b")
        wait_for("the load", lambda: re.search(r"peak [\d.]+ [KM]iB/s", c.ebb("top").stdout))
        summary = ("way to the bucket", "the cluster is new", "node   1", "hit rate", "cost")
        details = ("heartbeat", "voter 1", "inodes known", " PUT", "Sessions")
        for command in ("status", "top"):
            text, verbose = c.ebb(command).stdout, c.ebb(command, "--verbose").stdout
            check("way to the bucket" in text.splitlines()[0], f"the headline is first: {text}")
            check("\x1b" not in text + verbose, f"escapes without a terminal: {verbose}")
            check(all(part in text and part in verbose for part in summary), text + verbose)
            check(all(part not in text and part in verbose for part in details), text + verbose)
        top = Screen(c)
        top.sees("way to the bucket")
        c.ebb("flush", "--wait")
        top.sees("Everything is in the bucket")
        c.ebb("scale", 2)
        top.sees("1 → 2 +an operator")
        for size, shown in (((1, 1), r"\A\Z"), ((5, 60), "don't fit"), ((50, 100), "The tide")):
            top.resize(*size)
            top.sees(shown)
        check(b"\x07" not in top.bytes, "a name has sent a command to the terminal")
        top.ends_at(signal.SIGINT)
        top = Screen(c)
        top.sees("Everything is in the bucket")
        top.ends_at(signal.SIGTERM)


@slow
def test_watching_starts_no_node_and_sends_nothing_to_s3():
    with cluster(s3="any", nodes=1, outside_ms=1000) as c, browser() as b:
        team(c)
        put(c, "/f")
        c.ebb("scale", 0, "--wait")
        b.open(link_of(c))
        shows_file(b, "f", "only in the bucket")

        def has_polled():
            b.js("0")
            c.ebb("top")
            return any("/api/files" in url for url in b.requests)

        def is_quiet():
            """Whether S3 gets nothing while the page polls its files twice."""
            c.s3.front.forget()
            for _ in range(2):
                b.requests.clear()
                wait_for("a poll of the files", has_polled, pause=1)
            return all(r.key.endswith(".ebb/owner") for r in list(c.s3.front.requests))

        # The leader goes on listing a directory for a minute after `put` has used it.
        wait_for("the last request to S3", is_quiet, 150)
        status = c.status()
        check(not status["desired_nodes"] and not status["sessions"], status)


@slow
def test_the_page_fits_a_phone_and_works_by_keyboard_in_the_dark():
    with cluster(nodes=1) as c, browser() as b:
        team(c)
        put(c, "/" + "long" * 60)
        b.screen(360, 740, dark=True)
        b.open(link_of(c))
        b.sees("#entries", "long")
        b.sees("#tanks", "Node 1")
        size = b.received
        check(size < 300_000, f"the page has {size} bytes")
        check(b.js("document.documentElement.scrollWidth") == 360, "the page is too wide")
        # A chart without any width is drawn in a finite time, too.
        b.js("document.querySelector('main').hidden = true")
        b.js("dispatchEvent(new Event('resize'))")
        b.sees("#tanks", "Node 1")
        color = b.js("getComputedStyle(document.body).backgroundColor")
        check(sum(map(int, re.findall(r"\d+", color))) < 150, f"the page is not dark: {color}")
        controls = "[...document.querySelectorAll('a, button, input, #chart')]"
        visible = f"{controls}.filter(e => e.checkVisibility())"
        reached = set()
        for _ in range(b.js(f"{visible}.length")):
            b.press("Tab")
            reached.add(b.js(f"{visible}.indexOf(document.activeElement)"))
            focus = b.js("document.activeElement.id")
            if focus == "chart":
                b.press("ArrowLeft")
                b.sees("#moment", "at ")
        check(reached == set(range(b.js(f"{visible}.length"))), f"Tab reaches only {reached}")
        b.js("document.querySelector('#entries button').focus()")
        b.press("Enter")
        b.sees("#entries", "cached")
        check(b.js("document.activeElement.textContent") == "Evict", "the focus is lost")
        return f"{size} bytes"


@slow
def test_the_page_says_when_the_leader_changes_or_the_cluster_is_away_and_comes_back():
    with cluster(nodes=1, meta=3) as c, browser() as b:
        put(c, "/f")
        b.open(link_of(c))
        b.sees("#decisions", "The cluster is new")
        with harness.paused_process(c.pid(leader(c))):
            b.sees("#notice", "The leader has changed")
            b.sees("#warnings", "doesn't answer")
            b.sees("#decisions", "The cluster is new")
        with harness.paused_process(c.pid("meta")), harness.paused_process(c.pid("meta-2")):
            b.sees("#notice", "The cluster doesn't answer")
        b.sees("#live", "Live")
        c.kill9("controller")
        b.sees("#warnings", "controller is dead")
        c.up()
        c.down()
        b.sees("#notice", "The page's server doesn't answer")
        c.up()
        b.sees("#live", "Live")
        b.sees("#headline", "Everything is in the bucket")
        b.click("#reload")
        shows_file(b, "f", "only in the bucket")


@slow
def test_a_directory_of_a_million_files_is_shown_page_by_page():
    with cluster(s3="any", nodes=1) as c, browser() as b:
        c.s3.front.set_synthetic_objects({f"large/{i:07}": 1 for i in range(1_000_000)})
        c.s3.put("large/0000000")
        b.open(link_of(c))
        b.click("#entries a")
        b.sees("#entries", "0000049")
        check(len(c.s3.front.seen("LIST")) < 500, "the first page waits for the whole listing")
        b.click("#next")
        b.sees("#entries", "0000050")
        b.click("#previous")
        b.sees("#entries", "0000000")
        b.type("#from", "0012345")
        b.click("#seek-go")
        b.sees("#entries tr:first-child", "0012345")
        check(len(b.texts("#entries tr")) == 50, "one page")
        check(len(c.s3.front.seen("HEAD")) < 10, "a request to S3 for each file")
        b.click("#previous")
        b.sees("#entries tr:first-child", "0012295")


@slow
def test_a_script_of_another_site_gets_nothing_even_with_the_token():
    class Site(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(418)

        def log_message(self, *_):
            pass

    with cluster(nodes=1) as c, browser() as b:
        url, _, token = link_of(c).partition("/#token=")
        site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
        threading.Thread(target=site.serve_forever, daemon=True).start()
        b.open(f"http://127.0.0.1:{site.server_port}/")
        b.sees("h1", "Error")
        options = {"method": "POST", "headers": {"Authorization": f"Bearer {token}"}}
        call = f"fetch('{url}/api/scale?nodes=2', {json.dumps(options)})"
        check(b.js(f"{call}.then(() => 'sent', () => 'refused')") == "refused", "the call was sent")
        check(c.status()["desired_nodes"] == 1, "another site has scaled the cluster")
        check(any("CORS" in str(error) for error in b.errors), b.errors)
        b.errors.clear()


@slow
def test_a_gateway_with_a_certificate_serves_the_page_over_tls():
    from access import NEW_CERTIFICATE, openssl

    with cluster(nodes=1, page="") as c:
        check("page = " in c.ebb("page", ok=False).stderr, "a cluster without a page has a link")
        crt, key, page = c.dir.parent / "crt", c.dir.parent / "key", f"127.0.0.1:{free_port()}"
        names = ["-subj", "/CN=page", "-addext", "subjectAltName=IP:127.0.0.1"]
        openssl(*NEW_CERTIFICATE, *names, "-keyout", key, "-out", crt)
        with another_gateway(c, certificate_file=crt, private_key_file=key, page=page):
            link = c.ebb("page", "--url", f"https://{page}").stdout.strip()
            said = ask(link, "/api/top", tls=ssl.create_default_context(cafile=crt))
            check(said[0] == 200, said)


@slow
def test_the_page_names_a_refusal_of_s3_and_a_dead_node():
    with cluster(s3="any", nodes=1, flush_after_ms=500) as c, browser() as b:
        b.open(link_of(c))
        b.sees("#headline", "Everything is in the bucket")
        c.s3.front.rule = lambda r: refuse(403, "AccessDenied") if r.key == HTML else None
        put(c, f"/{HTML}")
        b.sees("#headline", "don't reach the bucket")
        b.sees("#warnings", "AccessDenied")
        b.sees("#warnings", "<img src=x")
        check(b.js("document.images.length") == 1, "an error has become an element")
        b.click("#flush-all")
        b.sees("#toast", "bucket lacks 1 change")
        with harness.paused_process(c.pid("node-1")):
            b.sees("#headline", "Node 1 is away")
            b.sees("#tanks", "cut off")
        c.s3.front.rule = None
        b.click("#flush-all")
        b.sees("#headline", "Everything is in the bucket")


@slow
def test_the_page_names_a_full_disk_a_wrong_clock_and_a_slow_disk():
    faketime = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    if not faketime:
        raise Skipped("no libfaketime here")
    with small_disk("600m") as meta, cluster(start=False, nodes=1) as c, browser() as b:
        c.dir.mkdir()
        (c.dir / "meta").symlink_to(meta)
        c.up()
        b.open(link_of(c))
        b.sees("#headline")
        took = []

        def names(text):
            begun = time.monotonic()
            b.sees("#warnings", text)
            took.append(f"{text!r} after {time.monotonic() - begun:.0f} s")

        with filled(meta, 100 * MIB):
            names("ENOSPC")
        wait_for("room", lambda: "ENOSPC" not in str(c.warnings()))
        m = c.mount()
        with repeating(lambda: (m / "f").write_text("data")), slow_disk(c.pid("node-1"), c.dir):
            names("disk of node 1 is slow")
        c.umount(m)
        c.kill9("controller")
        c.kill9("node-1")
        names("cut off")
        wrong = {"LD_PRELOAD": faketime[0], "FAKETIME": "+60", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        command = [harness.EBB, "serve", "data", "--config", c.dir / "run/node-1.toml"]
        subprocess.Popen(command, env=c.env() | wrong, stderr=subprocess.DEVNULL)
        names("clock of node 1")
        return ", ".join(took)
