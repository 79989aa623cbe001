"""The connections to a store: their protocol, their number, and the addresses that they reach."""

import contextlib
import random
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

from emulators import Azure, Google, cloud_cluster, serve_each, serve_with_tls
from harness import HANG_SECONDS, Skipped, check, cluster, free_port, slow, wait_for

READERS = 6


def check_each_request_has_its_own_connection(kind):
    """With HTTP/2, hyper sends all requests over one connection, whose window has 5 MiB
    (`proto/h2/client.rs`). The SDK's connector offers HTTP/2 (`rustls_provider.rs`)."""
    with cloud_cluster(kind, start=False, nodes=1) as (c, store):
        files = {f"cold-{number}": random.randbytes(300_000) for number in range(READERS)}
        for name, data in files.items():
            store.put(name, data)
        endpoint, trust, protocols = serve_with_tls(store)
        c.extra_env |= trust | {"NO_PROXY": "127.0.0.1"}
        said = c.up(ok=False, s3_endpoint=endpoint)
        check(protocols and "h2" not in protocols, f"the connections have chosen {protocols}")
        check(said.returncode == 0, said.stderr)
        held, are_all_held = set(), threading.Event()

        def hold_until_all_have_come(request):
            is_download = request.op == "GET" and not request.key.startswith("v1/")
            if is_download and "cold-" in request.key:
                held.add(request.key)
                if len(held) == READERS:
                    are_all_held.set()
                if not are_all_held.wait(HANG_SECONDS / 3):
                    held.remove(request.key)

        store.fault, m = hold_until_all_have_come, c.mount()
        with ThreadPoolExecutor(READERS) as pool:
            found = [*pool.map(lambda name: (m / name).read_bytes(), files)]
        check(found == [*files.values()], "a file has other bytes")
        check(are_all_held.is_set(), "the reads have waited for each other")
        (m / "ours").write_bytes(data := random.randbytes(3 << 20))
        c.ebb("flush", "--wait")
        check(store.get("ours") == data, "the file is not stored")


def test_each_request_to_google_has_its_own_connection_although_it_offers_http_2():
    check_each_request_has_its_own_connection(Google)


@slow
def test_each_request_to_azure_has_its_own_connection_although_it_offers_http_2():
    check_each_request_has_its_own_connection(Azure)


@contextlib.contextmanager
def silent_address(address, port):
    """Linux drops each SYN for a listener whose queue is full."""
    with (
        socket.create_server((address, port), backlog=0),
        socket.create_connection((address, port)),
    ):
        yield


def test_connections_spread_over_the_addresses_of_a_name_and_pass_over_dead_ones():
    """AWS's "Performance design patterns for Amazon S3" asks a client to spread its requests over
    the name's addresses. /etc/hosts, like a cache of DNS, always gives them in one order."""
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode:
        raise Skipped("no mount namespace can be made")
    refusing, silent, *live = (f"127.0.0.{number}" for number in range(2, 7))
    with cluster(start=False, s3="any") as c, silent_address(silent, port := free_port()):
        hosts, reached = c.dir.parent / "hosts", set()

        def serve(client):
            reached.add(client.getsockname()[0])
            c.s3.front.serve(client)

        for address in live:
            serve_each(socket.create_server((address, port)), serve)
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        inside = ["unshare", "--mount", "sh", "-c", script, hosts]
        options = "--bucket", "s3://ebb", "--s3-endpoint", f"http://store.test:{port}"

        def one_process_reaches_all():
            reached.clear()
            said = c.ebb("doctor", *options, ok=False, inside=inside).stdout
            check("they may list" in said and "no answer" not in said, said)
            return reached == set(live)

        for dead in refusing, silent:
            hosts.write_text("".join(f"{address} store.test\n" for address in [dead, *live]))
            # The order of the addresses is random, so a process may miss one.
            wait_for(f"connections to each address but {dead}", one_process_reaches_all)
