"""Objects as the tools of Google and Azure write them (R269, R270). The clouds' Python clients make
them, with the metadata that the tools' sources have."""

import datetime
import hashlib
import os
import random
import shutil
import stat
import subprocess

from emulators import Azure, Google, cloud_cluster
from front import refuse
from harness import HANG_SECONDS, check, slow, wait_for

MIB = 1 << 20
FOLDER = {"hdi_isfolder": "true"}


def user_keys(store):
    return [key for key in store.keys() if not key.startswith(".ebb/")]


def mode_owner_and_time(path):
    found = path.lstat()
    return stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid, found.st_mtime_ns


def check_links_stay_links(c, store, names):
    """Each of `names` is a link to `target` in the directory `links`, which has no marker."""
    m = c.mount()
    found = {entry.name: entry.is_symlink() for entry in os.scandir(m / "links")}
    check(found == dict.fromkeys(names, True), f"readdir has the links {found}")
    for name in names:
        check(os.readlink(m / "links" / name) == "target", f"{name} has another target")

    def entries(key):
        """Azure and its tools ignore the case of a name."""
        return {(name.lower(), value) for name, value in store.metadata(key).items()}

    theirs = {name: entries(f"links/{name}") for name in names}
    (m / "links").rename(m / "moved")
    c.forget_all_but_the_bucket()
    m = c.mount()
    for name in names:
        check(os.readlink(m / "moved" / name) == "target", f"{name} has lost its target")
        check(theirs[name] <= entries(f"moved/{name}"), f"{name} is no link for its tool")


@slow
def test_links_of_gcsfuse_are_links():
    with cloud_cluster(Google, nodes=1) as (c, store):
        old = {"gcsfuse_symlink_target": "target"}
        store.put("links/old", b"", old)
        store.put("links/new", b"target", old | {"goog-reserved-file-is-symlink": "true"})
        check_links_stay_links(c, store, ["old", "new"])


@slow
def test_links_of_blobfuse_are_links():
    with cloud_cluster(Azure, nodes=1) as (c, store):
        store.put("links/lower", b"target", metadata={"is_symlink": "true"})
        store.put("links/upper", b"target", metadata={"Is_symlink": "true"})
        check_links_stay_links(c, store, ["lower", "upper"])


@slow
def test_attributes_of_gsutil_and_gcsfuse_are_shown_and_follow_each_change():
    with cloud_cluster(Google, nodes=1) as (c, store):
        posix = {"posix-mode": "750", "posix-uid": "12", "posix-gid": "34"}
        posix |= {"file-mtime": "1600000000"}
        store.put("gsutil", b"a", {f"goog-reserved-{name}": text for name, text in posix.items()})
        for name in "appended", "emptied":
            store.put(name, b"a", {"gcsfuse_mtime": "2020-09-13T12:26:40.123456789Z"})
        m = c.mount()
        found = mode_owner_and_time(m / "gsutil")
        check(found == (0o750, 12, 34, 1_600_000_000 * 10**9), f"gsutil's file has {found}")
        found = (m / "appended").stat().st_mtime_ns
        check(found == 1_600_000_000_123_456_789, f"gcsfuse's file has the time {found}")

        (m / "gsutil").chmod(0o600)
        os.chown(m / "gsutil", 56, 34)
        with open(m / "appended", "ab") as file:
            file.write(b"b")
        os.truncate(m / "emptied", 0)
        c.ebb("flush", "--wait")
        found = {name: store.metadata("gsutil")[f"goog-reserved-{name}"] for name in posix}
        check(found == posix | {"posix-mode": "600", "posix-uid": "56"}, f"gsutil finds {found}")
        for name in "appended", "emptied":
            seconds, nanos = divmod((m / name).stat().st_mtime_ns, 10**9)
            time = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
            found = store.metadata(name)["gcsfuse_mtime"]
            check(found == f"{time:%Y-%m-%dT%H:%M:%S}.{nanos:09}Z", f"{name} has {found}")


@slow
def test_folders_of_blobfuse_are_directories():
    with cloud_cluster(Azure, nodes=1, outside_ms=1000) as (c, store):
        folders = ["empty", "kept", "looked up", "replaced", "tree", "tree/empty", "tree/full"]
        for key in *folders, "twice", "renamed", "renamed/empty":
            store.put(key, b"", metadata=FOLDER)
        # Release 0.1.0 has written such a marker beside the folder.
        store.put("twice/", b"")
        store.put("tree/full/file", b"theirs")
        of_azcopy = {"permissions": str(0o40750), "posix_owner": "12", "posix_group": "34"}
        store.put("kept", b"", metadata=FOLDER | of_azcopy | {"modtime": "5000000001"})
        m = c.mount()
        check((m / "looked up").is_dir() and (m / "tree/empty").is_dir(), "a lookup misses one")
        found = sorted(os.listdir(m))
        wanted = ["empty", "kept", "looked up", "renamed", "replaced", "tree", "twice"]
        check(found == wanted and all((m / name).is_dir() for name in found), f"it shows {found}")
        found = mode_owner_and_time(m / "kept")
        check(found == (0o750, 12, 34, 5_000_000_001), f"azcopy's folder has {found}")
        store.put("later", b"", metadata=FOLDER)
        wait_for("a new folder", lambda: "later" in os.listdir(m) and (m / "later").is_dir())

        shutil.rmtree(m / "tree")
        for name in "empty", "later", "looked up", "replaced", "twice":
            (m / name).rmdir()
        (m / "replaced").write_text("ours")
        (m / "renamed").rename(m / "new")
        (m / "renamed").write_text("ours")
        (m / "kept").chmod(0o700)
        c.ebb("flush", "--wait")
        wanted = ["kept", "new/", "new/empty/", "renamed", "replaced"]
        check(user_keys(store) == wanted, f"the bucket has {user_keys(store)}")
        check(store.get("replaced") == b"ours", "a file doesn't replace the folder")
        wanted = FOLDER | of_azcopy | {"permissions": str(0o40700)}
        check(wanted.items() <= store.metadata("kept").items(), store.metadata("kept"))
        (m / "kept").rmdir()
        c.ebb("flush", "--wait")
        check(not store.keys("kept"), "a changed folder isn't deleted")


@slow
def test_a_folder_of_blobfuse_at_the_end_of_a_page_hides_no_name():
    """Azure sorts the folder `a` before `a-1`, and its marker `a/` would come after it."""
    with cloud_cluster(Azure, nodes=1) as (c, store):
        store.put("dir/a", b"", metadata=FOLDER)
        store.put("dir/b", b"", metadata=FOLDER)
        files = ["a-1", "a-2", "a.txt", "b-1"]
        for name in files:
            store.put(f"dir/{name}", b"theirs")

        def shorten_pages(request):
            if request.query.get("comp") == "list":
                target = request.head.split(b" ")[1].decode()
                target = target.replace(f"maxresults={request.query['maxresults']}", "maxresults=2")
                head = f"GET {target}&{store.signature} HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n"
                return store.front.pass_on("GET", head.encode())

        store.fault = shorten_pages
        found = sorted(os.listdir(c.mount() / "dir"))
        check(found == sorted([*files, "a", "b"]), f"the directory has {found}")


def blob_of(store, key):
    return store.container.get_blob_client(key)


def kind_of(store, key):
    return blob_of(store, key).get_blob_properties().blob_type


def snapshots_of(store, key):
    listed = store.container.list_blobs(key, include=["snapshots"])
    return [blob for blob in listed if blob.snapshot and blob.name == key]


def append(path):
    with open(path, "ab") as file:
        file.write(b"ours")


def flush_and_expect(c, reason, count):
    """One flush fails, with `count` messages that have this reason. Then all is settled."""
    said = c.ebb("flush", "--wait", ok=False)
    check(said.returncode != 0 and said.stdout.count(reason) == count, f"the flush says: {said}")
    c.ebb("flush", "--wait")
    check(any(reason in warning for warning in c.status()["warnings"]), "the status has no reason")


def check_saved_beside(store, key, data):
    saved = [store.get(found) for found in store.keys(f"{key}.conflict-")]
    check(saved == [data], f"our version of {key} is lost: {store.keys()}")


def wait_for_names(m, names):
    wait_for(f"the names {names}", lambda: set(names) <= set(os.listdir(m)))


def cluster_that_flushes_on_request():
    return cloud_cluster(Azure, nodes=1, outside_ms=1000, flush_after_ms=600_000)


@slow
def test_a_blob_with_snapshots_is_written_but_neither_removed_nor_renamed():
    with cluster_that_flushes_on_request() as (c, store):
        names = ["chmod", "removed", "renamed", "through/removed", "through/renamed", "written"]
        for key in names:
            store.put(key, b"theirs")
            blob_of(store, key).create_snapshot()
        m = c.mount()
        (m / "chmod").chmod(0o600)
        append(m / "written")
        (m / "renamed").rename(m / "new")
        flush_and_expect(c, "has snapshots", 1)
        (m / "removed").unlink()
        wait_for("the leader's own attempt", lambda: "removal of" in str(c.status()["warnings"]))
        flush_and_expect(c, "removal of 'removed'", 1)
        wait_for_names(m, ["removed", "renamed"])
        check((m / "renamed").read_bytes() == b"theirs", "the file is back")
        check(user_keys(store) == names and not (m / "new").exists(), user_keys(store))
        check(store.get("written") == b"theirsours", "the append is stored")

        os.setxattr(m / "through", "user.ebb.durability", b"through")
        for name, change in ("removed", os.unlink), ("renamed", lambda p: p.rename(f"{p}.new")):
            try:
                change(m / "through" / name)
            except OSError:
                continue
            check(False, f"a call in a write-through directory claims that a blob is {name}")
        wait_for_names(m / "through", ["removed", "renamed"])

        store.put("volume/file", b"theirs")
        blob_of(store, "volume/file").create_snapshot()
        wait_for_names(m, ["volume"])
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/volume", "--owner", "ada")
        token = c.ebb("token", "create", "--user", "ada").stdout.strip()
        (m / "volume/out").mkdir()
        (m / "volume/file").rename(m / "volume/out/file")
        as_ada = ["env", f"EBB_TOKEN={token}"]
        said = c.ebb("flush", "--wait", "/volume/out", ok=False, inside=as_ada)
        check(said.returncode != 0 and "has snapshots" in said.stdout, f"a token hears: {said}")

        (m / "renamed").rename(m / "last")
        said = c.down().stdout
        check("the change of /last" in said, f"`ebb down` hides a change that is undone: {said}")
        check(all(len(snapshots_of(store, key)) == 1 for key in names), "a snapshot is gone")


@slow
def test_a_leased_blob_stays_as_it_is_and_no_written_byte_is_lost():
    with cluster_that_flushes_on_request() as (c, store):
        m = c.mount()
        (m / "ours").write_bytes(b"theirs")
        c.ebb("flush", "--wait")
        for key in "chmod", "removed", "renamed", "written":
            store.put(key, b"theirs")
        names = ["chmod", "ours", "removed", "renamed", "written"]
        for key in names:
            blob_of(store, key).acquire_lease()
        wait_for_names(m, names)
        (m / "chmod").chmod(0o600)
        (m / "renamed").rename(m / "new")
        append(m / "written")
        append(m / "ours")
        flush_and_expect(c, "has a lease", 4)
        (m / "removed").unlink()
        flush_and_expect(c, "has a lease", 1)
        wait_for_names(m, names)
        for key in names:
            check(store.get(key) == (m / key).read_bytes() == b"theirs", f"{key} has changed")
        check(mode_owner_and_time(m / "chmod")[0] == 0o644, "the mount shows the refused mode")
        check(not store.keys("new"), "half of the rename is done")
        check_saved_beside(store, "written", b"theirsours")
        check_saved_beside(store, "ours", b"theirsours")


def check_kind_of_blob_stays(kind, reason):
    with cluster_that_flushes_on_request() as (c, store):
        data = random.randbytes(1024)
        chmods = {"empty": b"", "small": data, "large": bytes(17 * MIB)}
        blobs = chmods | dict.fromkeys(["removed", "renamed", "replaced", "written", "both"], data)
        for key, body in blobs.items():
            store.put(key, body, blob_type=kind)
        if kind == "AppendBlob":
            # The client uploads no empty append blob.
            blob_of(store, "empty").create_append_blob()
        m = c.mount()
        for name in chmods:
            (m / name).chmod(0o600)
        (m / "removed").unlink()
        (m / "renamed").rename(m / "new")
        append(m / "written")
        (m / "other").write_text("ours")
        (m / "other").rename(m / "replaced")
        flush_and_expect(c, reason, 3)
        append(m / "both")
        (m / "both").rename(m / "block blob")
        # The leader may store the file before this flush, which then has nothing to report.
        c.ebb("flush", "--wait")
        said = str(c.status()["warnings"])
        check("/block blob becomes a block blob" in said, f"the status says: {said}")
        check(store.get("block blob") == data + b"ours", "a renamed and written file is lost")
        check_saved_beside(store, "written", data + b"ours")
        check_saved_beside(store, "replaced", b"ours")

        # These blobs now have Ebbtide's metadata, and must still not count as its own.
        c.forget_all_but_the_bucket()
        m = c.mount()
        check({mode_owner_and_time(m / name)[0] for name in chmods} == {0o600}, "a chmod is lost")
        append(m / "small")
        flush_and_expect(c, reason, 1)
        for key in blobs.keys() - {"removed", "both"}:
            check(kind_of(store, key) == kind, f"{key} is a {kind_of(store, key)}")
            check(store.get(key) == blobs[key], f"{key} has other bytes")
        check(not {"removed", "new", "both"} & {*store.keys()}, f"the bucket has {store.keys()}")


@slow
def test_a_page_blob_never_silently_becomes_a_block_blob():
    check_kind_of_blob_stays("PageBlob", "it is a page blob")


@slow
def test_an_append_blob_never_silently_becomes_a_block_blob():
    check_kind_of_blob_stays("AppendBlob", "it is an append blob")


@slow
def test_a_page_blob_gets_a_new_mode_on_a_server_that_copies_no_blocks():
    """Azurite's change log: before release 3.37, Put Block From URL gets 501. The probe then finds
    no condition for a copy."""
    with cloud_cluster(Azure, start=False, nodes=1) as (c, store):
        store.put("disk", data := random.randbytes(1024), blob_type="PageBlob")
        refusal = refuse(501, "APINotImplemented")
        store.fault = lambda request: refusal if "x-ms-copy-source" in request.headers else None
        c.up()
        (c.mount() / "disk").chmod(0o600)
        c.ebb("flush", "--wait", "--timeout", HANG_SECONDS)
        c.forget_all_but_the_bucket()
        check(mode_owner_and_time(c.mount() / "disk")[0] == 0o600, "the chmod is lost")
        check((kind_of(store, "disk"), store.get("disk")) == ("PageBlob", data), "it has changed")


@slow
def test_a_blob_keeps_its_content_md5_until_its_bytes_change():
    with cloud_cluster(Azure, nodes=1) as (c, store):

        def md5_of(key):
            return blob_of(store, key).get_blob_properties().content_settings.content_md5

        data = random.randbytes(20 * MIB)
        md5 = hashlib.md5(data).digest()
        settings = store.blobs.ContentSettings(content_md5=md5)
        store.container.upload_blob("large", data, content_settings=settings)
        m = c.mount()
        (m / "small").write_bytes(data[:300_000])
        c.ebb("flush", "--wait")
        blob_of(store, "small").set_blob_tags({"team": "vision"})
        for name in "large", "small":
            (m / name).rename(m / f"{name}.new")
        c.ebb("flush", "--wait")
        check(md5_of("large.new") == md5, "a large blob has lost its MD5")
        check(md5_of("small.new") == hashlib.md5(data[:300_000]).digest(), "a small one has")
        check(blob_of(store, "small.new").get_blob_tags() == {"team": "vision"}, "tags are lost")
        changes = {
            "overwritten": "printf ours | dd of=$0 conv=notrunc",
            "appended": "printf ours >> $0",
            "shortened": "truncate -s 17M $0",
            "refilled": "truncate -s 17M $0 && truncate -s 20M $0",
            "moved": "printf ours | dd of=$0 conv=notrunc && mv $0 $0.new",
            "replaced": "head -c 20M /dev/zero > new && mv new $0",
        }
        for name, command in changes.items():
            store.container.upload_blob(name, data, content_settings=settings)
            wait_for("the blob", (m / name).exists)
            subprocess.run(["sh", "-c", command, name], cwd=m, check=True, capture_output=True)
            c.ebb("flush", "--wait")
            key = "moved.new" if name == "moved" else name
            check(not md5_of(key), f"{name}: the MD5 is that of the old bytes")
