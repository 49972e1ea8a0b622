apiVersion: v2
name: raft-kv
description: A raft-kv cluster, a replicated key-value store compatible with etcd
type: application
version: 0.1.0
# The version of raft-kv, and the default tag of the image.
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
