name: Bug report
description: Something is lost, doubled, reordered or stuck, or differs from the manual.
body:
  - type: markdown
    attributes:
      value: >
        Report a vulnerability privately instead, as SECURITY.md describes. Remove passwords and customers' data from
        whatever you paste. The manual's page docs/operations/console.md says how to run the command `held`.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Set-up
      description: The code that adds the plugin or the middlewares, the router's other middlewares, and the subscriber's config.
      render: go
    validations:
      required: true
  - type: input
    id: servers
    attributes:
      label: Database and broker, with their versions
      placeholder: PostgreSQL 17 behind PgBouncer, RabbitMQ 4.2
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Output of `held version`
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `held doctor`
      description: Run it while the problem lasts, if you can.
      render: text
  - type: textarea
    id: log
    attributes:
      label: Log lines
      render: text
