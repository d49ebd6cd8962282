"""A cluster from `felix-uring cluster up`, and a shell that has sourced its variables."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 300
# For a process to end once its test has failed. A publisher, for one, may be waiting for room in a queue.
GRACE_S = 30


def until(holds, what):
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.1)


def publish_keyed(stream):
    """The command that publishes each line of its input with the whole line as its key."""
    return f"jq -Rc '{{key: ., payload: .}}' | felix-uring publish {stream} --from-json"


class Local:
    def __init__(self, programs, work):
        self.work = Path(work)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("FELIX_")}
        self.env["PATH"] = f"{Path(programs).resolve()}:{self.env['PATH']}"
        self.children = []

    def up(self, flags):
        command = ["felix-uring", "cluster", "up", "--dir", "it's here", "--json", *flags.split()]
        self.process = subprocess.Popen(command, cwd=self.work, env=self.env, stdout=subprocess.PIPE)
        self.children.append(self.process)
        self.facts = json.loads(self.process.stdout.readline())

    def start(self, script, **pipes):
        command = ["bash", "-eo", "pipefail", "-c", f'. "$0"; {script}', self.facts["env"]]
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE) | pipes
        self.children.append(subprocess.Popen(command, cwd=self.work, env=self.env, **pipes))
        return self.children[-1]

    def run(self, script, given=b"", status=0, says=""):
        """Returns standard output. Standard error must contain `says`."""
        process = self.start(script)
        printed, errors = process.communicate(given, timeout=PATIENCE_S)
        assert process.returncode == status and says in errors.decode(), (script, process.returncode, printed, errors)
        return printed

    def end_children(self, patience_s):
        """Ends every process, the newest first. Returns the commands of those that had to be killed."""
        killed = []
        for child in reversed(self.children):
            child.terminate()
            try:
                child.wait(patience_s)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
                killed.append(child.args)
        return killed

    def replaceable_leader(self, shard):
        """Returns the node that leads `shard`, once an in-sync replica could take over from it."""
        state = {}

        def is_replaceable():
            state.update(json.loads(self.run(f"felix-uring cluster status --shard {shard} --json"))["state"])
            return state["phase"] == "open" and state["in_sync"]

        until(is_replaceable, "a leader with an in-sync replica")
        return next(node for node in self.facts["nodes"] if node["node_id"] == state["leader"]["node"])

    def client(self, node=0, token=None, tenant="t1"):
        import felix

        address, token = self.facts["nodes"][node]["client"], token or self.facts["token"]
        return felix.Client(address, tenant_id=tenant, token=token, server_name="localhost", ca_file=self.facts["ca"])


@contextlib.contextmanager
def local(programs):
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        site = Local(programs, work)
        try:
            yield site
        except BaseException:
            site.end_children(GRACE_S)
            raise
        killed = site.end_children(PATIENCE_S)
        assert not killed, f"these did not end when asked to: {killed}"
