"""A new cluster on the bucket alone has the same tree, and says which keys it can't show."""

import os

from harness import check, cluster, wait_for


def begin_again(c, **up):
    c.forget_all_but_the_bucket(**up)
    return c.mount()


def test_the_root_keeps_its_owner_mode_and_attributes():
    with cluster(s3="any") as c:
        m = c.mount()
        os.chown(m, 4321, 4322)
        os.chmod(m, 0o2750)
        os.setxattr(m, "user.note", b"a, b")
        c.ebb("flush", "--wait")
        check(b"4321" in c.s3.get(".ebb/owner"), "a flush stores them")
        for up in ({}, {"read_only": True}):
            m = begin_again(c, **up)
            s = m.stat()
            found = (s.st_uid, s.st_gid, s.st_mode & 0o7777, os.getxattr(m, "user.note"))
            check(found == (4321, 4322, 0o2750, b"a, b"), f"with {up} the root has {found}")


def test_the_first_use_of_any_name_finds_all_hard_links():
    with cluster(s3="any") as c:
        m = c.mount()
        for group in "abcde":
            names = [m / group / d / "file" for d in ("one", "two/below", "three")]
            for name in names:
                name.parent.mkdir(parents=True)
            names[0].write_text("old")
            os.link(names[0], names[1])
            os.link(names[0], names[2])
        m = begin_again(c)
        (m / "a/three/file").write_text("new")
        check((m / "b/one/file").stat().st_nlink == 3, "the first stat counts all names")
        os.rename(m / "b/three/file", m / "b/three/moved")
        os.rename(m / "c/two", m / "c/moved")
        os.link(m / "e/one/file", m / "e/fourth")
        # This cluster never looks at `d`, and must keep its names in the list.
        m = begin_again(c)
        for name in ("a/two/below/file", "b/three/moved", "c/moved/below/file", "d/three/file"):
            count = (m / name).stat().st_nlink
            check(count == 3, f"{name} has {count} of its 3 names")
        check((m / "e/fourth").stat().st_nlink == 4, "a later name belongs to the others")
        check((m / "a/one/file").read_text() == "new", "a write has reached each name")


def test_a_flush_stores_all_names_of_a_file_that_has_got_another_one():
    with cluster(s3="any") as c:
        m, dirs = c.mount(), [str(number) for number in range(8)]
        for d in dirs:
            (m / d).mkdir()
            (m / d / "first").write_text("old")
            os.link(m / d / "first", m / d / "second")
        m = begin_again(c)
        for d in dirs:
            os.link(m / d / "first", m / d / "third")
        c.ebb("flush", "--wait")
        check(c.status()["dirty_inodes"] == 0, "a crash now would split the files")


def test_a_mode_is_kept_beside_much_foreign_metadata():
    with cluster(s3="any") as c:
        foreign = {f"f{length}": {"note": "x" * length} for length in (1800, 1950, 2010, 2030)}
        for key, metadata in foreign.items():
            c.s3.put(key, b"data", Metadata=metadata)
        m = c.mount()
        for key in foreign:
            wait_for(key, (m / key).exists)
            os.chown(m / key, 4321, 4322)
            os.chmod(m / key, 0o600)
        with open(m / "f1950", "ab") as f:
            f.write(b" and more")
        m = begin_again(c)
        for key, metadata in foreign.items():
            s = (m / key).stat()
            found = (s.st_uid, s.st_gid, s.st_mode & 0o777)
            check(found == (4321, 4322, 0o600), f"{key} has {found}")
            kept = c.s3.boto.head_object(Bucket=c.s3.bucket, Key=key)["Metadata"]
            check(kept.get("note") == metadata["note"], f"{key} has lost the tool's metadata")


def test_commands_say_that_they_leave_out_keys_that_no_path_shows():
    with cluster(s3="ebb") as c:
        c.s3.put("set/file", b"data")
        # MinIO takes no such name, and a part of 274 bytes fits no Linux file system.
        c.s3.put("set/" + "n" * 274, b"data")
        wait_for("the directory", lambda: c.ebb("ls", "/set", ok=False).returncode == 0)
        words = "1 key that no path can show, such as"
        copy = c.ebb("cp", "-r", "ebb:/set", c.dir / "copy", ok=False)
        check(copy.returncode == 1 and words in copy.stderr, f"cp says {copy.stderr}")
        check((c.dir / "copy/file").read_bytes() == b"data", "the rest is copied")
        check(words in c.ebb("warm", "--wait", "/set").stderr, "warm says nothing")
        check(words in c.ebb("status").stdout, "the status says nothing")
