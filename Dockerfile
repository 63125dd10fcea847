# The image contains the static binary and CA certificates.
FROM golang:1.26 AS toolchain

FROM toolchain AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN --mount=type=cache,target=/go/pkg/mod go mod download
COPY . .
ARG VERSION=dev
RUN --mount=type=cache,target=/go/pkg/mod --mount=type=cache,target=/root/.cache/go-build \
    CGO_ENABLED=0 go build -trimpath -buildvcs=false \
      -ldflags "-s -w -X github.com/outbox-cdc/outbox-cdc/internal/cli.version=${VERSION}" \
      -o /outbox-cdc .

FROM scratch AS base
LABEL org.opencontainers.image.title="outbox-cdc" \
      org.opencontainers.image.description="Forwards committed rows of a PostgreSQL outbox table to NATS JetStream" \
      org.opencontainers.image.source="https://github.com/outbox-cdc/outbox-cdc" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=toolchain /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# The user is numeric because there is no /etc/passwd, and Kubernetes' runAsNonRoot requires it.
USER 65532:65532
# The default is the loopback address, which is unreachable from outside the container.
ENV OUTBOX_CDC_HTTP=0.0.0.0:9477
EXPOSE 9477
ENTRYPOINT ["/outbox-cdc"]
CMD ["start"]

# GoReleaser selects this target, and puts the released binary into the build context.
FROM base AS prebuilt
COPY outbox-cdc /outbox-cdc

# The default target compiles the source.
FROM base
COPY --from=build /outbox-cdc /outbox-cdc
