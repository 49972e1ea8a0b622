"""Connects to a member with the certificate that `raft-kv cert renew --watch` keeps current."""

import pathlib

import grpc


def connect(cert_dir, endpoint):
    """Reads the files again, so call it for each new connection."""
    ca, key, cert = (pathlib.Path(cert_dir, name).read_bytes() for name in ("cacert.pem", "key.pem", "cert.pem"))
    # Of the servers, only managers have the name raft-kv. The pings notice a member that has vanished.
    options = [("grpc.ssl_target_name_override", "raft-kv"), ("grpc.keepalive_time_ms", 10_000)]
    return grpc.secure_channel(endpoint, grpc.ssl_channel_credentials(ca, key, cert), options)
