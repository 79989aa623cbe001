name: Lost or wrong data
description: A file is missing, or has other bytes than you wrote.
body:
  - type: markdown
    attributes:
      value: >-
        Make the bundle now, while the logs still have the event. Keep the servers' directories and
        devices as they are. docs/use/SEMANTICS.md says when a write is durable.
  - type: textarea
    id: problem
    attributes:
      label: What is lost or wrong
      description: Which files? How did you write them, and had `fsync` returned? What does the bucket have?
    validations:
      required: true
  - type: textarea
    id: events
    attributes:
      label: What happened before
      description: Crashes, lost machines, full disks, upgrades, or other tools that wrote to the bucket.
    validations:
      required: true
  - type: textarea
    id: fsck
    attributes:
      label: The check of the namespace
      description: The output of `ebb fsck`, without a repair.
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
