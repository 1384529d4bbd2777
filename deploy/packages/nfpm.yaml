# The deb and rpm packages. The build script sets the variables, and puts the generated files in $STAGE.
name: posthouse
arch: ${GOARCH}
version: ${VERSION}
release: 1
section: net
priority: optional
maintainer: The Posthouse authors
homepage: https://github.com/posthouse/posthouse
license: Apache-2.0
description: |-
  AMQP 1.0 router with a replicated message store
  Posthouse routes messages directly from publishers to subscribers, and stores
  the messages of queues and durable subscriptions on a three-node cluster.
umask: 0o022

contents:
  - {src: "${STAGE}/posthouse", dst: /usr/bin/posthouse, expand: true, file_info: {mode: 0o755}}
  - {src: posthouse.service, dst: /usr/lib/systemd/system/posthouse.service, file_info: &text {mode: 0o644}}
  - {src: sysusers.conf, dst: /usr/lib/sysusers.d/posthouse.conf, file_info: *text}
  - {dst: /etc/posthouse, type: dir, file_info: {mode: 0o755}}
  - {src: posthouse.yaml, dst: /etc/posthouse/posthouse.yaml, type: config|noreplace, file_info: *text}
  - {src: "${STAGE}/man/*", dst: /usr/share/man/man1/, expand: true}
  - {src: "${STAGE}/bash", dst: /usr/share/bash-completion/completions/posthouse, expand: true}
  - {src: "${STAGE}/fish", dst: /usr/share/fish/vendor_completions.d/posthouse.fish, expand: true}
  - {src: "${STAGE}/zsh", dst: /usr/share/zsh/vendor-completions/_posthouse, expand: true, packager: deb}
  - {src: "${STAGE}/zsh", dst: /usr/share/zsh/site-functions/_posthouse, expand: true, packager: rpm}
  - {src: ../prometheus/*.yaml, dst: /usr/share/posthouse/prometheus/, file_info: *text}
  - {src: ../grafana/*.json, dst: /usr/share/posthouse/grafana/, file_info: *text}
  - {src: ../../LICENSE, dst: /usr/share/doc/posthouse/copyright, file_info: *text, packager: deb}
  - {src: ../../LICENSE, dst: /usr/share/licenses/posthouse/LICENSE, type: license, file_info: *text, packager: rpm}

scripts:
  postinstall: scripts/postinstall
  preremove: scripts/preremove
  postremove: scripts/postremove

# The dependencies provide useradd and /bin/kill.
overrides:
  deb:
    depends: [passwd, procps]
  rpm:
    depends: [/usr/sbin/useradd, /usr/bin/kill]
