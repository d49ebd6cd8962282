"""The tenant of docs/identity.md with a real OpenID Connect issuer and the published client, on both catalogs."""

import base64
import contextlib
import functools
import http.server
import json
import re
import select
import socket
import ssl
import subprocess
import threading
import urllib.request
from pathlib import Path

import felix
import pytest
from harness import PATIENCE_S, ROOT, require, until

pytestmark = pytest.mark.needs("node", "openssl")

NODE_MAJOR = 26
AUDIENCE = "https://felix.example.com"
ORDERS = "stream/shop/default/orders"
STREAM = '[[stream]]\ntenant = "{}"\nnamespace = "default"\nname = "orders"\n'
CERTIFICATE = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem
    -subj /CN=issuer -addext subjectAltName=DNS:localhost,DNS:keys.invalid
    -addext basicConstraints=critical,CA:FALSE"""


class Issuer:
    def __init__(self, cluster, modules, tls="1.3"):
        self.cluster = cluster
        self.modules = modules
        self.port = cluster.new_port()
        self.url = f"https://localhost:{self.port}"
        context = ssl.create_default_context(cafile=cluster.work / "cert.pem")
        self.http = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        self.start(tls)

    def start(self, tls="1.3"):
        """It has new keys after each start."""
        script = Path(__file__).with_name("issuer.mjs")
        command = ["node", f"--tls-max-v{tls}", script, self.modules, self.port, "cert.pem", "key.pem"]
        self.process = self.cluster.start_server("issuer", command, is_read=True)
        assert any(line.startswith(b"https") for line in self.process.stdout), "the issuer did not start"

    def token(self, client="checkout", algorithm="RS256", audience=AUDIENCE):
        headers = {"Authorization": b"Basic " + base64.b64encode(f"{client}:secret".encode()), "Algorithm": algorithm}
        form = f"grant_type=client_credentials&resource={audience}".encode()
        request = urllib.request.Request(f"{self.url}/token", form, headers)
        return json.load(self.http.open(request, timeout=PATIENCE_S))["access_token"]

    def keys(self):
        return self.http.open(f"{self.url}/jwks", timeout=PATIENCE_S).read()

    def stop(self):
        self.process.terminate()
        self.process.wait()


@pytest.fixture
def new_issuer(cluster, pytestconfig):
    """Starts issuers whose certificate the cluster's brokers and commands trust."""
    modules = pytestconfig.getoption("issuer")
    is_installed = (modules / "node_modules/oidc-provider").exists()
    require(is_installed, f"there is no issuer: run `npm install --prefix {modules} oidc-provider`")
    major = int(cluster.run("node --version").lstrip(b"v").split(b".")[0])
    require(major >= NODE_MAJOR, f"the issuer needs Node.js {NODE_MAJOR} or newer: install it")
    subprocess.run(CERTIFICATE.split(), cwd=cluster.work, check=True, capture_output=True)
    cluster.env["SSL_CERT_FILE"] = str(cluster.work / "cert.pem")
    return functools.partial(Issuer, cluster, modules)


def serve_http(cluster, handler):
    """Serves on loopback until the test ends, and returns the address."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cluster.at_end.callback(server.server_close)
    cluster.at_end.callback(server.shutdown)
    return f"127.0.0.1:{server.server_port}"


def metric(cluster, name):
    """Its sum over the brokers; -1 while one is down."""
    pages = [broker.get("/metrics") for broker in cluster.brokers]
    if not all(pages):
        return -1
    return sum(map(float, re.findall(rf"^felix_{name}\S* (\S+)", "".join(pages), re.MULTILINE)))


def stored_keys(cluster):
    """What each broker has on disk of the fetched key sets."""
    files = [broker.data_dir / "fetched-keys.json" for broker in cluster.brokers]
    return [file.read_text() if file.exists() else "{}" for file in files]


def start_with_tenants(cluster, catalog, issuer):
    """Declares the tenant `shop` of the manual, and the tenant `own`."""
    cluster.up(2, catalog, replicas=1, fails_over=True)
    text = tenant_of_the_manual(issuer) + serve_own_keys(cluster) + STREAM.format("shop") + STREAM.format("own")
    if catalog == "etcd":
        cluster.run("cat > shop.toml; felix-uring cluster apply shop.toml --yes --wait", text.encode())
        assert b"change nothing" in cluster.run("felix-uring cluster apply shop.toml")
    else:
        cluster.run('cat "$FELIX_CATALOG" - > next; mv next "$FELIX_CATALOG"', text.encode())
    until(lambda: all(len(json.loads(keys)) == 2 for keys in stored_keys(cluster)), "both key sets")


def publish(cluster, token, tenant="shop"):
    """Through both brokers, of which one forwards."""
    forwarded = functools.partial(metric, cluster, r'publishes_acked_total\S*"forwarded"')
    before = forwarded()
    for broker in cluster.brokers:
        with broker.connect(token=token, tenant_id=tenant) as client:
            client.publish(tenant, "default", "orders", b"paid", at_least_once=True)
    assert forwarded() > before


def refused(cluster, token, reason, tenant="shop"):
    with pytest.raises((felix.AuthError, felix.ConnectionError), match="token"):
        cluster.brokers[0].connect(token=token, tenant_id=tenant).publish(tenant, "default", "orders", b"stolen")
    report = json.loads(cluster.run(f"felix-uring token inspect --tenant {tenant} --token {token} --json", status=4))
    assert report["reason"] == reason, report


def serve_own_keys(cluster):
    """Returns the table of a tenant whose keys come from a URL."""
    cluster.run("felix-uring certs --dir pki --signing-key k1; mkdir public; cp pki/k1.jwks.json public")
    files = functools.partial(http.server.SimpleHTTPRequestHandler, directory=cluster.work / "public")
    return f'[[tenant]]\nid = "own"\njwks_url = "http://{serve_http(cluster, files)}/k1.jwks.json"\n'


def tenant_of_the_manual(issuer, settings=""):
    shop = re.search(r"```toml(.*?)```", (ROOT / "docs/identity.md").read_text(), re.DOTALL)[1]
    return shop.replace('"https://login.example.com"', f'"{issuer.url}"\n{settings}')


def serve_proxy(cluster, issuer):
    """Returns the address of a proxy that asks for a password, and knows the issuer as keys.invalid."""

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_CONNECT(self):
            if self.headers["Proxy-Authorization"] != "Basic " + base64.b64encode(b"broker:p@ss").decode():
                return self.send_error(407)
            if self.path != "keys.invalid:443":
                return self.send_error(403)
            with socket.create_connection(("localhost", issuer.port)) as upstream:
                self.send_response(200)
                self.end_headers()
                other = {upstream: self.connection, self.connection: upstream}
                with contextlib.suppress(ConnectionError):
                    while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                        other[ready].sendall(data)

    return serve_http(cluster, Proxy)


def test_proxy(cluster, new_issuer):
    """`token inspect` fetches with the broker's code."""
    issuer = new_issuer()
    node = 'node = [{ id = "n", client = "127.0.0.1:1", internal = "127.0.0.1:2" }]\n'
    for name, settings in [("remote", 'jwks_url = "https://keys.invalid/jwks"'), ("loopback", "")]:
        (cluster.work / name).write_text(node + tenant_of_the_manual(issuer, settings))
    proxy = serve_proxy(cluster, issuer)
    inspect = f"NO_PROXY= felix-uring token inspect --tenant shop --token {issuer.token()} --catalog"
    cluster.run(f"HTTPS_PROXY=http://broker:p%40ss@{proxy} {inspect} remote")
    said = cluster.run(f"HTTPS_PROXY=http://broker:mistyped@{proxy} {inspect} remote 2>&1", status=3)
    assert b"proxy authorization required" in said and b"mistyped" not in said, said
    cluster.run(f"HTTPS_PROXY=socks5://{proxy} {inspect} remote", status=3, says="SOCKS")
    cluster.run(f"HTTPS_PROXY=http://{proxy} {inspect} loopback")


def apply(cluster, text, **expected):
    return cluster.run("cat > shop.toml; felix-uring cluster apply shop.toml --yes", text.encode(), **expected)


def check_missing_keys(cluster, issuer):
    apply(cluster, tenant_of_the_manual(issuer, f'jwks_url = "{issuer.url}/mistyped"'))
    until(lambda: metric(cluster, "key_sources_without_keys") == 2, "missing keys on each broker")
    assert metric(cluster, "problems") >= 2
    for command in ("cluster status", f"status {cluster.brokers[0].admin}"):
        report = cluster.run(f"felix-uring {command} --check", status=1).decode()
        assert f"no usable key of {issuer.url}/mistyped" in report


def check_key_file(cluster, issuer):
    """The issuer is stopped, and the audience is in `client_id`, as with Cognito."""
    token = issuer.token(audience="https://mail.example.com")
    of_another_client = issuer.token("ann")
    keys = issuer.keys()
    issuer.stop()
    shop = tenant_of_the_manual(issuer, 'jwks_file = "keys.json"\naudience_claim = "client_id"')
    shop = shop.replace(AUDIENCE, "checkout")
    (cluster.work / "keys.json").write_bytes(keys)
    apply(cluster, shop)
    until(lambda: metric(cluster, "key_sources_without_keys") == 0, "the keys of the file")
    cluster.run("felix-uring cluster status --wait")
    publish(cluster, token)
    refused(cluster, of_another_client, "wrong_audience")
    assert b"change nothing" in apply(cluster, shop)
    assert b"change nothing" in apply(cluster, cluster.run("felix-uring cluster dump").decode())

    others = [key for key in json.loads(keys)["keys"] if key["kty"] != "RSA"]
    (cluster.work / "keys.json").write_text(json.dumps({"keys": others}))
    assert b"no longer trusts key" in apply(cluster, shop)
    until(
        lambda: cluster.attempt("publish", ORDERS, "--token", token, given="\n").returncode == 4, "the end of the key"
    )
    (cluster.work / "keys.json").write_bytes(keys)
    apply(cluster, shop, status=2, says="removed key")


def test_missing_keys_and_a_key_file(cluster, new_issuer):
    issuer = new_issuer()
    start_with_tenants(cluster, "etcd", issuer)
    check_missing_keys(cluster, issuer)
    check_key_file(cluster, issuer)


@pytest.mark.parametrize("catalog", ["file", "etcd"])
def test_tokens(cluster, new_issuer, catalog):
    issuer = new_issuer(tls="1.2")
    other = new_issuer()
    start_with_tenants(cluster, catalog, issuer)
    publish(cluster, cluster.run("felix-uring token --tenant own --key-file pki/k1.pem").decode().strip(), "own")
    for algorithm in ("RS256", "ES256", "EdDSA"):
        publish(cluster, issuer.token(algorithm=algorithm))
    assert cluster.run(f"felix-uring consume {ORDERS} --token {issuer.token('ann')}") == b"paid\n" * 6
    cluster.run(f"felix-uring publish {ORDERS} --token {issuer.token('ann')}", b"x", status=4)
    refused(cluster, issuer.token(audience="https://mail.example.com"), "wrong_audience")
    refused(cluster, other.token(), "wrong_issuer")
    refused(cluster, issuer.token(), "wrong_issuer", tenant="t1")
    refused(cluster, issuer.token(algorithm="PS256"), "wrong_algorithm")
    refused(cluster, issuer.token("stranger"), "no_rule")
    inspect = f"felix-uring token inspect --tenant shop --token {issuer.token()}"
    assert b"stream.publish:stream:shop/default/orders" in cluster.run(inspect)
    cluster.run(f'SSL_CERT_FILE="$FELIX_CA_FILE" {inspect}', status=3, says="certificate")


@pytest.mark.parametrize("catalog", ["file", "etcd"])
def test_rotation_and_outage(cluster, new_issuer, catalog):
    issuer = new_issuer()
    start_with_tenants(cluster, catalog, issuer)
    old = issuer.token()
    publish(cluster, old)
    before = stored_keys(cluster)
    issuer.stop()
    issuer.start()
    publish(cluster, issuer.token())
    refused(cluster, old, "unknown_key")
    unseen = issuer.token(algorithm="ES256")
    issuer.stop()
    publish(cluster, unseen)
    if catalog == "etcd":
        until(lambda: all(keys not in before for keys in stored_keys(cluster)), "the new keys on disk")
        for broker in cluster.brokers:
            broker.kill()
        for broker in cluster.brokers:
            broker.start()
        until(lambda: metric(cluster, "key_sources_failing") == 2, "a failed fetch on each broker")
        cluster.run("felix-uring cluster status --wait")
        publish(cluster, unseen)
