"""A worker that runs the spec of each task as a command. Usage: worker.py CERT_DIR HOST:2379..."""

import hashlib
import logging
import pathlib
import queue
import random
import shlex
import subprocess
import sys
import threading
import time

from connection import connect
from raftkv.v1 import orchestration_pb2 as states
from raftkv.v1 import worker_pb2 as pb
from raftkv.v1 import worker_pb2_grpc as rpc

# The process of each task that this worker has started; None if it could not be started.
processes = {}
# The same tasks, as this worker names them to a cluster that was restored from a backup.
claims = {}
# Tells this process from any other that uses the same certificate.
INSTANCE = random.getrandbits(64)


def run(tasks):
    """Starts and stops processes as `tasks` says. Returns the statuses that the managers don't have yet."""
    for id, process in list(processes.items()):
        # A manager may have deleted the task, and used its ID again.
        is_gone = id not in tasks or tasks[id].created != claims[id].created
        if process and (is_gone or tasks[id].desired > states.TASK_STATE_RUNNING):
            process.kill()
            process.wait()
        if is_gone:
            del processes[id], claims[id]
    statuses = []
    for task in tasks.values():
        # A task runs at most once, so one that ran before this worker's start is not started again.
        if task.id not in processes and task.reported < states.TASK_STATE_STARTING and task.desired == states.TASK_STATE_RUNNING:
            digest = hashlib.sha256(task.spec).hexdigest()
            claims[task.id] = pb.WorkerClaim(
                id=task.id, created=task.created, service=task.service, slot=task.slot, spec_digest=digest
            )
            try:
                processes[task.id] = subprocess.Popen(shlex.split(task.spec.decode()))
                processes[task.id].began = time.monotonic()
            except (OSError, ValueError, IndexError) as error:
                logging.warning("task %s: %s", task.id, error)
                processes[task.id] = None
        process = processes.get(task.id)
        if task.desired > states.TASK_STATE_RUNNING:
            state = states.TASK_STATE_SHUTDOWN
        elif process and process.poll() is None:
            # A command that ends at once never counts as running, so that a deployment stops at its first replica.
            state = states.TASK_STATE_RUNNING if time.monotonic() > process.began + 1 else states.TASK_STATE_STARTING
        else:
            state = states.TASK_STATE_COMPLETE if process and process.returncode == 0 else states.TASK_STATE_FAILED
        if task.id in claims:
            claims[task.id].state = state
        if state > task.reported:
            # If the report is lost, the next session brings the stored state, and it is repeated.
            task.reported = state
            statuses.append(pb.WorkerTaskStatus(id=task.id, created=task.created, state=state))
    return statuses


def work(channel):
    """Runs one session. It asks for the complete state, so it needs no token of an earlier one."""
    interval = 0
    outgoing, incoming = queue.SimpleQueue(), queue.SimpleQueue()
    description, started = pb.WorkerDescription(), pb.WorkerClaims(tasks=claims.values())
    outgoing.put(pb.SessionRequest(open=pb.OpenSession(description=description, claims=started, instance=INSTANCE)))

    def receive():
        try:
            for message in rpc.WorkerServiceStub(channel).Session(iter(outgoing.get, None)):
                incoming.put(message)
        except Exception as error:
            logging.warning("%s", error)
        incoming.put(pb.SessionResponse(ended=pb.SessionEnded()))

    threading.Thread(target=receive, daemon=True).start()
    tasks, is_complete, next_beat, deadline = {}, False, None, time.monotonic() + 5
    try:
        while time.monotonic() < deadline or not incoming.empty():
            try:
                message = incoming.get(timeout=0.1)
                deadline = max(deadline, time.monotonic() + interval / 2)
            except queue.Empty:
                message = pb.SessionResponse()
            if message.HasField("ended"):
                return message.ended.reason
            if message.HasField("beat"):
                interval = message.beat.interval_ms / 1000
                next_beat = time.monotonic() + interval
                deadline = next_beat + interval / 2  # leaves enough time to reach another manager
            if message.HasField("update"):
                if not message.update.applies_to:
                    tasks.clear()
                for id in message.update.removed:
                    tasks.pop(id, None)
                tasks.update({task.id: task for task in message.update.tasks})
                is_complete = not message.update.more
            if next_beat and time.monotonic() >= next_beat:
                outgoing.put(pb.SessionRequest(heartbeat=pb.WorkerHeartbeat()))
                next_beat = None
            for status in run(tasks) if is_complete else []:
                outgoing.put(pb.SessionRequest(report=pb.WorkerReport(statuses=[status])))
    finally:
        outgoing.put(None)


def managers(cert_dir, given):
    """Yields the managers in turn, also those that `raft-kv cert renew --watch` has learned."""
    file, seed = pathlib.Path(cert_dir, "managers"), random.random()
    while True:
        learned = file.read_text().split() if file.exists() else []
        # Each worker has its own order.
        yield from sorted({*given, *learned}, key=lambda endpoint: hash((seed, endpoint)))


if __name__ == "__main__":
    taken = 0
    for endpoint in managers(sys.argv[1], sys.argv[2:]):
        began = time.monotonic()
        with connect(sys.argv[1], endpoint) as channel:
            why = work(channel)
        # A slow manager may carry out an earlier request late, which looks like another worker for once.
        taken = taken + (why == pb.SESSION_END_REASON_REPLACED) if time.monotonic() < began + 5 else 0
        if taken == 5 or why == pb.SESSION_END_REASON_PROTOCOL_ERROR:
            run({})
            sys.exit(f"the session has ended: {pb.SessionEndReason.Name(why)}")
        time.sleep(random.uniform(0.1, 0.5))
