name: Bug
description: Something fails, hangs, or is slower than the pages say.
body:
  - type: markdown
    attributes:
      value: >-
        docs/run/TROUBLESHOOTING.md may have the cure. Report a vulnerability in private, as the
        tab Security says.
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: What did you expect, and what did you get? Paste the exact messages.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How to repeat it
      description: The commands, and how often they show the problem.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `ebb --version`. During an upgrade, name both versions.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: >-
        One machine, several, or Kubernetes? Which store has the bucket? Do you use a mount, the
        gateway, or a library?
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: The bundle
      description: >-
        Run `ebb doctor --bundle`, and drop `ebb-bundle.tar.gz` here. It has the cluster's status,
        settings and logs, without secrets. It may have names of files, users and machines, and this
        issue is public, so look into it first. If you can't attach it, say why.
    validations:
      required: true
