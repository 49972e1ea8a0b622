name: Bug report
description: Something does not work as the documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. SECURITY.md explains how to report it privately.
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    attributes:
      label: How can we reproduce it?
      description: List the commands or the code. For a failure of the simulator, the seed and the commit are enough.
  - type: textarea
    attributes:
      label: Version and platform
      description: Paste the output of `raft-kv version`, and name the operating system, the CPU architecture and your client.
    validations:
      required: true
  - type: textarea
    attributes:
      label: Status and logs
      description: Paste the output of `raft-kv status --verbose`, and the members' logs around the time of the problem. Remove any names or addresses that are confidential.
      render: text
