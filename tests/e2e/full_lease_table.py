"""More leases than the leader's table is meant for (docs/change/PROTOCOL-CLIENTS.md, R175)."""

import json

from harness import check, cluster, slow
from python import install, run

# Each client caches all files. Then each opens some, and the leader's counters are compared.
CLIENTS_THAT_CACHE_ALL = """
import ebbtide, json, subprocess, sys
clients, files, opens = map(int, sys.argv[1:])
def counters():
    return dict(json.loads(subprocess.check_output(["ebb", "status", "--json"]))["counters"])
paths = [f"d{n // 500}/f{n:06}" for n in range(files)]
with ebbtide.Client() as writer:
    for at in range(0, files, 500):
        writer.put_many({path: b"x" for path in paths[at : at + 500]})
readers = [ebbtide.Client() for _ in range(clients)]
for reader in readers:
    reader.walk()
    # Listings get leases only for the first 50,000 inodes of a client.
    for path in paths[49_000:]:
        reader.stat(path)
    assert reader.get(paths[0]) == b"x"
before = counters()
for reader in readers:
    for path in paths[1 : 1 + opens]:
        assert reader.get(path) == b"x"
print(json.dumps([before, counters()]))
"""


def check_opens_are_not_logged(clients, files, opens, leases_max):
    # No flush may add log entries meanwhile.
    settings = {"leases_max": leases_max, "flush_after_ms": 590_000}
    with cluster(nodes=1, size="1GiB", **settings) as c:
        install(c)
        before, after = json.loads(run(c, "-c", CLIENTS_THAT_CACHE_ALL, clients, files, opens))
        entries, changes, evicted = (
            after[name] - before[name] for name in ("log_entries", "mutations", "leases_evicted")
        )
        said = f"{clients * opens} opens: {entries} log entries, {evicted} leases evicted"
        check(before["leases_evicted"] > 0 and evicted > 0, f"the table wasn't full: {said}")
        check(changes == 0, f"{changes} opens were logged; {said}")
        # The leader makes a few entries of its own.
        check(entries < clients * opens / 100, said)
        return said


def test_opens_need_no_log_entry_while_the_table_of_leases_is_full():
    return check_opens_are_not_logged(clients=8, files=1000, opens=700, leases_max=4096)


@slow
def test_opens_need_no_log_entry_while_40_clients_cache_60000_files_each():
    return check_opens_are_not_logged(clients=40, files=60_000, opens=1000, leases_max=2_000_000)
