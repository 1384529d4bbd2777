# Everything in a release. `make snapshot` builds it in dist, and `make release` also publishes it; see CONTRIBUTING.md.
version: 2
project_name: posthouse

env:
  - CGO_ENABLED=0
  - DOCKER_BUILDKIT=1 # the legacy builder cannot build for another architecture
  - REPOSITORY=ghcr.io/posthouse/posthouse
  # `make packages` sets this, and then needs only Go.
  - PACKAGES_ONLY={{ envOrDefault "PACKAGES_ONLY" "false" }}
  # The release workflow sets "Name <address>"; see "Before the first release" in CONTRIBUTING.md.
  - MAINTAINER={{ envOrDefault "MAINTAINER" "The Posthouse authors" }}

snapshot:
  # dpkg, rpm, Docker, Helm and pip all accept this form. It sorts after the last release and after earlier snapshots.
  version_template: "{{ incpatch .Version }}-dev.{{ .Timestamp }}"

before:
  hooks:
    - deploy/packages/generate {{ .Version }} {{ .Env.REPOSITORY }}

builds:
  - &build
    id: linux
    main: ./cmd/posthouse
    goos: [linux]
    goarch: [amd64, arm64]
    flags: [-trimpath]
    ldflags: -s -w -X github.com/posthouse/posthouse/cmd/posthouse/internal/cli.Version=v{{ .Version }}
  - <<: *build
    id: darwin
    goos: [darwin]
    skip: "{{ .Env.PACKAGES_ONLY }}"

archives:
  - id: binary
    wrap_in_directory: true
    builds_info: {owner: root, group: root, mode: 0o755}
    files:
      - {src: LICENSE, info: &text {owner: root, group: root, mode: 0o644}}
      - {src: deploy/packages/generated/*.md, strip_parent: true, info: *text}
      - {src: deploy/packages/generated/THIRD_PARTY_LICENSES, strip_parent: true, info: *text}
      - {src: deploy/packages/generated/man/*, dst: man, info: *text}
      - {src: deploy/packages/generated/completions/*, dst: completions, info: *text}
  # A packaged Helm chart is an archive of its directory, so this needs no Helm.
  - id: chart
    meta: true
    formats: [tgz]
    name_template: posthouse-{{ .Version }}
    files:
      - {src: deploy/packages/generated/chart, dst: posthouse, info: *text}

nfpms:
  - ids: [linux]
    formats: [deb, rpm]
    # GitHub renames a download that has a ~, as a prerelease would, and the checksums would not find it.
    file_name_template: '{{ replace .ConventionalFileName "~" "-" }}'
    release: "1"
    section: net
    priority: optional
    maintainer: "{{ .Env.MAINTAINER }}"
    homepage: https://github.com/posthouse/posthouse
    license: Apache-2.0
    description: |-
      AMQP 1.0 router with a replicated message store
      Posthouse routes messages directly from publishers to subscribers, and stores
      the messages of queues and durable subscriptions on a three-node cluster.
    umask: 0o022
    contents:
      - {src: deploy/packages/posthouse.service, dst: /usr/lib/systemd/system/posthouse.service, file_info: *text}
      - {src: deploy/packages/sysusers.conf, dst: /usr/lib/sysusers.d/posthouse.conf, file_info: *text}
      - {dst: /etc/posthouse, type: dir, file_info: {mode: 0o755}}
      - {src: deploy/packages/posthouse.yaml, dst: /etc/posthouse/posthouse.yaml, type: config|noreplace, file_info: *text}
      - {src: deploy/packages/generated/man/*, dst: /usr/share/man/man1/}
      - {src: deploy/packages/generated/completions/posthouse.bash, dst: /usr/share/bash-completion/completions/posthouse}
      - {src: deploy/packages/generated/completions/posthouse.fish, dst: /usr/share/fish/vendor_completions.d/posthouse.fish}
      - {src: deploy/packages/generated/completions/posthouse.zsh, dst: /usr/share/zsh/vendor-completions/_posthouse, packager: deb}
      - {src: deploy/packages/generated/completions/posthouse.zsh, dst: /usr/share/zsh/site-functions/_posthouse, packager: rpm}
      - {src: deploy/prometheus/*.yaml, dst: /usr/share/posthouse/prometheus/, file_info: *text}
      - {src: deploy/grafana/*.json, dst: /usr/share/posthouse/grafana/, file_info: *text}
      - {src: deploy/packages/copyright, dst: /usr/share/doc/posthouse/copyright, file_info: *text, packager: deb}
      - {src: deploy/packages/generated/changelog*.gz, dst: /usr/share/doc/posthouse/, packager: deb}
      - {src: LICENSE, dst: /usr/share/licenses/posthouse/LICENSE, type: license, file_info: *text, packager: rpm}
      - {src: deploy/packages/generated/THIRD_PARTY_LICENSES, dst: /usr/share/doc/posthouse/THIRD_PARTY_LICENSES, packager: deb}
      - src: deploy/packages/generated/THIRD_PARTY_LICENSES
        dst: /usr/share/licenses/posthouse/THIRD_PARTY_LICENSES
        type: license
        packager: rpm
    scripts:
      postinstall: deploy/packages/scripts/postinstall
      preremove: deploy/packages/scripts/preremove
      postremove: deploy/packages/scripts/postremove
    deb:
      lintian_overrides:
        - statically-linked-binary # on purpose: one package serves every distribution
    # The dependencies provide useradd and /bin/kill.
    overrides:
      deb:
        dependencies: [passwd, procps]
      rpm:
        dependencies: [/usr/sbin/useradd, /usr/bin/kill]

# GoReleaser recommends dockers_v2. That needs buildx, which Debian 12 lacks, so the soak could not test it.
dockers:
  - &image
    goarch: amd64
    image_templates: ["{{ .Env.REPOSITORY }}:{{ .Version }}-amd64"]
    build_flag_templates: [--platform=linux/amd64, --build-arg=FILES=deploy/packages/generated/image]
    dockerfile: deploy/image/Dockerfile
    extra_files: [deploy/packages/generated/image]
  - <<: *image
    goarch: arm64
    image_templates: ["{{ .Env.REPOSITORY }}:{{ .Version }}-arm64"]
    build_flag_templates: [--platform=linux/arm64, --build-arg=FILES=deploy/packages/generated/image]

docker_manifests:
  - name_template: "{{ .Env.REPOSITORY }}:{{ .Version }}"
    image_templates: &images
      - "{{ .Env.REPOSITORY }}:{{ .Version }}-amd64"
      - "{{ .Env.REPOSITORY }}:{{ .Version }}-arm64"
  - name_template: "{{ .Env.REPOSITORY }}:latest"
    image_templates: *images
    skip_push: auto # for a prerelease

# Each binary gets a CycloneDX list of the modules that the linker has recorded in it.
sboms:
  - artifacts: binary
    documents: ["posthouse_{{ .Version }}_{{ .Os }}_{{ .Arch }}.cdx.json"]
    cmd: cyclonedx-gomod # the Makefile puts it into PATH
    args: [bin, -json, -std, -version, "v{{ .Version }}", -output, $document, $artifact]

# Cosign signs without a key, as the release workflow. The checksums cover every other download.
signs:
  - artifacts: checksum
    cmd: cosign
    signature: ${artifact}.sigstore.json
    args: [sign-blob, --yes, "--bundle=${signature}", "${artifact}"]

checksum:
  name_template: checksums.txt
  extra_files: &wheel
    - glob: deploy/packages/generated/*.whl

changelog:
  disable: true # it would list the commits; CHANGELOG.md is written by hand

release:
  github: {owner: posthouse, name: posthouse}
  prerelease: auto
  extra_files: *wheel
  replace_existing_artifacts: true # so that a workflow that failed halfway can run again
  header: |
    See the [changelog](https://github.com/posthouse/posthouse/blob/{{ .Tag }}/CHANGELOG.md).

    The image is `{{ .Env.REPOSITORY }}:{{ .Version }}`, and the Helm chart is `posthouse-{{ .Version }}.tgz`.
