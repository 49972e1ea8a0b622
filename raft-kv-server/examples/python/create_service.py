"""Creates a service. Usage: create_service.py CERT_DIR HOST:2379 NAME COMMAND REPLICAS"""

import json
import sys

import orchestration_pb2 as pb
import orchestration_pb2_grpc as rpc
from connection import connect

cert_dir, endpoint, name, command, replicas = sys.argv[1:]
spec = json.dumps({"command": command, "replicas": int(replicas)}).encode()
service = pb.StateObject(key=pb.StateRef(kind="service", id=name), name=name, spec=spec)
with connect(cert_dir, endpoint) as channel:
    rpc.StateStub(channel).Create(pb.CreateObjectRequest(object=service), timeout=10)
