# Three brokers, a gateway and one member of etcd on one host, for trying things out; see docs/containers.md.
name: felix

x-confined: &confined
  image: ${FELIX_URING_IMAGE:-localhost/felix-uring}
  read_only: true
  cap_drop: [ALL]
  security_opt:
    - no-new-privileges
    # The default filters of container engines refuse io_uring.
    - seccomp=./seccomp.json

x-catalog: &catalog
  FELIX_CATALOG: etcd://172.29.50.10:2379/felix-uring/demo
  # etcd and the admin ports need no credentials here. Only this host reaches their network.
  FELIX_TRUSTED_NETWORK: "true"

x-broker: &broker
  <<: *confined
  depends_on:
    etcd:
      condition: service_started
    setup:
      condition: service_completed_successfully
  # Five seconds more than the broker's shutdown-deadline-ms.
  stop_grace_period: 15s

x-broker-settings: &broker-settings
  <<: *catalog
  FELIX_INTERNAL_TLS_CA: /etc/felix-uring/ca.pem

services:
  etcd:
    image: ${ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.7.4}
    command: [/usr/local/bin/etcd]
    environment:
      ETCD_DATA_DIR: /var/lib/etcd
      ETCD_LISTEN_CLIENT_URLS: http://172.29.50.10:2379
      ETCD_ADVERTISE_CLIENT_URLS: http://172.29.50.10:2379
      ETCD_AUTO_COMPACTION_RETENTION: 1h
    cap_drop: [ALL]
    volumes:
      - etcd:/var/lib/etcd
    networks:
      cluster:
        ipv4_address: 172.29.50.10

  # Creates the certificates, the cluster and the tenant t1, unless they exist.
  # The keys of the CA and of the tenant stay in a volume that the brokers do not see.
  setup:
    <<: *confined
    entrypoint: [sh, -ec]
    command:
      - |
        if [ ! -e /etc/felix-uring/ca.pem ]; then
          felix-uring certs --dir pki --node broker-1 --node broker-2 --node broker-3 \
            --name felix.example --signing-key k1
          cp -R pki/broker-? pki/ca.pem /etc/felix-uring
        fi
        # etcd may still be starting.
        for attempt in $$(seq 30); do
          if felix-uring cluster list || felix-uring cluster init --name demo --yes; then
            break
          fi
          sleep 1
        done
        felix-uring cluster create tenant/t1 --jwks-file pki/k1.jwks.json --yes
    healthcheck:
      disable: true
    environment: *catalog
    volumes:
      - keys:/var/lib/felix-uring
      - certificates:/etc/felix-uring
    networks:
      cluster:
        ipv4_address: 172.29.50.20

  broker-1:
    <<: *broker
    environment:
      <<: *broker-settings
      FELIX_NODE_ID: broker-1
      FELIX_CLIENT_LISTEN: 172.29.50.11:5000
      FELIX_INTERNAL_LISTEN: 172.29.50.11:5001
      FELIX_ADMIN_LISTEN: 172.29.50.11:5002
      FELIX_CLIENT_CERT: /etc/felix-uring/broker-1/client-cert.pem
      FELIX_CLIENT_KEY: /etc/felix-uring/broker-1/client-key.pem
      FELIX_INTERNAL_TLS_CERT: /etc/felix-uring/broker-1/peer-cert.pem
      FELIX_INTERNAL_TLS_KEY: /etc/felix-uring/broker-1/peer-key.pem
    volumes:
      - broker-1:/var/lib/felix-uring
      - certificates:/etc/felix-uring:ro
    networks:
      cluster:
        ipv4_address: 172.29.50.11

  broker-2:
    <<: *broker
    environment:
      <<: *broker-settings
      FELIX_NODE_ID: broker-2
      FELIX_CLIENT_LISTEN: 172.29.50.12:5000
      FELIX_INTERNAL_LISTEN: 172.29.50.12:5001
      FELIX_ADMIN_LISTEN: 172.29.50.12:5002
      FELIX_CLIENT_CERT: /etc/felix-uring/broker-2/client-cert.pem
      FELIX_CLIENT_KEY: /etc/felix-uring/broker-2/client-key.pem
      FELIX_INTERNAL_TLS_CERT: /etc/felix-uring/broker-2/peer-cert.pem
      FELIX_INTERNAL_TLS_KEY: /etc/felix-uring/broker-2/peer-key.pem
    volumes:
      - broker-2:/var/lib/felix-uring
      - certificates:/etc/felix-uring:ro
    networks:
      cluster:
        ipv4_address: 172.29.50.12

  broker-3:
    <<: *broker
    environment:
      <<: *broker-settings
      FELIX_NODE_ID: broker-3
      FELIX_CLIENT_LISTEN: 172.29.50.13:5000
      FELIX_INTERNAL_LISTEN: 172.29.50.13:5001
      FELIX_ADMIN_LISTEN: 172.29.50.13:5002
      FELIX_CLIENT_CERT: /etc/felix-uring/broker-3/client-cert.pem
      FELIX_CLIENT_KEY: /etc/felix-uring/broker-3/client-key.pem
      FELIX_INTERNAL_TLS_CERT: /etc/felix-uring/broker-3/peer-cert.pem
      FELIX_INTERNAL_TLS_KEY: /etc/felix-uring/broker-3/peer-key.pem
    volumes:
      - broker-3:/var/lib/felix-uring
      - certificates:/etc/felix-uring:ro
    networks:
      cluster:
        ipv4_address: 172.29.50.13

  gateway:
    <<: *confined
    command: [gateway]
    depends_on:
      setup:
        condition: service_completed_successfully
    # The image's check asks /ready, which the gateway has too.
    environment:
      FELIX_ADMIN_LISTEN: 172.29.50.30:5080
      FELIX_GATEWAY_LISTEN: 172.29.50.30:5080
      FELIX_TRUSTED_NETWORK: "true"
      FELIX_BROKERS: 172.29.50.11:5000,172.29.50.12:5000,172.29.50.13:5000
      FELIX_CA_FILE: /etc/felix-uring/ca.pem
      FELIX_SERVER_NAME: felix.example
    # Five seconds more than its timeout.
    stop_grace_period: 20s
    volumes:
      - certificates:/etc/felix-uring:ro
    networks:
      cluster:
        ipv4_address: 172.29.50.30

  # Runs one command of felix-uring with a new token of t1: `compose run --rm -T client cluster status`.
  client:
    <<: *confined
    profiles: [client]
    entrypoint:
      - sh
      - -ec
      - |
        FELIX_AUTH_TOKEN=$$(felix-uring token --tenant t1 --key-file pki/k1.pem)
        export FELIX_AUTH_TOKEN
        exec felix-uring "$$@"
      - client
    healthcheck:
      disable: true
    environment:
      <<: *catalog
      FELIX_BROKERS: 172.29.50.11:5000,172.29.50.12:5000,172.29.50.13:5000
      FELIX_CA_FILE: pki/ca.pem
      FELIX_SERVER_NAME: felix.example
    volumes:
      - keys:/var/lib/felix-uring:ro
    networks: [cluster]

networks:
  # Addresses are fixed, because brokers tell them to clients. Those that the engine hands out lie in ip_range.
  cluster:
    ipam:
      config:
        - subnet: 172.29.50.0/24
          ip_range: 172.29.50.128/25

volumes:
  etcd:
  keys:
  certificates:
  broker-1:
  broker-2:
  broker-3:
