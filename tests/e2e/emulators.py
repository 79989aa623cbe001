"""The emulators of Google Cloud Storage and Azure Blob Storage, each behind a front (`front.py`).

    with cloud_cluster(Google) as (c, store):    # started, on the bucket `ebb`, 25 ms away
        store.put("a", b"text")                  # as another program, with the cloud's own client
        store.fault = lambda request: ...        # a rule of the front; see `is_commit`

A test whose emulator or client isn't installed is skipped.
"""

import base64
import contextlib
import datetime
import http.client
import importlib
import ipaddress
import json
import re
import shutil
import socket
import ssl
import subprocess
import threading
import urllib.parse

import harness
from front import LOSE_REPLY, LOSE_REQUEST, Front, read_head, reply

BUCKET = "ebb"


def need(program, module):
    """Returns the module of a cloud's client."""
    if not shutil.which(program):
        raise harness.Skipped(f"{program} is not installed")
    try:
        return importlib.import_module(module)
    except ImportError:
        raise harness.Skipped(f"{module} is not installed") from None


def method_and_path(request):
    method, target = request.head.decode("latin1").split(" ")[:2]
    return method, target.partition("?")[0]


def json_reply(value, status=200):
    return reply(status, json.dumps(value).encode(), {"Content-Type": "application/json"})


class Emulator:
    def __init__(self, directory):
        self.dir, self.port, self.fault = directory, harness.free_port(), None
        self.front = Front(self.port, 25)
        self.front.rule = self.rule
        # The form of each request for a token.
        self.logins = []
        directory.mkdir()

    def start(self, *command):
        with open(self.dir / "log", "w") as log:
            self.process = subprocess.Popen(
                [*map(str, command)], stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self.dir
            )

        def listens():
            harness.check(self.process.poll() is None, (self.dir / "log").read_text()[-2000:])
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return True

        harness.wait_for(f"{command[0]} to listen", listens, 180)

    def rule(self, request):
        fault = self.fault(request) if self.fault else None
        if fault == LOSE_REPLY:
            self.carry_out(request)
            return LOSE_REQUEST
        return fault or self.carry_out(request)

    def carry_out(self, request):
        return self.front.pass_on(method_and_path(request)[0], request.message)


class Google(Emulator):
    """fake-gcs-server obeys conditions only on uploads, may put a later folder on a page, and
    demands no login. The front makes up for that, and is also the service that gives tokens."""

    TOKEN = "ya29.of-a-test"

    def __init__(self, directory):
        storage = need("fake-gcs-server", "google.cloud.storage")
        super().__init__(directory)
        self.changes = threading.Lock()
        self.is_public = False
        # What listings say about the time at which an object was made, by its key.
        self.listed_times = {}
        host = self.front.url.removeprefix("http://")
        options = "-scheme http -backend memory -log-level error -public-host 127.0.0.1"
        self.start("fake-gcs-server", "-host", "127.0.0.1", "-port", self.port, *options.split())
        client = storage.Client(
            "test",
            importlib.import_module("google.auth.credentials").AnonymousCredentials(),
            client_options={"api_endpoint": f"http://127.0.0.1:{self.port}"},
        )
        self.bucket = client.create_bucket(BUCKET)
        self.options = {"bucket": f"gs://{BUCKET}", "s3_endpoint": self.front.url}
        # The identity of a machine, or of a pod in GKE.
        self.env = {"GCE_METADATA_HOST": host}

    def credentials(self):
        """The text of a file for `ebb bucket add --credentials`."""
        (self.dir / "pod").write_text("the pod's token")
        federation = {
            "type": "external_account",
            "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": f"{self.front.url}/token",
            "credential_source": {"file": str(self.dir / "pod")},
        }
        return json.dumps(federation)

    def is_commit(self, request, key):
        """Whether the request makes the object `key`."""
        path = method_and_path(request)[1]
        is_upload = (
            path.startswith("/upload/") and f'"name":"{key}"'.encode() in request.body[:16384]
        )
        is_copy = path.endswith(f"/rewriteTo/b/{BUCKET}/o/{key}")
        return is_upload or is_copy or path.endswith(f"/o/{key}/compose")

    def make_public(self):
        self.is_public = True

    def put(self, key, body, metadata=None, **more):
        blob = self.bucket.blob(key)
        if metadata:
            blob.metadata = metadata
        with self.changes:
            blob.upload_from_string(body, **more)

    def metadata(self, key):
        return self.bucket.get_blob(key).metadata

    def get(self, key):
        blob = self.bucket.get_blob(key)
        return blob and blob.download_as_bytes(raw_download=True)

    def content_type(self, key):
        return self.bucket.get_blob(key).content_type

    def keys(self, prefix=""):
        return [blob.name for blob in self.bucket.list_blobs(prefix=prefix)]

    def ask(self, target):
        """The emulator's JSON for a GET, or None."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as server:
            server.request("GET", target)
            answer = server.getresponse()
            return json.load(answer) if answer.status == 200 else None

    def generation(self, quoted_key):
        found = self.ask(f"/storage/v1/b/{BUCKET}/o/{quoted_key}")
        return int(found["generation"]) if found else 0

    def carry_out(self, request):
        method, path = method_and_path(request)
        if path.endswith("/token"):
            self.logins.append(dict(urllib.parse.parse_qsl(request.body.decode())))
            return json_reply({"access_token": self.TOKEN, "expires_in": 3600})
        is_public = self.is_public and method == "GET" and "authorization" not in request.headers
        if request.headers.get("authorization") != f"Bearer {self.TOKEN}" and not is_public:
            return json_reply({"error": {"message": "Invalid Credentials"}}, 401)
        if method == "GET" and path.endswith("/o") and path.startswith("/storage/"):
            return self.page(path, request.query)
        if method == "GET":
            answer = super().carry_out(request)
            wanted = request.headers.get("x-goog-if-generation-match")
            is_right = f"x-goog-generation: {wanted}\r\n".encode() in answer[1].lower()
            return reply(412) if wanted and answer[0] < 300 and not is_right else answer
        with self.changes:
            return self.refusal(request, path) or super().carry_out(request)

    def refusal(self, request, path):
        """The reply to a delete, copy or compose that Google wouldn't carry out."""
        if path.startswith("/upload/"):
            return None
        words, query = path.split("/"), request.query
        source, target = words[6], words[-1] if "rewriteTo" in words else words[6]
        if words[7:] == ["compose"]:
            parts = json.loads(request.body)["sourceObjects"]
            if len(parts) > 32:
                return reply(400)
            for part in parts:
                if self.generation(urllib.parse.quote(part["name"], "")) != part["generation"]:
                    return reply(404)
        elif not self.generation(source):
            return reply(404)
        for name, key in ("ifSourceGenerationMatch", source), ("ifGenerationMatch", target):
            if name in query and int(query[name]) != self.generation(key):
                return reply(412)
        return None

    def page(self, path, query):
        whole = {name: query[name] for name in ("prefix", "delimiter") if name in query}
        found = self.ask(f"{path}?{urllib.parse.urlencode(whole | {'maxResults': 1 << 30})}")
        if found is None:
            return reply(404)
        start = query.get("pageToken") or query.get("startOffset", "")
        items = {item["name"]: item for item in found.get("items") or []}
        for name in items.keys() & self.listed_times.keys():
            items[name]["timeCreated"] = self.listed_times[name]
        names = [name for name in items if name >= start]
        for folder in found.get("prefixes") or []:
            below = urllib.parse.urlencode({"prefix": folder, "startOffset": start})
            if (
                folder >= start
                or start.startswith(folder)
                and self.ask(f"{path}?{below}").get("items")
            ):
                names.append(folder)
        names.sort()
        count = int(query["maxResults"])
        page = {
            "items": [items[name] for name in names[:count] if name in items],
            "prefixes": [name for name in names[:count] if name not in items],
        }
        return json_reply(page | ({"nextPageToken": names[count]} if names[count:] else {}))


class Azure(Emulator):
    """Azurite obeys all conditions, and checks each request's signature. It takes tokens only
    with TLS, so the front plays Entra ID, and exchanges a token for a shared access signature."""

    ACCOUNT = "tide"
    KEY = base64.b64encode(b"the key of a test").decode()
    CLIENT_SECRET, TOKEN = "the~secret~of~a~test", "eyJ.of-a-test"

    def __init__(self, directory):
        self.blobs = need("azurite-blob", "azure.storage.blob")
        super().__init__(directory)
        options = "--inMemoryPersistence --disableTelemetry --skipApiVersionCheck --silent"
        accounts = f"AZURITE_ACCOUNTS={self.ACCOUNT}:{self.KEY}"
        self.start("env", accounts, "azurite-blob", "--blobPort", self.port, *options.split())
        key = {"account_name": self.ACCOUNT, "account_key": self.KEY}
        url = f"http://127.0.0.1:{self.port}/{self.ACCOUNT}"
        self.container = self.blobs.BlobServiceClient(url, key).create_container(BUCKET)
        endpoint = f"{self.front.url}/{self.ACCOUNT}"
        self.options = {"bucket": f"az://{self.ACCOUNT}/{BUCKET}", "s3_endpoint": endpoint}
        self.env = {"AZURE_STORAGE_KEY": self.KEY}
        self.signature = self.blobs.generate_container_sas(
            self.ACCOUNT, BUCKET, self.KEY, permission="racwdl", expiry="2999-01-01T00:00:00Z"
        )

    def credentials(self):
        """The text of a file for `ebb bucket add --credentials`."""
        return f"AZURE_STORAGE_KEY={self.KEY}\n"

    def carry_out(self, request):
        if method_and_path(request)[1].endswith("/oauth2/v2.0/token"):
            self.logins.append(form := dict(urllib.parse.parse_qsl(request.body.decode())))
            if form.get("client_secret") != self.CLIENT_SECRET:
                return json_reply({"error": "invalid_client"}, 401)
            return json_reply({"access_token": self.TOKEN, "expires_in": 3600})
        bearer, head = f"Bearer {self.TOKEN}", request.head.decode("latin1")
        if request.headers.get("x-ms-copy-source-authorization") == bearer:
            source = request.headers["x-ms-copy-source"]
            head = head.replace(f": {source}\r\n", f": {source}?{self.signature}\r\n")
        if request.headers.get("authorization") == bearer:
            mark = "&" if request.query else "?"
            head = head.replace(" HTTP/1.1", f"{mark}{self.signature} HTTP/1.1", 1)
            head = re.sub(r"(x-ms-copy-source-)?authorization: .*\n", "", head)
            request.head = head.encode("latin1")
        return super().carry_out(request)

    def make_public(self):
        self.container.set_container_access_policy({}, public_access="container")

    def metadata(self, key):
        return self.container.get_blob_client(key).get_blob_properties().metadata

    def is_commit(self, request, key):
        """Whether the request makes the object `key`."""
        is_put = method_and_path(request) == ("PUT", f"/{self.ACCOUNT}/{BUCKET}/{key}")
        return is_put and request.query.get("comp") != "block"

    def put(self, key, body, content_type=None, **more):
        settings = self.blobs.ContentSettings(content_type)
        self.container.upload_blob(key, body, overwrite=True, content_settings=settings, **more)

    def get(self, key):
        blob = self.container.get_blob_client(key)
        return blob.download_blob().readall() if blob.exists() else None

    def content_type(self, key):
        blob = self.container.get_blob_client(key)
        return blob.get_blob_properties().content_settings.content_type

    def keys(self, prefix=""):
        return [blob.name for blob in self.container.list_blobs(prefix or None)]


def new_rsa_key():
    """Returns a private key of the package `cryptography`, which both clouds' clients need, and its
    text."""
    from cryptography.hazmat.primitives import serialization as forms
    from cryptography.hazmat.primitives.asymmetric import rsa

    key = rsa.generate_private_key(65537, 2048)
    text = key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption())
    return key, text.decode()


def serve_each(listener, serve):
    """Calls `serve` with each connection, on a thread of its own. Returns the listener's port."""

    def serve_one(client):
        with client, contextlib.suppress(OSError, EOFError):
            serve(client)

    def accept():
        while True:
            threading.Thread(target=serve_one, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]


def tls_of_server(store, host):
    """Returns the TLS settings of a server `host`, and the variable that makes a program trust
    it."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization

    (key, key_text), name = new_rsa_key(), x509.Name.from_rfc4514_string(f"CN={host}")
    valid = datetime.datetime(2020, 1, 1), datetime.datetime(2999, 1, 1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *valid)
    names = [x509.DNSName(host), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
    certificate = certificate.add_extension(x509.SubjectAlternativeName(names), False)
    public, private = store.dir / "certificate.pem", store.dir / "key.pem"
    public.write_bytes(
        certificate.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    )
    private.write_text(key_text)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(public, private)
    return tls, {"SSL_CERT_FILE": str(public)}


def serve_with_tls(store):
    """Gives the store's front a port with TLS, which offers HTTP/2 as Google does. Returns that
    endpoint, the variable that makes a program trust it, and each connection's protocol."""
    (tls, trust), protocols = tls_of_server(store, "localhost"), []
    tls.set_alpn_protocols(["h2", "http/1.1"])

    def serve(client):
        with tls.wrap_socket(client, server_side=True) as secured:
            protocols.append(protocol := secured.selected_alpn_protocol())
            if protocol != "h2":
                store.front.serve(secured)

    port = serve_each(socket.create_server(("127.0.0.1", 0)), serve)
    endpoint = store.options["s3_endpoint"].replace(store.front.url, f"https://127.0.0.1:{port}")
    return endpoint, trust, protocols


def pose_as(store, host):
    """Starts a proxy through which the store's front answers as https://`host`. Returns the
    variables that make a program use the proxy, and trust it."""
    tls, trust = tls_of_server(store, host)

    def serve(client):
        with client.makefile("rb") as stream:
            read_head(stream)
        client.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
        store.front.serve(tls.wrap_socket(client, server_side=True))

    proxy = f"http://127.0.0.1:{serve_each(socket.create_server(('127.0.0.1', 0)), serve)}"
    variables = {"HTTPS_PROXY": proxy, "ALL_PROXY": "", "NO_PROXY": ""}
    lower_case = {name.lower(): value for name, value in variables.items()}
    return variables | lower_case | trust


@contextlib.contextmanager
def cluster_with_emulators(*kinds, **up):
    """A cluster that isn't started yet, and then a new emulator of each kind. The cluster has their
    logins."""
    with contextlib.ExitStack() as after_the_cluster, harness.cluster(start=False, **up) as c:
        stores = []
        for kind in kinds:
            stores.append(store := kind(c.dir.parent / kind.__name__.lower()))
            after_the_cluster.callback(store.process.kill)
            c.extra_env |= store.env
        yield c, *stores


@contextlib.contextmanager
def cloud_cluster(kind, start=True, **up):
    """A cluster whose bucket is in a new emulator of this kind, and that emulator."""
    with cluster_with_emulators(kind, **up) as (c, store):
        c.up_options = store.options | c.up_options
        if start:
            c.up()
        yield c, store
