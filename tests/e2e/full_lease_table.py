"""More leases than the leader's table is meant for (docs/change/PROTOCOL.md, R175)."""

import json

from harness import check, cluster, large
from python import install, run

# Each client caches all files. Then each opens others, and the leader's counters are compared.
# These opens need new leases, so the leader has to evict some.
CLIENTS_THAT_CACHE_ALL = """
import ebbtide, json, subprocess, sys
from concurrent.futures import ThreadPoolExecutor
clients, files, opens = map(int, sys.argv[1:])
def counters():
    return dict(json.loads(subprocess.check_output(["ebb", "status", "--json"]))["counters"])
def paths(top, count):
    return [f"{top}/d{n // 500}/f{n:06}" for n in range(count)]
# Listings are the cheapest way to leases, but only for the first 50,000 inodes of a client.
listed, read = paths("listed", files * 5 // 6), paths("read", files - files * 5 // 6)
first, *opened = paths("opened", 1 + opens)
with ebbtide.Client() as writer:
    all_ = [*listed, *read, first, *opened]
    for at in range(0, len(all_), 500):
        writer.put_many({path: b"x" for path in all_[at : at + 500]})
def cache_all(reader):
    assert len(reader.walk("listed")) > len(listed)
    assert reader.get_many(read) == [b"x"] * len(read)
    assert reader.get(first) == b"x"
readers = [ebbtide.Client() for _ in range(clients)]
with ThreadPoolExecutor(2) as pool:
    list(pool.map(cache_all, readers))
before = counters()
for reader in readers:
    for path in opened:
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
        said += f", and {before['leases_evicted']} before"
        check(before["leases_evicted"] > 0 and evicted > 0, f"the table wasn't full: {said}")
        check(changes == 0, f"{changes} opens were logged; {said}")
        # The leader makes a few entries of its own.
        check(entries < clients * opens / 100, said)
        return said


@large
def test_opens_need_no_log_entry_while_40_clients_cache_60000_files_each():
    return check_opens_are_not_logged(clients=40, files=60_000, opens=500, leases_max=2_000_000)
