"""Creates a service. Usage: create_service.py CERT_DIR HOST:2379 NAME COMMAND REPLICAS"""

import json
import sys

from connection import connect
from raftkv.v1 import orchestration_pb2 as pb
from raftkv.v1 import orchestration_pb2_grpc as rpc

cert_dir, endpoint, name, command, replicas = sys.argv[1:]
spec = json.dumps({"command": command, "replicas": int(replicas)}).encode()
service = pb.StateObject(key=pb.StateRef(kind="service", id=name), name=name, spec=spec)
with connect(cert_dir, endpoint) as channel:
    request = pb.ApplyRequest(changes=[pb.Change(create=service)])
    rpc.StateServiceStub(channel).Apply(request, timeout=10)
