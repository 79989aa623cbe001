"""Tokens at the S3 gateway: each user reaches only their own volumes."""

import base64
import contextlib
import json
import os
import resource
import select
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from gateway import MIB, Upload, another_gateway, client, code_of, get, keys, put, variables
from gateway_input import CHUNKED, Signer, code_in, peak_mib
from harness import alone, also_timed, check, check_time, cluster, slow, time_limit, wait_for
from users import User, team, volumes


def key_of(c, user):
    """What `ebb env` prints for a user, who has only a token and the gateway's URL."""
    return json.loads(
        user.ebb("env", "--json", "--gateway", variables(c)["AWS_ENDPOINT_URL"]).stdout
    )


def audit(c):
    return (c.dir / "log/gateway.audit.jsonl").read_text().splitlines()


def test_a_token_reaches_only_its_volumes():
    with cluster(s3="any", nodes=1) as c:
        c.s3.put("private/there", b"nobody's")
        ada, bob = team(c)
        c.ebb("volume", "create", "/data", "--owner", "ada")
        ada.ebb("volume", "share", "/data", "bob")
        hers, his = client(c, key=key_of(c, ada)), client(c, key=key_of(c, bob))
        for key in ("users/ada/secret", "data/set/a"):
            put(hers, key, b"hers")
        put(his, "bob/own/f", b"his", Bucket="users")
        upload = Upload(hers, "users/ada/parts")
        os.symlink("../ada/secret", c.mount() / "users/bob/link")
        check(
            keys(his, page=1)
            == ["data/", "data/set/a", "users/bob/", "users/bob/link", "users/bob/own/f"],
            keys(his),
        )
        check(
            keys(his, Delimiter="/") == ["data/", "users/"]
            and keys(his, Bucket="users", Delimiter="/") == ["bob/"],
            "the way to his volumes",
        )
        check(
            [b["Name"] for b in his.list_buckets()["Buckets"]] == ["data", "ebb", "users"],
            his.list_buckets(),
        )
        check(
            get(his, "data/set/a") == b"hers" and get(his, "users/bob/link") == b"../ada/secret",
            "he reads what is shared",
        )
        c.s3.front.forget()
        own = Upload(his, "users/bob/parts")
        # An object that exists gets the same answer as one that doesn't.
        for key in (
            "users/ada/secret",
            "users/ada/none",
            "users/eve/f",
            "private/there",
            "private/none",
            "top",
            "users/ada/",
        ):
            source = {"CopySource": f"ebb/{key}"}
            for call, arguments in [
                (his.get_object, {"Key": key}),
                (his.get_object_attributes, {"Key": key, "ObjectAttributes": ["ETag"]}),
                (his.put_object, {"Key": key}),
                (his.delete_object, {"Key": key}),
                (his.get_object_tagging, {"Key": key}),
                (his.copy_object, {"Key": "users/bob/copy"} | source),
                (his.upload_part_copy, own.names | source | {"PartNumber": 1}),
                (his.copy_object, {"Key": key, "CopySource": "ebb/users/bob/own/f"}),
                (his.list_objects_v2, {"Prefix": key.rstrip("/") + "/"}),
            ]:
                check(code_of(call, **arguments) == "AccessDenied", f"{call.__name__} {arguments}")
        check(
            not c.s3.front.seen(under="private"),
            f"a token causes no lookup elsewhere: {c.s3.front.seen(under='private')}",
        )
        for call, arguments in [
            (his.put_object, {"Key": "data/set/a"}),
            (his.delete_object, {"Key": "data/set/a"}),
            (his.create_multipart_upload, {"Key": "data/b"}),
            (his.upload_part, upload.names | {"PartNumber": 1}),
            (his.abort_multipart_upload, upload.names),
            (his.list_parts, upload.names),
            (his.create_bucket, {"Bucket": "new"}),
            (his.delete_bucket, {"Bucket": "users"}),
            (his.delete_object, {"Key": "users/bob/"}),
            (his.list_objects_v2, {"Bucket": "private"}),
            (his.list_objects_v2, {"Bucket": "missing"}),
        ]:
            check(code_of(call, **arguments) == "AccessDenied", f"{call.__name__} {arguments}")
        errors = his.delete_objects(
            Bucket="ebb", Delete={"Objects": [{"Key": "users/ada/secret"}]}
        )["Errors"]
        check(
            errors[0]["Code"] == "AccessDenied" and get(hers, "users/ada/secret") == b"hers", errors
        )
        check(
            [u["Key"] for u in his.list_multipart_uploads(Bucket="ebb")["Uploads"]]
            == ["users/bob/parts"],
            "only his uploads",
        )

        narrow = key_of(c, User(c, "bob", "--volume", "/users/bob", "--read-only"))
        reader = client(c, key=narrow)
        check(get(reader, "users/bob/own/f") == b"his", "a narrowed token reads")
        check(
            code_of(reader.put_object, Key="users/bob/g")
            == code_of(reader.get_object, Key="data/set/a")
            == "AccessDenied",
            "and no more",
        )
        widened = client(c, key=narrow | {"AWS_ACCESS_KEY_ID": key_of(c, bob)["AWS_ACCESS_KEY_ID"]})
        check(
            code_of(widened.put_object, Key="users/bob/g") == "SignatureDoesNotMatch",
            "no caveat can be removed",
        )
        wait_for(
            "a line of the audit",
            lambda: any(
                all(w in line for w in ("bob", "CopyObject", "ada/secret", "AccessDenied"))
                for line in audit(c)
            ),
        )


@slow
def test_a_quota_holds_also_for_unfinished_uploads():
    with cluster(nodes=1) as c:
        his = client(c, key=key_of(c, team(c)[1]))
        c.ebb("volume", "quota", "/users/bob", "--bytes", "64MiB")
        parts = (
            code_of(
                his.upload_part,
                **Upload(his, "users/bob/u").names,
                PartNumber=1,
                Body=bytes(30 * MIB),
            )
            for _ in range(3)
        )
        codes = [*parts, code_of(his.put_object, Key="users/bob/large", Body=bytes(70 * MIB))]
        check(
            codes[0] is None and codes[2:] == ["QuotaExceeded"] * 2,
            f"a quota holds, also for unfinished uploads: {codes}",
        )


@also_timed
def test_a_token_that_is_revoked_or_has_ended_is_dead_also_in_a_running_request():
    with cluster(nodes=1) as c:
        ada, bob = team(c)
        hers, signer = client(c, key=key_of(c, ada)), Signer(c, key_of(c, ada))
        short_lived = client(c, key=key_of(c, User(c, "bob", "--for", "5s")))
        code = code_of(short_lived.put_object, Key="users/bob/f")
        check(code in (None, "ExpiredToken"), code)
        check_time(code is None, "the token works before its end")
        put(hers, "users/ada/large", bytes(48 * MIB))
        with signer.connect() as putting, signer.connect() as getting:
            putting.sendall(
                signer.head("PUT", "/ebb/users/ada/late", 2, {"expect": "100-continue"})
            )
            getting.sendall(signer.head("GET", "/ebb/users/ada/large"))
            check(b" 100 " in putting.recv(1024) and getting.recv(1, 2) == b"H", "both have begun")
            c.ebb("user", "revoke", "ada")
            wait_for(
                "the token to die",
                lambda: code_of(hers.get_object, Key="users/ada/none") == "AccessDenied",
                time_limit(5),
            )
            putting.sendall(b"no")
            check(
                code_in(putting) == "AccessDenied" and code_in(getting) == "closed",
                "neither comes to its end",
            )
        wait_for(
            "the other token to end",
            lambda: code_of(short_lived.get_object, Key="users/bob/f") == "ExpiredToken",
            time_limit(10),
        )
        check("users/ada/late" not in keys(client(c)), "the PUT has changed nothing")


@contextlib.contextmanager
def two_signers(**up):
    """Yields a cluster, the signers of Ada and Bob, and a stack for many connections."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with cluster(nodes=1, **up) as c, contextlib.ExitStack() as held:
        yield c, *(Signer(c, key_of(c, user)) for user in team(c)), held


def sent(held, signer, message):
    connection = held.enter_context(signer.connect())
    connection.sendall(message)
    return connection


def is_served(hers, times=1):
    for n in range(times):
        begun = time.monotonic()
        code = hers.ask("PUT", f"/ebb/users/ada/{n}", b"text")
        seconds = time.monotonic() - begun
        check(code == 200 and seconds < 5, f"she is served: {code} after {seconds:.1f} s")


def hold_in_the_bucket(c, m, held):
    """Changes in Bob's volume wait at the leader, until the returned event is set."""
    over = threading.Event()
    os.setxattr(m / "users/bob", "user.ebb.durability", b"through")
    held.callback(over.set)

    def rule(r):
        if r.op in ("PUT", "DELETE") and r.key.startswith("users/bob/"):
            over.wait(60)

    c.s3.front.rule = rule
    return over


@slow
def test_one_user_never_has_all_connections():
    with two_signers() as (c, hers, his, held):
        address, _ = held.enter_context(another_gateway(c))
        parts = []
        for name, signer in (("ada", hers), ("bob", his)):
            key = {"AWS_ACCESS_KEY_ID": signer.access, "AWS_SECRET_ACCESS_KEY": signer.secret}
            upload = Upload(client(c, f"http://{address}", key=key), f"users/{name}/u")
            path = f"/ebb/users/{name}/u?partNumber=1&uploadId={upload.names['UploadId']}"
            parts.append(signer.head("PUT", path, 1) + b"x")
        replies = []
        for _ in range(1_600):
            connection = held.enter_context(his.connect())
            connection.settimeout(10)
            connection.sendall(his.head("POST", "/ebb?delete=", 100, {"expect": "100-continue"}))
            replies.append(connection.recv(1024).split()[1])
        check(set(replies) == {b"100", b"503"}, f"he is told to slow down: {set(replies)}")
        check(hers.ask("PUT", "/ebb/users/ada/f", b"text") == 200, "she is served")

        codes = [hers.send(parts[0]), his.send(parts[1])]
        check(
            codes == [200, "SlowDown"], f"a part for another gateway counts for its user: {codes}"
        )


@slow
def test_a_new_connection_has_time_for_its_first_request():
    with two_signers() as (_, hers, his, held):
        for n in range(1_600):
            if n == 1_590:
                waiting = held.enter_context(hers.connect())
            check(code_in(sent(held, his, his.head("GET", "/ebb?location="))) == 200, "he idles")
        waiting.sendall(hers.head("PUT", "/ebb/users/ada/f"))
        check(code_in(waiting) == 200, "she is served")


@slow
def test_connections_that_are_slow_to_make_room_lock_no_client_out():
    with two_signers() as (_, hers, his, held):
        # The second one has no seat: the signature for STS is checked after the body.
        stalls = his.head("PUT", "/ebb/f", 9, unsigned={"x-amz-content-sha256": None})
        both = his.head("GET", "/ebb?location=") + stalls.replace(b"/s3/", b"/sts/")
        for _ in range(1_536):
            sent(held, his, both).recv(1)
        for _ in range(600):
            sent(held, his, both)
        is_served(hers)


@slow
def test_one_user_whose_calls_wait_at_the_leader_holds_up_no_other():
    with two_signers(s3="any") as (c, hers, his, held):
        m = c.mount()
        hold_in_the_bucket(c, m, held)
        check(hers.ask("PUT", "/ebb/users/ada/f", b"text") == 200, "a first PUT")
        for n in range(400):
            sent(held, his, his.head("PUT", f"/ebb/users/bob/{n}"))
        wait_for("his PUTs to wait for the bucket", lambda: len(os.listdir(m / "users/bob")) >= 128)
        is_served(hers, 20)
        check(len(os.listdir(m / "users/bob")) == 128, "his other PUTs wait in the gateway")


@slow
def test_a_request_whose_client_leaves_still_counts_for_its_user_and_is_audited():
    with two_signers(s3="any") as (c, hers, his, held):
        m = c.mount()
        for n in range(300):
            (m / f"users/bob/{n}").touch()
        c.ebb("flush", "--wait")
        over = hold_in_the_bucket(c, m, held)

        def removed():
            return 300 - len(os.listdir(m / "users/bob"))

        for first in (0, 100, 200):
            with contextlib.ExitStack() as leaving:
                for n in range(first, first + 100):
                    sent(leaving, his, his.head("DELETE", f"/ebb/users/bob/{n}"))
                wait_for("his DELETEs to wait", lambda n=n: removed() >= min(n + 1, 128))
                is_served(hers, 10)
        check(removed() == 128, f"{removed()} of his calls are at the leader")
        over.set()
        wait_for("their lines", lambda: sum("DeleteObject" in line for line in audit(c)) >= 128)


@slow
def test_a_request_that_waits_or_trickles_ends_with_its_right():
    with two_signers(s3="any") as (c, hers, his, held):
        c.ebb("volume", "share", "/users/ada", "bob", "--write")
        c.ebb("volume", "create", "/his", "--owner", "bob")
        is_served(hers, 2)
        expects = {"expect": "100-continue"}
        lost, own = (
            sent(held, his, his.head("PUT", f"/ebb/{volume}/slow", length, expects))
            for volume, length in (("users/ada", MIB), ("his", 1))
        )
        check(b" 100 " in lost.recv(1024) and b" 100 " in own.recv(1024), "both have begun")
        m = c.mount()
        over = hold_in_the_bucket(c, m, held)
        for n in range(128):
            sent(held, his, his.head("PUT", f"/ebb/users/bob/{n}"))
        wait_for("all his turns to be taken", lambda: len(os.listdir(m / "users/bob")) == 128)
        waiting = [
            sent(held, his, his.head("DELETE", "/ebb/users/ada/0")),
            sent(held, his, his.head("GET", "/ebb?prefix=users%2Fada%2F")),
            sent(
                held,
                his,
                his.head("PUT", "/ebb/his/c", 0, {"x-amz-copy-source": "ebb/users/ada/1"}),
            ),
        ]
        is_served(hers)
        # It is in force at once, and returns when the bucket has it.
        remove = ("volume", "share", "/users/ada", "bob", "--remove")
        removing = threading.Thread(target=c.ebb, args=remove, kwargs={"ok": False})
        removing.start()

        def is_refused():
            asking = sent(held, his, his.head("GET", "/ebb/users/ada/none"))
            asking.settimeout(0.3)
            return code_in(asking) == "AccessDenied"

        wait_for("the right to end", is_refused)
        over.set()
        removing.join()
        for connection in (lost, own):
            connection.sendall(b"x")
            connection.settimeout(30)
        codes = [code_in(connection) for connection in (*waiting, lost, own)]
        check(codes == ["AccessDenied"] * 4 + [200], f"only that in his volume goes on: {codes}")


@also_timed
def test_a_revoked_user_keeps_no_request_by_a_body_that_never_ends():
    with two_signers() as (c, _, his, held):
        chunked = CHUNKED | {"x-amz-decoded-content-length": str(MIB), "expect": "100-continue"}
        heads = [
            his.head("PUT", "/ebb/users/bob/f", 2 * MIB, chunked),
            his.head("POST", "/ebb?delete=", MIB, {"expect": "100-continue"}),
        ]
        connections = [sent(held, his, head) for head in heads]
        check(all(b" 100 " in each.recv(1024) for each in connections), "both have begun")
        c.ebb("user", "revoke", "bob")
        for connection in connections:
            # s3s hands out nothing before the end of the chunk, or of the XML.
            connection.sendall(b"10000\r\nx")
            connection.settimeout(time_limit(30))
        codes = [code_in(connection) for connection in connections]
        check(codes == ["AccessDenied"] * 2, f"both are refused: {codes}")


def test_each_request_of_a_failed_upload_gets_the_reason():
    """An SDK sends several parts at once, and reports only the first error."""
    with cluster(nodes=1) as c:
        his = client(c, key=key_of(c, team(c)[1]))
        c.ebb("volume", "quota", "/users/bob", "--bytes", "8MiB")
        upload = Upload(his, "users/bob/u")
        upload.part(1, bytes(5 * MIB))
        codes = [
            code_of(his.upload_part, **upload.names, PartNumber=2, Body=bytes(30 * MIB)),
            code_of(his.upload_part, **upload.names, PartNumber=3, Body=b"last"),
            code_of(lambda **_: upload.complete()),
        ]
        check(codes == ["QuotaExceeded"] * 3, codes)
        his.abort_multipart_upload(**upload.names)


@slow
def test_an_unfinished_upload_ends_with_its_users_right():
    with cluster(nodes=1) as c:
        ada, bob = team(c)
        c.ebb("volume", "share", "/users/ada", "bob", "--write")
        his = client(c, key=key_of(c, bob))
        lost, own = (Upload(his, f"users/{name}/u") for name in ("ada", "bob"))
        for upload in (lost, own):
            upload.part(1, bytes(MIB))
        check(volumes(ada)["/users/ada"]["bytes"] == MIB, "she pays for his part")
        c.ebb("volume", "share", "/users/ada", "bob", "--remove")
        wait_for("the part to go", lambda: volumes(ada)["/users/ada"]["bytes"] == 0, 40, 0.5)
        own.complete()


@slow
def test_writes_that_wait_for_one_quota_hold_up_no_other_user():
    with cluster(nodes=1) as c:
        ada, bob = team(c)
        hers, his = Signer(c, key_of(c, ada)), client(c, key=key_of(c, bob))
        c.ebb("volume", "quota", "/users/bob", "--bytes", "128MiB")
        # A file without a name may be about to go, so each of his writes waits for room.
        Upload(his, "users/bob/u").part(1, bytes(112 * MIB))
        code = code_of(his.put_object, Key="users/bob/large", Body=bytes(100 * MIB))
        check(code == "QuotaExceeded", code)
        is_served(hers, 5)


@slow
def test_many_listings_at_once_need_less_than_512_mib():
    with two_signers() as (c, _, his, held):
        folder = c.mount().joinpath("users/bob", *["d" * 250] * 3)
        (folder / "z").mkdir(parents=True)
        for n in range(990):
            (folder / str(n).ljust(240, "f")).touch()
        listings = [sent(held, his, his.head("GET", "/ebb")) for _ in range(500)]
        for connection in listings:
            connection.settimeout(240)
        # Replies pile up while they are read in the order of the requests. But the gateway closes
        # a connection whose reply has been unread for 60 s, so after 30 s any reply is read.
        codes, in_order_until = set(), time.monotonic() + 30
        while listings:
            awaited = listings[:1] if time.monotonic() < in_order_until else listings
            for connection in select.select(awaited, [], [], 1)[0]:
                codes.add(code_in(connection))
                listings.remove(connection)
        peak = peak_mib(c.pid("gateway"))
        check(codes <= {200, "SlowDown"} and peak < 512, f"{codes}, {peak} MiB")
        return f"{peak} MiB"


@also_timed
def test_the_jwt_of_a_configured_issuer_gets_the_token_of_its_user():
    import boto3
    import botocore.config
    import botocore.exceptions
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

    def text(data):
        data = data.to_bytes((data.bit_length() + 7) // 8, "big") if isinstance(data, int) else data
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    rs, es, unknown_key = (
        rsa.generate_private_key(65537, 2048),
        *(ec.generate_private_key(ec.SECP256R1()) for _ in "12"),
    )

    def jwt(key=es, alg=None, **claims):
        claims = {
            "iss": "https://id.example",
            "sub": "pod",
            "aud": ["ebb"],
            "exp": int(time.time()) + 3000,
        } | claims
        signed = ".".join(
            text(json.dumps(part).encode())
            for part in ({"alg": alg or ("RS256" if key is rs else "ES256")}, claims)
        )
        if key is rs:
            return (
                f"{signed}.{text(key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"
            )
        numbers = utils.decode_dss_signature(key.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
        return f"{signed}.{text(b''.join(n.to_bytes(32, 'big') for n in numbers))}"

    with cluster(nodes=1) as c:
        d, point = c.dir.parent, es.public_key().public_numbers()
        both = [
            {"kty": "RSA", "n": text(rs.public_key().public_numbers().n), "e": "AQAB"},
            {
                "kty": "EC",
                "crv": "P-256",
                "x": text(point.x.to_bytes(32, "big")),
                "y": text(point.y.to_bytes(32, "big")),
            },
        ]
        (d / "keys.json").write_text(json.dumps({"keys": both}))
        c.ebb("user", "add", "ada", "--login", "https://id.example=pod")
        c.ebb("volume", "create", "/ada", "--owner", "ada")
        issuers = (
            f'[{{ issuer = "https://id.example", audience = "ebb", keys_file = "{d}/keys.json" }}]'
        )
        with another_gateway(c, f"issuers = {issuers}\n") as (address, _):
            url = f"http://{address}"
            sts = boto3.client(
                "sts",
                endpoint_url=url,
                region_name="us-east-1",
                config=botocore.config.Config(proxies={}, retries={"total_max_attempts": 1}),
            )

            def log_in(token):
                try:
                    return sts.assume_role_with_web_identity(
                        RoleArn="arn:aws:iam::0:role/any",
                        RoleSessionName="any",
                        WebIdentityToken=token,
                    )["Credentials"]
                except botocore.exceptions.ClientError as e:
                    return e.response["Error"]["Code"]

            end = int(time.time()) + 99
            check(
                log_in(jwt(rs, aud="ebb", exp=end))["Expiration"].timestamp() == end,
                "the token ends with the JWT",
            )
            for what, bad in {
                "another key": jwt(unknown_key),
                "no signature": jwt(alg="none").rpartition(".")[0] + ".",
                "another algorithm": jwt(alg="HS256"),
                "another audience": jwt(aud="other"),
                "no audience": jwt(aud=None),
                "another issuer": jwt(iss="https://other.example"),
                "ended": jwt(exp=int(time.time()) - 1),
                "no end": jwt(exp=None),
                "not yet": jwt(nbf=int(time.time()) + 999),
                "nonsense": "a.b.c",
            }.items():
                check(log_in(bad) == "InvalidIdentityToken", what)
            check(log_in(jwt(sub="other")) == "AccessDenied", "a subject that is no user's login")

            # As in a pod of Kubernetes.
            (d / "jwt").write_text(jwt())
            env = {
                "AWS_ENDPOINT_URL": url,
                "AWS_WEB_IDENTITY_TOKEN_FILE": d / "jwt",
                "AWS_ROLE_ARN": "arn:aws:iam::0:role/any",
                "AWS_DEFAULT_REGION": "us-east-1",
            }
            subprocess.run(
                [
                    sys.executable,
                    "-c",
                    "import boto3; boto3.client('s3').put_object(Bucket='ada', Key='f', Body=b'hers')",
                ],
                env=env,
                check=True,
            )
            c.ebb("login", "--gateway", url, "--jwt-file", d / "jwt", "--token-file", d / "token")
            check(
                c.ebb("cat", "/ada/f", "--token-file", d / "token").stdout == "hers"
                and (d / "token").stat().st_mode & 0o77 == 0,
                "`ebb login`",
            )
            check(
                c.ebb("status", "--token-file", d / "token", ok=False).returncode != 0,
                "the token is only hers",
            )
            (d / "keys.json").write_text(json.dumps({"keys": both[:1]}))
            wait_for(
                "a key that was taken out to end",
                lambda: log_in(jwt()) == "InvalidIdentityToken",
                time_limit(5),
            )
            c.ebb("user", "revoke", "ada")
            check(log_in(jwt(rs)) == "AccessDenied", "a revoke ends the login")


@slow
@alone
def test_one_users_large_xml_bodies_hold_up_no_other():
    """His bodies are the clock for her PUTs, and go on while a PUT waits for the disk. So no other
    test may keep the disk busy."""
    with cluster(nodes=1) as c, ThreadPoolExecutor(24) as pool:
        hers, his = (Signer(c, key_of(c, user)) for user in team(c))
        xml = b"<Delete>" + b"<Object><Key>a</Key></Object>" * 140_000 + b"</Delete>"
        # Her first request also fetches her rights, and looks the name up in S3.
        check(hers.ask("PUT", "/ebb/users/ada/f", b"x") == 200, "her first PUT is answered")
        floods = [pool.submit(his.ask, "POST", "/ebb?delete=", xml) for _ in range(24)]
        left = lambda: sum(not flood.done() for flood in floods)
        most, longest = 0, 0
        while before := left():
            began = time.monotonic()
            check(hers.ask("PUT", "/ebb/users/ada/f", b"x") == 200, "her PUT is answered")
            most, longest = max(most, before - left()), max(longest, time.monotonic() - began)
        codes = {flood.result() for flood in floods}
        check(codes == {"MalformedXML"}, f"each body is parsed, and has too many keys: {codes}")
        check(most <= 8, f"{most} of his bodies were parsed during a PUT of up to {longest:.2f} s")
        return f"at most {most} bodies and {longest:.2f} s"
