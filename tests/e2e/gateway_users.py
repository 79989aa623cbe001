"""Tokens at the S3 gateway: each user reaches only their own volumes."""

import base64
import contextlib
import json
import os
import subprocess
import sys
import threading
import time

from gateway import MIB, Upload, another_gateway, client, code_of, get, keys, put, variables
from gateway_input import Signer, code_in
from harness import check, cluster, wait_for
from users import User, team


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
            f"a token causes no look-up elsewhere: {c.s3.front.seen(under='private')}",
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


def test_a_token_that_is_revoked_or_has_ended_is_dead_also_in_a_running_request():
    with cluster(nodes=1) as c:
        ada, bob = team(c)
        hers, signer = client(c, key=key_of(c, ada)), Signer(c, key_of(c, ada))
        brief = client(c, key=key_of(c, User(c, "bob", "--for", "5s")))
        put(brief, "users/bob/f")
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
                5,
            )
            putting.sendall(b"no")
            check(
                code_in(putting) == "AccessDenied" and code_in(getting) == "closed",
                "neither comes to its end",
            )
        wait_for(
            "the other token to end",
            lambda: code_of(brief.get_object, Key="users/bob/f") == "ExpiredToken",
            10,
        )
        check("users/ada/late" not in keys(client(c)), "the PUT has changed nothing")


def test_one_user_never_has_all_connections():
    import resource

    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with cluster(nodes=1) as c, contextlib.ExitStack() as held:
        hers, his = (Signer(c, key_of(c, user)) for user in team(c))
        replies = []
        for _ in range(1_600):
            connection = held.enter_context(his.connect())
            connection.settimeout(10)
            connection.sendall(his.head("POST", "/ebb?delete=", 100, {"expect": "100-continue"}))
            replies.append(connection.recv(1024).split()[1])
        check(set(replies) == {b"100", b"503"}, f"he is told to slow down: {set(replies)}")
        check(hers.ask("PUT", "/ebb/users/ada/f", b"text") == 200, "she is served")


def test_one_user_whose_calls_wait_at_the_leader_holds_up_no_other():
    with cluster(s3="any", nodes=1) as c, contextlib.ExitStack() as held:
        hers, his = (Signer(c, key_of(c, user)) for user in team(c))
        m, over = c.mount(), threading.Event()
        os.setxattr(m / "users/bob", "user.ebb.durability", b"through")
        check(hers.ask("PUT", "/ebb/users/ada/f", b"text") == 200, "a first PUT")
        held.callback(over.set)
        c.s3.front.rule = lambda r: (
            (r.op == "PUT" and r.key.startswith("users/bob/") and over.wait(40) and None) or None
        )
        for n in range(400):
            held.enter_context(his.connect()).sendall(his.head("PUT", f"/ebb/users/bob/{n}"))
        wait_for("his PUTs to wait for the bucket", lambda: len(os.listdir(m / "users/bob")) >= 128)
        for n in range(20):
            begun = time.monotonic()
            check(
                hers.ask("PUT", f"/ebb/users/ada/{n}", b"text") == 200
                and time.monotonic() - begun < 5,
                "she is served",
            )
        check(len(os.listdir(m / "users/bob")) == 128, "his other PUTs wait in the gateway")


def test_the_jwt_of_a_configured_issuer_gets_the_token_of_its_user():
    import boto3
    import botocore.config
    import botocore.exceptions
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

    def text(data):
        data = data.to_bytes((data.bit_length() + 7) // 8, "big") if isinstance(data, int) else data
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    rs, es, stranger = (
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
                "another key": jwt(stranger),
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
                5,
            )
            c.ebb("user", "revoke", "ada")
            check(log_in(jwt(rs)) == "AccessDenied", "a revoke ends the login")
