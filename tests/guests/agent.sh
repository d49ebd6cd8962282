#!/bin/sh
# Runs in a guest: executes the scripts that emulator.py sends over the second serial port.
# A request is one line of base64. Its answer is one line: the exit status, then both outputs in base64.

# The kernel passes that variable from its command line to the first process, but systemd does not hand it on.
port=/dev/${agent_port:-ttyS1}
exec <"$port" >"$port"
stty raw -echo
echo ready
while read -r request; do
    echo "$request" | base64 -d >/run/agent.script
    sh -e /run/agent.script </dev/null >/run/agent.stdout 2>/run/agent.stderr
    echo "$?,$(base64 -w 0 /run/agent.stdout),$(base64 -w 0 /run/agent.stderr)"
done
