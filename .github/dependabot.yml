version: 2
updates:
  # The binary's dependencies. The test modules import the main one, so they must change with it.
  - package-ecosystem: gomod
    directories: [/, /test/compare, /test/e2e/console, /test/e2e/rabbitclient, /test/e2e/service]
    schedule: {interval: weekly}
    groups:
      go:
        patterns: ["*"]
        # These two store the messages, so each update gets its own pull request. Run the soak on it.
        exclude-patterns: [github.com/cockroachdb/pebble/*, github.com/hashicorp/raft]

  - package-ecosystem: gomod
    directories: [/.ci/tools, /deploy/helm, /deploy/packages/tools]
    schedule: {interval: monthly}
    allow:
      - dependency-type: direct
      # go.mod marks tools as indirect.
      - {dependency-name: github.com/golangci/golangci-lint/*, dependency-type: all}
      - {dependency-name: github.com/goreleaser/goreleaser/*, dependency-type: all}
      - {dependency-name: gotest.tools/gotestsum, dependency-type: all}
    groups:
      tools:
        patterns: ["*"]

  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    groups:
      actions:
        patterns: ["*"]
