#!/usr/bin/env python3
"""The tenant of docs/identity.md with a real issuer and the published client, on both catalogs.

tests/acceptance/identity.py DIRECTORY_OF_THE_PROGRAMS DIRECTORY_WITH_NODE_MODULES
"""

import base64
import contextlib
import functools
import http.server
import json
import os
import re
import select
import signal
import socket
import ssl
import subprocess
import sys
import threading
import urllib.request
from pathlib import Path

import felix
from local import ROOT, local, until

AUDIENCE = "https://felix.example.com"
ORDERS = "stream/shop/default/orders"
STREAM = '[[stream]]\ntenant = "{}"\nnamespace = "default"\nname = "orders"\n'
CERTIFICATE = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem
    -subj /CN=issuer -addext subjectAltName=DNS:localhost,DNS:keys.invalid
    -addext basicConstraints=critical,CA:FALSE"""


class Issuer:
    def __init__(self, c, port="0", tls="1.3"):
        script = Path(__file__).resolve().with_name("issuer.mjs")
        command = ["node", f"--tls-max-v{tls}", script, Path(sys.argv[2]).resolve(), port]
        self.process = subprocess.Popen([*command, "cert.pem", "key.pem"], cwd=c.work, stdout=subprocess.PIPE)
        c.children.append(self.process)
        self.url = next(line for line in self.process.stdout if line.startswith(b"https")).decode().strip()
        self.tls = ssl.create_default_context(cafile=c.work / "cert.pem")

    def token(self, client="checkout", algorithm="RS256", audience=AUDIENCE):
        headers = {"Authorization": b"Basic " + base64.b64encode(f"{client}:secret".encode()), "Algorithm": algorithm}
        form = f"grant_type=client_credentials&resource={audience}".encode()
        request = urllib.request.Request(f"{self.url}/token", form, headers)
        return json.load(urllib.request.urlopen(request, context=self.tls))["access_token"]

    def keys(self):
        return urllib.request.urlopen(f"{self.url}/jwks", context=self.tls).read()

    def stop(self):
        self.process.terminate()
        self.process.wait()


def metric(c, name):
    """Its sum over the brokers; -1 while one is down."""
    try:
        pages = [urllib.request.urlopen(f"http://{it['admin']}/metrics").read().decode() for it in c.facts["nodes"]]
    except OSError:
        return -1
    return sum(map(float, re.findall(rf"^felix_{name}\S* (\S+)", "".join(pages), re.MULTILINE)))


def declare(c, catalog, text):
    if catalog == "etcd":
        c.run("cat > shop.toml; felix-uring cluster apply shop.toml --yes --wait", text.encode())
        assert b"change nothing" in c.run("felix-uring cluster apply shop.toml")
    else:
        c.run('cat "$FELIX_CATALOG" - > next; mv next "$FELIX_CATALOG"', text.encode())
    stored = [Path(c.facts["env"]).with_name(node["node_id"]) / "data/fetched-keys.json" for node in c.facts["nodes"]]
    until(lambda: all(it.exists() and len(json.loads(it.read_text())) == 2 for it in stored), "both key sets")
    return stored


def publish(c, token, tenant="shop"):
    """Through both brokers, of which one forwards."""
    forwarded = functools.partial(metric, c, r'publishes_acked_total\S*"forwarded"')
    before = forwarded()
    for node in (0, 1):
        with c.client(node, token, tenant) as client:
            client.publish(tenant, "default", "orders", b"paid", at_least_once=True)
    assert forwarded() > before


def refused(c, token, reason, tenant="shop"):
    try:
        c.client(0, token, tenant).publish(tenant, "default", "orders", b"stolen")
    except (felix.AuthError, felix.ConnectionError) as error:
        assert "token" in str(error), error
    else:
        raise AssertionError(f"accepted despite {reason}")
    report = json.loads(c.run(f"felix-uring token inspect --tenant {tenant} --token {token} --json", status=4))
    assert report["reason"] == reason, report


def serve_own_keys(c):
    """Returns the table of a tenant whose keys come from a URL."""
    c.run("felix-uring certs --dir pki --signing-key k1; mkdir public; cp pki/k1.jwks.json public")
    files = functools.partial(http.server.SimpleHTTPRequestHandler, directory=c.work / "public")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), files)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f'[[tenant]]\nid = "own"\njwks_url = "http://127.0.0.1:{server.server_port}/k1.jwks.json"\n'


def tenant_of_the_manual(issuer, settings=""):
    shop = re.search(r"```toml(.*?)```", (ROOT / "docs/identity.md").read_text(), re.DOTALL)[1]
    return shop.replace('"https://login.example.com"', f'"{issuer.url}"\n{settings}')


def serve_proxy(issuer):
    """Returns the address of a proxy that asks for a password, and knows the issuer as keys.invalid."""

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_CONNECT(self):
            if self.headers["Proxy-Authorization"] != "Basic " + base64.b64encode(b"broker:p@ss").decode():
                return self.send_error(407)
            if self.path != "keys.invalid:443":
                return self.send_error(403)
            with socket.create_connection(("localhost", int(issuer.url.rsplit(":", 1)[1]))) as upstream:
                self.send_response(200)
                self.end_headers()
                other = {upstream: self.connection, self.connection: upstream}
                with contextlib.suppress(ConnectionError):
                    while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                        other[ready].sendall(data)

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


def check_proxy(c, issuer):
    """`token inspect` fetches with the broker's code."""
    node = 'node = [{ id = "n", client = "127.0.0.1:1", internal = "127.0.0.1:2" }]\n'
    for name, settings in [("remote", 'jwks_url = "https://keys.invalid/jwks"'), ("loopback", "")]:
        (c.work / name).write_text(node + tenant_of_the_manual(issuer, settings))
    proxy = serve_proxy(issuer)
    inspect = f"NO_PROXY= felix-uring token inspect --tenant shop --token {issuer.token()} --catalog"
    c.run(f"HTTPS_PROXY=http://broker:p%40ss@{proxy} {inspect} remote")
    said = c.run(f"HTTPS_PROXY=http://broker:mistyped@{proxy} {inspect} remote 2>&1", status=3)
    assert b"proxy authorization required" in said and b"mistyped" not in said, said
    c.run(f"HTTPS_PROXY=socks5://{proxy} {inspect} remote", status=3, says="SOCKS")
    c.run(f"HTTPS_PROXY=http://{proxy} {inspect} loopback")


def apply(c, text, **expected):
    return c.run("cat > shop.toml; felix-uring cluster apply shop.toml --yes", text.encode(), **expected)


def check_missing_keys(c, issuer):
    apply(c, tenant_of_the_manual(issuer, f'jwks_url = "{issuer.url}/mistyped"'))
    until(lambda: metric(c, "key_sources_without_keys") == 2, "missing keys on each broker")
    assert metric(c, "problems") >= 2
    for command in ("cluster status", f"status {c.facts['nodes'][0]['admin']}"):
        assert f"no usable key of {issuer.url}/mistyped" in c.run(f"felix-uring {command} --check", status=1).decode()


def check_key_file(c, issuer):
    """The issuer is stopped, and the audience is in `client_id`, as with Cognito."""
    token = issuer.token(audience="https://mail.example.com")
    of_another_client = issuer.token("ann")
    keys = issuer.keys()
    issuer.stop()
    shop = tenant_of_the_manual(issuer, 'jwks_file = "keys.json"\naudience_claim = "client_id"')
    shop = shop.replace(AUDIENCE, "checkout")
    (c.work / "keys.json").write_bytes(keys)
    apply(c, shop)
    until(lambda: metric(c, "key_sources_without_keys") == 0, "the keys of the file")
    c.run("felix-uring cluster status --wait")
    publish(c, token)
    refused(c, of_another_client, "wrong_audience")
    assert b"change nothing" in apply(c, shop)
    assert b"change nothing" in apply(c, c.run("felix-uring cluster dump").decode())

    others = [key for key in json.loads(keys)["keys"] if key["kty"] != "RSA"]
    (c.work / "keys.json").write_text(json.dumps({"keys": others}))
    assert b"no longer trusts key" in apply(c, shop)
    until(lambda: c.start(f"echo | felix-uring publish {ORDERS} --token {token}").wait() == 4, "the end of the key")
    (c.work / "keys.json").write_bytes(keys)
    apply(c, shop, status=2, says="removed key")


def check(c, catalog):
    subprocess.run(CERTIFICATE.split(), cwd=c.work, check=True, capture_output=True)
    c.env["SSL_CERT_FILE"] = str(c.work / "cert.pem")
    issuer, other = Issuer(c, tls="1.2"), Issuer(c)
    c.up(f"--nodes 2 --replicas 1 --catalog {catalog}")
    shop = tenant_of_the_manual(issuer)
    stored = declare(c, catalog, shop + serve_own_keys(c) + STREAM.format("shop") + STREAM.format("own"))

    publish(c, c.run("felix-uring token --tenant own --key-file pki/k1.pem").decode().strip(), "own")
    for algorithm in ("RS256", "ES256", "EdDSA"):
        publish(c, issuer.token(algorithm=algorithm))
    assert c.run(f"felix-uring consume {ORDERS} --token {issuer.token('ann')}") == b"paid\n" * 6
    c.run(f"felix-uring publish {ORDERS} --token {issuer.token('ann')}", b"x", status=4)
    refused(c, issuer.token(audience="https://mail.example.com"), "wrong_audience")
    refused(c, other.token(), "wrong_issuer")
    refused(c, issuer.token(), "wrong_issuer", tenant="t1")
    refused(c, issuer.token(algorithm="PS256"), "wrong_algorithm")
    refused(c, issuer.token("stranger"), "no_rule")
    old = issuer.token()
    inspect = f"felix-uring token inspect --tenant shop --token {old}"
    assert b"stream.publish:stream:shop/default/orders" in c.run(inspect)
    c.run(f'SSL_CERT_FILE="$FELIX_CA_FILE" {inspect}', status=3, says="certificate")

    before = [it.read_text() for it in stored]
    issuer.stop()
    issuer = Issuer(c, issuer.url.rsplit(":", 1)[1])
    publish(c, issuer.token())
    refused(c, old, "unknown_key")
    unseen = issuer.token(algorithm="ES256")
    issuer.stop()
    publish(c, unseen)
    if catalog == "etcd":
        until(lambda: all(it.read_text() not in before for it in stored), "the new keys on disk")
        for node in c.facts["nodes"]:
            os.kill(node["pid"], signal.SIGKILL)
        until(lambda: not any(Path(f"/proc/{node['pid']}").exists() for node in c.facts["nodes"]), "their end")
        c.process.send_signal(signal.SIGUSR1)
        until(lambda: metric(c, "key_sources_failing") == 2, "a failed fetch on each broker")
        c.run("felix-uring cluster status --wait")
        publish(c, unseen)
        check_proxy(c, other)
        check_missing_keys(c, other)
        check_key_file(c, other)


if __name__ == "__main__":
    for kind in ("file", "etcd"):
        with local(sys.argv[1]) as cluster:
            check(cluster, kind)
        print("ok:", kind, flush=True)
