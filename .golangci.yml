# The linters of the gate's step `lint`. Run it with `make lint`. Rules that no linter has are in test/imports.
version: "2"

run:
  build-tags: [e2e, external]

linters:
  default: standard # errcheck, govet, ineffassign, staticcheck and unused
  enable:
    - asasalint
    - bidichk
    - copyloopvar
    - gocheckcompilerdirectives
    - lll
    - makezero
    - misspell
    - nilnesserr
    - nolintlint
    - predeclared
    - unconvert
    - usestdlibvars
  settings:
    errcheck:
      # These write to a client or a terminal, which is the only place where a failure could be reported.
      exclude-functions:
        - (*github.com/schollz/progressbar/v3.ProgressBar).Add
        - (*github.com/schollz/progressbar/v3.ProgressBar).Clear
        - (*github.com/schollz/progressbar/v3.ProgressBar).Finish
        - (net/http.ResponseWriter).Write
        - golang.org/x/term.Restore
    lll:
      line-length: 150
    misspell:
      locale: US
    staticcheck:
      checks: [all, -QF*] # those are an editor's refactorings, not findings
  exclusions:
    presets: [std-error-handling]
    rules:
      # Tests provoke failures on purpose, and check their effects. They also contain misspelled input and long tables.
      - path: (_test\.go$|^test/|/clitest/|/routertest/)
        linters: [errcheck, lll, misspell]

formatters:
  enable: [gofmt]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
