name: Bug report
description: Posthouse does not do what its documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report a vulnerability privately, as SECURITY.md describes. Remove passwords, tokens and keys from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations: {required: true}
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce it
      description: Commands or a short program, if you have them.
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `posthouse version`.
    validations: {required: true}
  - type: input
    id: client
    attributes:
      label: Client library and its version
  - type: textarea
    id: cluster
    attributes:
      label: Cluster and logs
      description: >-
        Attach the archive from `posthouse support-bundle`, and the log of any node that has stopped or restarted.
        The archive has no secrets or message bodies, but it names users, hosts, addresses and selectors.
