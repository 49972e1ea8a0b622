name: Feature request
description: Something that you cannot do with raft-kv.
labels: [enhancement]
body:
  - type: textarea
    attributes:
      label: What are you trying to do?
      description: Describe the situation, and how you handle it today.
    validations:
      required: true
  - type: textarea
    attributes:
      label: What would you like raft-kv to do?
      description: If etcd, Swarm or Consul solves this well, say how.
