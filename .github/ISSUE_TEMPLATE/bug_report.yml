name: Bug report
description: mnc, a client or the Postgres sink does something wrong.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        If the bug leaks data or credentials, report it privately instead, as SECURITY.md describes.
        `mnc` masks passwords in its output, but read what you paste: it names hosts and collections.
  - type: textarea
    id: steps
    attributes:
      label: What happened?
      description: What did you do, what did you expect, and what happened instead?
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `mnc --version`, and the version of the client or the sink if it is involved.
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Output of `mnc check`
      description: Run it with the same settings as `mnc serve`. It also shows the servers' versions.
      render: text
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Output of `mnc status`
      description: Run it while the problem lasts. Leave this empty if `mnc serve` doesn't start.
      render: text
  - type: textarea
    id: log
    attributes:
      label: Settings and log
      description: The output of `mnc config`, and the log's lines around the first warning or error.
      render: text
