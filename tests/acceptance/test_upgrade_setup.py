"""Upgrades a cluster that docs/setup.md of release 0.8.0 has built, by the steps of docs/upgrading.md.

The set-up is a copy of that page's, because the page goes on changing. A publisher checks the cluster all the time.
"""

from pathlib import Path

import pytest
from hosts import assert_closed, shell
from installed import (
    LONGEST_PAUSE_S,
    MAKE_DIRECTORIES,
    SMALL,
    Publisher,
    add_host,
    make_network,
    make_token,
    run_step,
    start_cluster,
)

CERTIFICATES = """
felix-uring certs --dir pki --node operator --signing-key k1
(umask 077; openssl rand -hex 32 >pki/admin-token)
for n in 1 2 3; do
  felix-uring certs --dir pki --node broker-$n --name felix.example --name 10.0.0.$n
  cp pki/ca.pem pki/admin-token pki/broker-$n/
done
cat >pki/env <<END
unset FELIX_BROKERS FELIX_CA_FILE FELIX_SERVER_NAME FELIX_AUTH_TOKEN FELIX_GATEWAY FELIX_CONFIG
set -a
FELIX_CATALOG=etcds://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/felix-uring/prod
FELIX_CATALOG_CA="$PWD/pki/ca.pem"
FELIX_CATALOG_CERT="$PWD/pki/operator/peer-cert.pem"
FELIX_CATALOG_KEY="$PWD/pki/operator/peer-key.pem"
FELIX_ADMIN_CA="$PWD/pki/ca.pem"
FELIX_ADMIN_TOKEN_FILE="$PWD/pki/admin-token"
set +a
END
"""
BROKER = """
cores = 1
node-id = "broker-{n}"
data-dir = "/var/lib/felix-uring"
catalog = "etcds://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/felix-uring/prod"
client-listen = "10.0.0.{n}:5000"
internal-listen = "10.0.0.{n}:5001"
admin-listen = "10.0.0.{n}:5002"
client-cert = "/etc/felix-uring/client-cert.pem"
client-key = "/etc/felix-uring/client-key.pem"
internal-tls-cert = "/etc/felix-uring/peer-cert.pem"
internal-tls-key = "/etc/felix-uring/peer-key.pem"
internal-tls-ca = "/etc/felix-uring/ca.pem"
catalog-cert = "/etc/felix-uring/peer-cert.pem"
catalog-key = "/etc/felix-uring/peer-key.pem"
catalog-ca = "/etc/felix-uring/ca.pem"
admin-cert = "/etc/felix-uring/client-cert.pem"
admin-key = "/etc/felix-uring/client-key.pem"
admin-ca = "/etc/felix-uring/ca.pem"
admin-token-file = "/etc/felix-uring/admin-token"
"""
ETCD = """
ETCD_NAME=e{n}
ETCD_DATA_DIR=/var/lib/etcd/felix
ETCD_LISTEN_CLIENT_URLS=https://10.0.0.{n}:2379
ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.{n}:2379
ETCD_LISTEN_PEER_URLS=https://10.0.0.{n}:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.{n}:2380
ETCD_INITIAL_CLUSTER=e1=https://10.0.0.1:2380,e2=https://10.0.0.2:2380,e3=https://10.0.0.3:2380
ETCD_AUTO_COMPACTION_RETENTION=1h
ETCD_CERT_FILE=/etc/etcd/client-cert.pem
ETCD_KEY_FILE=/etc/etcd/client-key.pem
ETCD_TRUSTED_CA_FILE=/etc/etcd/ca.pem
ETCD_CLIENT_CERT_AUTH=true
ETCD_PEER_CERT_FILE=/etc/etcd/client-cert.pem
ETCD_PEER_KEY_FILE=/etc/etcd/client-key.pem
ETCD_PEER_TRUSTED_CA_FILE=/etc/etcd/ca.pem
ETCD_PEER_CLIENT_CERT_AUTH=true
"""


def install_released_hosts():
    make_network()
    shell(CERTIFICATES)
    make_token()
    for number in (1, 2, 3):
        host = add_host(number, None)
        shell(f"{MAKE_DIRECTORIES}; cp ../pki/broker-{number}/* /etc/felix-uring", host)
        shell("install -D -o etcd -m 600 -t /etc/etcd /etc/felix-uring/ca.pem /etc/felix-uring/client-*.pem", host)
        Path(f"host-{number}/etc/felix-uring/broker.toml").write_text(BROKER.format(n=number) + SMALL)
        Path(f"host-{number}/etc/default/etcd").write_text(ETCD.format(n=number))


def install(programs, *places):
    """Installs `felix-uring` on hosts, or with "." on the operator's machine. Nothing is restarted."""
    for place in places:
        shell(f"mkdir -p {place}/bin; ln -sfn '{programs}/felix-uring' {place}/bin/felix-uring")


@pytest.mark.isolated
@pytest.mark.needs("etcd", "openssl")
@pytest.mark.takes(25)
def test_upgrade_of_the_released_setup(released, programs):
    install(released, ".")
    install_released_hosts()
    start_cluster()
    publisher = Publisher()
    publisher.wait_progress()

    # The operator's own program is upgraded last, so it meets brokers of both releases.
    install(programs, "host-1", "host-2", "host-3")
    run_step("restart_brokers")
    publisher.wait_progress()
    install(programs, ".")
    run_step("felix-uring cluster rebalance --yes --wait")
    publisher.wait_progress()
    assert_closed(2379, 2380)

    # The way back needs no change of the settings.
    install(released, "host-1")
    run_step("nodes=broker-1 restart_brokers")
    run_step("felix-uring cluster status --check --wait")
    assert publisher.verify() < LONGEST_PAUSE_S, publisher.last_error
