# The image contains the static binary, its license notices, CA certificates, and /tmp for `outbox-cdc drill`.

# These files are the same on every platform, so a cross-build needs no emulator.
FROM --platform=$BUILDPLATFORM golang:1.26 AS files
RUN install -D -m 0644 /etc/ssl/certs/ca-certificates.crt /rootfs/etc/ssl/certs/ca-certificates.crt \
 && install -d -m 1777 /rootfs/tmp

FROM golang:1.26 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN --mount=type=cache,target=/go/pkg/mod go mod download
COPY . .
ARG VERSION=dev
RUN --mount=type=cache,target=/go/pkg/mod --mount=type=cache,target=/root/.cache/go-build \
    CGO_ENABLED=0 go build -trimpath -buildvcs=false \
      -ldflags "-s -w -X github.com/outbox-cdc/outbox-cdc/internal/cli.version=${VERSION}" \
      -o /outbox-cdc . \
 && .ci/notices >/THIRD_PARTY_NOTICES

FROM scratch AS base
LABEL org.opencontainers.image.title="outbox-cdc" \
      org.opencontainers.image.description="Forwards committed rows of a PostgreSQL outbox table to NATS JetStream" \
      org.opencontainers.image.source="https://github.com/outbox-cdc/outbox-cdc" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=files /rootfs/ /
# Hints and alerts say to run `outbox-cdc status`, so that has to work with exec.
ENV PATH=/usr/local/bin
# The user is numeric because there is no /etc/passwd, and Kubernetes' runAsNonRoot requires it.
USER 65532:65532
# The default is the loopback address, which is unreachable from outside the container.
ENV OUTBOX_CDC_HTTP=0.0.0.0:9477
EXPOSE 9477
ENTRYPOINT ["/usr/local/bin/outbox-cdc"]
CMD ["start"]

# GoReleaser selects this target, and puts the released binary into the build context.
FROM base AS prebuilt
COPY outbox-cdc /usr/local/bin/outbox-cdc
COPY LICENSE bin/THIRD_PARTY_NOTICES /usr/share/licenses/outbox-cdc/

# The default target compiles the source.
FROM base
COPY --from=build /outbox-cdc /usr/local/bin/outbox-cdc
COPY --from=build /src/LICENSE /THIRD_PARTY_NOTICES /usr/share/licenses/outbox-cdc/
