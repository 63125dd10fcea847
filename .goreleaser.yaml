# `make release` builds a snapshot from this file, and the Release workflow publishes a tag.
# CONTRIBUTING.md describes the procedure.
version: 2
project_name: outbox-cdc

env:
  # The image's name without a tag. The workflow sets one that includes the registry.
  - IMAGE={{ envOrDefault "IMAGE" "outbox-cdc" }}

# These tags belong to the Go module in the directory outbox, which needs no build.
git:
  ignore_tags: ["outbox/*"]

before:
  hooks:
    - make completions notices

builds:
  - env: [CGO_ENABLED=0]
    goos: [linux, darwin]
    goarch: [amd64, arm64]
    flags: [-trimpath]
    ldflags: ["-s -w -X {{ .ModulePath }}/internal/cli.version=v{{ .Version }}"]

archives:
  - formats: [tar.gz]
    files:
      - LICENSE
      - src: bin/THIRD_PARTY_NOTICES
        strip_parent: true
      - README.md
      - CHANGELOG.md
      - deploy/systemd/*
      - deploy/prometheus/outbox-cdc.rules.yml
      - deploy/grafana/outbox-cdc.json
      - src: bin/completions/*
        dst: completions
        strip_parent: true

nfpms:
  - formats: [deb, rpm]
    description: |-
      Transactional outbox for PostgreSQL and NATS JetStream
      Forwards the committed rows of an outbox table to a stream, in commit order,
      using logical replication.
    homepage: https://github.com/outbox-cdc/outbox-cdc
    maintainer: The outbox-cdc authors
    license: Apache-2.0
    section: database
    recommends: [ca-certificates]
    bindir: /usr/bin
    # The scripts need useradd.
    overrides:
      deb:
        dependencies: [passwd]
      rpm:
        dependencies: [/usr/sbin/useradd]
    scripts:
      preinstall: deploy/package/preinstall.sh
      postinstall: deploy/package/reload.sh
      preremove: deploy/package/preremove.sh
      postremove: deploy/package/reload.sh
    contents:
      # This directory holds credentials. The service can read them, but not change them.
      - dst: /etc/outbox-cdc
        type: dir
        file_info: { mode: 0750, owner: root, group: outbox-cdc }
      - src: deploy/systemd/config.yaml
        dst: /etc/outbox-cdc/config.yaml
        type: config|noreplace
        file_info: { mode: 0640, owner: root, group: outbox-cdc }
      - src: deploy/systemd/outbox-cdc.service
        dst: /usr/lib/systemd/system/outbox-cdc.service
        file_info: &readable { mode: 0644 }
      - src: deploy/prometheus/outbox-cdc.rules.yml
        dst: /usr/share/outbox-cdc/prometheus/outbox-cdc.rules.yml
        file_info: *readable
      - src: deploy/grafana/outbox-cdc.json
        dst: /usr/share/outbox-cdc/grafana/outbox-cdc.json
        file_info: *readable
      - src: bin/completions/outbox-cdc.bash
        dst: /usr/share/bash-completion/completions/outbox-cdc
        file_info: *readable
      - src: bin/completions/outbox-cdc.fish
        dst: /usr/share/fish/vendor_completions.d/outbox-cdc.fish
        file_info: *readable
      - src: bin/completions/outbox-cdc.zsh
        dst: /usr/share/zsh/vendor-completions/_outbox-cdc
        file_info: *readable
        packager: deb
      - src: bin/completions/outbox-cdc.zsh
        dst: /usr/share/zsh/site-functions/_outbox-cdc
        file_info: *readable
        packager: rpm
      - src: LICENSE
        dst: /usr/share/doc/outbox-cdc/copyright
        file_info: *readable
        packager: deb
      - src: LICENSE
        dst: /usr/share/licenses/outbox-cdc/LICENSE
        file_info: *readable
        packager: rpm
      - src: bin/THIRD_PARTY_NOTICES
        dst: /usr/share/doc/outbox-cdc/THIRD_PARTY_NOTICES
        file_info: *readable
        packager: deb
      - src: bin/THIRD_PARTY_NOTICES
        dst: /usr/share/licenses/outbox-cdc/THIRD_PARTY_NOTICES
        file_info: *readable
        packager: rpm

checksum:
  name_template: checksums.txt

dockers:
  - &image
    goarch: amd64
    image_templates: ["{{ .Env.IMAGE }}:{{ .Version }}-amd64"]
    use: buildx
    extra_files: [LICENSE, bin/THIRD_PARTY_NOTICES]
    build_flag_templates:
      - --platform=linux/amd64
      - &prebuilt --target=prebuilt
      - &version --label=org.opencontainers.image.version={{ .Version }}
      - &revision --label=org.opencontainers.image.revision={{ .FullCommit }}
      # An attestation would make the image an index, which docker manifest cannot combine.
      - &plain --provenance=false
  - <<: *image
    goarch: arm64
    image_templates: ["{{ .Env.IMAGE }}:{{ .Version }}-arm64"]
    build_flag_templates: [--platform=linux/arm64, *prebuilt, *version, *revision, *plain]

docker_manifests:
  - name_template: "{{ .Env.IMAGE }}:{{ .Version }}"
    image_templates: &platforms
      - "{{ .Env.IMAGE }}:{{ .Version }}-amd64"
      - "{{ .Env.IMAGE }}:{{ .Version }}-arm64"
  - name_template: "{{ .Env.IMAGE }}:latest"
    image_templates: *platforms
    # A prerelease does not move this tag.
    skip_push: auto

# The release notes are written by hand, not generated from commits.
changelog:
  disable: true

release:
  prerelease: auto
  header: |
    See the [changelog](https://github.com/outbox-cdc/outbox-cdc/blob/{{ .Tag }}/CHANGELOG.md).

    Container image: `{{ .Env.IMAGE }}:{{ .Version }}`
