"""Takes unmodified programs through rollbacks, leader failures, certificate renewals and a CA rotation.

The programs share one cluster of the binary RAFT_KV. Their configuration, and what is done to them
here, must match the page "Tested programs" in the documentation.

The arguments select programs by name; by default, all of them run. COREDNS is the path of CoreDNS, and
the other programs must be on the PATH.
"""

import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from coredns import CoreDns
from harness import Cluster, Process
from kubernetes import Kubernetes
from postgres import Patroni
from vault import Vault

PROGRAMS = [CoreDns, Vault, Patroni, Kubernetes]
# Longer than every grace period, in seconds. The longest is the two minutes for which a member's or
# a worker's previous certificate is accepted.
GRACE_PERIODS = 135


def run(cluster, programs):
    began = time.monotonic()

    def verify_after(step):
        for program in programs:
            program.verify()
        print(f"ok {step} ({time.monotonic() - began:.0f} s)", flush=True)

    def kill_leader():
        leader = cluster.kill_leader()
        # Programs are only checked once there is a new leader, but their probes run all the time.
        cluster.command("rollback", "point", "ls")
        verify_after("the failure of the leader")
        leader.start()
        cluster.wait_until_healthy()

    # The other programs make changes between the point and the rollback, which must not revert them.
    for program in programs:
        others = [other for other in programs if other is not program]
        program.roll_back_bad_change(meanwhile=lambda: [other.verify() for other in others])
        verify_after(f"a rollback of the keys of {program.name}")

    kill_leader()

    for program in programs:
        program.renew()
    verify_after("a renewal")

    cluster.command("ca", "rotate")
    rotated = time.monotonic()
    verify_after("a CA rotation")

    time.sleep(max(0, rotated + GRACE_PERIODS - time.monotonic()))
    verify_after("the end of all grace periods")

    # The programs now have to reconnect with whichever certificate and roots they have loaded.
    kill_leader()

    for program in programs:
        reload = ["--exec", program.reload_command] if program.reload_command else []
        program.renew("--revoke-old", *reload)
    # The members close the connections that use a revoked certificate.
    time.sleep(5)
    verify_after("the revocation of all earlier certificates")

    for program in programs:
        program.finish()


def main():
    for variable in [name for name in os.environ if name.startswith("RAFT_KV_")]:
        del os.environ[variable]
    # Stop the processes even if this script is asked to terminate.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    by_name = {program.name: program for program in PROGRAMS}
    selected = [by_name[name] for name in sys.argv[1:]] or PROGRAMS
    work_dir = Path(tempfile.mkdtemp(prefix="raft-kv-real-programs-"))
    try:
        cluster = Cluster(work_dir)
        run(cluster, [program(cluster) for program in selected])
    except BaseException:
        print(f"the logs of all processes are in {work_dir}", file=sys.stderr)
        raise
    finally:
        for process in reversed(Process.all):
            process.stop()
    shutil.rmtree(work_dir)


main()
