"""A manager that keeps the replicas of each service running. Usage: manager.py CERT_DIR HOST:2379..."""

import itertools
import json
import logging
import queue
import sys
import threading
import time

import election_pb2, election_pb2_grpc, lease_pb2, lease_pb2_grpc
import orchestration_pb2 as pb
import orchestration_pb2_grpc as rpc
from connection import connect

NAME = "scheduler"
TTL = 5
TIMEOUT = 10


def decide(services, tasks, nodes):
    """Returns the changes that bring the tasks closer to the services."""
    # A node that is only unreachable keeps its tasks, but gets no new ones.
    usable = {node.id for node in nodes if node.state != pb.NODE_DOWN and node.availability != pb.NODE_DRAIN}
    load = {node.id: 0 for node in nodes if node.state == pb.NODE_READY and node.availability == pb.NODE_ACTIVE}
    wanted = {}
    for service in services:
        try:
            spec = json.loads(service.spec)
            slots = range(1, spec["replicas"] + 1)
            wanted.update({(service.key.id, slot): spec["command"].encode() for slot in slots})
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            logging.warning("the service %s is left as it is: %r", service.name, error)
            tasks = [task for task in tasks if task.service != service.key.id]
    changes, outdated, starting = [], {}, set()
    for task in tasks:
        spec = wanted.get((task.service, task.slot))
        is_running = task.status.state == pb.TASK_RUNNING
        is_starting = task.status.state < pb.TASK_RUNNING and task.spec == spec
        if task.node not in usable or spec is None or not (is_running or is_starting):
            changes.append(pb.Change(delete_task=task.id))
            continue
        del wanted[task.service, task.slot]
        if task.node in load:
            load[task.node] += 1
        if is_starting:
            starting.add(task.service)
        elif task.spec != spec:
            outdated[task.service] = task.id
    # One outdated task of a service is replaced at a time, while all others run.
    starting.update(service for service, _ in wanted)
    changes += [pb.Change(delete_task=id) for service, id in outdated.items() if load and service not in starting]
    for (service, slot), spec in wanted.items() if load else []:
        node = min(load, key=load.get)
        load[node] += 1
        task = pb.TaskRecord(service=service, slot=slot, spec=spec, node=node, desired=pb.TASK_RUNNING)
        task.status.state = pb.TASK_ASSIGNED
        changes.append(pb.Change(create_task=pb.CreateTaskRequest(task=task)))
    return changes


def lead(channel):
    """Waits for the election, and then schedules tasks until any call fails."""
    state, tasks, leases = rpc.StateStub(channel), rpc.TasksStub(channel), lease_pb2_grpc.LeaseStub(channel)
    steps = queue.SimpleQueue()

    def follow(stream, on_message):
        """Reads a stream in a thread. Its end closes the channel, which fails all other calls."""

        def run():
            try:
                all(map(on_message, stream))
            except Exception as error:
                logging.debug("a stream has ended: %s", error)
            channel.close()
            steps.put(None)

        threading.Thread(target=run, daemon=True).start()

    lease = leases.LeaseGrant(lease_pb2.LeaseGrantRequest(TTL=TTL), timeout=TIMEOUT).ID
    renewals = (time.sleep(TTL / 4) or lease_pb2.LeaseKeepAliveRequest(ID=lease) for _ in itertools.count())
    follow(leases.LeaseKeepAlive(renewals), lambda response: response.TTL > 0)
    campaign = election_pb2.CampaignRequest(name=NAME.encode(), lease=lease)
    # The revision of the winner's key grows with each leader, so it is the term of the fence.
    term = election_pb2_grpc.ElectionStub(channel).Campaign(campaign).leader.rev
    state.AcquireFence(pb.AcquireFenceRequest(name=NAME, term=term), timeout=TIMEOUT)
    logging.info("leading in term %d", term)

    # Each watch sends everything, and then the changes.
    follow(state.Watch(pb.WatchObjectsRequest(kind="service")), lambda step: not steps.put(("objects", step)))
    follow(tasks.Watch(pb.WatchTasksRequest()), lambda step: not steps.put(("tasks", step)))
    follow(tasks.WatchNodes(pb.WatchNodesRequest()), lambda step: not steps.put(("nodes", step)))
    known = {"objects": {}, "tasks": {}, "nodes": {}}
    revisions, written = dict.fromkeys(known, 0), 0
    for kind, step in iter(steps.get, None):
        known[kind].update((getattr(item, "key", item).id, item) for item in getattr(step, kind))
        for removed in step.removed:
            known[kind].pop(getattr(removed, "id", removed), None)
        revisions[kind] = 0 if step.more else step.revision
        # Decide only on a complete state that shows the previous decision.
        if not steps.empty() or 0 in revisions.values() or revisions["tasks"] < written:
            continue
        if changes := decide(*(items.values() for items in known.values())):
            # A message has a limited size. It is a change itself, so the rest follows in the next round.
            batch = pb.ApplyRequest(changes=changes[:256], independent=True, fence_name=NAME, fence=term)
            written = state.Apply(batch, timeout=TIMEOUT).revision
            time.sleep(0.2)  # a task that keeps failing is not restarted at full speed


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    for endpoint in itertools.cycle(sys.argv[2:]):
        try:
            with connect(sys.argv[1], endpoint) as channel:
                lead(channel)
        except Exception as error:
            logging.warning("%s: %s", endpoint, error)
        time.sleep(1)
