"""The cluster, the processes and the polling that the tests of all programs share."""

import json
import os
import signal
import socket
import subprocess
import threading
import time

# How long a program may take to reach an expected state, in seconds.
LIMIT = 120


def until(what, check):
    """Calls `check` until it returns a true value, and returns that value. An exception counts as "not yet"."""
    deadline = time.monotonic() + LIMIT
    last_error = None
    while time.monotonic() < deadline:
        try:
            if found := check():
                return found
        except Exception as error:
            last_error = error
        time.sleep(0.2)
    raise AssertionError(f"not within {LIMIT} s: {what} (last error: {last_error!r})")


def free_port(taken=set()):
    """Returns a port that is free for both TCP and UDP.

    It is below the range from which the kernel chooses the ports of outgoing connections, so it stays
    free while its server restarts.
    """
    while True:
        port = 10_000 + int.from_bytes(os.urandom(2), "big") % 20_000
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        if port not in taken:
            taken.add(port)
            return port


class Process:
    """A program that runs in the background, and that can be stopped and started again."""

    all = []

    def __init__(self, log, *command, stop_signal=signal.SIGKILL):
        self.log = log
        self.command = [str(word) for word in command]
        self.stop_signal = stop_signal
        self.start()
        Process.all.append(self)

    def start(self):
        with self.log.open("a") as log:
            self.child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self):
        self.child.send_signal(self.stop_signal)
        try:
            self.child.wait(LIMIT)
        finally:
            self.child.kill()


class Cluster:
    """Three members that are set up as in the installation guide, with the built-in CA."""

    def __init__(self, work_dir):
        self.binary = os.environ["RAFT_KV"]
        self.work_dir = work_dir
        names = ["n1", "n2", "n3"]
        peer_addrs = [f"127.0.0.1:{free_port()}" for _ in names]
        self.endpoints = ",".join(peer_addrs)
        self.client_addrs = [f"127.0.0.1:{free_port()}" for _ in names]
        self.client_urls = [f"https://{addr}" for addr in self.client_addrs]

        token = work_dir / "token"
        self.run("token", "generate", "--out", token).check_returncode()
        self.members = {}
        for name, peer_addr, client_addr in zip(names, peer_addrs, self.client_addrs):
            self.members[name] = Process(
                work_dir / f"{name}.log", self.binary, "start", "--name", name, "--data-dir", work_dir / name,
                "--listen-addr", peer_addr, "--etcd-addr", client_addr, "--join", self.endpoints,
                "--token-file", token, "--watch-progress-notify-interval", "5s",
            )
        self.wait_until_healthy()

    def run(self, *words):
        return subprocess.run([self.binary, *map(str, words)], capture_output=True, text=True, check=False)

    def try_command(self, *words):
        """Runs a command as an administrator."""
        return self.run(*words, "--data-dir", self.work_dir / "n1", "--timeout", "60s")

    def command(self, *words):
        """Runs a command that must succeed, and returns its output."""
        result = self.try_command(*words)
        assert result.returncode == 0, result
        return result.stdout

    def roll_back(self, point, prefix):
        """Rolls a prefix back, and returns the number of keys that were changed."""
        return json.loads(self.command("rollback", "to", point, "--prefix", prefix, "--json"))["events"]

    def wait_until_healthy(self):
        until("the cluster is healthy", lambda: self.command("status").startswith("healthy: 3 members"))

    def kill_leader(self):
        """Kills the leader, and returns its process."""
        members = json.loads(self.command("member", "ls", "--json"))["members"]
        leader = self.members[next(member["name"] for member in members if member["leader"])]
        leader.stop()
        return leader


class Program:
    """An unmodified program that keeps its data in the cluster.

    Its certificate is renewed by `cert renew --watch`, but nobody tells the program about that.
    """

    # The name of the program and of its certificate.
    name = None
    # The command that makes the program load a new certificate, if it does not do so automatically.
    reload_command = None

    def __init__(self, cluster):
        self.cluster = cluster
        self.dir = cluster.work_dir / self.name
        cert_dir = self.dir / "cert"
        self.cacert, self.cert, self.key = (cert_dir / name for name in ["cacert.pem", "cert.pem", "key.pem"])
        cluster.command("cert", "issue", self.name, "--out", cert_dir)

        self.renewal = ["cert", "renew", "--cert-dir", cert_dir, "--endpoints", cluster.endpoints]
        Process(self.dir / "renew.log", cluster.binary, *self.renewal, "--watch")
        self.start()

        self.failures = []
        threading.Thread(target=self.keep_probing, daemon=True).start()

    def keep_probing(self):
        while True:
            try:
                self.probe()
            except Exception as error:
                self.failures.append(f"{time.strftime('%X')} {error!r}")
            time.sleep(0.2)

    def renew(self, *options):
        result = self.cluster.run(*self.renewal, *options)
        assert result.returncode == 0, result

    def verify(self):
        self.check()
        assert not self.failures, f"{self.name}: {self.failures[:5]}"

    def start(self):
        """Starts the program, and waits until it is ready."""
        raise NotImplementedError

    def probe(self):
        """Uses the program once. This is repeated throughout the test, and must never raise an exception."""

    def check(self):
        """Checks that the program works, and that it has lost nothing."""
        raise NotImplementedError

    def roll_back_bad_change(self, meanwhile):
        """Makes a bad change, calls `meanwhile`, and reverts the change with a rollback."""
        raise NotImplementedError

    def finish(self):
        """Makes the checks that would disturb the rest of the test."""
