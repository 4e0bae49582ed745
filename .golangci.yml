# make lint-static runs this. To lint one package: make lint-new PACKAGES=./middleware
version: "2"

run:
  allow-serial-runners: true

issues:
  # Only lines added or changed since the compatibility baseline. go vet and staticcheck also cover older code.
  new-from-rev: 6722ff1
  max-issues-per-linter: 0
  max-same-issues: 0

linters:
  default: standard # errcheck, govet, ineffassign, staticcheck, unused
  enable:
    - bidichk
    - copyloopvar
    - durationcheck
    - errname
    - errorlint
    - forbidigo
    - gocheckcompilerdirectives
    - gocognit
    - misspell
    - nolintlint
    - revive
    - unconvert
    - usestdlibvars
  settings:
    errcheck:
      exclude-functions:
        - (*database/sql.Rows).Close # Rows.Err reports the error.
    forbidigo:
      forbid:
        - pattern: NewCaptureLogger
          msg: reading it races with logging; use logs.NewRecorder
    gocognit:
      min-complexity: 30
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: context-keys-type
        - name: error-return
        - name: errorf
        - name: exported
          arguments: [disable-stuttering-check]
        - name: indent-error-flow
        - name: package-comments
        - name: receiver-naming
        - name: superfluous-else
        - name: time-naming
        - name: var-declaration
  exclusions:
    rules:
      # Subtests nest closures, which this linter counts as branches.
      - path: _test\.go
        linters: [gocognit]
      # The end of this file was moved here, and is older than the baseline.
      - path: deduplicator/write/table\.go
        linters: [revive]
        text: comment on exported const (Applied|AlreadyThere|OtherState)
