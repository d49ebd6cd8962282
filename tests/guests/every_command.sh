#!/bin/sh
# Runs every command of felix-uring once, in an empty working directory. container.py runs this under the image's
# system call filter, and checks that no command is missing. It needs etcd on the PATH.
set -eu

# expect STATUS COMMAND...
expect() {
    wanted=$1
    shift
    echo "felix-uring $*"
    felix-uring "$@" >output 2>&1 && status=0 || status=$?
    # That is how the filter refuses a call.
    if [ "$status" != "$wanted" ] || grep -q 'Function not implemented' output; then
        cat output
        echo "status $status, expected $wanted"
        exit 1
    fi
}

run() { expect 0 "$@"; }

events=stream/t1/default/events
jobs=stream/t1/default/jobs
cache=cache/t1/default/primary

run check --data-dir data
run generate --dir share
run certs --dir pki --node node-1 --signing-key k1
run token --tenant t1 --key-file pki/k1.pem
echo '{"kind":5,"message":{"correlation_id":"1","node_id":"node-1"}}' | run frame encode --protocol internal
cp output frame.hex
run frame decode --protocol internal <frame.hex

echo "felix-uring cluster up"
echo "felix-uring serve, by cluster up"
echo "felix-uring gateway, by cluster up"
felix-uring cluster up --nodes 3 --dir up --catalog etcd --json -- --prewritten-segments 1 >report &
up=$!
trap 'kill "$up" 2>/dev/null || true' EXIT
until [ -s report ]; do
    kill -0 "$up"
    sleep 1
done
. up/env
admin=$(grep -o '"admin[a-z_]*":"[^"]*"' report | head -n 1 | cut -d '"' -f 4)

run status "$admin"
run token inspect
run cluster create "$jobs" --replicas 2 --yes --wait
run cluster set "$jobs" --retention-bytes 1GiB --yes
printf 'one\ntwo\n' | run publish "$jobs"
echo one | run publish "$events"
run consume "$jobs"
run consume "$jobs" --group workers --exec cat
run consume "$jobs" --group timed --exec cat --exec-timeout 1m
run group list "$jobs"
run group describe "$jobs" workers
run group seek "$jobs" workers --to earliest --yes
run group dead-letters "$jobs" workers
run group redrive "$jobs" workers --all --yes
run group discard "$jobs" workers --all --yes
run group delete "$jobs" workers --yes
run cache put "$cache" greeting hello
run cache get "$cache" greeting
run cache delete "$cache" greeting
run cache add "$cache" visits 1
run cache counter "$cache" visits
run trim "$jobs" --before 1 --yes

run backup create backups
run backup list backups
run backup verify backups
run backup prune backups --keep 1 --yes
run backup restore backups "$jobs" --as "$jobs-2" --yes --wait

run cluster status
run cluster list
run cluster shards "$jobs"
run cluster plan
run cluster verify
run cluster dump
cp output streams.toml
run cluster apply streams.toml --yes
run cluster revoke tenant/t1 --sub billing --yes
run cluster remove "$jobs-2" --now --yes
run cluster rebalance --dry-run
run cluster move "$events/0" --leader node-2 --dry-run
run cluster drain node-3 --dry-run
run cluster undrain node-3 --yes
run cluster promote --all --accept-loss --dry-run
run cluster accept-loss --dry-run
run cluster export --snapshot snapshot.json
run cluster recover --admin "$admin" --dry-run
# No broker is free to take its shards.
expect 1 cluster replace node-3 --dry-run
run cluster init --name other --catalog "$FELIX_CATALOG/other" --yes
# These brokers do not run with that file.
expect 7 cluster import up/catalog.toml --catalog "$FELIX_CATALOG/imported" --dry-run

kill "$up"
wait "$up"
unset FELIX_CATALOG FELIX_CONFIG

data=up/node-1/data
run log inspect "$data"
run log verify "$data"
run log dump "$data"
run log accept-loss "$data" --dry-run
run log delete "$data" --stream t1/default/events --yes
run log disown "$data" --yes
mkdir more
run log spread "$data" more --yes
run catalog show up/catalog.toml
run catalog plan up/catalog.toml --from up/catalog.toml
run catalog pin up/catalog.toml --from up/catalog.toml
run catalog accept up/catalog.toml --data-dir "$data" --dry-run
